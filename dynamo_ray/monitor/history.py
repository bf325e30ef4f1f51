"""Keeps the last hour of a cluster's metrics in little memory, with one poll per second.

Gauges are stored as they are, counters as the increase since the previous poll, and member states
only when they change. A query returns one value per poll, with None where the value is unknown.
"""

# A counter resets when its member restarts, so its increase is known only if the same process
# answered two consecutive polls. Unknown values are left out of sums.

from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from dynamo_ray.admin.status import NodeStatus
from dynamo_ray.core.metrics.families import GAUGE, HISTOGRAM, Rows
from dynamo_ray.core.metrics.histogram import Histogram
from dynamo_ray.monitor.columns import SUM, Block, ColumnKey
from dynamo_ray.monitor.samples import CLUSTER, KNOWN_FAMILIES, Sample

RECOVERING, LEFT, UNWATCHED = "recovering", "left", "unknown"
HOUR_S = 3600.0
BLOCK_SAMPLES = 300  # samples per block; a block is compressed and discarded as a whole
LONG_RECOVERY_S = 1.0
GAP_S = 20.0  # between polls that are further apart, the states are UNWATCHED
ProcessId = tuple[int, str, float]  # identifies a process: (pid, incarnation, uptime if known)


class StatePeriod(NamedTuple):
    """A period, starting at time `at`, in which a member's state and process did not change."""

    at: float
    state: str  # such as "up", "down", "recovering" or "left"
    pid: int = 0  # 0 if the member did not respond
    incarnation: str = ""


