"""The test suite for exact keys that every kind of client must pass.

It has the same structure and cluster limits as contract.py.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Any

import pytest

import dynamo_ray
from dynamo_ray import ConditionFailedError, ExactFound, ExactWritten
from tests.client.contract import KEY_MOST, VALUE_MOST, Clause, Maker, fresh

CLAUSES: list[Clause] = []
NOTHING = ExactFound(None, 0, None)


def clause(function: Clause) -> Clause:
    CLAUSES.append(function)
    return function


# --- one key ---------------------------------------------------------------------------------


@clause
async def put_value_is_found_with_its_version(make: Maker) -> None:
    exact, key = (await make()).exact, fresh()
    assert await exact.get(key) == NOTHING
    written = await exact.put(key, b"milk")
    found = await exact.get(key)
    assert found == ExactFound(b"milk", written.version) and found.found
    assert (await exact.put(key, bytearray(b"tea"))).version > written.version > 0
    assert (await exact.get(key.encode())).value == b"tea"


@clause
async def exact_and_ordinary_keys_have_separate_namespaces(make: Maker) -> None:
    client, key = await make(), fresh()
    await client.put(key, b"other")
    assert await client.exact.get(key) == NOTHING
    await client.exact.put(key, b"exact")
    assert (await client.get(key)).value == b"other"


@clause
async def only_one_concurrent_put_if_absent_succeeds(make: Maker) -> None:
    exact, key = (await make()).exact, fresh()
    tries = [exact.put(key, b"%d" % i, if_absent=True) for i in range(8)]
    ends = await asyncio.gather(*tries, return_exceptions=True)
    (winner,) = [i for i, end in enumerate(ends) if isinstance(end, ExactWritten)]
    found = await exact.get(key)
    assert found.value == b"%d" % winner
    for end in ends[:winner] + ends[winner + 1 :]:
        assert isinstance(end, ConditionFailedError) and not end.retryable
        assert (end.value, end.version) == found[:2]


@clause
async def write_with_outdated_version_is_refused(make: Maker) -> None:
    exact, key = (await make()).exact, fresh()
    first = await exact.put(key, b"1", if_version=0)
    second = await exact.put(key, b"2", if_version=first.version)
    with pytest.raises(ConditionFailedError, match=f"version {second.version}, not version"):
        await exact.put(key, b"3", if_version=first.version)
    with pytest.raises(ConditionFailedError):
        await exact.delete(key, if_version=first.version)
    assert await exact.get(key) == ExactFound(b"2", second.version)


@clause
async def versions_keep_increasing_after_delete(make: Maker) -> None:
    exact, key = (await make()).exact, fresh()
    first = await exact.put(key, b"1")
    gone = await exact.delete(key, if_version=first.version)
    assert await exact.get(key) == NOTHING
    with pytest.raises(ConditionFailedError, match="does not exist") as caught:
        await exact.put(key, b"2", if_version=first.version)
    assert (caught.value.version, caught.value.value) == (0, None)
    assert (await exact.put(key, b"2", if_version=gone.version)).version > first.version
    await exact.delete(fresh("never written"))


@clause
async def concurrent_additions_each_count_once(make: Maker) -> None:
    exact, key = (await make()).exact, fresh()
    sums = await asyncio.gather(*(exact.add(key) for _ in range(60)))
    assert sorted(sums) == list(range(1, 61))
    assert await exact.add(key, -70) == -10
    assert (await exact.get(key)).value == b"-10"
    await exact.put(key, b"41")
    assert await exact.add(key) == 42


@clause
async def add_to_value_that_is_no_number_is_refused(make: Maker) -> None:
    exact, key = (await make()).exact, fresh()
    await exact.put(key, b"text")
    with pytest.raises(dynamo_ray.NotANumberError, match="holds no number") as caught:
        await exact.add(key)
    assert caught.value.value == b"text" and isinstance(caught.value, ValueError)
    await exact.put(key, b"%d" % (2**63 - 1))
    with pytest.raises(dynamo_ray.NotANumberError):
        await exact.add(key)
    for amount in (1.5, "1", None, True):
        with pytest.raises(TypeError, match="must be an integer"):
            await exact.add(key, amount)
    with pytest.raises(ValueError):
        await exact.add(key, 2**63)


@clause
async def a_value_expires(make: Maker) -> None:
    exact, key, kept = (await make()).exact, fresh(), fresh()
    await exact.put(key, b"mine", ttl_s=0.4)
    await exact.put(kept, b"x", ttl_s=60)
    assert 50 < (await exact.get(kept)).left_s <= 60
    deadline = time.monotonic() + 10
    while (await exact.get(key)).found:
        assert time.monotonic() < deadline
        await asyncio.sleep(0.05)
    await exact.put(key, b"now mine", if_absent=True)
    assert (await exact.get(key)).left_s is None


# --- update ----------------------------------------------------------------------------------


@clause
async def concurrent_updates_lose_nothing(make: Maker) -> None:
    clients, key = [(await make()).exact for _ in range(3)], fresh()

    def more(value: bytes | None) -> bytes:
        return (value or b"") + b"."

    await asyncio.gather(*(exact.update(key, more) for exact in clients for _ in range(8)))
    assert (await clients[0].get(key)).value == b"." * 24


@clause
async def update_keeps_expiry_and_can_delete(make: Maker) -> None:
    exact, key = (await make()).exact, fresh()
    await exact.put(key, b"1", ttl_s=100)

    def slow_append(value: bytes | None) -> bytes:
        time.sleep(0.2)
        return (value or b"") + b"2"

    for _ in range(2):
        written = await exact.update(key, slow_append)
    found = await exact.get(key)
    assert found[:2] == (b"122", written.version) and 80 < found.left_s < 99.65
    await exact.update(key, lambda value: value, ttl_s=1000)
    assert (await exact.get(key)).left_s > 500
    assert await exact.update(key, lambda value: None) == ExactWritten(0)
    assert await exact.get(key) == NOTHING


@clause
async def error_in_update_function_reaches_caller(make: Maker) -> None:
    exact, key = (await make()).exact, fresh()

    def change(value: bytes | None) -> bytes:
        raise ZeroDivisionError("of the caller")

    with pytest.raises(ZeroDivisionError, match="of the caller"):
        await exact.update(key, change)
    for wrong in (lambda value: "text", b"no function"):
        with pytest.raises(TypeError):
            await exact.update(key, wrong)
    await exact.update(key, lambda value: b"and it is nobody's turn any more", timeout_s=5)


# --- many keys -------------------------------------------------------------------------------


@clause
async def batch_operations_handle_many_keys(make: Maker) -> None:
    exact, name = (await make()).exact, fresh()
    items = {f"{name}:{i}": b"%d" % i for i in range(1200)}
    done = await exact.put_many(items, if_absent=True, timeout_s=9)
    found = await exact.get_many(items, timeout_s=9)
    assert found == {key: ExactFound(items[key], one.version) for key, one in done.items()}
    assert await exact.add_many(dict.fromkeys(items, 10)) == {
        key: int(value) + 10 for key, value in items.items()
    }
    assert list(await exact.delete_many(items, timeout_s=9)) == list(items)
    assert set((await exact.get_many(items, timeout_s=9)).values()) == {NOTHING}
    assert await exact.put_many({}) == await exact.get_many([]) == await exact.add_many({}) == {}


@clause
async def batch_checks_version_of_each_key(make: Maker) -> None:
    exact, old, new, free = (await make()).exact, fresh("a"), fresh("b"), fresh("c")
    first = await exact.put_many({old: b"1", new: b"1"})
    second = await exact.put(old, b"2")
    versions = {key: one.version for key, one in first.items()}
    with pytest.raises(dynamo_ray.BatchError) as caught:
        await exact.put_many({old: b"3", new: b"3", free: b"3"}, if_versions=versions)
    assert list(caught.value.results) == [new, free]
    error = caught.value.failures[old]
    assert isinstance(error, ConditionFailedError) and error.version == second.version
    with pytest.raises(dynamo_ray.BatchError) as caught:
        await exact.delete_many([old, new], if_versions=versions)
    assert list(caught.value.failures) == [old, new]
    with pytest.raises(ValueError, match="not one of the keys"):
        await exact.put_many({new: b"4"}, if_versions={new + "?": 1})


@clause
async def invalid_item_fails_alone_in_batch(make: Maker) -> None:
    exact, good, large = (await make()).exact, fresh("good"), fresh("large")
    items = {good: b"x", "": b"x", large: b"w" * (VALUE_MOST + 1), 5: b"x", fresh(): None}
    with pytest.raises(dynamo_ray.BatchError) as caught:
        await exact.put_many(items)
    assert list(caught.value.results) == [good] and len(caught.value.failures) == 4
    with pytest.raises(dynamo_ray.BatchError) as caught:
        await exact.add_many({fresh(): 1, fresh(): "1", good: 1})
    assert len(caught.value.results) == 1


# --- invalid requests ------------------------------------------------------------------------


@clause
async def key_or_value_of_invalid_size_is_refused(make: Maker) -> None:
    exact = (await make()).exact
    for key in ("", "k" * (KEY_MOST + 1)):
        for operation in (exact.get(key), exact.put(key, b"x"), exact.delete(key), exact.add(key)):
            with pytest.raises(dynamo_ray.KeyTooLargeError):
                await operation
    with pytest.raises(dynamo_ray.ValueTooLargeError):
        await exact.put(fresh(), b"w" * (VALUE_MOST + 1))


@clause
async def invalid_arguments_are_refused(make: Maker) -> None:
    exact, key = (await make()).exact, fresh()
    wrong: list[tuple[type[Exception], Callable[[], Any]]] = [
        (TypeError, lambda: exact.get(5)),
        (TypeError, lambda: exact.put(key, "text")),
        (TypeError, lambda: exact.put(key, b"x", if_version="1")),
        (TypeError, lambda: exact.put(key, b"x", if_version=True)),
        (TypeError, lambda: exact.put(key, b"x", if_version=None)),
        (TypeError, lambda: exact.delete(key, if_version=None)),
        (ValueError, lambda: exact.put(key, b"x", if_version=-1)),
        (ValueError, lambda: exact.put(key, b"x", if_version=3, if_absent=True)),
        (ValueError, lambda: exact.put(key, b"x", ttl_s=0)),
        (ValueError, lambda: exact.put(key, b"x", timeout_s=0)),
        (TypeError, lambda: exact.put(key, b"x", w=1)),
        (TypeError, lambda: exact.put_many([(key, b"x")])),
        (TypeError, lambda: exact.get_many(key)),
    ]
    for kind, call in wrong:
        with pytest.raises(kind):
            await call()
    assert await exact.get(key) == NOTHING


@clause
async def closed_client_raises_closed_error(make: Maker) -> None:
    client = await make()
    exact = client.exact
    await exact.put(fresh(), b"x")
    await client.close()
    with pytest.raises(dynamo_ray.ClosedError):
        await exact.get(fresh())
