"""The test suite that every kind of client must pass.

Each clause is a coroutine that takes a `Maker`. `await make(**options)` returns a client whose
operations can be awaited, whatever its kind or transport. The cluster has LIMITS, n=3 and r=w=2.
Clauses may share a cluster, so each uses fresh keys.
"""

import asyncio
import json
import time
import uuid
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import dynamo_ray
from dynamo_ray import CONCURRENT
from dynamo_ray.core.messages.kinds import STATUS, WHERE
from dynamo_ray.core.versions.context import CLOCK_AT, ContextKeys
from dynamo_ray.core.versions.version import EMPTY_CLOCK

LIMITS = {"value_bytes": 64 * 1024, "sibling_bytes": 200 * 1024}
KEY_MOST, VALUE_MOST = 1024, LIMITS["value_bytes"]

Maker = Callable[..., Awaitable[Any]]
Clause = Callable[[Maker], Awaitable[None]]
CLAUSES: list[Clause] = []


def clause(function: Clause) -> Clause:
    CLAUSES.append(function)
    return function


def fresh(name: str = "key") -> str:
    """Return a unique key that starts with `name`."""
    return f"{name}:{uuid.uuid4().hex}"


class Awaited:
    """A wrapper that runs a synchronous client's operations in threads, so they can be awaited."""

    def __init__(self, client: Any) -> None:
        self.client = client

    def with_options(self, **options: Any) -> Awaited:
        return Awaited(self.client.with_options(**options))

    @property
    def exact(self) -> Awaited:
        return Awaited(self.client.exact)

    def keys(self, *args: Any, **options: Any) -> Any:
        return self.client.keys(*args, **options)

    def scan(self, *args: Any, **options: Any) -> Any:
        return self.client.scan(*args, **options)

    def __getattr__(self, name: str) -> Any:
        operation = getattr(self.client, name)

        async def awaited(*args: Any, **options: Any) -> Any:
            return await asyncio.to_thread(operation, *args, **options)

        return awaited


async def siblings_of(client: Any, key: str, *values: bytes) -> bytes:
    """Write the values as siblings of the key, and return a context that covers them all."""
    for value in values:
        await client.put(key, value, CONCURRENT)
    return (await client.get(key)).context


# --- one key ---------------------------------------------------------------------------------


@clause
async def a_value_that_was_put_is_found(make: Maker) -> None:
    client, key = await make(), fresh("cart")
    done = await client.put(key, b"milk")
    found = await client.get(key)
    assert (found.found, found.value, found.values) == (True, b"milk", (b"milk",))
    assert not found.degraded
    assert found.context == done.context
    assert repr(found) == f"Found({found.value!r})" and found


@clause
async def get_of_absent_key_finds_nothing(make: Maker) -> None:
    found = await (await make()).get(fresh())
    assert (found.found, found.value, found.values, found.siblings) == (False, None, (), ())
    assert found.context, "an absent key should have a context too"
    assert repr(found) == "Found(nothing)" and not found


@clause
async def put_without_context_replaces_value(make: Maker) -> None:
    client, key = await make(), fresh()
    for i in range(5):
        await client.put(key, b"%d" % i)
    assert (await client.get(key)).values == (b"4",)


@clause
async def put_with_context_replaces_only_values_read(make: Maker) -> None:
    client, key = await make(), fresh()
    await client.put(key, b"read")
    read = await client.get(key)
    await client.put(key, b"unread", CONCURRENT)
    await client.put(key, b"instead", read.context)
    assert set((await client.get(key)).values) == {b"unread", b"instead"}


@clause
async def puts_with_same_context_leave_siblings(make: Maker) -> None:
    client, key = await make(), fresh()
    await client.put(key, b"old")
    read = await client.get(key)
    await client.put(key, b"left", read.context)
    await client.put(key, b"right", context=read.context)
    found = await client.get(key)
    assert set(found.values) == {b"left", b"right"}
    with pytest.raises(dynamo_ray.ConflictError) as caught:
        _ = found.value
    assert set(caught.value.siblings) == {b"left", b"right"}
    assert isinstance(caught.value, ValueError) and not caught.value.retryable
    await client.put(key, b"both", found.context)
    assert (await client.get(key)).value == b"both"


@clause
async def puts_with_context_of_absent_key_leave_siblings(make: Maker) -> None:
    client, key = await make(), fresh()
    nothing = (await client.get(key)).context
    await client.put(key, b"a", nothing)
    await client.put(key, b"b", nothing)
    assert set((await client.get(key)).values) == {b"a", b"b"}


