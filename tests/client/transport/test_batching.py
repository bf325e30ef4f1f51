"""Tests that concurrent operations are sent in batches and that none waits beyond its timeout."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from dynamo_ray.client.transport.batching import MAX_IN_FLIGHT, Batch, BatchOptions
from dynamo_ray.client.transport.shared_timer import SharedTimer
from dynamo_ray.core.client.call import Answer
from dynamo_ray.core.client.timeouts import DefaultTimeout
from dynamo_ray.core.messages.messages import Code, Refused
from tests.client.scripted import run_scenario
from tests.support.loopback import rest


class FakeSender:
    """A fake sender that records batches and lets the test answer them.

    If `patient` is true, a timeout starts when the batch is sent and not when it is queued.
    """

    def __init__(self, timeout_s: float = 5.0, patient: bool = False) -> None:
        self.sent: list[tuple[list[Any], float, Callable[[Any], None]]] = []  # rows, timeout, reply
        self.room = True
        self.held: list[Callable[[], None]] = []
        self.waiting: list[Any] = []
        self.answered_at = 0.0
        self.patient = patient
        self.timer = SharedTimer(asyncio.get_running_loop())
        options = BatchOptions(DefaultTimeout(timeout_s) if patient else timeout_s)
        self.add = partial(Batch(self, self.settle, options).add, options=options)

    is_used = False

    def room_for(
        self, columns: Any, timeout_s: float, on_room: Callable[[], None]
    ) -> tuple[int, int]:
        if not self.room:
            self.held.append(on_room)
        return len(columns[0]) if self.room else 0, 1

    def send(
        self,
        columns: Any,
        options: BatchOptions,
        since: float,
        answer: Callable[[Answer], None],
        awaits: Any,
        weight: int,
    ) -> None:
        left_s = self.left_s(since, options.timeout_s)
        rows = list(zip(*columns, strict=True))
        self.sent.append((rows, left_s, lambda reply: answer(Answer(reply))))

    def left_s(self, since: float, timeout_s: float) -> float:
        return timeout_s if self.patient else since + timeout_s - now()

    def ends_at(self, since: float, timeout_s: float) -> float:
        return (max(self.answered_at, since) if self.patient else since) + timeout_s

    def begin_burst(self) -> None:
        pass

    def end_burst(self) -> None:
        pass

    def hold(self, rows: Any) -> None:
        self.waiting += rows

    def release(self, rows: Any) -> None:
        for row in rows:
            self.waiting.remove(row)

    def unsent(self, since: float) -> Refused:
        return Refused(Code.OVERLOADED, "not sent")

    def settle(self, futures: Any, answer: Answer) -> None:
        for future in futures:
            if not future.done():
                future.set_result(answer.reply)

    async def fill(self) -> None:
        """Send single operations until the maximum number of requests is in flight."""
        for number in range(MAX_IN_FLIGHT):
            self.add((number,))
            await asyncio.sleep(0)
            await asyncio.sleep(0)

    def answer(self, reply: Any) -> None:
        self.answered_at = now()
        self.sent[0][2](reply)

    @property
    def sizes(self) -> list[int]:
        return [len(rows) for rows, _, _ in self.sent]


def now() -> float:
    return asyncio.get_running_loop().time()


def test_first_operation_is_sent_at_once_and_next_ones_as_batch() -> None:
    async def scenario() -> None:
        line = FakeSender()
        line.add((b"first",))
        assert line.sizes == [1], "the first operation should be sent at once"
        for number in range(9):
            line.add((number,))
        assert line.sizes == [1]
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert line.sizes == [1, 9]

    run_scenario(scenario)


def test_operations_wait_for_reply_if_too_many_are_in_flight() -> None:
    async def scenario() -> None:
        line = FakeSender()
        futures = []
        for number in range(20):
            futures.append(line.add((number,)))
            await asyncio.sleep(0.001)
        assert line.sizes == [1] * MAX_IN_FLIGHT
        line.sent[1][2]("answer")
        await asyncio.sleep(0.001)
        assert line.sizes == [1] * MAX_IN_FLIGHT + [20 - MAX_IN_FLIGHT]
        assert [future.done() for future in futures] == [False, True] + [False] * 18

    run_scenario(scenario)


def test_batch_timeout_is_remaining_time_of_oldest_operation() -> None:
    async def scenario() -> None:
        line = FakeSender(timeout_s=10.0)
        await line.fill()
        assert all(left_s == pytest.approx(10.0, abs=1.0) for _, left_s, _ in line.sent)
        line.add(("waits",))
        await asyncio.sleep(0.1)
        line.add(("waits less",))
        await asyncio.sleep(0.2)
        line.sent[0][2]("answer")
        await asyncio.sleep(0.01)
        rows, left_s, _ = line.sent[-1]
        assert rows == [("waits",), ("waits less",)]
        assert 7.0 < left_s < 9.71

    run_scenario(scenario)


def test_operation_near_its_deadline_is_not_batched_with_newer_operations() -> None:
    async def scenario() -> None:
        line = FakeSender(timeout_s=1.0)
        await line.fill()
        line.add(("old",))
        await asyncio.sleep(0.5)
        line.add(("fresh",))
        for _, _, answer in line.sent[:2]:
            answer("answer")
        await asyncio.sleep(0.01)
        old, fresh = line.sent[-2:]
        assert (old[0], fresh[0]) == ([("old",)], [("fresh",)])
        assert old[1] < 0.51 and fresh[1] > 0.9

    run_scenario(scenario)


@pytest.mark.parametrize("later", [False, True])
def test_operation_that_cannot_be_sent_in_time_is_refused(later: bool) -> None:

    async def scenario() -> None:
        line = FakeSender(timeout_s=1.0 if later else 0.1)
        await line.fill()
        waiting = line.add(("waits",))
        if later:
            await asyncio.sleep(0.9)
            after = line.add(("comes later",))
        begun = asyncio.get_running_loop().time()
        reply = await waiting
        assert isinstance(reply, Refused) and reply.code == Code.OVERLOADED
        assert asyncio.get_running_loop().time() - begun < 5.0
        assert len(line.sent) == MAX_IN_FLIGHT
        if later:
            assert not after.done()
            line.sent[0][2]("answer")
            await asyncio.sleep(0.01)
            assert line.sent[-1][0] == [("comes later",)]

    run_scenario(scenario)


def test_default_timeout_does_not_expire_a_queued_operation_while_other_replies_arrive() -> None:
    """With the default timeout, an operation's time starts only when it is sent."""

    async def scenario() -> None:
        line = FakeSender(timeout_s=0.2, patient=True)
        await line.fill()
        waiting = [line.add((number,)) for number in range(3)]
        for _ in range(4):
            await asyncio.sleep(0.1)
            line.answered_at = now()
        assert not any(one.done() for one in waiting)
        line.sent[0][2]("answer")
        await asyncio.sleep(0.01)
        rows, left_s, _ = line.sent[-1]
        assert (rows, left_s) == ([(0,), (1,), (2,)], 0.2)

    run_scenario(scenario)


