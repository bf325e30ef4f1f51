"""Runs gets and puts on a fixed schedule, and times each from its scheduled start.

A loop that times a call from its actual start would count a pause of a second as one slow call
(coordinated omission). Here, the pause also delays every call that was due in that second.
"""

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from time import perf_counter
from typing import Any, Protocol

from benchmarks.harness.workloads import KEYS_PER_CALL, VALUE_BYTES

SPIN_S = 150e-6  # a sleep may end this late, which would count as the store's latency
MAX_LAG_S = 30.0
RECOVER_S = 60.0  # the longest wait for the servers to be healthy again
PERIOD_S = 0.002  # for a get and a put
EXACT_PERIOD_S = 0.01  # leaves time for fsync


class Store(Protocol):
    """A running store. A call that fails raises one of `errors`."""

    errors: tuple[type[Exception], ...]

    def get(self, key: bytes) -> Any:
        """Read the key, and return the context for its next put."""

    def put(self, key: bytes, value: bytes, context: Any) -> None: ...

    def values_of(self, keys: Sequence[bytes]) -> list[Sequence[bytes | None]]:
        """Return all values of each key."""


@dataclass
class Run:
    """The result of one run of the schedule. The latencies include calls that failed."""

    gets_s: list[float] = field(default_factory=list)
    puts_s: list[float] = field(default_factory=list)
    longest_pause_s: float = 0.0  # between two successful answers
    failed: int = 0
    lost: int = 0
    siblings: int | None = None  # the keys that have several values afterwards
    # When each call was due, in seconds into the run, and its latency.
    timeline: list[tuple[float, float]] = field(default_factory=list)


def run_schedule(
    store: Store,
    keys: Sequence[bytes],
    period_s: float,
    fault: AbstractContextManager[None] | None = None,
    recover: Callable[[], None] = lambda: None,
) -> Run:
    """Get and then put one key in each period, and count the acknowledged puts that were lost.

    The calls are made inside `fault`, and `recover` is called before the count. The keys must be
    distinct. Raises TimeoutError if the store falls MAX_LAG_S behind.
    """
    run = Run()
    values = [os.urandom(VALUE_BYTES) for _ in keys]
    acknowledged: dict[bytes, bytes] = {}

    def timed(
        due: float, latencies: list[float], call: Callable[..., Any], *arguments: Any
    ) -> tuple[bool, Any]:
        nonlocal answered
        _wait_until(due)
        try:
            result = call(*arguments)
        except store.errors:
            latencies.append(perf_counter() - due)
            run.timeline.append((due - began, latencies[-1]))
            run.failed += 1
            return False, None
        now = perf_counter()
        latencies.append(now - due)
        run.timeline.append((due - began, now - due))
        run.longest_pause_s, answered = max(run.longest_pause_s, now - answered), now
        return True, result

    with fault or nullcontext():
        began = answered = perf_counter()
        for number, (key, value) in enumerate(zip(keys, values, strict=True)):
            due = began + number * period_s
            was_read, context = timed(due, run.gets_s, store.get, key)
            if (
                was_read
                and timed(due + period_s / 2, run.puts_s, store.put, key, value, context)[0]
            ):
                acknowledged[key] = value
        run.longest_pause_s = max(run.longest_pause_s, perf_counter() - answered)
    recover()
    run.lost = _count_lost(store, acknowledged)
    return run


def _wait_until(due: float) -> None:
    left_s = due - perf_counter()
    if left_s < -MAX_LAG_S:
        raise TimeoutError(f"the store is {MAX_LAG_S:g} s behind the schedule")
    if left_s > SPIN_S:
        time.sleep(left_s - SPIN_S)
    while perf_counter() < due:
        pass


def count_siblings(store: Store, keys: Sequence[bytes]) -> int:
    """Return how many of the keys have several values."""
    return sum(len(values) > 1 for _, values in _read(store, keys))


def _count_lost(store: Store, acknowledged: dict[bytes, bytes]) -> int:
    return sum(acknowledged[key] not in values for key, values in _read(store, list(acknowledged)))


def _read(store: Store, keys: Sequence[bytes]) -> Iterator[tuple[bytes, Sequence[bytes | None]]]:
    for at in range(0, len(keys), KEYS_PER_CALL):
        batch = keys[at : at + KEYS_PER_CALL]
        yield from zip(batch, store.values_of(batch), strict=True)