@clause
async def a_concurrent_put_replaces_nothing(make: Maker) -> None:
    client, key = await make(), fresh()
    await siblings_of(client, key, b"a", b"b", b"c")
    found = await client.get(key)
    assert set(found.values) == {b"a", b"b", b"c"}
    assert repr(found) == f"Found(3 values: {', '.join(map(repr, found.values))})"
    now_ms = time.time() * 1000
    assert all(abs(one.wall_ms - now_ms) < 60_000 for one in found.siblings)


@clause
async def equal_concurrent_values_are_listed_once(make: Maker) -> None:
    client, key = await make(), fresh()
    await siblings_of(client, key, b"same", b"same", b"other")
    found = await client.get(key)
    assert sorted(found.values) == [b"other", b"same"]
    assert len(found.siblings) == 3


@clause
async def siblings_are_returned_in_same_order_by_every_read(make: Maker) -> None:
    client, key = await make(), fresh()
    await siblings_of(client, key, *(b"%d" % i for i in range(6)))
    seen = {(await client.get(key, r=r)).values for r in (1, 2, 3) for _ in range(3)}
    assert len(seen) == 1


@clause
async def context_of_put_can_be_used_for_next_put(make: Maker) -> None:
    client, key = await make(), fresh()
    done = await client.put(key, b"1", (await client.get(key)).context)
    for i in range(2, 5):
        done = await client.put(key, b"%d" % i, done.context)
    assert (await client.get(key)).values == (b"4",)


@clause
async def context_of_put_excludes_concurrent_writes(make: Maker) -> None:
    """A put with that context keeps what other clients wrote meanwhile (rule minimal-contexts)."""
    client, key = await make(), fresh()
    first = await client.put(key, b"mine", (await client.get(key)).context)
    await client.put(key, b"theirs", CONCURRENT)
    second = await client.put(key, b"mine again", first.context)
    await client.put(key, b"mine at last", second.context)
    assert set((await client.get(key)).values) == {b"theirs", b"mine at last"}


@clause
async def context_of_concurrent_put_covers_only_its_own_value(make: Maker) -> None:
    client, key = await make(), fresh()
    await client.put(key, b"theirs")
    mine = await client.put(key, b"mine", CONCURRENT)
    await client.put(key, b"mine again", mine.context)
    assert set((await client.get(key)).values) == {b"theirs", b"mine again"}


@clause
async def deleted_key_is_not_found_and_can_be_written_again(make: Maker) -> None:
    client, key = await make(), fresh()
    await client.put(key, b"x")
    done = await client.delete(key)
    assert not (await client.get(key)).found
    await client.put(key, b"y", done.context)
    assert (await client.get(key)).value == b"y"
    await client.delete(fresh("never written"))


@clause
async def delete_with_context_keeps_unread_values(make: Maker) -> None:
    client, key = await make(), fresh()
    await client.put(key, b"read")
    read = await client.get(key)
    await client.put(key, b"unread", CONCURRENT)
    await client.delete(key, read.context)
    assert (await client.get(key)).value == b"unread"


@clause
async def a_value_expires(make: Maker) -> None:
    client, key, kept = await make(), fresh(), fresh()
    await client.put(key, b"x", ttl_s=0.4)
    await client.put(kept, b"x", ttl_s=60)
    assert (await client.get(key)).value == b"x"
    deadline = time.monotonic() + 5
    while (await client.get(key)).found:
        assert time.monotonic() < deadline
        await asyncio.sleep(0.02)
    assert (await client.get(kept)).value == b"x"
    await client.put(key, b"back", (await client.get(key)).context)
    assert (await client.get(key)).value == b"back"


@clause
async def invalid_ttl_is_refused(make: Maker) -> None:
    client = await make()
    for ttl_s in (0, -1, float("nan"), float("inf"), 1e300):
        with pytest.raises(ValueError, match="ttl_s"):
            await client.put(fresh(), b"x", ttl_s=ttl_s)
    with pytest.raises(TypeError):
        await client.put(fresh(), b"x", ttl_s="1")


# --- keys and values -------------------------------------------------------------------------


@clause
async def text_key_equals_its_utf8_bytes(make: Maker) -> None:
    client, key = await make(), fresh("käse")
    await client.put(key, b"x")
    assert (await client.get(key.encode())).value == b"x"


@clause
async def a_key_may_hold_any_bytes(make: Maker) -> None:
    client = await make()
    end = uuid.uuid4().bytes
    keys = [b"\0" + end, bytes(range(256)) + end, b"\n" + end, (b"k" * KEY_MOST)[:-16] + end]
    await client.put_many({key: key for key in keys})
    assert {k: f.value for k, f in (await client.get_many(keys)).items()} == {k: k for k in keys}


