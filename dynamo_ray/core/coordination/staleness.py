"""Predicts and counts stale reads (Probabilistically Bounded Staleness, Bailis et al., VLDB 2012).

A read misses a write if its first R replies all come from owners that do not have the write yet.
From measured writes and reads, `misses` predicts for each W and R how long an acknowledged write
can still be missed. The prediction ignores fallback replicas and unresponsive nodes.

The paper uses one-way network delays, which can be measured only with synchronised system clocks.
This module instead measures how long a write takes to become visible to reads at each node.

`StaleReads` counts the stale reads that actually occur. All times are in ms.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from math import inf
from typing import Any, NamedTuple

from dynamo_ray.core.values import value

Pair = tuple[int, int]  # W, R
QUANTILES = 200


@value
class Probe:
    """The measured latencies of one write and a concurrent read, in ms.

    `minted` is the latency at the first owner, `merges` that of the copy to each other owner, and
    `fetches` that of the read at each owner.
    """

    minter: str
    minted: float
    merges: Mapping[str, float]
    fetches: Mapping[str, float]


@value
class Lag:
    """Estimates a node's lag: the time from sending it a write until reads there see the write.

    `merges` holds the node's sorted write latencies, and `lags` the quantiles of its lag, in ms.
    """

    merges: Sequence[float]
    lags: Sequence[float]

    def of(self, latency_ms: float) -> float:
        """Estimate the ms from sending a write to this node until reads there see it.

        `latency_ms` is the time from sending that write until the node acknowledged it.
        """
        # Assume that a write is at the same quantile of the lags as of the latencies.
        rank = bisect_left(self.merges, latency_ms) * QUANTILES // len(self.merges)
        return min(latency_ms, self.lags[min(rank, QUANTILES - 1)])


def lags(reads: Iterable[tuple[float, bool]]) -> list[float]:
    """Estimate how many ms pass from sending a write to a node until reads there see it.

    Each item of `reads` is (ms from sending a write to sending a read, whether the read missed the
    write). Returns 200 evenly spaced quantiles of that time; -inf means too short to measure.
    """
    # Fit the miss rate as a non-increasing function of the delay (pool adjacent violators).
    in_order = sorted(reads)
    blocks: list[tuple[int, int, float]] = []  # misses, reads, and the end of the interval
    for at, (sent, is_missed) in enumerate(in_order):
        until = (sent + in_order[min(at + 1, len(in_order) - 1)][0]) / 2
        block = int(is_missed), 1, until
        while blocks and block[0] * blocks[-1][1] >= blocks[-1][0] * block[1]:
            misses, count, _ = blocks.pop()
            block = block[0] + misses, block[1] + count, until
        blocks.append(block)
    found = []
    for turn in range(QUANTILES):
        share = 1 - (turn + 0.5) / QUANTILES
        later = [until for misses, count, until in blocks if misses > share * count]
        found.append(later[-1] if later else -inf)
    return found


def misses(probes: Iterable[Probe], lag_of: Mapping[str, Lag]) -> dict[Pair, list[float]]:
    """Predict how long after its acknowledgement a write can still be missed by a read.

    `probes` are measured write and read latencies, and `lag_of` estimates how long a write takes to
    become visible at each node. Returns the sorted predictions in ms for each quorum pair (W, R).
    """
    # The latencies of one probe are correlated, so they are not sampled independently.
    found: dict[Pair, list[float]] = {}
    for probe in probes:
        minted = probe.minted
        acks = sorted([minted, *(minted + took for took in probe.merges.values())])
        # The minter has the write before it is acknowledged anywhere.
        until = {probe.minter: -inf}
        until |= {node: minted + lag_of[node].of(took) for node, took in probe.merges.items()}
        first = sorted(probe.fetches, key=probe.fetches.__getitem__)
        for r in range(1, len(first) + 1):
            missed_until = min(until[node] for node in first[:r])
            for w, ack in enumerate(acks, 1):
                found.setdefault((w, r), []).append(missed_until - ack)
    for ages in found.values():
        ages.sort()
    return found


def share_above(ages: Sequence[float], age: float) -> float:
    return (len(ages) - bisect_right(ages, age)) / len(ages) if ages else 0.0


class Observation(NamedTuple):
    """The measured timing of one write and one read of the same key.

    `acks` holds the sorted times at which the owners acknowledged the write, and `began` is the
    time at which the read was sent. `is_stale` says for each reply to the read, in order of
    arrival, whether it lacked the write.
    """

    acks: Sequence[float]
    began: float
    is_stale: Sequence[bool]

    def age(self, w: int) -> float:
        """Return the ms from the write's `w`-th ack to the read; negative if the read was first."""
        return self.began - self.acks[w - 1]

    def is_missed(self, r: int) -> bool:
        return all(self.is_stale[:r])


