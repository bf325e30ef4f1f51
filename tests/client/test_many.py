"""Tests of how AsyncClient batches requests and handles the replies of a scripted session."""

import asyncio
import os
from collections.abc import Callable
from itertools import chain, repeat
from typing import Any

import pytest

from dynamo_ray.client.arguments import BYTES_PER_REQUEST, KEYS_PER_REQUEST, put_row
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.results import Found
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.core.messages.exact import ClientExact, ExactDone
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientGet,
    Code,
    Failure,
    GetDone,
    PutDone,
    Refused,
)
from dynamo_ray.core.versions.version import EMPTY_CLOCK
from dynamo_ray.errors import (
    BatchError,
    KeyTooLargeError,
    OperationTimeoutError,
    OverloadedError,
    UnavailableError,
    ValueTooLargeError,
)
from dynamo_ray.wire.flush_scheduler import scheduler_for
from tests.client.scripted import ScriptedSession, clocks_for, run_scenario
from tests.client.test_results import longest, state_of
from tests.support.loopback import rest, run

UNKNOWN, BUSY = Refused(Code.UNKNOWN, "?"), Refused(Code.OVERLOADED, "busy")


class Slow(ScriptedSession):
    """A fake session that answers after 10 ms, so that further operations queue meanwhile."""

    def ask(
        self, message: Any, timeout_s: float, on_answer: Callable[[Any], None], *_: Any
    ) -> None:
        if isinstance(message, ClientClocks):
            on_answer(clocks_for(message))
            return
        self.asked.append(message)
        asyncio.get_running_loop().call_later(0.01, on_answer, self._answer(message))


def states_of(size: int) -> Callable[[Any], Any]:
    """Return a reply function that gives each key `size` bytes and refuses oversized batches."""

    def answer(message: ClientGet) -> Any:
        count = len(message.keys)
        if count > 1 and count * size > 2 * BYTES_PER_REQUEST:
            failures = [Failure(i, Code.TOO_LONG, 2, 0) for i in range(count)]
            return GetDone([None] * count, [b""] * count, False, failures)
        return GetDone([bytes(size)] * count, [b"seal"] * count)

    return answer


def test_oversized_keys_and_values_are_never_sent() -> None:
    def answer(message: Any) -> Any:
        count = len(message.keys)
        if isinstance(message, ClientExact):
            return ExactDone([0] * count, [1] * count, [None] * count, [0] * count)
        if isinstance(message, ClientGet):
            return GetDone([None] * count, [b""] * count)
        return PutDone([b"context"] * count)

    async def scenario() -> None:
        session = ScriptedSession(answer, key_bytes=9, value_bytes=99)
        plain = AsyncClient(session)  # type: ignore[arg-type]
        for client in (plain, plain.exact):
            with pytest.raises(ValueTooLargeError, match=r"100 bytes but the limit is 99"):
                await client.put("key", bytes(100))
            for key in ("", "ten bytes!"):
                for work in (client.get(key), client.put(key, b""), client.delete(key)):
                    with pytest.raises(KeyTooLargeError):
                        await work
            assert session.sizes == []
            with pytest.raises(BatchError) as caught:
                await client.put_many({"a": b"1", "b": bytes(100), "ten bytes!": b"", "c": b"3"})
            kinds = {key: type(error) for key, error in caught.value.failures.items()}
            assert kinds == {"b": ValueTooLargeError, "ten bytes!": KeyTooLargeError}
            assert list(caught.value.results) == ["a", "c"]
            with pytest.raises(BatchError):
                await client.get_many(["a", "ten bytes!"])
            assert session.sizes == [2, 1]

    run_scenario(scenario)


def test_concurrent_gets_of_same_key_are_merged() -> None:
    def answer(message: ClientGet) -> GetDone:
        rows = [i for i, key in enumerate(message.keys) if key == b"bad"]
        failures = [Failure(i, Code.UNAVAILABLE, 2, 0) for i in rows]
        count = len(message.keys)
        return GetDone([None] * count, [key + b"!" for key in message.keys], False, failures)

    async def scenario() -> None:
        session = Slow(answer)
        client = AsyncClient(session)  # type: ignore[arg-type]
        keys = [b"hot", b"cold", b"bad"] * 10
        found = await asyncio.gather(*map(client.get, keys), return_exceptions=True)
        assert [getattr(one, "context", type(one)) for one in found] == [
            UnavailableError if key == b"bad" else key + b"!" + EMPTY_CLOCK for key in keys
        ]
        assert all(len(set(one.keys)) == len(one.keys) for one in session.asked)
        assert sum(session.sizes) < 10

    run_scenario(scenario)