@clause
async def empty_or_oversized_key_is_refused(make: Maker) -> None:
    client = await make()
    for key, size in ((b"", 0), ("", 0), (b"k" * (KEY_MOST + 1), KEY_MOST + 1), ("ü" * 600, 1200)):
        for operation in (client.get(key), client.put(key, b"x"), client.delete(key)):
            with pytest.raises(dynamo_ray.KeyTooLargeError) as caught:
                await operation
            assert (caught.value.limit, caught.value.size) == (KEY_MOST, size)
            assert isinstance(caught.value, ValueError) and not caught.value.retryable


@clause
async def key_of_wrong_type_is_refused(make: Maker) -> None:
    client = await make()
    for key in (1, None, 1.5, ("a",), bytearray(b"a")):
        with pytest.raises(TypeError, match="a key must be str or bytes"):
            await client.get(key)
        with pytest.raises(TypeError, match="a key must be str or bytes"):
            await client.put(key, b"x")
    with pytest.raises(ValueError):
        await client.get("\ud800")  # a lone surrogate has no UTF-8 encoding


@clause
async def item_of_wrong_type_fails_alone_in_batch(make: Maker) -> None:
    client = await make()
    good, value = fresh(), fresh()
    items = {good: b"x", 5: b"y", "\ud800": b"z", value: "text", fresh(): None}
    with pytest.raises(dynamo_ray.BatchError) as caught:
        await client.put_many(items)
    assert list(caught.value.results) == [good]
    kinds = {key: type(error).__name__ for key, error in caught.value.failures.items()}
    assert kinds.pop("\ud800") == "BadRequestError"
    assert set(kinds.values()) == {"WrongTypeError"} and len(kinds) == 3
    assert all(isinstance(caught.value.failures[key], TypeError) for key in (5, value))
    contexts = {good: (await client.get(good)).context, value: CONCURRENT}
    with pytest.raises(dynamo_ray.BatchError) as caught:
        await client.put_many({good: b"y", value: None}, contexts=contexts)
    assert list(caught.value.results) == [good]
    for many in (client.get_many, client.delete_many):
        with pytest.raises(dynamo_ray.BatchError) as caught:
            await many([good, 5, None])
        assert list(caught.value.results) == [good]
        assert set(caught.value.failures) == {5, None}
        with pytest.raises(TypeError, match="a key must be str or bytes"):
            await many([bytearray(b"a")])
    assert not (await client.get(good)).found


@clause
async def value_must_be_bytes_like(make: Maker) -> None:
    client, key = await make(), fresh()
    for value in (b"", b"\0" * 10, bytearray(b"abc"), memoryview(b"abc"), bytes(range(256))):
        await client.put(key, value)
        assert (await client.get(key)).value == bytes(value)
    for wrong in ("text", 1, None, {"a": 1}, [1]):
        with pytest.raises(TypeError, match="a value must be bytes"):
            await client.put(key, wrong)
    assert (await client.get(key)).value == bytes(range(256))


@clause
async def value_over_size_limit_is_refused(make: Maker) -> None:
    client, key = await make(), fresh()
    await client.put(key, b"v" * VALUE_MOST)
    assert (await client.get(key)).value == b"v" * VALUE_MOST
    for size in (VALUE_MOST + 1, 1 << 20):
        with pytest.raises(dynamo_ray.ValueTooLargeError) as caught:
            await client.put(key, b"w" * size)
        assert (caught.value.limit, caught.value.size) == (VALUE_MOST, size)
        assert isinstance(caught.value, ValueError) and not caught.value.retryable
    assert (await client.get(key)).value == b"v" * VALUE_MOST


@clause
async def sibling_size_limit_is_resolved_by_put_with_context(make: Maker) -> None:
    client, key = await make(), fresh()
    with pytest.raises(dynamo_ray.TooManySiblingsError) as caught:
        for i in range(10):
            await client.put(key, b"%d" % i * VALUE_MOST, CONCURRENT)
    assert caught.value.limit == LIMITS["sibling_bytes"]
    assert isinstance(caught.value, ValueError)
    found = await client.get(key)
    assert len(found.values) == 3
    await client.put(key, b"one", found.context)
    assert (await client.get(key)).value == b"one"


# --- contexts --------------------------------------------------------------------------------


