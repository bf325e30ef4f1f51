"""Builds the summary of a cluster that the live page and `dynamo-ray top` show."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from math import inf, nextafter
from statistics import median
from typing import Any, NamedTuple

from dynamo_ray.admin.status import NodeStatus
from dynamo_ray.core.metrics.histogram import Histogram
from dynamo_ray.monitor.events import Event, events_in
from dynamo_ray.monitor.healing import Heal, compared, healing
from dynamo_ray.monitor.health import ClusterHealth, has_coordinator, health_of
from dynamo_ray.monitor.history import UNWATCHED, History, StatePeriod, mean
from dynamo_ray.monitor.samples import UP
from dynamo_ray.monitor.starvation import STARVED
from dynamo_ray.monitor.states import ANSWERING, LATE, States, runs_in, states_in
from dynamo_ray.monitor.totals import Totals, totals_of
from dynamo_ray.monitor.traffic import (
    FAILED,
    MINUTE_S,
    NODE_REQUESTS,
    OPERATIONS,
    RECENT_S,
    SERVING,
    attempts,
    is_served_without_coordinators,
    node_rates,
    summed,
    uncounted_rate,
)

SCHEMA = "dynamo_ray.story/1"
READS = ("get", "keys", "exact_get")
REQUESTS = "dynamo_request_seconds"
REDIS_COMMANDS = "dynamo_redis_commands_total"
BUSY = "dynamo_loop_busy_seconds_total"
FSYNCS = "dynamo_fsync_seconds"
MAX_EVENTS = 200
# Minimum number of requests for a meaningful p99 or a comparison of members.
MIN_SAMPLES = 100
Notes = Sequence[tuple[float, str]]
# Metric -> the smallest deviation that makes a member an outlier (seconds, or share of a core).
OUTLIER_MINIMUMS = {"p99_s": 0.005, "fsync_s": 0.02, "busy": 0.3}
# Members are compared by their p90 over a minute, because higher quantiles are mostly noise.
OUTLIER_QUANTILE = 0.9
# Outlier detection needs MIN_PEERS members. An outlier exceeds MIN_RATIO times the median, and is
# more than MIN_SPREADS median absolute deviations above it.
MIN_PEERS, MIN_RATIO, MIN_SPREADS = 3, 3.0, 5.0


@dataclass(frozen=True, slots=True)
class MemberRow:
    """A row of the monitoring table: a member's recent measurements, None where unknown."""

    name: str
    role: str
    state: str
    # Rates and latencies cover the last ten seconds.
    rate: float | None = None  # keys per second at a coordinator, requests per second at a node
    p99_s: float | None = None
    fsync_s: float | None = None
    busy: float | None = None  # the fraction of the time in which the event loop was working
    keys: int | None = None
    bytes: int | None = None
    memory: float | None = None
    disk: float | None = None
    hints: int | None = None
    zone: str = ""
    machine: str = ""
    odd: dict[str, float] = field(default_factory=dict)  # outlying metric -> multiple of the median
    keys_estimated: bool = False
    exact_keys: int | None = None
    live: int | None = None  # bytes of memory
    dead: int | None = None
    label: str = ""  # shown instead of the state "up", such as "drained"
    is_up: bool = False


class RecentLoad(NamedTuple):
    """The coordinators' recent attempts: rates and latencies over 10 s, counts over a minute."""

    reads: float | None = None
    writes: float | None = None
    p50_s: float | None = None
    p99_s: float | None = None
    ended: int = 0
    failed: int = 0
    refused: int = 0
    at_nodes: float | None = None  # their requests per second, if clients bypass the coordinators


@dataclass(frozen=True, slots=True)
class RedisLoad:
    """The current use of the Redis port. `rate` is in commands per second, over ten seconds."""

    port: int
    urls: list[str]
    connections: int
    rate: float | None


@dataclass(frozen=True, slots=True)
class Summary:
    at: float
    began_at: float
    name: str
    cluster_id: str
    settings: dict[str, Any]
    health: ClusterHealth
    now: RecentLoad
    members: list[MemberRow]
    events: list[Event]
    healing: list[Heal]
    compared: str
    totals: Totals | None
    runs: dict[str, list[StatePeriod]]
    redis: RedisLoad | None = None  # None if the Redis port is off


