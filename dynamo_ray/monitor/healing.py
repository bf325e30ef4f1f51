"""Describes the outages and repairs in progress, with the work left and an estimated duration."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from dynamo_ray.admin.status import NodeStatus
from dynamo_ray.monitor.events import AWAY, states_in
from dynamo_ray.monitor.formatting import duration, join_names, natural_sort, pluralize, size
from dynamo_ray.monitor.history import History
from dynamo_ray.monitor.samples import CLUSTER
from dynamo_ray.monitor.starvation import starved_members

RATE_WINDOW_S = 20.0
# Minimum observation time for an estimate.
MIN_WINDOW_S = 3.0
# Hints for a member that was merely slow are delivered within this time, and are not reported.
LATE_S = 4.5
# By kind of problem: what one node does, and what several do.
COPYING = {
    "doubted": ("copies what it may lack", "copy what they may lack"),
    "votes": ("copies votes on exact keys", "copy votes on exact keys"),
    "behind": ("repairs missed writes", "repair missed writes"),
    "unhealed": ("heals exact keys", "heal exact keys"),
}
Numbers = Sequence[float | None]


class Heal(NamedTuple):
    """The texts that the monitoring page shows for one ongoing outage or repair."""

    what: str
    much: str  # its extent, such as "12 partitions left"
    takes: str  # how long it will last
    more: str
    share: float | None = None  # the fraction that is done, if known


class Estimate(NamedTuple):
    share: float
    left_s: float | None

    @property
    def text(self) -> str:
        if self.left_s is None:
            return "nobody knows yet for how long"
        return f"about {duration(max(1.0, self.left_s))} to go"


def healing(history: History) -> list[Heal]:
    return [
        *_outages(history),
        *_shortages(history.now.status.nodes),
        *_hints(history),
        *_copying(history),
        *_moves(history),
    ]


def compared(history: History) -> str:
    """Return a phrase for display that says when anti-entropy last compared all copies."""
    ages = [node.repair.get("round_s") for node in history.now.status.nodes if node.owned]
    known = [age for age in ages if age is not None]
    if not ages:
        return ""
    if len(known) < len(ages):
        return "not yet since the start"
    return f"all within the last {duration(max(known))}"


def estimate_of(times: Sequence[float], work_left: Numbers) -> Estimate:
    """Return the fraction of a repair that is done, and an estimate of the seconds that remain.

    `work_left[i]` is the amount of work that remained at `times[i]`.
    """
    known = [(at, left) for at, left in zip(times, work_left, strict=True) if left is not None]
    for place in range(len(known) - 1, -1, -1):
        if not known[place][1]:  # an earlier repair ended here
            known = known[place + 1 :]
            break
    if not known:
        return Estimate(1.0, 0.0)
    top = max(range(len(known)), key=lambda place: (known[place][1], place))
    now, left = known[-1]
    share = 1 - left / known[top][1]
    recent = [one for one in known[top:] if one[0] >= now - RATE_WINDOW_S]
    began, most = recent[0]
    if now - began < MIN_WINDOW_S or left >= most:
        return Estimate(share, None)
    return Estimate(share, left * (now - began) / (most - left))


def hints_by_owner(history: History) -> dict[str, int]:
    """Return {node name: number of hinted writes that other nodes hold for that node}."""
    kept: Counter[str] = Counter()
    for node in history.now.status.nodes:
        kept.update(node.hints)
    states, since = states_in(history), history.now.at - LATE_S
    return {
        owner: count
        for owner, count in kept.items()
        if states.get(owner) in AWAY or all(history.gauge("dynamo_hints", since, owner=owner))
    }


def _outages(history: History) -> Iterator[Heal]:
    starved = starved_members(history)
    for name, state in states_in(history).items():
        if state not in AWAY:
            continue
        runs = history.runs[name]
        since = next((run.at for run in reversed(runs) if run.state not in AWAY), None)
        left = [run.at for run in runs if run.state in AWAY and run.at > (since or 0.0)]
        keys = [*filter(None, history.gauge("dynamo_keys", member=name))]
        away = f"for {duration(max(1.0, history.now.at - left[0]))}"
        if name in starved:
            until = "until the load on its machine falls"
            yield Heal(f"{name} lacks CPU time", away, until, "a restart would only add load")
        elif state == "silent":
            pid = next((run.pid for run in reversed(runs) if run.pid), 0)
            more = "it lacks CPU time, or is paused" + f" (pid {pid})" * bool(pid)
            yield Heal(f"{name} is silent", away, "until its process goes on", more)
        else:
            more = f"it has {pluralize(int(keys[-1]), 'key')} to read back" if keys else ""
            yield Heal(f"{name} is away", away, "until it is started again", more)


def _shortages(nodes: Sequence[NodeStatus]) -> Iterator[Heal]:
    if full := [node.name for node in nodes if node.state == "full"]:
        until = "until keys are deleted, or more memory is allowed"
        yield Heal(f"Memory of {join_names(full, 4)}", "full", until, "")
    if lost := [node.name for node in nodes if node.lost_files]:
        yield Heal(f"Files of {join_names(lost, 4)}", "gone", "take a backup now", "stop no node")
    if read_only := [node for node in nodes if node.state == "read-only" and not node.lost_files]:
        what = f"Disk of {join_names([node.name for node in read_only], 4)}"
        # `missing` is 0 if the disk is failing rather than full, or if the amount is unknown.
        missing = max(node.disk.get("missing", 0) for node in read_only)
        much = f"{size(missing)} to free" if missing else "to be checked"
        yield Heal(what, much, "then new data is taken again", "")


def _hints(history: History) -> Iterator[Heal]:
    nodes, states = history.now.status.nodes, states_in(history)
    kept = hints_by_owner(history)
    for owner in natural_sort(kept):
        keepers = [node.name for node in nodes if owner in node.hints]
        more = f"kept by {join_names(keepers, 4)}"
        if states.get(owner) in AWAY:
            until = f"until {owner} is back"
            yield Heal(f"Writes for {owner}", f"{kept[owner]:,}", until, more)
            continue
        pace = _estimate(history, "dynamo_hints", owner=owner)
        much, more = f"{kept[owner]:,} left", f"{more}, on their way home"
        yield Heal(f"Writes for {owner}", much, pace.text, more, pace.share)


def _copying(history: History) -> Iterator[Heal]:
    nodes = {node.name: node for node in history.now.status.nodes}
    for name, kind, _, left in history.now.status.problems:
        if kind in COPYING:
            does, _ = COPYING[kind]
            pace = _reported([nodes[name]], kind)
            much = f"{pluralize(left, 'partition')} left"
            yield Heal(f"{name} {does}", much, pace.text, "from their other owners", pace.share)


def _reported(nodes: Sequence[NodeStatus], kind: str) -> Estimate:
    """Return the nodes' own estimate, which `status` shows too."""
    work = [node.progress[kind] for node in nodes]
    share = 1 - sum(one["left"] for one in work) / sum(one["total"] for one in work)
    times = [one["left_s"] for one in work]
    return Estimate(share, None if None in times else max(times))


def without_votes(node: NodeStatus) -> int:
    return int(node.exact.get("without_votes", 0))


def _moves(history: History) -> Iterator[Heal]:
    sources = [node for node in history.now.status.nodes if node.handover.get("left")]
    if sources:
        left = sum(node.handover["left"] for node in sources)
        pace = _reported(sources, "transfers")
        more = f"from {join_names([node.name for node in sources], 4)}"
        yield Heal("Partitions on the move", f"{left:,} left", pace.text, more, pace.share)


def _estimate(history: History, family: str, **labels: str) -> Estimate:
    return estimate_of(history.times(), history.gauge(family, 0.0, CLUSTER, **labels))