@clause
async def forged_context_is_refused(make: Maker) -> None:
    client, key = await make(), fresh()
    await siblings_of(client, key, b"a", b"b")
    real = (await client.get(key)).context
    altered = [
        real[:at] + bytes([real[at] ^ bit]) + real[at + 1 :]
        for at in range(0, len(real), 7)
        for bit in (1, 128)
    ]
    foreign = ContextKeys(bytes(16), [bytes(32)]).token(key.encode(), real[CLOCK_AT:])
    wrong = [*altered, foreign, real[:-1], real + b"\0", real[:CLOCK_AT], b"\0", b"x" * 200]
    wrong.append(ContextKeys(bytes(16), [bytes(32)]).token(key.encode(), EMPTY_CLOCK))
    for context in wrong:
        with pytest.raises(dynamo_ray.InvalidContextError) as caught:
            await client.put(key, b"x", context)
        assert isinstance(caught.value, ValueError) and not caught.value.retryable
        with pytest.raises(dynamo_ray.InvalidContextError):
            await client.delete(key, context)
    assert set((await client.get(key)).values) == {b"a", b"b"}


@clause
async def context_of_other_key_is_refused(make: Maker) -> None:
    client, key, other = await make(), fresh(), fresh()
    done = await client.put(key, b"x")
    nothing = (await client.get(key + "0")).context
    for context in (done.context, (await client.get(key)).context, nothing):
        with pytest.raises(dynamo_ray.InvalidContextError):
            await client.put(other, b"y", context)
    assert not (await client.get(other)).found


@clause
async def context_of_wrong_type_is_refused(make: Maker) -> None:
    client = await make()
    for context in ("text", 1, {}, dynamo_ray.Written(b"x")):
        with pytest.raises(TypeError, match="a context must be bytes"):
            await client.put(fresh(), b"x", context)


# --- many keys -------------------------------------------------------------------------------


@clause
async def batch_operations_handle_many_keys(make: Maker) -> None:
    client, name = await make(), fresh()
    items = {f"{name}:{i}": b"%d" % i for i in range(2500)}
    done = await client.put_many(items, timeout_s=9)
    assert list(done) == list(items)
    found = await client.get_many(items, timeout_s=9)
    assert {key: one.value for key, one in found.items()} == items
    assert all(found[key].context == done[key].context for key in items)
    gone = list(items)[::2]
    assert list(await client.delete_many(gone, timeout_s=9)) == gone
    left = {key for key, one in (await client.get_many(items, timeout_s=9)).items() if one.found}
    assert left == items.keys() - set(gone)


@clause
async def empty_batch_returns_empty_result(make: Maker) -> None:
    client = await make()
    assert await client.put_many({}) == {}
    assert await client.get_many([]) == {}
    assert await client.delete_many([]) == {}


@clause
async def duplicate_key_in_batch_get_is_returned_once(make: Maker) -> None:
    client, key = await make(), fresh()
    await client.put(key, b"x")
    assert list(await client.get_many([key, key])) == [key]
    assert list(await client.delete_many(iter([key, key]))) == [key]


@clause
async def text_in_place_of_key_list_is_refused(make: Maker) -> None:
    client = await make()
    for keys in ("abc", b"abc"):
        with pytest.raises(TypeError, match="keys"):
            await client.get_many(keys)
        with pytest.raises(TypeError, match="keys"):
            await client.delete_many(keys)


@clause
async def batch_put_uses_context_of_each_key(make: Maker) -> None:
    client, read, blind, beside = await make(), fresh("r"), fresh("b"), fresh("c")
    keys = [read, blind, beside]
    await client.put_many({key: b"old" for key in keys})
    seen = (await client.get(read)).context
    await client.put(read, b"unread", CONCURRENT)
    contexts = {read: seen, beside: CONCURRENT}
    await client.put_many({key: b"new" for key in keys}, contexts=contexts)
    values = {key: set(one.values) for key, one in (await client.get_many(keys)).items()}
    assert values == {read: {b"unread", b"new"}, blind: {b"new"}, beside: {b"old", b"new"}}


@clause
async def context_for_key_not_in_batch_is_refused(make: Maker) -> None:
    """Ignoring a misspelled key would make its put blind, which overwrites unread values."""
    client, key = await make(), fresh()
    done = await client.put(key, b"x")
    for contexts in ({key + "?": done.context}, {key.encode(): done.context}):
        with pytest.raises(ValueError, match="contexts"):
            await client.put_many({key: b"y"}, contexts=contexts)
        with pytest.raises(ValueError, match="contexts"):
            await client.delete_many([key], contexts=contexts)
    assert (await client.get(key)).value == b"x"