def summary_of(history: History, notes: Notes = ()) -> Summary | None:
    sample = history.latest
    if sample is None:
        return None
    status, states = sample.status, states_in(history)
    names = ("n", "r", "w", "partitions", "durability", "encrypted")
    # A change may be older than the history, and its time is that of another machine's clock.
    done = [(min(at, sample.at), text) for at, text in status.following.done]
    notes = [*notes, *((at, f"The cluster {text}") for at, text in done if at >= history.began_at)]
    events = events_in(history) + [Event(at, "note", (), said=note) for at, note in notes]
    events.sort(key=lambda event: event.at)
    return Summary(
        at=sample.at,
        began_at=history.began_at,
        name=status.name,
        cluster_id=status.cluster_id,
        settings={name: getattr(status, name) for name in names},
        health=health_of(history),
        now=_recent_load(history, states),
        members=_with_outliers(history, [*_rows(history, states)]),
        events=events[-MAX_EVENTS:],
        healing=healing(history),
        compared=compared(history),
        totals=totals_of(sample, states),
        runs=runs_in(history),
        redis=_redis_load(history),
    )


def outdated(summary: Summary, why: str) -> Summary:
    """Return what is left of a summary once the cluster can no longer be polled: its past."""
    return replace(
        summary,
        health=ClusterHealth("unknown", "The cluster's state is unknown.", why),
        now=RecentLoad(),
        members=[MemberRow(row.name, row.role, UNWATCHED) for row in summary.members],
        healing=[],
        compared="",
        totals=None,
        redis=None,
    )


def summary_json(
    history: History, since: float = 0.0, ring: str = "", notes: Notes = ()
) -> dict[str, Any]:
    """Return the data for the live monitoring page as a JSON-ready dict.

    Only samples after the time `since` are included. `ring` is the hash of the ring that the page
    already has; the partitions' owners are included only if the current ring differs.
    """
    summary, sample = summary_of(history, notes), history.latest
    if summary is None or sample is None:
        return {"schema": SCHEMA, "at": None}
    places = {node.name: place for place, node in enumerate(sample.status.nodes)}
    found = {
        "schema": SCHEMA,
        **asdict(replace(summary, runs={})),
        "verdict": summary.health._asdict(),
        "now": summary.now._asdict(),
        "totals": summary.totals and summary.totals._asdict(),
        "is_healthy": sample.status.healthy,
        "events": [
            {**event._asdict(), "level": event.level, "label": event.label, "text": event.text}
            for event in summary.events
        ],
        "healing": [heal._asdict() for heal in summary.healing],
        "runs": {name: [run[:2] for run in runs] for name, runs in summary.runs.items()},
        "seconds": chart_series(history, since),
        "ring": f"{hash((sample.owners, *places)) & 0xFFFFFFFF:x}",
    }
    del found["health"]  # the page knows it as "verdict"
    if found["ring"] != ring:
        found["nodes"] = [*places]
        found["owners"] = [[places[name] for name in owners] for owners in sample.owners]
    return found


def chart_series(history: History, since: float = 0.0) -> dict[str, list[float | None]]:
    """Return the time series for the live page's charts, with the samples after time `since`."""
    after = nextafter(since, inf)
    reads, writes = _reads_and_writes(history, after)
    failed = summed(history.rate(OPERATIONS, after, outcome=one) for one in FAILED)
    return {
        "at": [*history.times(after)],
        "reads": _rounded(reads),
        "writes": _rounded(writes),
        "failed": _rounded(failed),
        "at_nodes": _rounded(node_rates(history, after)),
        "p50_s": _rounded(history.quantiles(REQUESTS, 0.5, after)),
        "p99_s": _rounded(history.quantiles(REQUESTS, 0.99, after)),
    }


def _reads_and_writes(
    history: History, since: float
) -> tuple[list[float | None], list[float | None]]:
    everything = history.rate(OPERATIONS, since)
    reads = summed(history.rate(OPERATIONS, since, op=op) for op in READS)
    writes = [
        None if one is None or its is None else one - its
        for one, its in zip(everything, reads, strict=True)
    ]
    return reads, writes


def _recent_load(history: History, states: States) -> RecentLoad:
    at, at_nodes = history.now.at, uncounted_rate(history)
    if not has_coordinator(history.now.status, states):
        return RecentLoad(at_nodes=at_nodes if is_served_without_coordinators(history) else None)
    reads, writes = _reads_and_writes(history, at - RECENT_S)
    took = history.durations(REQUESTS, at - RECENT_S)
    latencies, minute = (took.quantile(0.5), took.quantile(0.99)), attempts(history, at - MINUTE_S)
    return RecentLoad(mean(reads), mean(writes), *latencies, *minute, at_nodes)


def _redis_load(history: History) -> RedisLoad | None:
    redis = history.now.status.redis
    if redis.port is None:
        return None
    rate = mean(history.rate(REDIS_COMMANDS, history.now.at - RECENT_S))
    return RedisLoad(redis.port, redis.urls, redis.connections, rate)


