"""Turns, and the lifetimes of threads and runs, in virtual time."""

import asyncio
import gc
from contextlib import asynccontextmanager
from contextvars import Context

import pytest
from langgraph.types import Command, interrupt

from dynamo_ray.errors import BadRequestError, UnavailableError
from dynamo_ray.langgraph import ThreadBusyError, ThreadMovedOnError, TurnLostError
from dynamo_ray.langgraph.threads import paging
from tests.langgraph.harness import (
    chain,
    checkpoint_of,
    contents,
    delta_log,
    intercept,
    on,
    record_requests,
    step,
    stored_keys,
    twin,
    written_keys,
)


def elsewhere(work):
    """Run a coroutine outside the caller's turn."""
    return asyncio.create_task(work, context=Context())


def cut_off(saver):
    """Make the renewals of the saver's turns fail. Return a function that ends this."""

    async def refuse(*args, **options):
        raise UnavailableError(2, 1)

    exact = saver._connection.client.exact
    exact.renew = refuse
    saver._connection.acquire = lambda lock: lock.acquire(exact)
    return lambda: delattr(exact, "renew")


async def take(saver, **options):
    async with saver.turn("t", **options):
        await step(saver, by="next")


def test_other_runs_on_a_locked_thread_fail_before_executing_any_graph_node(
    in_virtual_time,
):
    paid = []

    async def pay(state):
        paid.append(interrupt("pay?"))

    async def scenario(saver):
        graph, other = chain(saver, pay), chain(twin(saver), pay)
        await graph.ainvoke({"log": []}, on())
        async with saver.turn("t", ttl_s=1) as turn:
            await asyncio.sleep(3)
            with pytest.raises(ThreadBusyError, match="'t' is held by another turn"):
                await elsewhere(take(twin(saver)))
            with pytest.raises(ThreadBusyError):
                await elsewhere(other.ainvoke(Command(resume="other"), on()))
            with pytest.raises(ThreadBusyError):
                await elsewhere(other.aupdate_state(on(), {"log": [1]}))
            assert (await elsewhere(other.aget_state(on()))).next == ("n0",)
            await graph.ainvoke(Command(resume="mine"), on())
            assert turn.is_held
        assert paid == ["mine"] and not turn.is_held
        await other.ainvoke({"log": []}, on())
        with pytest.raises(BadRequestError, match="only once"):
            await turn.__aenter__()

    in_virtual_time(scenario)


def test_waiting_callers_get_the_thread_lock_one_after_another(in_virtual_time):
    async def scenario(saver):
        async def count():
            async with saver.turn("t", wait_s=60):
                last = await saver.aget(on())
                await asyncio.sleep(0.2)
                await step(saver, count=last["channel_values"]["count"] + 1 if last else 1)

        began = asyncio.get_running_loop().time()
        await asyncio.gather(*(count() for _ in range(4)))
        assert (await contents(saver))[0][0] == {"count": 4}
        assert asyncio.get_running_loop().time() - began < 2

    in_virtual_time(scenario)


def test_locking_a_thread_fences_off_a_run_that_began_earlier(in_virtual_time):
    async def scenario(saver):
        await step(saver, x=1)
        before = await saver.aget_tuple(on())
        async with saver.turn("t"):
            pass
        with pytest.raises(ThreadMovedOnError):
            await saver.aput(before.config, checkpoint_of(), {}, {})

    in_virtual_time(scenario)


def test_thread_lock_is_free_one_ttl_after_its_holder_has_died(in_virtual_time):
    async def scenario(saver):
        cut_off(dead := twin(saver))
        await elsewhere(dead.turn("t", ttl_s=2).__aenter__())
        with pytest.raises(ThreadBusyError):
            await take(saver, wait_s=1.5)
        await take(saver, wait_s=1)

    in_virtual_time(scenario)


def test_lock_holder_cannot_write_once_its_lease_expires_even_without_a_new_holder(
    in_virtual_time,
):
    async def scenario(saver):
        cut_off(saver)
        async with saver.turn("t", ttl_s=1) as turn:
            await step(saver, x=1)
            await asyncio.sleep(1)
            with pytest.raises(TurnLostError, match="no longer held by this turn"):
                turn.check()
            with pytest.raises(TurnLostError):
                await step(saver, x=2)
        assert len(await contents(saver)) == 1

    in_virtual_time(scenario)


def test_thread_lock_stays_held_if_its_lease_outlasts_an_outage(in_virtual_time):
    async def scenario(saver):
        heal = cut_off(saver)
        async with saver.turn("t", ttl_s=1) as turn:
            await saver._connection.client.exact.renew("langgraph/turn/t", 9)  # as by a restart
            await asyncio.sleep(2)
            assert not turn.is_held
            heal()
            await asyncio.sleep(0.1)
            await step(saver, x=1)

    in_virtual_time(scenario)


