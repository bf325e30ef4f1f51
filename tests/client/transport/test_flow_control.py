"""Tests of client-side flow control: excess load queues, and only short timeouts fail."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport import flow_control, operations
from dynamo_ray.core.client import timeouts as client_timeouts
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientGet,
    Code,
    Failure,
    GetDone,
    PutDone,
    Refused,
)
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.errors import (
    BatchError,
    ClosedError,
    OperationTimeoutError,
    OverloadedError,
    UnavailableError,
)
from tests.client.scripted import ScriptedSession, clocks_for, run_scenario
from tests.support.fake_sessions import FakeSession
from tests.support.loopback import run

SEEN = b"a context, with which a put is one request"
BUSY = Refused(Code.OVERLOADED, "busy")
ONE_BUSY = Failure(0, Code.OVERLOADED, 2, 0, "busy")


class Slow(FakeSession):
    """A fake session that writes `pace` bytes a second and accepts up to `most` bytes at once."""

    def __init__(self, pace: float, most: int = 1 << 30, timeout_s: float = 0.2) -> None:
        super().__init__(Settings(times=Times(timeout_s=timeout_s, timeout_max_s=5 * timeout_s)))
        self.order: list[bytes] = []
        self.refused = 0
        self._pace, self._most = pace, most
        self._free_at = 0.0
        self._under_way = 0
        self.hangs = False

    def ask(
        self, message: Any, timeout_s: float, on_answer: Callable[[Any], None], *_: Any
    ) -> None:
        loop = asyncio.get_running_loop()
        is_read = isinstance(message, ClientClocks)
        size = 0 if is_read else sum(len(value) for value in message.values)
        if self.hangs:
            loop.call_later(timeout_s, on_answer, Refused(Code.UNKNOWN, "no answer"))
            return
        if self._under_way and self._under_way + size > self._most:
            self.refused += 1
            loop.call_later(0.001, on_answer, BUSY)
            return
        self._under_way += size
        self._free_at = max(self._free_at, loop.time()) + size / self._pace
        took_s = self._free_at - loop.time()
        if took_s > timeout_s:
            loop.call_later(timeout_s, self._end, size, on_answer, Refused(Code.UNKNOWN, "late"))
        else:
            self.order += [] if is_read else message.keys
            done = clocks_for(message) if is_read else PutDone([b"c"] * len(message.keys))
            loop.call_later(took_s, self._end, size, on_answer, done)

    def _end(self, size: int, on_answer: Callable[[Any], None], reply: Any) -> None:
        self._under_way -= size
        on_answer(reply)


@pytest.mark.parametrize("most", [1 << 30, 300_000])
def test_queued_puts_all_succeed_even_if_they_wait_longer_than_the_default_timeout(
    most: int,
) -> None:

    async def scenario() -> None:
        session = Slow(pace=10e6, most=most)
        client = AsyncClient(session)  # type: ignore[arg-type]
        keys = [b"%d" % i for i in range(1000)]
        ends = await asyncio.gather(*(client.put(key, bytes(10_000)) for key in keys))
        assert len(ends) == 1000
        if most > 1 << 20:
            assert session.order == keys
        else:
            assert session.refused and sorted(session.order) == sorted(keys)

    run(scenario())


def test_single_put_is_not_starved_by_batch_calls() -> None:
    async def scenario() -> None:
        session = Slow(pace=10e6)
        client = AsyncClient(session)  # type: ignore[arg-type]
        long = [
            asyncio.ensure_future(
                client.put_many({b"%d:%d" % (one, i): bytes(10_000) for i in range(300)})
            )
            for one in range(3)
        ]
        await asyncio.sleep(0.1)
        before = len(session.order)
        await client.put(b"key", b"small")
        await asyncio.gather(*long)
        assert session.order.index(b"key") - before < 450, "the put waited for half of all keys"

    run(scenario())


def test_batches_held_by_flow_control_do_not_block_each_other() -> None:
    """Two waiting batches must not requeue each other forever within one loop iteration."""

    async def scenario() -> None:
        client = AsyncClient(Slow(20_000_000))  # type: ignore[arg-type]
        both = [client.with_options(timeout_s=timeout_s) for timeout_s in (20.0, 30.0)]
        await asyncio.gather(
            *(one.put(b"%d" % i, bytes(10_000)) for i in range(300) for one in both)
        )

    run(scenario())


def test_put_with_short_timeout_raises_overloaded_under_load() -> None:
    async def scenario() -> None:
        client = AsyncClient(Slow(pace=1e6))  # type: ignore[arg-type]
        flood = [
            asyncio.ensure_future(client.put(b"%d" % i, bytes(10_000), SEEN)) for i in range(200)
        ]
        await asyncio.sleep(0.01)
        began = asyncio.get_running_loop().time()
        ends = await asyncio.gather(
            *(client.put(b"k%d" % i, bytes(10_000), SEEN, timeout_s=0.1) for i in range(100)),
            return_exceptions=True,
        )
        assert asyncio.get_running_loop().time() - began < 5.0
        errors = [end for end in ends if isinstance(end, OverloadedError)]
        assert errors and errors[0].retryable
        assert errors[0].retry_after_s >= 0.1, "the retry delay should cover the wait so far"
        for one in flood:
            one.cancel()

    run(scenario())


def test_default_timeout_grows_while_replies_are_slow() -> None:
    """A slow cluster is not mistaken for a dead one. An explicit timeout is never extended."""

    async def scenario() -> None:
        session, timeouts = Slow(pace=1e6), []
        ask = session.ask

        def recording_ask(
            message: Any, timeout_s: float, on_answer: Callable[[Any], None], *_: Any
        ) -> None:
            timeouts.append(timeout_s)
            ask(message, timeout_s, on_answer)

        session.ask = recording_ask  # type: ignore[method-assign]
        client = AsyncClient(session)  # type: ignore[arg-type]
        await client.put(b"first", bytes(150_000), SEEN)
        await client.put(b"second", bytes(300_000), SEEN)
        await client.put(b"third", b"small", SEEN, timeout_s=0.3)
        assert (
            timeouts[0] == pytest.approx(0.2)
            and timeouts[1] >= 0.6
            and timeouts[2] == pytest.approx(0.3, abs=1e-5)
        )

    run(scenario())


def test_puts_to_a_hung_cluster_all_fail_as_timed_out_or_overloaded_within_seconds() -> None:
    async def scenario() -> None:
        session = Slow(pace=1e6)
        session.hangs = True
        client = AsyncClient(session)  # type: ignore[arg-type]
        began = asyncio.get_running_loop().time()
        ends = await asyncio.gather(
            *(client.put(b"%d" % i, bytes(10_000), SEEN) for i in range(500)),
            return_exceptions=True,
        )
        assert asyncio.get_running_loop().time() - began < 5.0
        assert {type(end) for end in ends} == {OperationTimeoutError, OverloadedError}

    run(scenario())


def test_puts_queued_for_too_long_fail_as_overloaded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_timeouts, "MAX_WAIT_S", 0.4)

    async def scenario() -> None:
        client = AsyncClient(Slow(pace=5e6))  # type: ignore[arg-type]
        ends = await asyncio.gather(
            *(client.put(b"%d" % i, bytes(10_000)) for i in range(500)), return_exceptions=True
        )
        errors = [end for end in ends if isinstance(end, Exception)]
        assert {type(error) for error in errors} == {OverloadedError}
        assert 50 < len(ends) - len(errors) < 450

    run(scenario())


def test_client_used_from_another_event_loop_raises_and_sends_nothing() -> None:
    sent = Slow(pace=1e6)
    made: list[AsyncClient] = []

    async def first() -> None:
        made.append(AsyncClient(sent))  # type: ignore[arg-type]

    async def second() -> None:
        for call in (made[0].put(b"k", b"v"), made[0].get(b"k"), made[0].put_many({b"k": b"v"})):
            with pytest.raises(ValueError, match=r"another event loop.*connect_async"):
                await call

    run_scenario(first)
    run_scenario(second)
    assert not sent.order


def test_closed_client_raises_closed_error() -> None:
    async def scenario() -> None:
        session = Slow(pace=1e6)
        client = AsyncClient(session)  # type: ignore[arg-type]
        await client.close()
        with pytest.raises(ClosedError):
            await client.put(b"k", b"v")

    run(scenario())


def test_write_with_unknown_outcome_is_not_retried() -> None:

    async def scenario() -> None:
        answers = [BUSY, Refused(Code.UNKNOWN, "late"), BUSY, BUSY]
        session = ScriptedSession(lambda _: answers.pop(0))
        with pytest.raises(OperationTimeoutError) as caught:
            await AsyncClient(session).put(b"k", b"v")  # type: ignore[arg-type]
        assert caught.value.maybe_applied and len(session.asked) == 2

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize("timeout_s", [None, 0.1])
def test_put_many_to_a_hung_cluster_reports_timeouts_and_overload(timeout_s: float | None) -> None:
    """Sent keys time out, and keys that are still queued then are refused without being sent."""

    async def scenario() -> None:
        session = Slow(pace=1e9)
        session.hangs = True
        client = AsyncClient(session)  # type: ignore[arg-type]
        with pytest.raises(BatchError) as caught:
            keys = [b"%d" % number for number in range(20_000)]
            await client.put_many(dict.fromkeys(keys, b"v"), timeout_s=timeout_s)
        kinds = [type(error) for error in caught.value.failures.values()]
        assert set(kinds) == {OperationTimeoutError, OverloadedError}
        assert kinds[0] == OperationTimeoutError and kinds[-1] == OverloadedError

    run(scenario())


def test_batch_call_may_exceed_the_default_timeout_while_it_makes_progress() -> None:
    """A batch call may outlast the default timeout, but not an explicit one."""

    async def scenario() -> None:
        client = AsyncClient(Slow(pace=5e6))  # type: ignore[arg-type]
        items = {b"%d" % number: bytes(100_000) for number in range(50)}
        assert len(await client.put_many(items)) == 50
        with pytest.raises(BatchError):
            await client.put_many(items, timeout_s=0.3)

    run(scenario())


class PartlyBusySession(FakeSession):
    """A fake session that refuses the keys in `busy` as overloaded and accepts all others."""

    def __init__(self, busy: set[bytes], then: Any = None, timeout_s: float = 2.0) -> None:
        super().__init__(Settings(times=Times(timeout_s=timeout_s, timeout_max_s=5 * timeout_s)))
        self.busy = busy
        self.asked: list[Any] = []
        self._then = then

    def ask(
        self, message: Any, timeout_s: float, on_answer: Callable[[Any], None], *_: Any
    ) -> None:
        if isinstance(message, ClientClocks):
            on_answer(clocks_for(message))
            return
        self.asked.append(message)
        reply = self._then if len(self.asked) > 1 and self._then else self._answer(message)
        asyncio.get_running_loop().call_later(0.001, on_answer, reply)

    def _answer(self, message: Any) -> Any:
        rows = [row for row, key in enumerate(message.keys) if key in self.busy]
        failures = [ONE_BUSY._replace(index=row) for row in rows]
        if len(rows) == len(message.keys):
            return BUSY
        if isinstance(message, ClientGet):
            return GetDone([None] * len(message.keys), list(message.keys), bool(rows), failures)
        done = [None if key in self.busy else key for key in message.keys]
        return PutDone(done, failures)


def test_only_keys_refused_for_overload_are_resent() -> None:

    async def scenario() -> None:
        session = PartlyBusySession({b"1", b"3"})
        client = AsyncClient(session)  # type: ignore[arg-type]
        await client.put(b"first", b"alone, so that the others leave together", SEEN)
        puts = [asyncio.ensure_future(client.put(b"%d" % i, b"v", SEEN)) for i in range(5)]
        done, waiting = await asyncio.wait(puts, timeout=0.2)
        assert done == {puts[0], puts[2], puts[4]} and len(waiting) == 2
        session.busy.clear()
        assert [end.context for end in await asyncio.gather(*puts)] == [b"%d" % i for i in range(5)]
        first, *again = session.asked[2:]
        assert len(again) > 1 and first.keys == (b"1", b"2", b"3", b"4")
        for one in again:
            assert one.keys == [b"1", b"3"]
            assert one.put_ids == [first.put_ids[0], first.put_ids[2]]

    run(scenario())


@pytest.mark.parametrize("cancelled", [(0, 1), (0, 3), (1, 2), (3, 0)])
def test_puts_cancelled_between_retries_do_not_affect_the_others_in_their_batch(
    cancelled: tuple[int, int],
) -> None:
    async def scenario() -> None:
        keys = [b"%d" % i for i in range(4)]
        session = PartlyBusySession(set(keys))
        client = AsyncClient(session)  # type: ignore[arg-type]
        first = asyncio.ensure_future(
            client.put(b"first", b"so that the others leave together", SEEN)
        )
        puts = [asyncio.ensure_future(client.put(key, b"v", SEEN)) for key in keys]
        left = list(cancelled)

        def answer(message: Any) -> PutDone:
            if not left or message.keys[0] not in keys:
                return PutDone(list(message.keys))
            puts[left.pop(0)].cancel()
            rows = range(len(message.keys))
            return PutDone([None for _ in rows], [ONE_BUSY._replace(index=row) for row in rows])

        session._answer = answer  # type: ignore[method-assign]
        await first
        others = [row for row in range(4) if row not in cancelled]
        async with asyncio.timeout(10):
            ends = await asyncio.gather(*(puts[row] for row in others))
        assert [end.context for end in ends] == [keys[row] for row in others]
        assert session.asked[-1].keys == [keys[row] for row in others]

    run(scenario())


def test_batch_calls_and_concurrent_gets_succeed_despite_a_temporary_overload() -> None:
    async def scenario() -> None:
        session = PartlyBusySession({b"1", b"3"})
        client = AsyncClient(session)  # type: ignore[arg-type]
        asyncio.get_running_loop().call_later(0.2, session.busy.clear)
        keys = [b"%d" % i for i in range(5)]
        calls = client.put_many(dict.fromkeys(keys, b"v")), client.get_many(keys)
        reads = [client.get(key) for key in (b"1", b"2", b"1", b"3")]
        written, found, *each = await asyncio.gather(*calls, *reads)
        assert [one.context for one in written.values()] == keys
        assert list(found) == keys and len(each) == 4

    run(scenario())


@pytest.mark.parametrize(
    ("then", "kind"),
    [
        (BUSY, OverloadedError),
        (Refused(Code.UNKNOWN, "lost"), OperationTimeoutError),
        (Refused(Code.UNAVAILABLE, "gone"), UnavailableError),
        (PutDone([None], (ONE_BUSY._replace(code=Code.UNKNOWN),)), OperationTimeoutError),
    ],
)
def test_error_of_resent_key_does_not_affect_other_keys(then: Any, kind: type[Exception]) -> None:
    async def scenario() -> None:
        session = PartlyBusySession({b"1"}, then)
        client = AsyncClient(session)  # type: ignore[arg-type]
        with pytest.raises(BatchError) as caught:
            await client.put_many(dict.fromkeys([b"0", b"1", b"2"], b"v"), timeout_s=0.3)
        assert list(caught.value.results) == [b"0", b"2"]
        (error,) = caught.value.failures.values()
        assert type(error) is kind
        assert getattr(error, "maybe_applied", True), "the put may have been applied"

    run(scenario())


def test_overload_rejections_extend_the_default_timeout_but_not_an_explicit_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(client_timeouts, "OVERLOAD_GRACE_S", 1.6)

    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        session = PartlyBusySession({b"k"}, timeout_s=0.4)
        client = AsyncClient(session)  # type: ignore[arg-type]
        loop.call_later(0.9, session.busy.clear)
        assert (await client.put(b"k", b"v")).context == b"k"
        session.busy.add(b"k")
        began = loop.time()
        with pytest.raises(OverloadedError, match="busy; try again in") as caught:
            await client.put(b"k", b"v")
        assert 1.0 <= caught.value.retry_after_s <= loop.time() - began + 0.1, "not the time waited"
        with pytest.raises(OverloadedError):
            await client.put(b"k", b"v", timeout_s=0.05)

    run(scenario())


class Deferred(Slow):
    """A fake session that holds all requests until `begin` is called."""

    def __init__(self) -> None:
        super().__init__(pace=500e6, timeout_s=30.0)
        self._kept: list[Any] = []
        self._begins = False

    def ask(
        self, message: Any, timeout_s: float, on_answer: Callable[[Any], None], *_: Any
    ) -> None:
        if self._begins:
            super().ask(message, timeout_s, on_answer)
        else:
            self._kept.append((message, timeout_s, on_answer))

    def begin(self) -> None:
        self._begins = True
        for args in self._kept:
            super().ask(*args)


def test_operations_over_memory_limit_of_client_are_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(flow_control, "MAX_QUEUED_BYTES", 5_000_000)

    async def scenario() -> None:
        session = Deferred()
        client = AsyncClient(session)  # type: ignore[arg-type]
        puts = []
        for i in range(1000):
            puts.append(asyncio.ensure_future(client.put(b"%d" % i, bytes(10_000))))
            if i % 10 == 0:
                await asyncio.sleep(0)
        await asyncio.sleep(0)
        session.begin()
        ends = await asyncio.gather(*puts, return_exceptions=True)
        refused = [end for end in ends if isinstance(end, Exception)]
        assert 450 < len(refused) < 600 and {type(end) for end in refused} == {OverloadedError}
        assert "this process has queued 5 MB of operations; await some first" in str(refused[0])
        assert not client._shared.traffic.held, "finished operations still count as queued"
        at_once = (client.put(b"%d" % i, bytes(10_000)) for i in range(1000))
        assert len(await asyncio.gather(*at_once)) == 1000, "one burst should be accepted"

    run(scenario())


def test_count_of_queued_bytes_returns_to_zero_once_all_operations_have_ended() -> None:
    """Operations that are cancelled or time out in the queue are subtracted too."""

    async def scenario() -> None:
        client = AsyncClient(Slow(pace=1e6, timeout_s=5.0))  # type: ignore[arg-type]
        flood = [
            asyncio.ensure_future(client.put(b"%d" % i, bytes(10_000), SEEN)) for i in range(200)
        ]
        for _ in range(3):
            await asyncio.sleep(0)
        assert client._shared.traffic.held > 1_000_000
        brief = [client.put(b"k%d" % i, b"v", timeout_s=0.1) for i in range(20)]
        await asyncio.gather(*brief, return_exceptions=True)
        for one in flood[50:]:
            one.cancel()
        await asyncio.gather(*flood, return_exceptions=True)
        await client.put(b"k", b"v")
        assert not client._shared.traffic.held

    run(scenario())


def test_batch_calls_count_toward_the_client_memory_limit_only_when_many_run_at_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A batch call only references its caller's data, so it counts only if there are many."""
    monkeypatch.setattr(flow_control, "MAX_QUEUED_BYTES", 1_000_000)
    monkeypatch.setattr(operations, "EXEMPT_CALLS", 8)

    async def scenario() -> None:
        client = AsyncClient(Slow(pace=50e6, timeout_s=5.0))  # type: ignore[arg-type]
        items = dict.fromkeys([b"%d" % i for i in range(30)], bytes(10_000))
        for calls, is_too_much in ((8, False), (40, True)):
            many = [client.put_many(items) for _ in range(calls)]
            ends = await asyncio.gather(*many, return_exceptions=True)
            assert any(isinstance(end, BatchError) for end in ends) is is_too_much
            assert not client._shared.traffic.held and not client._shared.traffic.calls

    run(scenario())