def test_concurrent_gets_of_large_value_are_merged() -> None:
    async def scenario() -> None:
        session = Slow(states_of(3 * BYTES_PER_REQUEST))
        client = AsyncClient(session)  # type: ignore[arg-type]
        await client.get("large")
        session.asked.clear()
        await asyncio.gather(*(client.get("large") for _ in range(20)))
        assert len(session.asked) <= 4

    run_scenario(scenario)


def test_batch_get_size_adapts_to_value_size() -> None:
    async def scenario() -> None:
        session = ScriptedSession(states_of(40_000))
        client = AsyncClient(session)  # type: ignore[arg-type]
        keys = [b"%d" % i for i in range(400)]
        assert len(await client.get_many(keys)) == 400
        assert session.sizes[:6] == [2, 2, 2, 2, 26, 26]
        await client.get_many(keys)
        sizes = session.sizes
        assert max(sizes) * 40_000 <= BYTES_PER_REQUEST and len(sizes) < 20, sizes
        # The batch size grows again when values get small, even after very large ones.
        session._answer = states_of(600_000)
        for _ in range(8):
            await client.get_many(keys[:8])
        session._answer = states_of(100)
        for _ in range(20):
            await client.get_many(keys[:8])
        session.asked.clear()
        await client.get_many([b"%d" % i for i in range(2 * KEYS_PER_REQUEST)])
        assert session.sizes == [KEYS_PER_REQUEST] * 2

    run_scenario(scenario)


def test_put_many_sends_each_batch_before_preparing_the_next() -> None:
    """Sending early lets the cluster process one part while the client prepares the next."""

    class Counting(Slow):
        left = 0

        def flush(self) -> None:
            self.left += 1

        def ask(self, message: Any, *rest: Any) -> None:
            assert self.left == len(self.asked)
            scheduler_for(loop := asyncio.get_running_loop()).add(self, loop)
            super().ask(message, *rest)

    async def scenario() -> None:
        session = Counting(lambda message: PutDone([b""] * len(message.keys)))
        client = AsyncClient(session)  # type: ignore[arg-type]
        items = {b"%d" % i: b"" for i in range(1500)}
        await client.put_many(items, contexts=items)
        assert session.left == len(session.sizes) > 2

    run_scenario(scenario)


def test_failed_gets_do_not_change_the_estimated_bytes_per_key() -> None:
    async def scenario() -> None:
        session = ScriptedSession(states_of(100_000))
        client = AsyncClient(session)  # type: ignore[arg-type]
        await client.get_many([b"a", b"b"])
        before = client._shared.gets._bytes_per_key
        failed = [Failure(i, Code.UNAVAILABLE, 2, 1) for i in range(2)]
        client._shared.gets.settled(GetDone([None, None], [b"", b""], False, failed), 2)
        assert client._shared.gets._bytes_per_key == before

    run_scenario(scenario)


@pytest.mark.parametrize("is_exact", [False, True])
def test_batch_gets_still_work_after_the_estimated_value_size_has_fallen_to_zero(
    is_exact: bool,
) -> None:
    """2,000 misses decay the average value size to a subnormal number and then to 0."""

    def answer(message: Any) -> Any:
        count = len(message.keys)
        found = [b"x" * 100 if key == b"there" else None for key in message.keys]
        if isinstance(message, ClientExact):
            return ExactDone([1] * count, [0] * count, found, [0] * count)
        return GetDone(found, [b""] * count, False, [])

    async def scenario() -> None:
        client = AsyncClient(ScriptedSession(answer))  # type: ignore[arg-type]
        batcher = client._shared.exact_gets if is_exact else client._shared.gets
        columns, options = ([b"there", b"missing"],), BatchOptions(5.0)
        assert len(await batcher.many(columns, options)) == 2
        for _ in range(2000):
            assert len(await batcher.many(([b"a", b"b"],), options)) == 2
        assert len(await batcher.many(columns, options)) == 2

    run_scenario(scenario)


