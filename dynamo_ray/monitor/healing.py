"""Describes the outages and repairs in progress, with the work left and an estimated duration."""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import NamedTuple

from dynamo_ray.admin.status import NodeStatus, Status
from dynamo_ray.monitor.formatting import duration, join_names, natural_sort, pluralize, size
from dynamo_ray.monitor.history import History
from dynamo_ray.monitor.samples import CLUSTER
from dynamo_ray.monitor.starvation import starved_members
from dynamo_ray.monitor.states import UNREACHABLE, is_away, runs_of, states_in

RATE_WINDOW_S = 20.0
# Minimum observation time for an estimate.
MIN_WINDOW_S = 3.0
# Hints for a member that was merely slow are delivered within this time, and are not reported.
LATE_S = 4.5
# By kind of problem: what one node does, and what several do. A repair may find nothing missing.
REPAIR = "runs a repair", "run a repair"
COPYING = {
    "doubted": ("copies what it may lack", "copy what they may lack"),
    "votes": ("copies votes on exact keys", "copy votes on exact keys"),
    "behind": REPAIR,
    "unhealed": REPAIR,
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
            return "no estimate yet"
        return f"about {duration(max(1.0, self.left_s))} to go"


def healing(history: History) -> list[Heal]:
    return [
        *_outages(history),
        *_shortages(history.now.status.nodes),
        *_moves(history.now.status),
        *_hints(history),
        *_copying(history.now.status),
    ]


def compared(history: History) -> str:
    """Return a phrase for display that says when anti-entropy last compared all copies."""
    ages = [node.repair.get("round_s") for node in history.now.status.nodes if node.owned]
    known = [age for age in ages if age is not None]
    if not ages:
        return ""
    if len(known) < len(ages):
        return "no full round since the start"
    return f"all copies compared within the last {duration(max(known))}"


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
        if is_away(states.get(owner, "up"))
        or all(history.gauge("dynamo_hints", since, owner=owner))
    }


def copying_in(status: Status) -> dict[str, list[tuple[NodeStatus, str, int]]]:
    """Return {who does what: (node, kind of problem, partitions left)} for the nodes that copy."""
    nodes, problems = {node.name: node for node in status.nodes}, status.problems
    kinds = dict(COPYING)
    if any(one.kind == "transfers" for one in problems):  # these are then steps of each transfer
        del kinds["behind"], kinds["unhealed"], kinds["votes"]
    found = {}
    for verbs in dict.fromkeys(kinds.values()):
        alike = [one for one in problems if kinds.get(one.kind) == verbs]
        if names := [*dict.fromkeys(one.member for one in alike)]:
            work = [(nodes[one.member], one.kind, one.left) for one in alike]
            found[f"{join_names(names)} {verbs[len(names) > 1]}"] = work
    return found


def _outages(history: History) -> Iterator[Heal]:
    starved = starved_members(history)
    for name, state in states_in(history).items():
        if not is_away(state):
            continue
        runs = runs_of(history, name)
        outage = [*takewhile(lambda run: is_away(run.state), reversed(runs))]
        is_start_seen = len(outage) < len(runs) and runs[-len(outage) - 1].pid
        lasted = duration(max(1.0, history.now.at - outage[-1].at))
        away = f"for {lasted}" if is_start_seen else f"for {lasted} or more"
        if state == "silent":
            pid = next((run.pid for run in reversed(runs) if run.pid), 0)
            more = "it lacks CPU time, or is paused" + f" (pid {pid})" * bool(pid)
            more += "; its machine is busy" * (name in starved)
            yield Heal(f"{name} is silent", away, "until its process goes on", more)
        elif state == UNREACHABLE:
            more = "no other member reports it as down"
            yield Heal(f"{name} is unreachable", away, "check the network from here", more)
        else:
            keys = [*filter(None, history.gauge("dynamo_keys", member=name))]
            more = f"a restart reads {pluralize(int(keys[-1]), 'key')} back" if keys else ""
            yield Heal(f"{name} is down", away, "until it runs and can be reached", more)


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
        if is_away(states.get(owner, "up")):
            until = f"until {owner} is back"
            yield Heal(f"Hints for {owner}", f"{kept[owner]:,}", until, more)
            continue
        pace = _estimate(history, "dynamo_hints", owner=owner)
        much, more = f"{kept[owner]:,} left", f"{more}, being handed off"
        yield Heal(f"Hints for {owner}", much, pace.text, more, pace.share)


def _copying(status: Status) -> Iterator[Heal]:
    for what, work in copying_in(status).items():
        pace = _reported([(node, kind) for node, kind, _ in work])
        much = f"{pluralize(sum(left for _, _, left in work), 'partition')} left"
        yield Heal(what, much, pace.text, "", pace.share)


def _reported(working: Sequence[tuple[NodeStatus, str]]) -> Estimate:
    """Return the nodes' own estimate for their kinds of work, which `status` shows too."""
    work = [node.progress[kind] for node, kind in working if kind in node.progress]
    if not work:
        return Estimate(0.0, None)
    share = 1 - sum(one["left"] for one in work) / sum(one["total"] for one in work)
    times = [one["left_s"] for one in work]
    return Estimate(share, None if None in times else max(times))


def without_votes(node: NodeStatus) -> int:
    return int(node.exact.get("without_votes", 0))


def _moves(status: Status) -> Iterator[Heal]:
    sources = [node for node in status.nodes if node.handover.get("left")]
    if left := sum(node.handover["left"] for node in sources) or status.moving:
        pace = _reported([(node, "transfers") for node in sources])
        more = f"from {join_names([node.name for node in sources], 4)}" if sources else ""
        yield Heal("Partition transfers", f"{left:,} left", pace.text, more, pace.share)


def _estimate(history: History, family: str, **labels: str) -> Estimate:
    return estimate_of(history.times(), history.gauge(family, 0.0, CLUSTER, **labels))
