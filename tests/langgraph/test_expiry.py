"""A thread's commits renew the TTL of its own data, and not that of a namesake."""

import asyncio

import pytest

from dynamo_ray.langgraph import ThreadMovedOnError
from tests.langgraph.harness import contents, leftovers, on, step, twin


def test_history_of_an_expired_thread_expires_although_its_id_is_used_again(in_virtual_time):
    async def scenario(saver):
        await step(saver, text="old" * 3000)
        await asyncio.sleep(2.5)
        for number in range(4):
            await step(saver, text="new" * 3000, number=number)
            await asyncio.sleep(1.5)
        assert len(await contents(saver)) == 4 and await leftovers(saver) == []

    in_virtual_time(scenario, ttl_s=2)


def test_run_on_a_deleted_thread_does_not_put_its_ttl_on_a_new_thread_with_the_same_id(
    in_virtual_time,
):
    async def scenario(saver):
        await step(saver, text="old" * 3000)
        read, lasting = await saver.aget_tuple(on()), twin(saver)
        await lasting.adelete_thread("t")
        await step(lasting, text="new" * 3000)
        with pytest.raises(ThreadMovedOnError):
            await saver.aput_writes(read.config, [("x", 1)], "task")
        await asyncio.sleep(5)
        assert await contents(lasting) == [({"text": "new" * 3000}, [])]

    in_virtual_time(scenario, ttl_s=2)


def test_run_that_is_unaware_of_a_prune_does_not_let_the_rewritten_history_expire(in_virtual_time):
    async def scenario(saver):
        for number in range(8):
            await step(saver, metadata={"run_id": str(number)}, text=str(number) * 5000)
        read = await saver.aget_tuple(on())
        await twin(saver).adelete_for_runs(["0"])
        await asyncio.sleep(9)
        for task in "abc":
            await saver.aput_writes(read.config, [("x", 1)], task)
            await asyncio.sleep(2)
        await asyncio.sleep(7)
        assert len(await contents(saver)) == 7

    in_virtual_time(scenario, ttl_s=10)
