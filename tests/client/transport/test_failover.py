"""Tests of a single request whose event loop is blocked, or whose callers stop waiting."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from dynamo_ray.client.transport.failover import Request, ask_channel
from dynamo_ray.client.transport.flow_control import FlowControl
from dynamo_ray.client.transport.session import Session
from dynamo_ray.client.transport.shared_timer import SharedTimer
from dynamo_ray.core.client.call import Call
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.messages import ClientPut, Code, PutDone, Refused
from dynamo_ray.core.messages.messages import Failure as KeyFailure
from dynamo_ray.wire.errors import Failure
from tests.client.scripted import run_scenario
from tests.support.loopback import rest

PUT = ClientPut([b"k"], [b"v"], [b""], [b"i" * 16], [0])
DONE = PutDone([b"context"])


class Coordinator:
    """A fake channel to a coordinator that replies when the test calls `answer`."""

    connected, has_pings = True, False

    def __init__(self) -> None:
        self.asked: list[Callable[[int, Sequence[Any]], None]] = []
        self.listened = 0

    def call(self, kind: int, fields: Any, on_reply: Any, on_failure: Any, timeout_s: float) -> int:
        self.asked.append(on_reply)
        asyncio.get_running_loop().call_later(timeout_s, on_failure, Failure.TIMED_OUT)
        return 1

    def answer(self, message: Any) -> None:
        self.asked.pop(0)(message.KIND, list(to_fields(message)))

    def listen(self) -> Callable[[], bool]:
        self.listened += 1
        return lambda: True

    def remote_expiry(self, timeout_ms: int) -> int:
        return timeout_ms


def traffic_to(*some):
    return FlowControl(Session([], None, {f"c{at}": one for at, one in enumerate(some)}))


def send(traffic, message, timeout_s, on_reply, awaits):
    terms = message, timeout_s, traffic.loop.time(), awaits
    call = Call(traffic.channels.coordinators, traffic.timeouts, *terms)
    Request(traffic, call, 1, lambda answer: answer.open_rows or on_reply(answer.reply)).send()


def send_put(one: Coordinator, timeout_s: float) -> list[Any]:
    replies: list[Any] = []
    send(traffic_to(one), PUT, timeout_s, replies.append, lambda row: True)
    return replies


@pytest.mark.parametrize("holds", [1, 2])
def test_reply_received_during_blocked_event_loop_is_accepted(holds: int) -> None:
    """The timeout expires while the program blocks the loop and cannot read the reply."""

    async def scenario() -> None:
        one = Coordinator()
        replies = send_put(one, 0.1)
        for _ in range(holds):
            await asyncio.sleep(0.01)
            rest(0.5)
        asyncio.get_running_loop().call_later(0.2, one.answer, DONE)
        await asyncio.sleep(0.21)
        assert replies == [DONE]

    run_scenario(scenario)


def test_request_timeout_is_postponed_briefly_if_the_event_loop_was_blocked_past_the_deadline() -> (
    None
):
    async def scenario() -> None:
        replies = send_put(Coordinator(), 0.1)
        await asyncio.sleep(0.01)
        rest(0.5)
        await asyncio.sleep(0.1)
        assert not replies
        while not replies:
            await asyncio.sleep(0.01)
        assert [reply.code for reply in replies] == [Code.UNKNOWN]

    run_scenario(scenario)


def test_client_rereads_the_coordinator_clock_and_resends_a_request_refused_as_expired() -> None:
    """The coordinator's time was read late, so all deadlines derived from it are too early."""

    async def scenario() -> None:
        one = Coordinator()
        replies = send_put(one, 1.0)
        one.answer(Refused(Code.EXPIRED, "late"))
        assert one.listened == 1
        await asyncio.sleep(0.1)
        one.answer(DONE)
        assert replies == [DONE]

    run_scenario(scenario)


