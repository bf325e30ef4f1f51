"""Counts a node's live keys (neither deleted nor expired), and the memory of live and dead ones.

Dead keys are counted by a scan on demand. The scan stops at a fixed CPU budget, and extrapolates to
the remaining keys. The scanned partitions are a fair sample, because keys are spread by hash.

A partition is stored in a Python dict or in the C extension's hash table. The C table counts its
own tombstones, so its eventually consistent keys need a scan only if some have a TTL.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import compress, islice
from math import gcd
from operator import not_
from typing import Any, NamedTuple

from dynamo_ray.core.exact.ballots import content_in
from dynamo_ray.core.exact.content import TIME, has_value, lifetime_of
from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.node.memory import KEY_OVERHEAD
from dynamo_ray.core.versions.garbage import is_live
from dynamo_ray.core.versions.version import KIND_AT, NEVER, SIMPLE_EXPIRY, SIMPLE_HEAD

# A whole budget takes about 2 ms in C, and 15 ms in Python.
BUDGET = 500_000
TABLE_COST, FILTER_COST, STATE_COST, REGISTER_COST = 2, 10, 50, 50  # for each key
ESTIMATE_MS = 5000  # how long an estimated share of dead keys is reused
SIZED_KEYS = 16  # at each end of a dict, from which its memory is estimated

States = Mapping[bytes, bytes]


class Tally(NamedTuple):
    """The number of deleted or expired keys in one partition, and the CPU cost of the count."""

    dead: float
    cost: int
    is_estimate: bool = False
    dead_memory: float = 0.0


class LiveKeys(NamedTuple):
    number: int
    is_estimate: bool
    live_memory: int = 0
    dead_memory: int = 0

    def status(self) -> dict[str, Any]:
        return {
            "live_keys": self.number,
            "live_keys_estimated": self.is_estimate,
            "live_memory": self.live_memory,
            "dead_memory": self.dead_memory,
        }


class Census:
    """Counts a node's live keys, by subtracting the deleted and expired ones that `scan` finds."""

    def __init__(self, maps: Sequence[States], scan: Callable[[States, int], Tally]) -> None:
        self._maps, self._scan = maps, scan
        # Its wall time, and the dead shares of the keys and of their memory.
        self._estimate: tuple[int, float, float] | None = None

    def count(self, wall_ms: int) -> LiveKeys:
        counted, scanned, skipped = _Totals(), _Totals(), _Totals()
        left, is_estimate = BUDGET, False
        if self._estimate is not None and not 0 <= wall_ms - self._estimate[0] < ESTIMATE_MS:
            self._estimate = None
        for states in self._count_simple(counted):
            if (known := self._known_dead(states)) is not None:
                counted.add(states, known)
            elif left <= 0 or self._estimate is not None:
                skipped.add(states, Tally(0, 0))
            else:
                scanned.add(states, tally := self._scan(states, wall_ms))
                left -= tally.cost
                is_estimate |= tally.is_estimate
        is_estimate |= skipped.keys > 0
        if is_estimate and self._estimate is None:
            shares = scanned.dead / scanned.keys, scanned.dead_memory / scanned.memory
            self._estimate = wall_ms, *shares
        if self._estimate is not None:
            _, of_keys, of_memory = self._estimate
            skipped.dead, skipped.dead_memory = of_keys * skipped.keys, of_memory * skipped.memory
        parts = counted, scanned, skipped
        return LiveKeys(
            round(sum(one.keys - one.dead for one in parts)),
            is_estimate,
            round(sum(one.memory - one.dead_memory for one in parts)),
            round(sum(one.dead_memory for one in parts)),
        )

    def _count_simple(self, totals: _Totals) -> list[States]:
        """Add the C tables that need only a sum to `totals`, and return the other partitions."""
        # Clients wait while a status is made, and most partitions are of this kind.
        held: list[Any] = list(filter(None, self._maps))
        if not held or isinstance(held[0], dict):
            return held
        if self._scan is scan_states:
            are_simple = [not (table.expiring or table.tombstones) for table in held]
            totals.keys += sum(map(len, compress(held, are_simple)))
        else:
            are_simple = [len(table) == 1 and META_KEY in table for table in held]
        totals.memory += sum(table.__sizeof__() for table in compress(held, are_simple))
        return list(compress(held, map(not_, are_simple)))

    def _known_dead(self, states: Any) -> Tally | None:
        if self._scan is not scan_states or isinstance(states, dict) or states.expiring:
            return None
        memory = _with_index(states, states.tombstones, states.tombstone_memory)
        return Tally(states.tombstones, 0, dead_memory=memory)


