"""Estimates a node's memory usage, and compares it with the node's limit.

At its limit, a node refuses new data from clients, but still accepts copies from other nodes. At
1.25 times the limit, it refuses those too. Writes that need no additional memory are always
accepted. See the rule bounded-resources in docs/internals/invariants.md.

Hinted copies beyond W lie between these two limits, so that they take no room from clients.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # the keeper actor imports this module for its constants, and holds no data
    from dynamo_ray.core.exact.owner import ExactOwner
    from dynamo_ray.core.replica.replica import Replica

# Memory overhead per item in bytes, as measured on CPython (the benchmark storage_cost, and tests).
KEY_OVERHEAD = 140  # in a dict
PUT_ID_OVERHEAD = 200
HINT_OVERHEAD = 200
DUE_OVERHEAD = 100  # of an exact key that is queued for removal
TREE_OVERHEAD = 18_000
HARD_LIMIT = 1.25
HINT_SHARE = 0.1  # of the limit, for hinted copies beyond W
RESUME_RATIO = 0.98  # hysteresis: a full node stays full until usage drops below this fraction
WARN_RATIO = 0.8


def estimate_memory(replica: Replica, exact: ExactOwner | None = None) -> int:
    """Estimate the bytes of memory used by a node's data, including its linearizable keys."""
    registers = exact.registers.maps if exact is not None else []
    maps, trees = replica.maps, sum(map(bool, replica.maps))
    if isinstance(maps[0], dict):
        held = replica.queue.held + KEY_OVERHEAD * sum(map(len, maps))
        held += memory_of(registers)
    else:
        held = memory_of([*maps, *registers])
    if exact is not None:
        held += exact.acceptor.timers.memory + DUE_OVERHEAD * exact.queued_keys
    put_ids = sum(
        PUT_ID_OVERHEAD * len(of) if isinstance(of, dict) else of.__sizeof__()
        for of in replica.puts.generations
    )
    return held + TREE_OVERHEAD * trees + put_ids + HINT_OVERHEAD * len(replica.hints)


def memory_of(maps: Sequence[dict[bytes, bytes]]) -> int:
    """Estimate the bytes of memory used by tables. For dicts, that takes a look at each key."""
    if maps and isinstance(maps[0], dict):
        return sum(sum(map(len, of.values())) + KEY_OVERHEAD * len(of) for of in maps)
    # The C tables are much more compact and report their own size.
    return sum(of.__sizeof__() for of in maps)


def max_put_ids(bound: int) -> int:
    """Return how many put ids a node with this memory limit, or 0 for none, may remember."""
    return int(bound / 10 / PUT_ID_OVERHEAD) if bound else 1 << 40


class MemoryUsage:
    """A node's memory usage (`used`) and limit (`bound`, or 0 for none), in bytes.

    `used` leaves out `_hinted`, the memory of hints up to `max_hinted`.
    """

    def __init__(self) -> None:
        self.bound = 0
        self.used = self._hinted = 0
        self.is_full = False
        self.advice = ""
        """How to make room, while the node is full."""
        # The data for which the process has memory, and what it used beyond that data at its peak.
        self._peak_estimate = self._overhead = 0

    @property
    def is_critical(self) -> bool:
        return 0 < self.bound * HARD_LIMIT <= self.used + self._hinted

    @property
    def is_nearly_full(self) -> bool:
        return 0 < self.bound * WARN_RATIO <= self.used

    @property
    def max_put_ids(self) -> int:
        return max_put_ids(self.bound)

    @property
    def max_hinted(self) -> int:
        return int(self.bound * HINT_SHARE) if self.bound else 1 << 60

    def on_sample(self, estimate: int, resident: int, limit: int, hinted: int = 0) -> None:
        """Record a new measurement of memory usage, and update `is_full`.

        `estimate` is the estimated size of the node's data, `resident` is the process's resident
        size (0 if unknown), `limit` is the memory limit, and `hinted` is the hints' part of the
        estimate. All are in bytes.
        """
        if not self._peak_estimate:
            self._peak_estimate = resident  # memory needed only during startup will be reused
        # Memory that went back to the system is no longer there to be reused.
        self._peak_estimate = min(self._peak_estimate, resident - self._overhead)
        if estimate >= self._peak_estimate:
            self._peak_estimate, self._overhead = estimate, max(0, resident - estimate)
        freed = self._peak_estimate - estimate
        self.bound, self._hinted = limit, min(hinted, estimate, int(limit * HINT_SHARE))
        self.used = max(estimate, resident - freed) - self._hinted
        threshold = limit * RESUME_RATIO if self.is_full else limit
        self.is_full = 0 < threshold <= self.used
