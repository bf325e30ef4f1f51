"""Tests of how AsyncExactKeys handles the replies of a scripted session."""

import asyncio
import os
import time
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.exact.api import UPDATE_TRIES, AsyncExactKeys
from dynamo_ray.client.exact.writer import FORGOTTEN_TRIES
from dynamo_ray.client.results import ExactFound, ExactWritten
from dynamo_ray.client.time_budget import TimeBudget
from dynamo_ray.core.client.exact import OUTCOME_UNKNOWN, may_retry
from dynamo_ray.core.client.ids import CLIENT_BYTES, IdGenerator
from dynamo_ray.core.messages.exact import ClientExact, ExactDone, Kind, Operate
from dynamo_ray.core.messages.messages import Code, Failure, Refused
from dynamo_ray.errors import (
    BatchError,
    ConditionFailedError,
    DynamoError,
    OperationTimeoutError,
    UnavailableError,
)
from tests.client.exact.exact_owner import Registers
from tests.client.scripted import ScriptedSession

pytestmark = pytest.mark.extended


class RegisterSession(ScriptedSession):
    """A fake session backed by in-memory registers. `instead` can override any reply."""

    def __init__(self, instead: Callable[[ClientExact], Any] = lambda message: None) -> None:
        super().__init__(self._done)
        self.registers = Registers()
        self.instead = instead

    def _done(self, message: ClientExact) -> Any:
        return self.instead(message) or self.do(message)

    def do(self, message: ClientExact) -> ExactDone:
        columns = message.kinds, message.values, message.conditions, message.ttls_ms, message.ids
        partitions = [0] * len(message.keys)
        return self.registers.operate(
            Operate(message.keys, partitions, *columns, again=message.again)
        )

    def ask(
        self, message: Any, timeout_s: float, on_answer: Callable[[Any], None], *_: Any
    ) -> None:
        self.asked.append(message)
        asyncio.get_running_loop().call_later(0.001, on_answer, self._done(message))

    def overtake(self, key: bytes, value: bytes) -> None:
        """Write the key directly, as a concurrent client would."""
        (id_,) = IdGenerator(os.urandom(CLIENT_BYTES)).begin(time.time_ns() // 1_000_000, 1)
        self.do(ClientExact([key], [Kind.PUT], [value], [None], [0], [id_]))

    @property
    def ids(self) -> list[bytes]:
        return [id_ for message in self.asked for id_ in message.ids if id_]


def run_scenario(
    owned: RegisterSession, scenario: Callable[[AsyncExactKeys], Coroutine[Any, Any, None]]
) -> None:
    async def main() -> None:
        await scenario(AsyncClient(owned).exact)  # type: ignore[arg-type]

    asyncio.run(asyncio.wait_for(main(), 20))


def failing(code: Code, times: int, clock: int = 0) -> Callable[[ClientExact], Any]:
    """Return a reply function that fails every key of the first `times` writes with `code`."""
    left = [times]

    def answer(message: ClientExact) -> Any:
        if not any(message.ids) or not left[0]:
            return None
        left[0] -= 1
        count = len(message.keys)
        failures = tuple(Failure(row, code, 2, 1) for row in range(count))
        return ExactDone([0] * count, [0] * count, [None] * count, [0] * count, clock, failures)

    return answer


def test_concurrent_increments_are_batched_and_each_has_its_own_operation_id() -> None:
    owned = RegisterSession()

    async def scenario(exact: AsyncExactKeys) -> None:
        assert await asyncio.gather(*(exact.add("n") for _ in range(50)))
        assert len(owned.asked) <= 3
        assert len(set(owned.ids)) == 50
        assert not any(message.again for message in owned.asked)

    run_scenario(owned, scenario)


def test_write_refused_for_too_old_an_operation_id_is_retried_with_a_newer_id() -> None:
    """The client's system clock lags, so the owners reject its first operation id as too old."""
    ahead_ms = 1 << 60
    for call in (lambda exact: exact.add("n"), lambda exact: exact.add_many({"n": 1})):
        owned = RegisterSession(failing(Code.EXPIRED, 1, clock=ahead_ms))

        async def scenario(exact: AsyncExactKeys, call: Any = call) -> None:
            assert await call(exact) in (1, {"n": 1})

        run_scenario(owned, scenario)
        times = [int.from_bytes(id_[:8], "big") for id_ in owned.ids]
        assert times[0] < ahead_ms < times[1] and len(times) == 2


def test_write_raises_a_timeout_if_its_operation_id_is_repeatedly_rejected_as_expired() -> None:
    owned = RegisterSession(failing(Code.EXPIRED, 100))

    async def scenario(exact: AsyncExactKeys) -> None:
        with pytest.raises(OperationTimeoutError) as caught:
            await exact.put("k", b"v")
        assert not caught.value.maybe_applied
        assert len(owned.asked) == FORGOTTEN_TRIES

    run_scenario(owned, scenario)


def test_add_with_an_unknown_outcome_raises_a_timeout_and_is_not_retried() -> None:
    owned = RegisterSession(failing(Code.UNKNOWN, 100))

    async def scenario(exact: AsyncExactKeys) -> None:
        with pytest.raises(OperationTimeoutError, match="a retry is a new write") as caught:
            await exact.add("n")
        assert caught.value.maybe_applied and len(owned.asked) == 1

    run_scenario(owned, scenario)


def test_unavailable_error_states_required_majority() -> None:
    owned = RegisterSession(lambda message: Refused(Code.UNAVAILABLE, ""))

    async def scenario(exact: AsyncExactKeys) -> None:
        for call in (exact.get("k"), exact.put("k", b"v")):
            with pytest.raises(UnavailableError) as caught:
                await call
            assert caught.value.required == 2

    run_scenario(owned, scenario)


def test_update_restarts_after_concurrent_write() -> None:
    owned = RegisterSession()

    async def scenario(exact: AsyncExactKeys) -> None:
        await exact.put("k", b"0")
        seen = []

        def change(value: bytes | None) -> bytes:
            seen.append(value)
            if len(seen) < 4:  # another client writes first
                owned.overtake(b"k", b"%d" % len(seen))
            return (value or b"") + b" mine"

        written = await exact.update("k", change)
        assert seen == [b"0", b"1", b"2", b"3"]
        assert await exact.get("k") == ExactFound(b"3 mine", written.version)

    run_scenario(owned, scenario)


def test_update_fails_after_too_many_conflicts() -> None:
    owned = RegisterSession()

    async def scenario(exact: AsyncExactKeys) -> None:
        found = ExactFound(b"old", 5)
        args = "k", b"new", found
        assert await exact._write_back(*args, 0, None, TimeBudget(None)) == ExactFound(None, 0)
        with pytest.raises(ConditionFailedError):
            await exact._write_back(*args, UPDATE_TRIES, None, TimeBudget(None))

    run_scenario(owned, scenario)


@pytest.mark.parametrize("was_done", [True, False])
def test_update_with_unknown_outcome_is_retried_with_same_id(was_done: bool) -> None:
    owned, lost = RegisterSession(), failing(Code.UNKNOWN, 2)

    def instead(message: ClientExact) -> Any:
        answer = lost(message)
        if answer is not None and was_done:
            owned.do(message)
        return answer

    owned.instead = instead

    async def scenario(exact: AsyncExactKeys) -> None:
        assert isinstance(await exact.update("k", lambda value: b"once"), ExactWritten)
        writes = [message for message in owned.asked if any(message.ids)]
        assert [message.again for message in writes] == [False, True, True]
        assert len(set(owned.ids)) == 1
        assert await exact.get("k") == ExactFound(b"once", 1)

    run_scenario(owned, scenario)


@pytest.mark.parametrize("then", [Code.UNKNOWN, Code.UNAVAILABLE, Code.EXPIRED])
def test_update_raises_maybe_applied_if_no_retry_reveals_its_outcome(
    then: Code,
) -> None:
    """A retry that fails without effect does not show whether the first attempt was applied."""
    first, later = failing(Code.UNKNOWN, 1), failing(then, 100)
    owned = RegisterSession(lambda message: first(message) or later(message))

    async def scenario(exact: AsyncExactKeys) -> None:
        with pytest.raises(OperationTimeoutError) as caught:
            await exact.update("k", lambda value: b"v")
        assert caught.value.maybe_applied
        assert len(owned.ids) == 5 and len(set(owned.ids)) == 1

    run_scenario(owned, scenario)


def test_update_does_not_report_an_applied_write_as_failed_if_its_client_is_closed() -> None:
    def lose_reply(message: ClientExact) -> Any:
        if any(message.ids) and not message.again:
            owned.do(message)
            clients[0]._in_flight.closed = True
            return Refused(Code.UNKNOWN, "lost")
        return None

    owned, clients = RegisterSession(lose_reply), list[AsyncClient]()

    async def scenario() -> None:
        clients.append(AsyncClient(owned))  # type: ignore[arg-type]
        assert await clients[0].exact.update("k", lambda value: b"once") == ExactWritten(1)

    asyncio.run(scenario())


def test_batch_reports_outcome_of_each_key() -> None:
    owned = RegisterSession()

    async def scenario(exact: AsyncExactKeys) -> None:
        await exact.put("a", b"1")
        with pytest.raises(BatchError) as caught:
            await exact.put_many({"a": b"2", "b": b"2"}, if_absent=True)
        (error,) = caught.value.failures.values()
        assert isinstance(error, ConditionFailedError)
        assert (error.version, error.value, error.expected) == (1, b"1", 0)
        assert caught.value.results == {"b": ExactWritten(1)}

    run_scenario(owned, scenario)


def test_write_reports_an_unknown_outcome_if_its_reply_is_too_large_to_send() -> None:
    owned = RegisterSession(failing(Code.TOO_LONG, 1))

    async def scenario(exact: AsyncExactKeys) -> None:
        with pytest.raises(OperationTimeoutError) as raised:
            await exact.add("n")
        assert raised.value.maybe_applied and len(owned.ids) == 1

    run_scenario(owned, scenario)


@pytest.mark.parametrize("code", [code for code in Code if not may_retry(code, True) and code])
def test_write_is_not_resent_after_a_non_retryable_error(code: Code) -> None:
    owned = RegisterSession(failing(code, 1))

    async def scenario(exact: AsyncExactKeys) -> None:
        with pytest.raises(DynamoError) as raised:
            await exact.add("n")
        assert getattr(raised.value, "maybe_applied", False) is (code in OUTCOME_UNKNOWN)
        assert len(owned.ids) == 1

    run_scenario(owned, scenario)