def test_batch_put_respects_batch_size_limit_of_cluster() -> None:
    async def scenario() -> None:
        session = ScriptedSession(lambda m: PutDone([b"c"] * len(m.keys)), batch_bytes=10_000)
        client = AsyncClient(session)  # type: ignore[arg-type]
        await client.put_many({b"%d" % i: bytes(999) for i in range(30)})
        assert max(session.sizes) <= 10

    run_scenario(scenario)


@pytest.mark.parametrize("after", [BUSY, Refused(Code.UNAVAILABLE, "nobody")])
def test_update_reports_maybe_applied_if_its_write_has_unknown_outcome_and_all_retries_fail(
    after: Refused,
) -> None:
    async def scenario() -> None:
        for answers, error in (
            ([UNKNOWN, after], OperationTimeoutError),
            ([after], type_of(after)),
            ([UNKNOWN, after, PutDone([b"c"])], None),
        ):
            left = chain(answers, repeat(after))
            client = AsyncClient(ScriptedSession(lambda _, left=left: next(left)))  # type: ignore[arg-type]
            writing = client._write_back(b"k", b"v", Found(None, b"seal", False), 1.0)
            if error is None:
                assert (await writing).context == b"c"
                continue
            with pytest.raises(error) as raised:
                await writing
            assert getattr(raised.value, "maybe_applied", False) is (len(answers) > 1)

    run_scenario(scenario)


@pytest.mark.parametrize("code", [Code.EXPIRED, Code.INVALID_CONTEXT, None])
def test_error_of_a_retry_does_not_hide_that_an_update_may_have_been_applied(
    code: Code | None,
) -> None:
    """Each retry fails with `code`. With None, the client is closed before the first retry."""

    async def scenario() -> None:
        def answer(_: Any) -> Any:
            if code is None:
                session.close()
            return PutDone([None], (Failure(0, code, 2, 0),)) if session.asked[1:] else UNKNOWN

        session = ScriptedSession(answer)
        client = AsyncClient(session)  # type: ignore[arg-type]
        with pytest.raises(OperationTimeoutError) as raised:
            await client._write_back(b"k", b"v", Found(None, b"seal", False))
        assert raised.value.maybe_applied

    run(scenario())


def type_of(refused: Refused) -> type[Exception]:
    return OverloadedError if refused is BUSY else ConnectionError


def test_forked_process_uses_distinct_put_ids() -> None:
    """If parent and child shared put ids, nodes would mistake a new put for a retry."""
    put_row("key", b"value", None, None)  # fills the buffer of pregenerated ids
    reading, writing = os.pipe()
    child = os.fork()
    if not child:
        os.write(writing, put_row("key", b"value", None, None)[3])
        os._exit(0)
    os.waitpid(child, 0)
    mine = {put_row("key", b"value", None, None)[3] for _ in range(200)}
    assert len(mine) == 200 and os.read(reading, 16) not in mine
    os.close(reading)
    os.close(writing)


def test_get_many_merges_siblings_with_the_resolver_of_its_client() -> None:
    async def scenario() -> None:
        session = ScriptedSession(
            lambda message: GetDone([state_of(b"short", b"longer")], [b""], False, [])
        )
        client = AsyncClient(session, longest)  # type: ignore[arg-type]
        # The key that is too long makes the call repeat itself with the valid keys only.
        with pytest.raises(BatchError) as raised:
            await client.get_many([b"key", b"k" * 100_000])
        for found in (raised.value.results, await client.get_many([b"key"])):
            assert found[b"key"].value == b"longer"

    run_scenario(scenario)


def test_concurrent_calls_with_similar_timeouts_share_a_request_that_has_the_shortest() -> None:
    class Timed(Slow):
        def ask(self, message, timeout_s, on_answer):
            sent.append((len(message.keys), round(timeout_s, 4)))
            super().ask(message, timeout_s, on_answer)

    async def scenario() -> None:
        client = AsyncClient(Timed(lambda message: PutDone([b"c"] * len(message.keys))))
        timeouts_s = [1.02, 1.25, 1.01, 1.03, 0.9]
        await asyncio.gather(*(client.put("key", b"", b"c", timeout_s=one) for one in timeouts_s))
        assert sorted(sent) == [(1, 0.9), (1, 1.02), (3, 1.01)]

    sent = []
    run_scenario(scenario)


