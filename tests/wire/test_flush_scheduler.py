"""Tests that scheduled work runs before connections are flushed, even if some of the work fails."""

import asyncio
from typing import Any

import pytest

from dynamo_ray.wire.flush_scheduler import scheduler_for

ECHO = 7


def test_replies_queued_by_a_pre_flush_callback_are_sent_in_one_socket_write(
    on_one_loop: Any, new_pair: Any
) -> None:
    """A node relies on this to log a chunk's records in one append and reply in one write."""

    @on_one_loop
    async def _(net: Any) -> None:
        loop = asyncio.get_running_loop()
        gathered: list[int] = []

        def append() -> None:
            for call in gathered:
                pair.far.reply(call, ECHO, [len(gathered)])

        def handler(connection: Any, call: int, kind: int, fields: list[Any]) -> None:
            if not gathered:
                scheduler_for(loop).before_flush(append, loop)
            gathered.append(call)

        pair = new_pair(handler)
        for _ in range(3):
            net.ends.call(pair.near, ECHO)
        pair.near.flush()
        pair.far.data_received(pair.near_wire.writes.pop())
        assert len(pair.far_wire.writes) == 1
        pair.near.data_received(pair.far_wire.writes.pop())
        assert net.ends.all() == [[3]] * 3


def test_pre_flush_callback_runs_in_the_next_loop_iteration_if_no_socket_read_is_in_progress(
    on_one_loop: Any, new_pair: Any
) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        loop = asyncio.get_running_loop()
        pair = new_pair()
        scheduler_for(loop).before_flush(lambda: net.ends.call(pair.near, ECHO), loop)
        assert net.ends.made == 0
        await asyncio.sleep(0)
        assert net.ends.made == 1 and len(pair.near_wire.writes) == 1
        pair.carry()


def test_error_in_scheduled_work_does_not_affect_other_work(
    on_one_loop: Any, new_pair: Any
) -> None:

    @on_one_loop
    async def _(net: Any) -> None:
        loop = asyncio.get_running_loop()
        done: list[str] = []

        def broken() -> None:
            raise ValueError("a bug in an act")

        def handler(connection: Any, call: int, kind: int, fields: list[Any]) -> None:
            scheduler_for(loop).before_flush(broken, loop)
            scheduler_for(loop).before_flush(lambda: done.append("after"), loop)
            connection.reply(call, kind, fields)

        pair = new_pair(handler)
        for n in range(2):
            net.ends.call(pair.near, ECHO, n)
        pair.near.flush()
        pair.carry()
        assert net.ends.all() == [[0], [1]] and done == ["after", "after"]
        assert [type(fault["exception"]) for fault in net.faults] == [ValueError, ValueError]
        net.faults.clear()
        net.ends.call(pair.near, ECHO, 2)
        await asyncio.sleep(0)
        assert len(pair.near_wire.writes) == 1, "later flushes must still work"
        pair.carry()
        net.faults.clear()


@pytest.mark.extended
def test_closed_event_loop_is_garbage_collected() -> None:
    import gc
    import weakref

    async def use() -> weakref.ref[Any]:
        scheduler_for(asyncio.get_running_loop())
        return weakref.ref(asyncio.get_running_loop())

    loop = asyncio.run(use())
    gc.collect()
    assert loop() is None
