"""Tests of the queue that serializes a client's updates of the same key."""

import asyncio
from pathlib import Path

import pytest

from dynamo_ray.client import update_queue
from dynamo_ray.client.update_queue import SyncUpdateLock, UpdateLock, UpdateQueue
from tests.client.scripted import run_scenario
from tests.support.loopback import Loopback, run


def test_updates_of_one_key_queue_while_other_keys_proceed() -> None:
    async def scenario() -> None:
        turns, order = UpdateQueue(asyncio.get_running_loop()), []

        async def work(number: int) -> None:
            with await turns.take(b"hot"):
                order.append(number)
                await asyncio.sleep(0.001)
                order.append(number)

        working = [asyncio.ensure_future(work(number)) for number in range(20)]
        await asyncio.sleep(0)
        with await turns.take(b"other"):
            assert len(order) <= 2
        await asyncio.gather(*working)
        assert order == [number for number in range(20) for _ in range(2)]
        assert not turns._waiting and not turns._holders

    run_scenario(scenario)


def test_cancelled_update_is_skipped_in_queue() -> None:
    async def scenario() -> None:
        turns = UpdateQueue(asyncio.get_running_loop())
        first = await turns.take(b"hot")
        waiting = [asyncio.ensure_future(turns.take(b"hot")) for _ in range(4)]
        await asyncio.sleep(0)
        waiting[0].cancel()
        first.end()
        waiting[1].cancel()  # cancelled just as its turn comes
        (await asyncio.wait_for(waiting[2], 0.5)).end()
        (await asyncio.wait_for(waiting[3], 0.5)).end()
        assert not turns._waiting and not turns._holders

    run_scenario(scenario)


def test_slow_update_loses_its_per_key_lock_after_the_time_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(update_queue, "HOLD_S", 0.05)

    async def scenario() -> None:
        turns = UpdateQueue(asyncio.get_running_loop())
        slow = await turns.take(b"hot")
        following = await asyncio.wait_for(turns.take(b"hot"), 1)
        third = asyncio.ensure_future(turns.take(b"hot"))
        await asyncio.sleep(0)
        slow.end()  # already expired, so it must not end the next turn
        await asyncio.sleep(0.01)
        assert not third.done()
        following.end()
        (await third).end()
        assert not turns._waiting and not turns._holders

    run_scenario(scenario)


@pytest.mark.extended
def test_update_that_times_out_waiting_for_the_per_key_lock_proceeds_without_it() -> None:
    async def scenario() -> None:
        turns = UpdateQueue(asyncio.get_running_loop())
        with await turns.take(b"hot"):
            with await turns.take(b"hot", 0.01):
                pass
            next_one = asyncio.ensure_future(turns.take(b"hot"))
            await asyncio.sleep(0)
            assert not next_one.done()
        (await next_one).end()

    asyncio.run(scenario())


def test_lock_granted_to_an_interrupted_thread_is_released() -> None:
    async def scenario() -> None:
        turns = UpdateQueue(asyncio.get_running_loop())

        async def begin() -> tuple[UpdateLock, str]:
            return await turns.take(b"hot"), "found"

        with SyncUpdateLock() as interrupted:
            pass
        assert await interrupted.begin(begin) == "found"
        with SyncUpdateLock() as turn:
            await turn.begin(begin)
            assert turns._holders
        await asyncio.sleep(0.01)
        assert not turns._waiting and not turns._holders

    run_scenario(scenario)


def test_update_that_gives_up_while_queued_leaves_the_key_unlocked() -> None:
    async def scenario() -> None:
        turns = UpdateQueue(asyncio.get_running_loop())
        interrupted = UpdateLock(turns, b"hot")
        with await turns.take(b"hot"):
            waiting = asyncio.ensure_future(interrupted.take(None))
            await asyncio.sleep(0)
            interrupted.end()
        await waiting
        assert UpdateLock(turns, b"hot").try_take()

    run_scenario(scenario)


def test_new_update_does_not_overtake_a_waiting_one() -> None:
    async def scenario() -> None:
        turns = UpdateQueue(asyncio.get_running_loop())
        with await turns.take(b"hot"):
            waiting = asyncio.ensure_future(turns.take(b"hot"))
            await asyncio.sleep(0)
        assert not UpdateLock(turns, b"hot").try_take()
        (await waiting).end()

    run_scenario(scenario)


def test_update_does_not_miss_a_lock_release_that_happens_just_before_it_starts_to_wait() -> None:
    async def scenario() -> None:
        turns = UpdateQueue(asyncio.get_running_loop())
        following = UpdateLock(turns, b"hot")
        with await turns.take(b"hot"):
            assert not following.try_take()
        assert turns.enqueue(following).done()

    run_scenario(scenario)


def test_read_and_write_steps_of_an_update_each_accept_a_timeout(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            client = await cluster.connect()
            lock, found = await client._begin_update("k", bytes, None, timeout_s=5.0)
            with lock:
                await client._write_back("k", b"ordinary", found)
            lock, exact = await client.exact._begin_update("k", bytes, None, timeout_s=None)
            with lock:
                await client.exact._write_back("k", b"exact", exact, 1, None, timeout_s=5.0)
            assert (await client.get("k")).value == b"ordinary"
            assert (await client.exact.get("k")).value == b"exact"

    run(scenario())
