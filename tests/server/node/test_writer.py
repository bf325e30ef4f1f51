"""Tests that the log writer runs appends and other operations one at a time and in order."""

import asyncio
from typing import Any

import pytest

from dynamo_ray.process import runtime
from dynamo_ray.server.node.writer import Writer
from dynamo_ray.storage.errors import AppendFailedError
from tests.support.loopback import is_in_thread, rest, run, until

FULL = AppendFailedError(True, "the test says so")


def size_of(record: str) -> int:
    return int(not record.startswith("S"))


class Log:
    """A fake log that records writes and operations in order.

    Records that start with "S" are written in the event loop. All other work runs in a thread,
    which waits for `gate`.
    """

    def __init__(self) -> None:
        self.gate = runtime.Event()
        self.gate.set()
        self.done: list[Any] = []
        self.results: list[Any] = []
        self.problem: AppendFailedError | None = None
        self._is_in_use = False
        self.writer = Writer[str](
            self.write, self.on_written, size_of, is_inline=lambda size: size == 0
        )

    def give(self, *records: str) -> None:
        self.writer.waiting += records
        self.writer.write_soon()

    def write(self, records: list[str]) -> AppendFailedError | None:
        assert is_in_thread() is any(map(size_of, records))
        self.act(records)
        return self.problem

    def act(self, what: Any) -> Any:
        assert not self._is_in_use, "two operations overlap"
        self._is_in_use = True
        assert not is_in_thread() or self.gate.wait(30)
        self.done.append(what)
        self._is_in_use = False
        return what

    def open_late(self) -> None:
        rest(0.05)
        self.gate.set()

    def on_written(self, records: list[str], size: int, problem: AppendFailedError | None) -> None:
        self.results.append((records, problem))


def test_records_given_in_one_loop_iteration_are_written_together() -> None:
    async def scenario() -> None:
        log = Log()
        log.give("a")
        log.give("b", "c")
        await log.writer.written()
        assert log.results == [(["a", "b", "c"], None)]
        await log.writer.close(lambda: None)

    run(scenario())


def test_small_log_records_are_written_inline_unless_the_writer_thread_is_busy() -> None:
    async def scenario() -> None:
        log = Log()
        log.give("S1")
        log.writer.process()
        assert log.results == [(["S1"], None)]
        log.gate.clear()
        log.give("long")
        log.writer.process()
        log.give("S2")
        log.writer.process()
        await asyncio.sleep(0.02)
        assert log.writer.is_busy and log.results == [(["S1"], None)]
        log.gate.set()
        await log.writer.written()
        assert log.results == [(["S1"], None), (["long"], None), (["S2"], None)]
        await log.writer.close(lambda: None)

    run(scenario())


def test_queued_log_operation_runs_after_all_earlier_records_are_written() -> None:
    async def scenario() -> None:
        log = Log()
        log.gate.clear()
        log.give("a")
        log.writer.process()
        log.give("b")
        acts = [asyncio.create_task(log.writer.run(log.act, at)) for at in range(2)]
        await asyncio.sleep(0)
        for _ in range(3):
            log.give("c")
        log.gate.set()
        assert await asyncio.gather(*acts) == [0, 1]
        await log.writer.written()
        assert log.done == [["a"], ["b", "c", "c", "c"], 0, 1]
        await log.writer.close(lambda: None)

    run(scenario())


def test_prepare_callback_of_a_queued_log_operation_runs_just_before_the_operation() -> None:
    async def scenario() -> None:
        log, known = Log(), ["early"]

        async def first() -> None:
            known.append(await log.writer.run(log.act, "first"))

        before = asyncio.create_task(first())
        await asyncio.sleep(0)
        seen, got = await log.writer.run_prepared(known.copy, len)
        assert (seen, got) == (["early", "first"], 2)
        await before
        await log.writer.close(lambda: None)

    run(scenario())


def test_failed_log_write_drops_the_records_already_queued_but_not_later_ones() -> None:
    async def scenario() -> None:
        log = Log()
        log.gate.clear()
        log.problem = FULL
        log.give("lost")
        log.writer.process()
        log.give("on top of it")
        act = asyncio.create_task(log.writer.run(log.act, "act"))
        await asyncio.sleep(0)
        log.gate.set()
        await act
        log.problem = None
        log.give("new")
        await log.writer.written()
        assert log.results == [(["lost"], FULL), (["new"], None)]
        await log.writer.close(lambda: None)

    run(scenario())


def test_cancelled_log_operations_are_still_finished() -> None:
    async def scenario() -> None:
        log = Log()
        log.gate.clear()
        acts = [asyncio.create_task(log.writer.run(log.act, at)) for at in range(2)]
        await asyncio.sleep(0.02)
        for act in acts:
            act.cancel()
        log.give("a")
        log.writer.process()
        await asyncio.sleep(0.02)
        assert log.done == []
        log.gate.set()
        await log.writer.written()
        assert log.done == [0, 1, ["a"]]
        await log.writer.close(lambda: None)

    run(scenario())


def test_error_of_a_log_operation_is_raised_to_its_caller() -> None:
    async def scenario() -> None:
        log = Log()

        def fail() -> None:
            raise FULL

        with pytest.raises(AppendFailedError):
            await log.writer.run(fail)
        assert await log.writer.run(log.act, "next") == "next"
        await log.writer.close(lambda: None)

    run(scenario())


def test_closing_the_log_writer_flushes_queued_records_and_accepts_no_more_work() -> None:
    async def scenario() -> None:
        log = Log()
        log.gate.clear()
        log.give("a")
        log.writer.process()
        log.give("b")
        ends = [asyncio.create_task(log.writer.close(lambda: log.act("end"))) for _ in range(2)]
        await asyncio.sleep(0)
        ends[0].cancel()
        late = asyncio.create_task(log.writer.run(log.act, "late"))
        await asyncio.sleep(0.02)
        assert not ends[1].done()
        log.gate.set()
        await ends[1]
        await until(late.cancelled)
        log.give("later")
        log.writer.process()
        with pytest.raises(asyncio.CancelledError):
            await log.writer.run(log.act, "later")
        assert log.done == [["a"], ["b"], "end"]

    run(scenario())


def test_log_writer_runs_no_callbacks_after_a_simulated_kill() -> None:
    async def scenario() -> None:
        log = Log()
        log.gate.clear()
        log.give("a")
        log.writer.process()
        act = asyncio.create_task(log.writer.run(log.act, "act"))
        await asyncio.sleep(0.02)
        opening = asyncio.create_task(asyncio.to_thread(log.open_late))
        await asyncio.sleep(0)
        log.writer.abandon()
        await opening
        await until(act.cancelled)
        assert log.done == [["a"]] and log.results == []

    run(scenario())
