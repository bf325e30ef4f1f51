"""The calls that the benchmark times. Each works with the blocking and the asynchronous client."""

import itertools
import random
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from benchmarks.harness.workloads import KEYS, KEYS_PER_CALL, VALUE, VALUE_BYTES, key_of
from dynamo_ray import last_write_wins
from dynamo_ray.add_ons.crdt.logic.policy import COMPACTION_PERIOD

LIFETIME_S = 3600
ZIPF_WEIGHTS = list(itertools.accumulate(rank**-0.99 for rank in range(1, KEYS + 1)))

Step = Callable[[Any], Awaitable[object]]
Prepared = tuple[Step, Sequence[Any]]
"""A function to time, and its argument for each call."""


class Awaited:
    """Gives an object with blocking methods the interface of its asynchronous counterpart."""

    def __init__(self, blocking: Any) -> None:
        self._blocking = blocking

    @property
    def exact(self) -> Awaited:
        return Awaited(self._blocking.exact)

    def shared_set(self, key: bytes) -> Awaited:
        return Awaited(self._blocking.shared_set(key))

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._blocking, name)

        async def call(*args: Any, **options: Any) -> Any:
            return method(*args, **options)

        setattr(self, name, call)
        return call


class Call(NamedTuple):
    """`prepare(client, keys)` does the untimed work for one call per key.

    Before the first use, `keys` keys are filled with `value_bytes` bytes each. They are shared by
    the calls with the same `prefix`. One call at a time is prepared for `chunk` keys.
    """

    prepare: Callable[[Any, list[bytes]], Awaitable[Prepared]]
    prefix: bytes = b"key"
    keys: int = KEYS
    value_bytes: int = VALUE_BYTES
    chunk: int = 100


async def _put(client: Any, keys: list[bytes], value: bytes = VALUE) -> Prepared:
    return lambda key: client.put(key, value), keys


async def _get(client: Any, keys: list[bytes]) -> Prepared:
    return lambda key: client.get(key), keys


async def _put_with_context(client: Any, keys: list[bytes]) -> Prepared:
    contexts = {key: found.context for key, found in (await client.get_many(keys)).items()}
    return lambda key: client.put(key, VALUE, contexts[key]), keys


async def _put_with_lifetime(client: Any, keys: list[bytes]) -> Prepared:
    return lambda key: client.put(key, VALUE, ttl_s=LIFETIME_S), keys


async def _delete(client: Any, keys: list[bytes]) -> Prepared:
    await client.put_many(dict.fromkeys(keys, VALUE))
    return lambda key: client.delete(key), keys


async def _get_and_put(client: Any, keys: list[bytes], with_context: bool) -> Prepared:
    async def step(key: bytes) -> None:
        found = await client.get(key)
        await client.put(key, VALUE, found.context if with_context else None)

    return step, keys


async def _update(client: Any, keys: list[bytes], ttl_s: int | None = None) -> Prepared:
    await client.put_many(dict.fromkeys(keys, VALUE), ttl_s=ttl_s)
    return lambda key: client.update(key, lambda _: VALUE, resolver=last_write_wins), keys


async def _half_reads(
    client: Any, keys: list[bytes], is_skewed: bool, with_context: bool
) -> Prepared:
    write, _ = await (_get_and_put(client, [], True) if with_context else _put(client, []))
    ranks = random.choices(
        range(KEYS), cum_weights=ZIPF_WEIGHTS if is_skewed else None, k=len(keys)
    )
    steps = [(random.choice((client.get, write)), key_of(b"mix", rank)) for rank in ranks]
    return lambda step: step[0](step[1]), steps


async def _add(client: Any, keys: list[bytes], size: int) -> Prepared:
    shared = client.shared_set(b"set-" + random.randbytes(8))
    await shared.update(key_of(b"old", number) for number in range(size))
    return shared.add, keys


async def _put_exact(client: Any, keys: list[bytes]) -> Prepared:
    # Owners keep ballots only for recent keys, and the turns with new keys displace them.
    for at in range(0, len(keys), KEYS_PER_CALL):
        await client.exact.put_many(dict.fromkeys(keys[at : at + KEYS_PER_CALL], VALUE))
    return await _put(client.exact, keys, random.randbytes(VALUE_BYTES))


async def _put_new_exact(client: Any, keys: list[bytes]) -> Prepared:
    exact, new = client.exact, [b"new-" + random.randbytes(12) for _ in keys]
    return lambda key: exact.put(key, VALUE, if_absent=True), new


async def _put_many(client: Any, keys: list[bytes]) -> Prepared:
    return client.put_many, [dict.fromkeys(_batch(), VALUE) for _ in keys]


async def _get_many(client: Any, keys: list[bytes]) -> Prepared:
    return client.get_many, [_batch() for _ in keys]


def _batch() -> list[bytes]:
    return [key_of(b"key", number) for number in random.sample(range(KEYS), KEYS_PER_CALL)]


def _large(name: str, prefix: bytes, size: int) -> dict[str, Call]:
    put = partial(_put, value=random.randbytes(size))
    return {
        f"{store}{verb} of {name}": Call(prepare, prefix, 20, size, 5)
        for store in ("", "Redis ")
        for verb, prepare in (("put", put), ("get", _get))
    }


CALLS = {
    "put": Call(_put),
    "get": Call(_get),
    "put with a context": Call(_put_with_context),
    "put with a lifetime": Call(_put_with_lifetime, b"ttl"),
    "delete": Call(_delete, b"del", value_bytes=0),
    "get, put": Call(partial(_get_and_put, with_context=False)),
    "get, put with its context": Call(partial(_get_and_put, with_context=True)),
    "update": Call(_update),
    "update of a key with a lifetime": Call(partial(_update, ttl_s=LIFETIME_S), b"ttl"),
    **{
        f"{spread}, {writes}": Call(
            partial(_half_reads, is_skewed=spread == "Zipf", with_context=with_context), b"mix"
        )
        for spread in ("uniform", "Zipf")
        for writes, with_context in (("blind puts", False), ("puts with contexts", True))
    },
    "add to a new set": Call(partial(_add, size=0), chunk=2 * COMPACTION_PERIOD),
    "add to a set of 1,000": Call(partial(_add, size=1000), chunk=2 * COMPACTION_PERIOD),
    **_large("100 KB", b"big", 100_000),
    **_large("1 MB", b"max", 1_000_000),
    "exact put of a new key": Call(_put_new_exact, value_bytes=0),
    "exact put of an existing key": Call(_put_exact, value_bytes=0),
    "put_many": Call(_put_many, chunk=5),
    "get_many": Call(_get_many, chunk=5),
    "Redis MSET, WAIT 1": Call(_put_many, chunk=5),
    "Redis MGET": Call(_get_many, chunk=5),
}