def test_operations_held_by_flow_control_are_sent_later_in_order() -> None:
    async def scenario() -> None:
        line = FakeSender()
        line.room = False
        futures = [line.add((number,)) for number in range(5)]
        await asyncio.sleep(0.01)
        assert not line.sent and len(line.held) == 1
        futures[0].cancel()  # a cancelled operation is not sent
        line.room = True
        line.held.pop()()
        assert [rows for rows, _, _ in line.sent] == [[(1,), (2,), (3,), (4,)]]

    run_scenario(scenario)


def test_blocked_event_loop_does_not_time_out_waiting_operation() -> None:
    """A program that submits many operations can block the loop for longer than their timeout."""

    async def scenario() -> None:
        line = FakeSender(timeout_s=0.1, patient=True)
        await line.fill()
        waiting = line.add(("waits",))
        await asyncio.sleep(0.01)
        rest(0.3)
        asyncio.get_running_loop().call_later(0.1, line.answer, "answer")
        await asyncio.sleep(0.2)
        assert line.sent[-1][0] == [("waits",)] and not waiting.done()

    run_scenario(scenario)


def test_constant_event_loop_lag_does_not_keep_an_operation_queued_forever() -> None:
    async def scenario() -> None:
        line = FakeSender(timeout_s=0.1)
        await line.fill()
        waiting = line.add(("waits",))
        for _ in range(100):
            await asyncio.sleep(0)
            rest(0.08)
        assert waiting.done() and waiting.result().code == Code.OVERLOADED

    run_scenario(scenario)