class Busy(ScriptedSession):
    """A fake session that sends 30 MiB a second, and drops what it cannot send in time."""

    free_at = 0.0

    def ask(self, message, timeout_s, on_answer):
        self.asked.append(message)
        loop, count = asyncio.get_running_loop(), len(message.keys)
        values = [LARGE if key.startswith(b"large") else state_of(b"") for key in message.keys]
        reply = GetDone(values, [b""] * count)
        if isinstance(message, ClientExact):
            reply = ExactDone([0] * count, [1] * count, values, [0] * count)
        done_at = max(self.free_at, loop.time()) + sum(map(len, values)) / (30 << 20)
        self.free_at = min(done_at, loop.time() + timeout_s)
        loop.call_at(self.free_at, on_answer, reply if done_at == self.free_at else UNKNOWN)


LARGE = state_of(bytes(1 << 20))


@pytest.mark.parametrize("is_exact", [False, True])
@pytest.mark.parametrize("small_before, times_asked", [(0, 1), (1, 1), (50, 2)])
def test_get_many_of_large_values_succeeds_on_a_busy_machine(is_exact, small_before, times_asked):
    async def scenario() -> None:
        client = AsyncClient(session := Busy(None))
        keys = client.exact if is_exact else client
        await keys.get_many([f"small{n}" for n in range(small_before)])
        assert len(await keys.get_many([f"large{n}" for n in range(80)])) == 80
        assert sum(session.sizes) == small_before + 80 * times_asked

    run_scenario(scenario)


@pytest.mark.parametrize("before, most_s", [(0, 2.5), (50, 5)])
def test_get_many_of_keys_that_hang_soon_fails_with_timeouts(before, most_s):
    class Hanging(Busy):
        def ask(self, message, timeout_s, on_answer):
            if message.keys[0].startswith(b"small"):
                super().ask(message, timeout_s, on_answer)

    async def read_others(client):
        while before:
            await asyncio.gather(client.get("small"), asyncio.sleep(0.2))

    async def scenario() -> None:
        client = AsyncClient(Hanging(None))
        await client.get_many([f"small{n}" for n in range(before)])
        others = asyncio.create_task(read_others(client))
        with pytest.raises(BatchError) as raised:
            await asyncio.wait_for(client.get_many([f"{n}" for n in range(200)]), most_s)
        assert set(map(type, raised.value.failures.values())) == {OperationTimeoutError}
        others.cancel()

    run_scenario(scenario)


def test_first_get_many_with_a_short_timeout_takes_one_round_trip():
    async def scenario() -> None:
        client = AsyncClient(Slow(states_of(10)))
        assert len(await client.get_many([f"{n}" for n in range(100)], timeout_s=0.014)) == 100

    run_scenario(scenario)


def test_part_that_gets_room_just_before_its_deadline_is_not_reported_as_unsent():
    async def scenario() -> None:
        client = AsyncClient(session := Slow(lambda message: PutDone([b"c"])))
        traffic = client._shared.traffic
        traffic.began(1 << 30, 0)
        put = asyncio.create_task(
            client.put_many({"key": b"value"}, contexts={"key": b"c"}, timeout_s=1)
        )
        await asyncio.sleep(0.999)
        traffic.ended(1 << 30, traffic.loop.time(), None)
        rest(0.002)
        traffic.timer._wake()
        assert (await put)["key"].context == b"c" and session.sizes == [1]

    run_scenario(scenario)


def test_get_many_with_a_short_timeout_adapts_after_it_has_failed_whole():
    async def scenario() -> None:
        client, read = AsyncClient(Busy(None)), []
        for _ in range(2):
            with pytest.raises(BatchError) as raised:
                await client.exact.get_many([f"large{n}" for n in range(80)], timeout_s=0.9)
            read.append(len(raised.value.results))
        assert read[1] > 20

    run_scenario(scenario)