def test_lock_holder_cannot_write_after_its_lease_expired_unnoticed(in_virtual_time):
    async def scenario(saver):
        async with saver.turn("t", ttl_s=600) as turn:
            await saver._connection.client.exact.delete("langgraph/turn/t")  # as if it had expired
            successor = twin(saver).turn("t")
            await elsewhere(successor.__aenter__())
            assert turn.is_held
            with pytest.raises(TurnLostError):
                await step(saver, x=1)
        with pytest.raises(ThreadBusyError):  # the old holder has not released the new lease
            await take(saver)

    in_virtual_time(scenario)


def test_lock_that_expires_while_being_acquired_does_not_displace_the_next_holder(
    in_virtual_time,
):
    async def scenario(saver):
        paused, successor = twin(saver), saver.turn("t")

        async def pause(name, args, send):
            if args[0] == b"langgraph/head/t" and not successor.is_held:
                await saver._connection.client.exact.delete("langgraph/turn/t")
                await elsewhere(successor.__aenter__())
            return await send()

        intercept(paused, pause)
        with pytest.raises(TurnLostError):
            await paused.turn("t").__aenter__()
        assert (await saver._threads.named("t").read()).head.turn == successor.token

    in_virtual_time(scenario)


def test_locking_an_empty_or_deleted_thread_leaves_no_stored_key(in_virtual_time):
    async def scenario(saver):
        async with saver.turn("t"):
            waiter = elsewhere(take(saver, wait_s=60))
            await asyncio.sleep(0.1)
            waiter.cancel()
        await asyncio.sleep(1)
        assert await stored_keys(saver) == []
        async with saver.turn("t"):
            await step(saver, x=1)
            await saver.adelete_thread("t")
            with pytest.raises(ThreadBusyError):
                await elsewhere(step(saver, x=2))
        assert await stored_keys(saver) == []

    in_virtual_time(scenario)


@pytest.mark.parametrize("is_wrapped", [False, True], ids=["directly", "through a wrapper"])
def test_generator_holding_a_conversation_lock_keeps_it_across_contextvars_contexts(
    in_virtual_time, is_wrapped
):
    """Starlette, for one, resumes a generator in a new copy of the context each time."""

    async def node(state):
        return {"log": ["a"]}

    async def scenario(saver):
        @asynccontextmanager
        async def wrapper():
            async with saver.turn("t") as turn:
                yield turn

        async def body():
            async with wrapper() if is_wrapped else saver.turn("t") as turn:
                yield turn
                yield await graph.ainvoke({"log": []}, on())
                yield await graph.aupdate_state(on(), {"log": ["b"]})

        async def resume():
            return await anext(generator, None)

        graph, generator = chain(saver, chain(None, node)), body()
        turn = await elsewhere(resume())
        with pytest.raises(ThreadBusyError, match="outside whose context this run began"):
            await graph.ainvoke({"log": []}, on())
        assert await elsewhere(resume()) == {"log": ["a"]}
        await elsewhere(resume())
        assert (await graph.ainvoke({"log": []}, on(turn=turn)))["log"][:2] == ["a", "b"]
        await elsewhere(resume())
        assert not turn.is_held

    in_virtual_time(scenario)


def test_no_checkpoint_expires_until_the_whole_thread_has_been_idle_for_its_ttl(
    in_virtual_time, monkeypatch
):
    """Delta channels need all earlier checkpoints, and large values are not sent again."""
    monkeypatch.setattr(paging, "FLUSH_BYTES", 1000)

    async def node(state):
        return {"log": ["."]}

    async def scenario(saver):
        await chain(saver, node, state=delta_log()).ainvoke({"log": ["x" * 9000]}, on())
        requests = record_requests(other := twin(saver))  # the thread keeps its own lifetime
        graph = chain(other, node, state=delta_log())
        for pause_s in (0.8, 1.9, 0.8, 1.9, 1.9):
            await asyncio.sleep(pause_s)
            result = await graph.ainvoke({"log": []}, on())
        assert result == {"log": ["x" * 9000, *"......"]}
        assert len(await contents(saver)) == 18
        assert not [key for key in written_keys(requests) if b"/value/" in key]
        await asyncio.sleep(2.2)
        assert await contents(saver) == []
        await asyncio.sleep(2.2)
        assert await stored_keys(saver) == []

    in_virtual_time(scenario, ttl_s=2)


@pytest.mark.extended
def test_graph_runs_are_freed_from_memory_after_success_and_after_a_conflict(in_virtual_time):
    """The client's timers may keep a call's context variables, and so its run, for a while."""

    async def scenario(saver):
        async def node(state):
            return {"log": ["a"]}

        async def rival(state):
            await twin(saver).adelete_thread("t")

        await chain(saver, chain(None, node)).ainvoke({"log": []}, on())
        with pytest.raises(ThreadMovedOnError):
            await chain(saver, rival).ainvoke({"log": []}, on(), durability="sync")
        await asyncio.sleep(25)
        gc.collect()
        assert not saver._runs._by_writer and not saver._runs._by_control

    in_virtual_time(scenario)