class ProbeCall(NamedTuple):
    """The timing of one request that measures staleness, and whether it returned stale data."""

    node: str
    sent: float
    answered: float
    is_stale: bool = False


class Probes:
    def __init__(self) -> None:
        self.observations: list[Observation] = []
        self._probes: list[Probe] = []
        self._reads: dict[str, list[tuple[float, bool]]] = {}

    def add(self, copies: Sequence[ProbeCall], reads: Sequence[ProbeCall]) -> None:
        """Record the timings of one staleness probe: a test value written and then read back.

        `copies` has the write call to each replica, and `reads` the read call to each replica.
        `copies` must start with the replica that was written first.
        """
        first, *others = copies
        merges = {copy.node: copy.answered - copy.sent for copy in others}
        fetches = {read.node: read.answered - read.sent for read in reads}
        self._probes.append(Probe(first.node, first.answered - first.sent, merges, fetches))
        read_of = {read.node: read for read in reads}
        for copy in others:
            read = read_of[copy.node]
            self._reads.setdefault(copy.node, []).append((read.sent - copy.sent, read.is_stale))
        acks = sorted(copy.answered for copy in copies)
        began = min(read.sent for read in reads)
        in_order = sorted(reads, key=lambda read: read.answered)
        self.observations.append(Observation(acks, began, [read.is_stale for read in in_order]))

    def misses(self) -> dict[Pair, list[float]]:
        merges: dict[str, list[float]] = {}
        for probe in self._probes:
            for node, took in probe.merges.items():
                merges.setdefault(node, []).append(took)
        reads = self._reads
        lag_of = {node: Lag(sorted(took), lags(reads[node])) for node, took in merges.items()}
        return misses(self._probes, lag_of)


def stale_reads(
    observations: Sequence[Observation], pair: Pair, low: float, high: float
) -> tuple[int, int]:
    """Count the (stale reads, all reads) in `observations`, for the quorums `pair` = (W, R).

    Only reads that began between `low` and `high` ms after the write was acknowledged count.
    """
    w, r = pair
    fitting = [one for one in observations if low <= one.age(w) < high]
    return sum(one.is_missed(r) for one in fitting), len(fitting)


EDGES_MS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 10_000)


class StaleReads:
    """Counts a coordinator's reads, and keeps a histogram of the age of the writes they missed.

    A read has missed a write if the client's answer lacked it, although the write is older than the
    read. The coordinator learns of this from nodes that reply after it has answered.
    """

    __slots__ = ("_counts", "reads")

    def __init__(self) -> None:
        self.reads = 0
        self._counts = [0] * (len(EDGES_MS) + 1)

    def add(self, age_ms: float) -> None:
        if age_ms >= 0:
            self._counts[bisect_left(EDGES_MS, age_ms)] += 1

    def to_dict(self) -> dict[str, Any]:
        names = [*map(str, EDGES_MS), "more"]
        counts = {name: one for name, one in zip(names, self._counts, strict=True) if one}
        return {"reads": self.reads, "missed_by_age_ms": counts}