@clause
async def oversized_or_forged_item_fails_alone_in_batch(make: Maker) -> None:
    client, good, large, forged = await make(), fresh("good"), fresh("large"), fresh("forged")
    items = {good: b"x", "": b"x", large: b"w" * (VALUE_MOST + 1), forged: b"x"}
    with pytest.raises(dynamo_ray.BatchError) as caught:
        await client.put_many(items, contexts={forged: b"forged"})
    failures, results = caught.value.failures, caught.value.results
    kinds = {key: type(error) for key, error in failures.items()}
    assert kinds == {
        "": dynamo_ray.KeyTooLargeError,
        large: dynamo_ray.ValueTooLargeError,
        forged: dynamo_ray.InvalidContextError,
    }
    assert failures[large].size == VALUE_MOST + 1
    assert list(results) == [good]
    assert not caught.value.retryable and "3 of 4 keys failed" in str(caught.value)
    await client.put(good, b"y", results[good].context)
    with pytest.raises(dynamo_ray.BatchError) as caught:
        await client.get_many([good, "", large])
    assert [one.value for one in caught.value.results.values()] == [b"y", None]
    assert list(caught.value.failures) == [""]
    with pytest.raises(dynamo_ray.BatchError) as caught:
        await client.delete_many([good, ""])
    assert list(caught.value.results) == [good]
    assert not (await client.get(good)).found


@clause
async def concurrent_operations_fail_separately(make: Maker) -> None:
    client, good = await make(), fresh()
    ends = await asyncio.gather(
        client.put(good, b"x"),
        client.put("", b"x"),
        client.put(fresh(), b"x", b"forged"),
        client.get(""),
        client.get(good + "?"),
        return_exceptions=True,
    )
    assert [type(end).__name__ for end in ends] == [
        "Written",
        "KeyTooLargeError",
        "InvalidContextError",
        "KeyTooLargeError",
        "Found",
    ]


# --- options ---------------------------------------------------------------------------------


@clause
async def read_and_write_quorums_can_be_chosen(make: Maker) -> None:
    client, key = await make(), fresh()
    for r, w, strict in ((1, 1, False), (2, 2, True), (3, 3, False), (3, 3, True)):
        await client.put(key, b"%d" % w, w=w, strict=strict)
        assert (await client.get(key, r=4 - w, strict=True)).value == b"%d" % w
        other = client.with_options(r=r, w=w, strict=strict, timeout_s=5)
        await other.put(key, b"again")
        assert (await other.get(key)).found
    assert (await make(r=3, w=3, strict=True, timeout_s=5)) is not None


@clause
async def quorum_above_replica_count_is_refused(make: Maker) -> None:
    client, key = await make(), fresh()
    for operation in (client.get(key, r=4), client.put(key, b"x", w=4), client.delete(key, w=99)):
        with pytest.raises(dynamo_ray.BadRequestError, match="a key has only 3 copies"):
            await operation
    with pytest.raises(dynamo_ray.BatchError) as caught:
        await client.with_options(w=5).put_many({key: b"x"})
    assert isinstance(caught.value.failures[key], ValueError)
    assert not (await client.get(key)).found


@clause
async def invalid_option_values_are_refused(make: Maker) -> None:
    client, key = await make(), fresh()
    for wrong in (0, -1, 2**70):
        with pytest.raises(ValueError):
            await client.get(key, r=wrong)
        with pytest.raises(ValueError):
            await client.put(key, b"x", w=wrong)
        with pytest.raises(ValueError):
            client.with_options(r=wrong)
    for wrong in ("2", 1.5, [1]):
        with pytest.raises(TypeError):
            await client.get(key, r=wrong)
        with pytest.raises(TypeError):
            client.with_options(w=wrong)
    for timeout_s in (0, -1, 1e9, float("nan")):
        with pytest.raises(ValueError, match="timeout_s"):
            await client.get(key, timeout_s=timeout_s)
        with pytest.raises(ValueError, match="timeout_s"):
            client.with_options(timeout_s=timeout_s)
    with pytest.raises(TypeError):
        await client.get(key, timeout_s="1")