def _rows(history: History, states: States) -> Iterator[MemberRow]:
    sample = history.now
    stored = {node.name: _storage_fields(node) for node in sample.status.nodes}
    for name, role in sample.roles.items():
        state, full_text = states[name], sample.states[name]  # such as `suspected by 2`
        fields: dict[str, Any] = stored.get(name, {}) | {"is_up": state in UP}
        if state in ANSWERING or state == LATE:
            fields |= _measured(history, name, role, sample.at - RECENT_S)
        yield MemberRow(name, role, full_text if full_text.startswith(state) else state, **fields)


def _measured(history: History, member: str, role: str, since: float) -> dict[str, Any]:
    took = _latencies(history, member, role, since)
    if role == "coordinator":
        rates = history.rate(OPERATIONS, since, member=member)
    else:
        rates = node_rates(history, since, member)
    return {
        "rate": mean(rates),
        "p99_s": took.quantile(0.99) if took.count >= MIN_SAMPLES else None,
        "fsync_s": history.durations(FSYNCS, since, member=member).quantile(0.99),
        "busy": _busy(history, member, since),
    }


def _storage_fields(node: NodeStatus) -> dict[str, Any]:
    place = {"zone": node.zone, "machine": node.machine}
    if not node.pid:
        return place
    memory, disk = node.memory, node.disk
    return place | {
        "label": "" if node.label == node.state else node.label,
        "keys": node.live_keys,
        "keys_estimated": node.live_keys_estimated,
        "exact_keys": node.exact.get("live_keys") if node.exact.get("keys") else None,
        "bytes": node.bytes,
        "memory": memory["used"] / memory["bound"] if memory.get("bound") else None,
        "live": memory.get("live"),
        "dead": memory.get("dead"),
        "disk": 1 - disk["free"] / disk["total"] if disk.get("total") else None,
        "hints": sum(node.hints.values()),
    }


def _with_outliers(history: History, rows: Sequence[MemberRow]) -> list[MemberRow]:
    odd: dict[str, dict[str, float]] = {row.name: {} for row in rows}
    for role in ("node", "coordinator"):
        compared = {row.name: _outlier_inputs(history, row) for row in rows if row.role == role}
        for what, least in OUTLIER_MINIMUMS.items():
            numbers = {name: its[what] for name, its in compared.items() if what in its}
            for name, times in outliers(numbers, least).items():
                odd[name][what] = round(times, 1)
    return [replace(row, odd=odd[row.name]) for row in rows]


def _outlier_inputs(history: History, row: MemberRow) -> dict[str, float]:
    since = history.now.at - MINUTE_S
    took = {"p99_s": _latencies(history, row.name, row.role, since)}
    took["fsync_s"] = history.durations(FSYNCS, since, member=row.name)
    found = {
        what: its.quantile(OUTLIER_QUANTILE)
        for what, its in took.items()
        if its.count >= MIN_SAMPLES
    }
    found["busy"] = _busy(history, row.name, since)
    return {what: number for what, number in found.items() if number is not None}


def _busy(history: History, member: str, since: float) -> float | None:
    """Return the fraction of time that a member's event loop was working, not idle or preempted."""
    busy = mean(history.rate(BUSY, since, member=member))
    if busy is None:
        return None
    return min(1.0, max(0.0, busy - (mean(history.rate(STARVED, since, member)) or 0.0)))


def _latencies(history: History, member: str, role: str, since: float) -> Histogram:
    if role == "coordinator":
        return history.durations(REQUESTS, since, member=member)
    # Exclude background requests such as repair, which may legitimately take long.
    each = (history.durations(NODE_REQUESTS, since, member=member, kind=kind) for kind in SERVING)
    return sum(each, Histogram())


def _rounded(numbers: Sequence[float | None]) -> list[float | None]:
    return [None if number is None else float(f"{number:.3g}") for number in numbers]


def outliers(values: Mapping[str, float], min_excess: float) -> dict[str, float]:
    """Return {member: value / median} for the members whose value is far above the median.

    The value must exceed both three times the median and the median plus `min_excess`.
    """
    if len(values) < MIN_PEERS:
        return {}
    typical = median(values.values())
    spread = median(abs(number - typical) for number in values.values())
    bound = typical + max(min_excess, (MIN_RATIO - 1) * typical, MIN_SPREADS * spread)
    return {
        name: number / typical if typical else 0.0
        for name, number in values.items()
        if number > bound
    }