class History:
    """The last hour of a cluster's metrics and member states, built from one sample per poll."""

    def __init__(self, keep_s: float = HOUR_S) -> None:
        self._keep_s = keep_s
        self._reset()

    def _reset(self) -> None:
        self.latest: Sample | None = None
        self.runs: dict[str, deque[StatePeriod]] = {}
        self._parts: deque[Block] = deque()
        self._processes: dict[str, ProcessId] = {}  # the processes that answered the last poll
        self._counters: dict[tuple[str, str], dict[ColumnKey, float]] = {}

    def add(self, sample: Sample) -> None:
        """Record one poll. Clears the history first if the cluster id changed or time went back."""
        before = self.latest
        if before is not None and (
            sample.at <= before.at or sample.status.cluster_id != before.status.cluster_id
        ):
            self._reset()
        part = self._part_at(sample.at)
        same = self._follow_members(sample)
        counters, self._counters = self._counters, {}
        for member, families in sample.numbers().items():
            for name, rows in families.items():
                numbers = _flat(name, rows)
                if KNOWN_FAMILIES[name].kind != GAUGE:
                    self._counters[name, member] = numbers
                    added = _deltas(numbers, counters.get((name, member)))
                    if added is None or member not in same:
                        continue
                    numbers = added
                for whose in {member, CLUSTER}:
                    part.put((name, whose), numbers)
        self.latest = sample
        self._forget(sample.at - self._keep_s)

    @property
    def now(self) -> Sample:
        assert self.latest is not None
        return self.latest

    @property
    def began_at(self) -> float:
        return self._parts[0].times[0] if self._parts else 0.0

    def times(self, since: float = 0.0) -> list[float]:
        return [at for part, first in self._from(since) for at in part.times[first:]]

    def gauge(
        self, family: str, since: float = 0.0, member: str = CLUSTER, **labels: str
    ) -> list[float | None]:
        """Return the value of the gauge metric `family` at each poll since the Unix time `since`.

        Values are summed over all members and labels, unless `member` or `labels` selects some.
        """
        return list(self._numbers(family, since, member, labels))

    def rate(
        self, family: str, since: float = 0.0, member: str = CLUSTER, **labels: str
    ) -> list[float | None]:
        """Return a counter metric's per-second rate at each poll since the Unix time `since`."""
        numbers = self._numbers(family, since, member, labels)
        found: list[float | None] = []
        for part, first in self._from(since):
            before = part.times[first - 1] if first else part.before
            for at in part.times[first:]:
                added = next(numbers)
                found.append(None if added is None else added / (at - before))
                before = at
        return found

    def total(self, family: str, since: float = 0.0, member: str = CLUSTER, **labels: str) -> float:
        return sum(filter(None, self._numbers(family, since, member, labels)))

    def durations(
        self, family: str, since: float = 0.0, member: str = CLUSTER, **labels: str
    ) -> Histogram:
        found, fits = Histogram(), _positions(family, labels)
        for part, first in self._from(since):
            for place, column in part.columns((family, member), fits):
                _count(found, place, sum(column[first:]))
        return found

    def quantiles(
        self, family: str, quantile: float, since: float = 0.0, member: str = CLUSTER, **labels: str
    ) -> list[float | None]:
        """Return a `quantile` (such as 0.99) of the histogram metric `family`, for each poll.

        Covers the polls since the Unix time `since`. A poll without observations gives None.
        """
        found: list[float | None] = []
        fits = _positions(family, labels)
        for part, first in self._from(since):
            moments = [Histogram() for _ in part.times[first:]]
            for place, column in part.columns((family, member), fits):
                for moment, number in zip(moments, column[first:], strict=True):
                    if number:
                        _count(moment, place, number)
            found += [moment.quantile(quantile) for moment in moments]
        return found

    def _from(self, since: float) -> Iterator[tuple[Block, int]]:
        for part in self._parts:
            if part.times[-1] >= since:
                yield part, bisect_left(part.times, since)

    def _numbers(
        self, family: str, since: float, member: str, labels: Mapping[str, str]
    ) -> Iterator[float | None]:
        fits = _positions(family, labels)
        is_histogram = KNOWN_FAMILIES[family].kind == HISTOGRAM
        for part, first in self._from(since):
            sums = [0.0] * len(part.times)
            for place, column in part.columns((family, member), fits):
                if (place != SUM) == is_histogram:
                    sums = list(map(float.__add__, sums, map(float, column), strict=False))
            known = part.known((family, member))
            yield from (sums[at] if known[at] else None for at in range(first, len(sums)))

    def _part_at(self, at: float) -> Block:
        if not self._parts or len(self._parts[-1].times) >= BLOCK_SAMPLES:
            if self._parts:
                self._parts[-1].pack()
            self._parts.append(Block(self.latest.at if self.latest is not None else at))
        self._parts[-1].begin(at)
        return self._parts[-1]

    def _follow_members(self, sample: Sample) -> set[str]:
        now = {node.name: (node.state, node.pid, node.incarnation) for node in sample.status.nodes}
        processes = {name: (pid, incarnation, 0.0) for name, (_, pid, incarnation) in now.items()}
        for one in sample.status.coordinators:
            now[one["name"]] = one["state"], one.get("pid", 0), ""
            processes[one["name"]] = one.get("pid", 0), "", one.get("uptime_s", 0.0)
        if self.latest is not None and sample.at - self.latest.at > GAP_S:
            for name in self.latest.states:
                self.runs[name].append(StatePeriod(self.latest.at + 1, UNWATCHED))
        for node in sample.status.nodes:
            self._backfill_recovery(node, sample.at)
        for name, (state, pid, incarnation) in now.items():
            runs = self.runs.setdefault(name, deque())
            run = StatePeriod(sample.at, state.partition(" ")[0], pid, incarnation)
            if not runs or runs[-1][1:] != run[1:]:
                runs.append(run)
        for name in self.runs.keys() - now.keys():
            if self.runs[name][-1].state != LEFT:
                self.runs[name].append(StatePeriod(sample.at, LEFT))
        before = self._processes
        self._processes = {name: process for name, process in processes.items() if process[0]}
        # Return the members whose process is the same as at the previous poll.
        return {
            name
            for name, process in self._processes.items()
            if (old := before.get(name)) and old[:2] == process[:2] and old[2] <= process[2]
        }

    def _backfill_recovery(self, node: NodeStatus, at: float) -> None:
        # A node cannot be polled while it loads its data, so it appeared to be down meanwhile.
        runs, seconds = self.runs.get(node.name), node.recovery.get("seconds", 0.0)
        if node.pid and runs and runs[-1].state == "down" and seconds >= LONG_RECOVERY_S:
            if all(run.incarnation != node.incarnation for run in runs):
                runs.append(StatePeriod(max(runs[-1].at, at - seconds), RECOVERING))

    def _forget(self, horizon: float) -> None:
        while self._parts[0].times[-1] < horizon:
            self._parts.popleft()
        for name, runs in tuple(self.runs.items()):
            while len(runs) > 1 and runs[1].at <= horizon:
                runs.popleft()
            if runs[-1].state == LEFT and runs[-1].at <= horizon:
                del self.runs[name]


def mean(numbers: Iterable[float | None]) -> float | None:
    known = [number for number in numbers if number is not None]
    return sum(known) / len(known) if known else None


def _flat(family: str, rows: Rows) -> dict[ColumnKey, float]:
    if KNOWN_FAMILIES[family].kind != HISTOGRAM:
        return {(tuple(labels), SUM): number for *labels, number in rows}
    return {
        (tuple(labels), place): number
        for *labels, numbers in rows
        for place, number in enumerate(numbers, SUM)
        if number
    }


def _deltas(
    now: dict[ColumnKey, float], before: dict[ColumnKey, float] | None
) -> dict[ColumnKey, float] | None:
    if before is None or any(now.get(place, 0) < number for place, number in before.items()):
        return None
    return {place: number - before.get(place, 0) for place, number in now.items()}


def _count(histogram: Histogram, place: int, number: float) -> None:
    if place == SUM:
        histogram.total_s += number
    else:
        histogram.counts[place] += int(number)


def _positions(family: str, labels: Mapping[str, str]) -> dict[int, str]:
    return {KNOWN_FAMILIES[family].labels.index(label): value for label, value in labels.items()}