@clause
async def unknown_options_are_refused(make: Maker) -> None:
    client, key = await make(), fresh()
    wrong: list[Callable[[], Any]] = [
        lambda: client.get(key, w=1),
        lambda: client.get(key, timeout=1),
        lambda: client.put(key, b"x", r=1),
        lambda: client.put(key, b"x", ttl=1),
        lambda: client.delete(key, ttl_s=1),
        lambda: client.get_many([key], contexts={}),
        lambda: client.put_many({key: b"x"}, context=b""),
        lambda: client.delete_many([key], ttl_s=1),
        lambda: client.update(key, bytes, w=1),
    ]
    for call in wrong:
        with pytest.raises(TypeError, match="unexpected keyword argument"):
            await call()
    with pytest.raises(TypeError):
        client.with_options(timeout=1)
    assert not (await client.get(key)).found


@clause
async def put_with_tiny_timeout_succeeds_or_raises_suitable_error(make: Maker) -> None:
    client = await make()
    for _ in range(5):
        key = fresh()
        (end,) = await asyncio.gather(
            client.put(key, b"x", timeout_s=0.000_1), return_exceptions=True
        )
        if isinstance(end, TimeoutError):
            assert isinstance(end, dynamo_ray.OperationTimeoutError)
            assert end.retryable and end.required == 2
            assert end.maybe_applied or not (await client.get(key, r=3)).found
        else:
            busy = dynamo_ray.UnavailableError | dynamo_ray.OverloadedError
            assert isinstance(end, busy | dynamo_ray.Written)


# --- update and resolvers --------------------------------------------------------------------


@clause
async def update_reads_changes_and_writes_back(make: Maker) -> None:
    client, key = await make(), fresh()
    await client.update(key, lambda value: b"first" if value is None else b"no")
    done = await client.update(key, lambda value: (value or b"") + b" second")
    assert (await client.get(key)).value == b"first second"
    await client.put(key, b"third", done.context)
    await client.update(key, lambda value: None)
    assert not (await client.get(key)).found


@clause
async def update_refuses_siblings_without_a_resolver(make: Maker) -> None:
    client, key = await make(), fresh()
    await siblings_of(client, key, b"[1]", b"[2]")
    with pytest.raises(dynamo_ray.ConflictError):
        await client.update(key, lambda value: b"never")
    await client.update(
        key,
        lambda value: json.dumps([*json.loads(value or b""), 3]).encode(),
        resolver=dynamo_ray.union_of_sets,
    )
    assert (await client.get(key)).values == (b"[1, 2, 3]",)


@clause
async def error_in_update_function_reaches_caller(make: Maker) -> None:
    client, key = await make(), fresh()

    def change(value: bytes | None) -> bytes:
        raise ZeroDivisionError("of the caller")

    with pytest.raises(ZeroDivisionError, match="of the caller"):
        await client.update(key, change)
    with pytest.raises(TypeError, match="a value must be bytes"):
        await client.update(key, lambda value: "text")
    assert not (await client.get(key)).found


@clause
async def concurrent_updates_lose_nothing(make: Maker) -> None:
    """Concurrent updates either queue or leave siblings, which the resolver merges."""
    client, key = (await make()).with_options(resolver=dynamo_ray.union_of_sets), fresh()

    def add(item: int) -> Callable[[bytes | None], bytes]:
        return lambda value: json.dumps(sorted({*json.loads(value or b"[]"), item})).encode()

    await asyncio.gather(*(client.update(key, add(i)) for i in range(12)))
    assert sorted(json.loads((await client.get(key)).value)) == list(range(12))


@clause
async def resolver_gives_single_value_for_siblings(make: Maker) -> None:
    client, key = await make(), fresh()
    await siblings_of(client, key, b"older", b"newer")
    last = client.with_options(resolver=dynamo_ray.last_write_wins)
    assert (await last.get(key)).value in (b"older", b"newer")
    assert (await last.get(key)).value == (await last.get_many([key]))[key].value
    assert len((await last.get(key)).values) == 2
    with pytest.raises(dynamo_ray.ConflictError):
        _ = (await client.get(key)).value
    counting = await make(resolver=lambda siblings: b"%d" % len(siblings))
    assert (await counting.get(key)).value == b"2"
    assert (await counting.get(fresh())).value is None


@clause
async def resolver_may_return_any_type_for_reads(make: Maker) -> None:
    client, key = await make(), fresh()
    await siblings_of(client, key, b"[1]", b"[2]")

    def objects(siblings: Any) -> Any:
        return sorted(json.loads(one.value) for one in siblings)

    assert (await client.get(key)).resolved(objects) == [[1], [2]]  # type: ignore[comparison-overlap]
    reader = client.with_options(resolver=objects)
    assert (await reader.get(key)).value == [[1], [2]]  # type: ignore[comparison-overlap]
    assert (await reader.get_many([key]))[key].value == [[1], [2]]  # type: ignore[comparison-overlap]


