"""Defines the benchmark workloads, and runs them against several stores ("contestants").

A workload is a closed loop with a fixed concurrency, a fixed number of calls and a time limit. To
cancel out noise from other programs, the contestants take turns within each workload, and each
round starts with a different contestant. report.py then takes medians over the rounds.
"""

import asyncio
import gc
import itertools
import os
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from time import perf_counter
from typing import Protocol

from benchmarks.harness.processes import family, taken_s
from benchmarks.harness.report import Round

KEYS = 10_000
KEYS_PER_CALL = 1_000
VALUE_BYTES = 100
VALUE = bytes(VALUE_BYTES)

# The pause after a measurement, so that leftover work is not charged to the next contestant.
SETTLE_S = 0.02
IDLE_S = 0.5


class Missing(Exception):
    """Raised if a contestant cannot start on this machine. The message says what to install."""


class Contestant(Protocol):
    """The interface of a store under benchmark.

    `start` may raise Missing. `close` must stop every process that the store started. If it has
    a method `server_pids`, only those processes count as its servers, and otherwise all children.
    """

    name: str
    # The number of concurrent calls, set before each workload. It lets a contestant choose its
    # blocking client for sequential calls and its asynchronous client otherwise.
    in_flight: int
    # The names of the supported operations, usually VERBS.
    verbs: Sequence[str]

    async def start(self) -> None: ...
    async def put(self, key: bytes, value: bytes) -> object: ...
    async def get(self, key: bytes) -> bytes | None: ...
    async def put_many(self, mapping: Mapping[bytes, bytes]) -> object: ...

    async def get_many(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Return the values in the order of the keys."""

    async def close(self) -> None: ...


VERBS = ("put", "get", "put_many", "get_many")


@dataclass(frozen=True)
class Workload:
    """A closed-loop load of `calls` calls per round, after `warm_up` unmeasured calls."""

    verb: str
    in_flight: int
    calls: int
    warm_up: int

    @property
    def keys_per_call(self) -> int:
        return KEYS_PER_CALL if self.verb.endswith("_many") else 1

    @property
    def name(self) -> str:
        if self.keys_per_call > 1:
            return f"{self.verb}, {self.keys_per_call:,} keys"
        return f"{self.verb.replace('_', ' ')}, " + (
            f"{self.in_flight} in flight" if self.in_flight > 1 else "one at a time"
        )


# Each workload takes the baseline about a third of a second. 2,000 calls suffice for a p99.9.
WORKLOADS = (
    Workload("put", 1, 2_000, 100),
    Workload("get", 1, 2_000, 100),
    Workload("put", 8, 4_000, 200),
    Workload("get", 8, 4_000, 200),
    Workload("put", 64, 8_000, 500),
    Workload("get", 64, 8_000, 500),
    Workload("put_many", 1, 250, 10),
    Workload("get_many", 1, 250, 10),
)


class Keyspace:
    """Pregenerated test data: 16-byte keys and random values, both singly and in batches."""

    def __init__(self, seed: int = 7, keys: int = KEYS, value_bytes: int = VALUE_BYTES) -> None:
        rng = random.Random(seed)
        self.keys = [b"key-%012d" % number for number in range(keys)]
        rng.shuffle(self.keys)
        self.values = [rng.randbytes(value_bytes) for _ in range(keys)]
        self.batches = [
            dict(zip(self.keys[at : at + KEYS_PER_CALL], self.values[at:], strict=False))
            for at in range(0, keys, KEYS_PER_CALL)
        ]
        self.key_batches = [list(batch) for batch in self.batches]


def call_of(
    contestant: Contestant, verb: str, space: Keyspace
) -> Callable[[int], Awaitable[object]]:
    """Return a function `call(n)` that performs the n-th operation of kind `verb` on a store.

    Single puts rotate through the values, so each one changes its key. A verb outside VERBS must be
    a method of the contestant that takes a value.
    """
    keys, values, size = space.keys, space.values, len(space.keys)
    batches, key_batches = space.batches, space.key_batches
    if verb == "put":
        put = contestant.put
        return lambda n: put(keys[n % size], values[(n + n // size) % size])
    if verb == "get":
        get = contestant.get
        return lambda n: get(keys[n % size])
    if verb == "put_many":
        put_many = contestant.put_many
        return lambda n: put_many(batches[n % len(batches)])
    if verb == "get_many":
        get_many = contestant.get_many
        return lambda n: get_many(key_batches[n % len(key_batches)])
    own: Callable[[bytes], Awaitable[object]] = getattr(contestant, verb)
    return lambda n: own(values[n % size])


async def closed_loop(
    call: Callable[[int], Awaitable[object]], in_flight: int, calls: int, seconds: float
) -> tuple[list[float], float]:
    """Make `calls` calls, `in_flight` at a time. Return (their latencies, elapsed seconds).

    No new call starts after `seconds` have passed.
    """
    latencies: list[float] = []
    numbers = itertools.count()
    started = perf_counter()

    async def one_loop() -> None:
        for number in numbers:
            begun = perf_counter()
            if number >= calls or begun - started > seconds:
                return
            await call(number)
            latencies.append(perf_counter() - begun)

    if in_flight == 1:
        await one_loop()
    else:
        await asyncio.gather(*(one_loop() for _ in range(in_flight)))
    return latencies, perf_counter() - started


async def idle_cores() -> dict[int, float]:
    """Return the idle CPU usage, in cores, of this process and each descendant, by pid."""
    pids, began = family(), perf_counter()
    before = {pid: taken_s([pid]) for pid in pids}
    await asyncio.sleep(IDLE_S)
    return {pid: max(0.0, taken_s([pid]) - before[pid]) / (perf_counter() - began) for pid in pids}


async def measure(
    contestant: Contestant,
    workload: Workload,
    space: Keyspace,
    seconds: float,
    idle: Mapping[int, float],
) -> Round:
    """Warm up and run one workload on one store, subtracting `idle` cores from the CPU time."""
    contestant.in_flight = workload.in_flight
    call = call_of(contestant, workload.verb, space)
    await closed_loop(call, workload.in_flight, workload.warm_up, seconds / 4)
    gc.collect()
    servers = contestant.server_pids() if hasattr(contestant, "server_pids") else family()[1:]
    meters = [_cpu_meter(pids, idle) for pids in (servers, [os.getpid()])]
    latencies, elapsed = await closed_loop(call, workload.in_flight, workload.calls, seconds)
    await asyncio.sleep(SETTLE_S)
    return Round(tuple(latencies), elapsed, workload.keys_per_call, *(read() for read in meters))


def _cpu_meter(pids: Sequence[int], idle: Mapping[int, float]) -> Callable[[], float]:
    """Return a function that gives the CPU seconds of `pids` from now on, less their idle use."""
    cores, began, before = sum(idle.get(pid, 0.0) for pid in pids), perf_counter(), taken_s(pids)
    return lambda: max(0.0, taken_s(pids) - before - cores * (perf_counter() - began))


async def load_and_check(contestant: Contestant, space: Keyspace) -> None:
    """Load all keys into a store, and assert that reads return the values that were written."""
    if "put_many" not in contestant.verbs:  # the relay stores nothing
        return
    contestant.in_flight = 1
    for batch in space.batches:
        await contestant.put_many(batch)
    if "put" in contestant.verbs:
        probe = space.values[0][::-1]
        await contestant.put(space.keys[0], probe)
        _same(contestant, await contestant.get(space.keys[0]), probe)
        await contestant.put(space.keys[0], space.values[0])
    for batch in space.batches:
        _same(contestant, list(await contestant.get_many(list(batch))), list(batch.values()))


def _same(contestant: Contestant, found: object, wanted: object) -> None:
    if found != wanted:
        raise AssertionError(
            f"{contestant.name} returned a value that differs from the one written"
        )


async def compare(
    contestants: Sequence[Contestant],
    workloads: Sequence[Workload],
    space: Keyspace,
    *,
    rounds: int,
    seconds: float,
    say: Callable[[str], None] = lambda _: None,
) -> dict[tuple[str, str], list[Round]]:
    """Run every workload on every preloaded store, taking turns, for `rounds` rounds.

    Returns {(workload name, contestant name): one result per round}.
    """
    results: dict[tuple[str, str], list[Round]] = {}
    gc.freeze()  # the garbage collector must not scan the keyspace during a measurement
    for number in range(rounds):
        say(f"round {number + 1} of {rounds}")
        turn, idle = number % len(contestants), await idle_cores()
        for workload in workloads:
            for contestant in [*contestants[turn:], *contestants[:turn]]:
                most = getattr(contestant, "max_in_flight", workload.in_flight)
                if workload.verb in contestant.verbs and workload.in_flight <= most:
                    taken = await measure(contestant, workload, space, seconds, idle)
                    results.setdefault((workload.name, contestant.name), []).append(taken)
    return results


def key_of(prefix: bytes, number: int) -> bytes:
    """Return a key of 16 bytes, for a prefix of three."""
    return b"%s-%012d" % (prefix, number)