class _Totals:
    """The sums over some partitions."""

    def __init__(self) -> None:
        self.keys = self.dead = self.memory = self.dead_memory = 0.0

    def add(self, states: States, tally: Tally) -> None:
        self.keys += len(states)
        self.dead += tally.dead
        self.memory += max(_memory_of(states), tally.dead_memory)
        self.dead_memory += tally.dead_memory


def scan_states(states: Any, wall_ms: int) -> Tally:
    """Count a partition's eventually consistent keys that are deleted or expired at `wall_ms`."""
    if not isinstance(states, dict):
        step = _step(len(states) * TABLE_COST)
        seen, dead, blocks = states.count_dead(wall_ms, step)
        scale = len(states) / max(1, seen)
        memory = _with_index(states, dead, blocks) * scale
        return Tally(dead * scale, seen * TABLE_COST, step > 1, memory)
    step = _step(len(states) * FILTER_COST)
    seen = len(range(0, len(states), step))
    unusual = [  # `is_plain_value`, inlined because it runs for every key
        state
        for state in islice(states.values(), 0, None, step)
        if not state.startswith(SIMPLE_HEAD) or state[KIND_AT] or state[SIMPLE_EXPIRY] != NEVER
    ]
    sample = unusual[:: _step(len(unusual) * STATE_COST)]
    gone = [state for state in sample if not is_live(state, wall_ms)]
    scale = len(unusual) / max(1, len(sample)) * len(states) / seen
    cost = seen * FILTER_COST + len(sample) * STATE_COST
    is_estimate = step > 1 or len(sample) < len(unusual)
    memory = _weight(gone) + len(gone) * len(next(iter(states)))
    return Tally(len(gone) * scale, cost, is_estimate, memory * scale)


def scan_registers(registers: States, wall_ms: int) -> Tally:
    """Count a partition's linearizable keys that have no value, such as deleted or expired keys.

    For a large partition, the count is estimated from a sample.
    """
    if len(registers) == 1 and META_KEY in registers:  # as in a cluster without exact keys
        return Tally(1, 0)
    step = _step(len(registers) * REGISTER_COST)
    sample = [one for key, one in islice(registers.items(), 0, None, step) if key != META_KEY]
    gone = [one for one in sample if not is_live_content(content_in(one), wall_ms)]
    share = (len(sample) - len(gone)) / max(1, len(sample))
    memory = _memory_of(registers) * _weight(gone) / max(1, _weight(sample))
    live = share * (len(registers) - (META_KEY in registers))
    return Tally(len(registers) - live, len(sample) * REGISTER_COST, step > 1, memory)


def _weight(states: Iterable[bytes]) -> int:
    return sum(KEY_OVERHEAD + len(state) for state in states)


def _memory_of(states: States) -> float:
    if not isinstance(states, dict):
        return states.__sizeof__()
    # From both ends, because the oldest keys are the likeliest to be tombstones.
    sample = [*islice(states, SIZED_KEYS), *islice(reversed(states), SIZED_KEYS)]
    size = sum(map(len, sample)) + _weight(states[key] for key in sample)
    return size * len(states) / max(1, len(sample))


def _with_index(table: Any, keys: int, blocks: int) -> float:
    """Add these keys' share of a C table's index to the memory of their `blocks`."""
    return float(blocks + (table.__sizeof__() - table.memory) * keys / max(1, len(table)))


def is_live_content(content: bytes, wall_ms: int) -> bool:
    # A busy node keeps expired values for a minute. The writer's clock is good enough for a count.
    ttl_ms, since = lifetime_of(content)
    return wall_ms <= TIME.unpack_from(since)[0] + ttl_ms if ttl_ms else has_value(content)


def _step(cost: int) -> int:
    """Return a sampling interval that cuts the CPU `cost` of a full scan to at most BUDGET."""
    step = max(1, -(-cost // BUDGET))
    while gcd(step, 2 * 3 * 5) > 1:  # deletes often have a period, such as every tenth key
        step += 1
    return step