@clause
async def update_is_refused_if_resolver_returns_no_bytes(make: Maker) -> None:
    client, key = await make(), fresh()
    await siblings_of(client, key, b"one", b"two")
    forgot = client.with_options(resolver=lambda siblings: None)
    with pytest.raises(dynamo_ray.WrongTypeError, match="must return bytes, not NoneType"):
        await client.update(key, lambda value: value, resolver=lambda siblings: None)
    with pytest.raises(dynamo_ray.WrongTypeError, match="must return bytes, not str"):
        await client.update(key, lambda value: b"x", resolver=lambda siblings: "x")
    with pytest.raises(dynamo_ray.WrongTypeError, match="must return bytes, not NoneType"):
        await forgot.update(key, lambda value: (value or b"") + b"x")
    found = await forgot.get(key)
    assert set(found.values) == {b"one", b"two"}
    await client.update(key, lambda value: value, resolver=lambda siblings: bytearray(b"x"))
    assert (await client.get(key)).value == b"x"


# --- the client itself -----------------------------------------------------------------------


@clause
async def status_and_where_requests_are_answered(make: Maker) -> None:
    client, key = await make(), fresh()
    (status,) = await client._ask(STATUS, ())
    assert status["role"] in ("coordinator", "") and status["suspected"] == {}
    (place,) = await client._ask(WHERE, (key.encode(),))
    assert len(place["owners"]) == 3 and not set(place["owners"]) & set(place["stand_ins"])
    with pytest.raises(dynamo_ray.DynamoError):
        await client._ask(WHERE, ())


@clause
async def closed_client_raises_closed_error(make: Maker) -> None:
    client, key = await make(), fresh()
    copy = client.with_options(r=1)
    await client.put(key, b"x")
    await client.close()
    await client.close()
    for operation in (client.get(key), copy.put(key, b"y"), copy.get_many([key])):
        with pytest.raises(dynamo_ray.ClosedError, match="closed") as caught:
            await operation
        assert isinstance(caught.value, ConnectionError)


@clause
async def put_during_close_succeeds_or_raises_closed_error(make: Maker) -> None:
    client, name = await make(), fresh()
    puts = [asyncio.ensure_future(client.put(f"{name}:{i}", b"x")) for i in range(50)]
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    await client.close()
    ends = await asyncio.wait_for(asyncio.gather(*puts, return_exceptions=True), 10)
    other = await make()
    for i, end in enumerate(ends):
        if isinstance(end, dynamo_ray.Written):
            assert (await other.get(f"{name}:{i}")).value == b"x"
        else:
            assert isinstance(end, dynamo_ray.ClosedError), end


# --- update and time -------------------------------------------------------------------------


@clause
async def update_keeps_expiry_unless_new_ttl_is_given(make: Maker) -> None:
    client, key, other, plain = await make(), fresh(), fresh(), fresh()
    await client.put(key, b"1", ttl_s=100)
    ends_ms = (await client.get(key)).expiry_ms
    assert abs(ends_ms - time.time() * 1000 - 100_000) < 20_000
    for _ in range(3):
        await client.update(key, lambda value: (value or b"") + b"2")
    found = await client.get(key)
    assert (found.value, found.expiry_ms) == (b"1222", ends_ms)
    await client.update(key, lambda value: (value or b"") + b"3", ttl_s=1000)
    assert (await client.get(key)).expiry_ms > ends_ms + 500_000
    await client.update(plain, lambda value: b"1")
    assert (await client.get(plain)).expiry_ms == 0
    await client.update(other, lambda value: b"1", ttl_s=0.3)
    await asyncio.sleep(0.5)
    assert not (await client.get(other)).found
    await client.update(key, lambda value: None, ttl_s=5)
    assert not (await client.get(key)).found


@clause
async def latest_expiry_of_siblings_is_kept(make: Maker) -> None:
    client, key = await make(), fresh()
    await client.put(key, b"a", CONCURRENT, ttl_s=100)
    await client.put(key, b"b", CONCURRENT, ttl_s=1000)
    found = await client.get(key, r=3)
    assert found.values == (b"a", b"b")
    assert found.expiry_ms > time.time() * 1000 + 500_000
    await client.put(key, b"c", CONCURRENT)
    await client.update(key, lambda value: value, resolver=dynamo_ray.last_write_wins)
    assert (await client.get(key)).expiry_ms == 0