class Scripted(Coordinator):
    """A fake channel that replies to each request with `script(keys)`."""

    def __init__(self, script: Callable[[list[bytes]], Any]) -> None:
        super().__init__()
        self._script = script

    def call(self, kind: int, fields: Any, on_reply: Any, on_failure: Any, timeout_s: float) -> int:
        self.asked.append(on_reply)
        asyncio.get_running_loop().call_soon(self.answer, self._script([*fields[1]]))
        return 1


@pytest.mark.parametrize("is_first_stored", [False, True])
def test_failover_resends_only_the_puts_of_a_batch_that_are_still_awaited(
    is_first_stored: bool,
) -> None:
    keys = [b"a", b"b", b"c", b"d"]
    batch = ClientPut(keys, keys, [b""] * 4, [key * 16 for key in keys], [0] * 4)
    sent: list[list[bytes]] = []

    def script(asked: list[bytes]) -> Any:
        sent.append(asked)
        if len(sent) > 1:
            return PutDone(asked)
        if not is_first_stored:
            return Refused(Code.NOT_READY, "leaving")
        failures = [KeyFailure(row, Code.UNAVAILABLE, 2, 0) for row in (1, 2, 3)]
        return PutDone([b"a", None, None, None], failures)

    async def scenario() -> None:
        pool, reply = traffic_to(Scripted(script), Scripted(script)), asyncio.Future[Any]()
        send(pool, batch, 5.0, reply.set_result, lambda row: row != 2)
        assert (await reply).contexts == [b"a", b"b", None, b"d"]
        assert sent == [keys, [b"b", b"d"] if is_first_stored else [b"a", b"b", b"d"]]

    run_scenario(scenario)


def test_stored_put_is_flagged_as_retried_even_if_its_caller_has_cancelled_it() -> None:
    """Without the flag, the retry that is still in transit could revive an overwritten value."""

    async def scenario() -> None:
        both, awaited = [Coordinator(), Coordinator()], [True]
        send(traffic_to(*both), PUT, 5.0, lambda _: None, awaited.__getitem__)
        other, silent = sorted(both, key=lambda one: len(one.asked))
        silent.listen = lambda: lambda: False
        while not other.asked:
            await asyncio.sleep(0.01)
        awaited[0] = False
        silent.answer(DONE)
        assert len(silent.asked) == 1

    run_scenario(scenario)


def test_requests_share_a_timer_and_only_one_that_waits_causes_a_ping(monkeypatch) -> None:
    timers, usual = [], SharedTimer._start
    monkeypatch.setattr(
        SharedTimer, "_start", lambda self, at: timers.append(at) or usual(self, at)
    )

    async def scenario() -> None:
        one, replies = Coordinator(), []
        traffic = traffic_to(one)
        for _ in range(100):
            send(traffic, PUT, 5.0, replies.append, lambda row: True)
            await asyncio.sleep(0.001)
            one.answer(DONE)
        assert len(timers) < 20 and not one.listened
        send(traffic, PUT, 5.0, replies.append, lambda row: True)
        await asyncio.sleep(0.01)
        assert one.listened == 1
        one.answer(DONE)
        assert replies == [DONE] * 101

    run_scenario(scenario)


def test_request_is_never_overdue_on_a_channel_without_pings() -> None:
    async def scenario() -> None:
        both = Coordinator(), Coordinator()
        replies: list[Any] = []
        send(traffic_to(*both), PUT, 2.0, replies.append, lambda row: True)
        await asyncio.sleep(1.5)
        [asked] = [one for one in both if one.asked]
        asked.answer(DONE)
        assert replies == [DONE]

    run_scenario(scenario)


@pytest.mark.parametrize("silent_s, is_answered", [(0.45, True), (0.7, False)])
def test_single_attempt_is_given_up_only_after_half_a_second_of_silence(silent_s, is_answered):
    async def scenario() -> None:
        one = Coordinator()
        one.has_pings, one.listen = True, lambda: lambda: False
        asyncio.get_running_loop().call_later(silent_s, one.answer, DONE)
        assert bool(await ask_channel(traffic_to(one).session, one, PUT, 9)) == is_answered

    run_scenario(scenario)
