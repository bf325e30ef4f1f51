"""Counts a node's live keys (neither deleted nor expired) for its status report.

Dead keys are counted by a scan on demand. The scan stops at a fixed CPU budget, and extrapolates to
the remaining keys. The scanned partitions are a fair sample, because keys are spread by hash.

A partition is stored in a Python dict or in the C extension's hash table. The C table counts its
own tombstones, so its eventually consistent keys need a scan only if some have a TTL.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from math import gcd
from typing import Any, NamedTuple

from dynamo_ray.core.exact.ballots import content_in
from dynamo_ray.core.exact.content import TIME, has_value, lifetime_of
from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.versions.garbage import is_live
from dynamo_ray.core.versions.version import KIND_AT, NEVER, SIMPLE_EXPIRY, SIMPLE_HEAD

# A whole budget takes about 2 ms in C, and 15 ms in Python.
BUDGET = 500_000
TABLE_COST, FILTER_COST, STATE_COST, REGISTER_COST = 2, 10, 50, 50  # for each key
ESTIMATE_MS = 5000  # how long an estimated share of dead keys is reused

States = Mapping[bytes, bytes]


class Tally(NamedTuple):
    """The number of deleted or expired keys in one partition, and the CPU cost of the count."""

    dead: float
    cost: int
    is_estimate: bool = False


class LiveKeys(NamedTuple):
    number: int
    is_estimate: bool

    def status(self) -> dict[str, Any]:
        return {"live_keys": self.number, "live_keys_estimated": self.is_estimate}


class Census:
    """Counts a node's live keys, by subtracting the deleted and expired ones that `scan` finds."""

    def __init__(self, maps: Sequence[States], scan: Callable[[States, int], Tally]) -> None:
        self._maps, self._scan = maps, scan
        self._estimate: tuple[int, float] | None = None  # its wall time, and the share

    def count(self, wall_ms: int) -> LiveKeys:
        live, unknown, left = 0.0, 0, BUDGET
        scanned, dead, is_estimate = 0, 0.0, False
        if self._estimate is not None and not 0 <= wall_ms - self._estimate[0] < ESTIMATE_MS:
            self._estimate = None
        for states in filter(None, self._maps):
            if (known := self._known_dead(states)) is not None:
                live += len(states) - known
            elif left <= 0 or self._estimate is not None:
                unknown += len(states)
            else:
                tally = self._scan(states, wall_ms)
                scanned, dead, left = scanned + len(states), dead + tally.dead, left - tally.cost
                is_estimate |= tally.is_estimate
        is_estimate |= unknown > 0
        if is_estimate and self._estimate is None:
            self._estimate = wall_ms, dead / scanned
        share = self._estimate[1] if self._estimate else 0.0
        return LiveKeys(round(live + scanned - dead + unknown * (1 - share)), is_estimate)

    def _known_dead(self, states: Any) -> int | None:
        is_counted = self._scan is scan_states and not isinstance(states, dict)
        return states.tombstones if is_counted and not states.expiring else None


def scan_states(states: Any, wall_ms: int) -> Tally:
    """Count a partition's eventually consistent keys that are deleted or expired at `wall_ms`."""
    if not isinstance(states, dict):
        step = _step(len(states) * TABLE_COST)
        seen, dead, _ = states.count_dead(wall_ms, step)
        return Tally(dead * len(states) / max(1, seen), seen * TABLE_COST, step > 1)
    step = _step(len(states) * FILTER_COST)
    seen = len(range(0, len(states), step))
    unusual = [  # `is_plain_value`, inlined because it runs for every key
        state
        for state in islice(states.values(), 0, None, step)
        if not state.startswith(SIMPLE_HEAD) or state[KIND_AT] or state[SIMPLE_EXPIRY] != NEVER
    ]
    sample = unusual[:: _step(len(unusual) * STATE_COST)]
    share = sum(not is_live(state, wall_ms) for state in sample) / max(1, len(sample))
    cost = seen * FILTER_COST + len(sample) * STATE_COST
    is_estimate = step > 1 or len(sample) < len(unusual)
    return Tally(share * len(unusual) * len(states) / seen, cost, is_estimate)


def scan_registers(registers: States, wall_ms: int) -> Tally:
    """Count a partition's linearizable keys that have no value, such as deleted or expired keys.

    For a large partition, the count is estimated from a sample.
    """
    step = _step(len(registers) * REGISTER_COST)
    sample = [one for key, one in islice(registers.items(), 0, None, step) if key != META_KEY]
    share = sum(_is_live_content(content_in(one), wall_ms) for one in sample) / max(1, len(sample))
    live = share * (len(registers) - (META_KEY in registers))
    return Tally(len(registers) - live, len(sample) * REGISTER_COST, step > 1)


def _is_live_content(content: bytes, wall_ms: int) -> bool:
    # A busy node keeps expired values for a minute. The writer's clock is good enough for a count.
    ttl_ms, since = lifetime_of(content)
    return wall_ms <= TIME.unpack_from(since)[0] + ttl_ms if ttl_ms else has_value(content)


def _step(cost: int) -> int:
    """Return a sampling interval that cuts the CPU `cost` of a full scan to at most BUDGET."""
    step = max(1, -(-cost // BUDGET))
    while gcd(step, 2 * 3 * 5) > 1:  # deletes often have a period, such as every tenth key
        step += 1
    return step