@clause
async def invalid_arguments_are_refused_with_clear_messages(make: Maker) -> None:
    """Each error is a BadRequestError and also a TypeError or ValueError. Nothing is written."""
    client, key = await make(), fresh()
    calls = [
        (TypeError, "must be a number of seconds, not str", client.put(key, b"x", ttl_s="60")),
        (TypeError, "timeout_s must be a number", client.put(key, b"x", timeout_s="2")),
        (TypeError, "put_many needs a dict.*not list", client.put_many([(key, b"x")])),
        (TypeError, "contexts must be a dict", client.put_many({key: b"x"}, contexts=[b""])),
        (TypeError, "keys must be an iterable", client.get_many(5)),
        (TypeError, "a key must be str or bytes, not int", client.get(5)),
        (TypeError, "a value must be bytes, not str", client.put(key, "x")),
        (TypeError, "a context must be bytes", client.put(key, b"x", {})),
        (TypeError, "update needs a function", client.update(key, b"x")),
        (TypeError, "put it back with found.context", client.update(key, asyncio.sleep)),
        (TypeError, "ttl_s must be a number", client.update(key, lambda value: b"x", ttl_s="60")),
        (TypeError, "must be a function", client.update(key, lambda value: b"x", resolver=5)),
        (ValueError, "ttl_s must be above 0", client.put(key, b"x", ttl_s=-1)),
        (ValueError, "r must be at least 1", client.get(key, r=0)),
        (ValueError, "cannot be encoded as UTF-8", client.get("\ud800")),
    ]
    for kind, text, call in calls:
        with pytest.raises(dynamo_ray.BadRequestError, match=text) as caught:
            await call
        assert isinstance(caught.value, kind)
    assert not (await client.get(key)).found


async def read(rows: Any) -> list[Any]:
    """Collect the rows of `keys` or `scan` into a list, for a sync or an async client."""
    if hasattr(rows, "__aiter__"):
        return [row async for row in rows]
    return await asyncio.to_thread(list, rows)


@clause
async def keys_with_prefix_are_listed_in_order_and_once(make: Maker) -> None:
    client, name = await make(), fresh()
    keys = [f"{name}:{number:03d}".encode() for number in range(40)]
    await client.put_many(dict.fromkeys(reversed(keys), b"v") | {name: b"v", f"{name};": b"v"})
    await client.delete(keys[7])
    await client.put(keys[8], b"v", ttl_s=0.001)
    await asyncio.sleep(0.01)
    left = keys[:7] + keys[9:]
    assert await read(client.keys(f"{name}:")) == left
    assert await read(client.keys(name)) == [name.encode(), *left, f"{name};".encode()]
    assert await read(client.keys(prefix=f"{name}:01".encode())) == keys[10:20]
    assert await read(client.keys(f"{name}:", after=keys[5], limit=3)) == left[6:9]
    assert await read(client.keys(f"{name}:", limit=0)) == []
    assert await read(client.keys(fresh())) == []
    assert set(left) <= set(await read(client.keys()))


@clause
async def scan_returns_keys_with_their_values(make: Maker) -> None:
    client, name = await make(), fresh()
    values = {f"{name}:{number:03d}".encode(): b"%d" % number for number in range(120)}
    await client.put_many(values)
    await siblings_of(client, f"{name}:x", b"one", b"two")
    rows = await read(client.scan(f"{name}:", values=True))
    assert [(key, found.value) for key, found in rows[:-1]] == list(values.items())
    assert rows[-1][1].values == (b"one", b"two")
    assert await read(client.scan(f"{name}:", values=False)) == [key for key, _ in rows]
    assert len(await read(client.scan(f"{name}:", limit=70))) == 70


@clause
async def exact_keys_are_listed_separately(make: Maker) -> None:
    client, name = await make(), fresh()
    await client.put(f"{name}:other", b"v")
    keys = [f"{name}:{number}".encode() for number in range(5)]
    await client.exact.put_many(dict.fromkeys(keys, b"v"))
    await client.exact.delete(keys[2])
    left = [keys[0], keys[1], keys[3], keys[4]]
    assert await read(client.exact.keys(f"{name}:")) == left
    rows = await read(client.exact.scan(f"{name}:", after=keys[0], limit=2))
    assert [(key, found.value) for key, found in rows] == [(keys[1], b"v"), (keys[3], b"v")]


@clause
async def invalid_range_options_are_refused(make: Maker) -> None:
    client = await make()
    for bad in ({"limit": -1}, {"limit": True}, {"prefix": 5}, {"after": 5}, {"r": 0}, {"r": 4}):
        with pytest.raises(dynamo_ray.BadRequestError):
            await read(client.keys(**bad))
