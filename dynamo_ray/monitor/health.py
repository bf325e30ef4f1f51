"""Summarises a cluster's health in one sentence: what is wrong, and whether requests succeed."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from itertools import pairwise
from statistics import median
from typing import NamedTuple

from dynamo_ray.admin.status import NodeStatus, Status
from dynamo_ray.core.membership.health import DECAY, Problem
from dynamo_ray.monitor.advice import (
    absence_advice,
    clock_advice,
    grace_advice,
    limit_advice,
    room_advice,
    sync_advice,
    wrong_clocks,
)
from dynamo_ray.monitor.events import AWAY, states_in
from dynamo_ray.monitor.formatting import duration, join_names, natural_sort, pluralize
from dynamo_ray.monitor.healing import COPYING, hints_by_owner, without_votes
from dynamo_ray.monitor.history import History, mean
from dynamo_ray.monitor.samples import Sample
from dynamo_ray.monitor.starvation import STARVED, STARVED_SHARE, starved_members

RECENT_S = 10.0
MINUTE_S = 60.0
OPERATIONS, NODE_REQUESTS = "dynamo_operations_total", "dynamo_node_request_seconds"
SERVING = ("mint", "merge", "fetch", "operate")  # node requests made on behalf of clients
# Outcomes that count as failures. Refusals are retried, and invalid requests are client errors.
FAILED = ("failed", "unknown")
BUSY = "dynamo_loop_busy_seconds_total"
# Failure rates up to this fraction do not affect the health.
FEW_FAILURES = 0.01
STATE_PHRASES = {
    "down": ("is down", "are down"),
    "recovering": ("reads its data back", "read their data back"),
    "silent": ("is silent", "are silent"),
    "starved": ("lacks CPU time", "lack CPU time"),
    "back": ("comes back", "come back"),
    "suspected": ("is not heard by all others", "are not heard by all others"),
    "read-only": ("cannot write to its disk", "cannot write to their disks"),
    "full": ("has no memory left", "have no memory left"),
}


class ClusterHealth(NamedTuple):
    level: str  # good, heals (repairing), warn (degraded), bad (requests fail), away (unreachable)
    sentence: str
    more: str = ""


def copies_up(history: History, without: Collection[str] = ()) -> dict[int, int]:
    """Return {n: number of partitions with n replicas up}, not counting the nodes `without`."""
    sample, states = history.now, states_in(history)
    late = {name for name, state in sample.states.items() if "up" == states[name] != state}
    if not late and not without:
        return history.copies_up[-1][1]
    up = late | {node.name for node in sample.status.nodes if node.answers_reads}
    up.difference_update(without)
    return Counter(len(up.intersection(owners)) for owners in sample.owners)


class Outcomes(NamedTuple):
    ended: int
    failed: int


def outcomes(history: History, since: float) -> Outcomes:
    failed = sum(history.total(OPERATIONS, since, outcome=outcome) for outcome in FAILED)
    return Outcomes(round(history.total(OPERATIONS, since)), round(failed))


def health_of(history: History) -> ClusterHealth:
    sample, states = history.now, states_in(history)
    if all(state == "silent" for state in states.values()):
        return ClusterHealth("away", "No member answers: they lack CPU time, or are paused.")
    if all(state in AWAY for state in states.values()):
        return ClusterHealth(
            "away", "No member answers: the cluster was stopped, or cannot be reached from here."
        )
    recent = outcomes(history, sample.at - RECENT_S)
    wrong, refused = ", ".join(_problems(history, states)), _refused(history, states)
    if not refused and recent.failed > FEW_FAILURES * recent.ended:
        refused = f"{100 * recent.failed / recent.ended:.0f} % of all requests fail"
    heals = "" if wrong else _repair_phrase(history, sample.status)
    level = "bad" if refused else "warn" if wrong else "heals" if heals else "good"
    what, goes_on = wrong or heals, refused or "reads and writes go on"
    if level == "good":
        what = "all is well"
        if _is_idle(history, sample.at - RECENT_S):
            goes_on = "nobody reads or writes just now"
    sentence = "; ".join(filter(None, [what, goes_on]))
    if sentence.split()[0].rstrip(",") not in states:  # do not capitalise a member's name
        sentence = sentence[0].upper() + sentence[1:]
    return ClusterHealth(level, f"{sentence}.", " ".join(_details(history, sample)))


def _is_idle(history: History, since: float) -> bool:
    # Check the nodes' counters too, because coordinators embedded in clients report no metrics.
    is_counted = {0.0} == {*history.rate(OPERATIONS, since)} - {None}
    return is_counted and not any(
        history.total(NODE_REQUESTS, since, kind=kind) for kind in SERVING
    )


def _problems(history: History, states: Mapping[str, str]) -> Iterator[str]:
    states, redis = dict(states), history.now.status.redis
    for name, runs in history.runs.items():  # after an outage, a member stays suspected for a while
        back = max((run.at for before, run in pairwise(runs) if before.state in AWAY), default=0.0)
        if states.get(name) == "suspected" and back > history.now.at - RECENT_S:
            states[name] = "back"
    states |= dict.fromkeys(starved_members(history), "starved")
    nodes = history.now.status.nodes
    if names := [node.name for node in nodes if node.lost_files]:
        yield f"files of {join_names(names)} are gone"
    if names := [node.name for node in nodes if node.failing_writes and node.state == "up"]:
        yield f"some writes to the disk keep failing on {join_names(names)}"
    for state, (one, many) in STATE_PHRASES.items():
        if names := [name for name, its in states.items() if its == state]:
            yield f"{join_names(names)} {one if len(names) == 1 else many}"
    if redis.problems:
        yield "the Redis port has a problem" if redis.urls else "Redis clients cannot connect"
    if names := [node.name for node in _low_on_memory(history.now.status) if node.state != "full"]:
        yield f"{join_names(names)} {'has' if len(names) == 1 else 'have'} little memory left"
    if machines := list(wrong_clocks(history.now.status)):
        yield f"the time is wrong on {join_names(machines)}"
    if names := [one.member for one in history.now.status.slow_members]:
        yield f"{join_names(names)} {'is' if len(names) == 1 else 'are'} slow"


def _low_on_memory(status: Status) -> list[NodeStatus]:
    return [node for node in status.nodes if node.memory.get("is_nearly_full")]


def _memory_advice(status: Status) -> Iterator[str]:
    low = _low_on_memory(status)
    left_s = [node.memory["lasts_s"] for node in low if node.memory.get("lasts_s") is not None]
    if left_s and min(left_s) > 0:
        yield f"At this growth, the memory lasts {duration(min(left_s))}."
    if low:
        fullest = max(low, key=lambda node: node.state == "full")
        yield f"A full node refuses new data and evicts nothing: {room_advice(status, fullest)}."


def _lost_votes(status: Status) -> list[Problem]:
    return [one for one in status.problems if one.kind == "lost votes"]


def _refused(history: History, states: Mapping[str, str]) -> str:
    status = history.now.status
    if _no_coordinator_up(history, states):
        return "nothing can be read or written without a coordinator"
    if any(node.lost_files for node in status.nodes):
        return "take a backup now, and stop no node"
    reachable = [node for node in status.nodes if states[node.name] not in AWAY]
    with_room = [node for node in reachable if node.state not in ("read-only", "full")]
    if len(reachable) < status.w:
        return "writes fail, and reads may fail or miss writes"
    # A status does not say which partitions a node must copy first, unless it is all of them.
    doubted = [node.name for node in reachable if 0 < node.owned <= node.doubted]
    abstaining = [node.name for node in reachable if 0 < node.owned <= without_votes(node)]
    lacking, without_majority = (
        sum(partitions for up, partitions in copies_up(history, without).items() if up < least)
        for least, without in ((status.r, doubted), (status.n // 2 + 1, abstaining))
    )
    has_voter = len(abstaining) < len(reachable)  # without one, exact keys may have been lost
    if has_voter and not any(node.exact.get("keys") for node in reachable):
        without_majority = 0  # there are no exact keys
    without_majority = max([without_majority, *(one.left for one in _lost_votes(status))])
    worse = []
    if lacking:
        worse.append(f"in {_of(lacking, status)} reads may fail or miss writes")
    if without_majority == lacking:
        worse = [f"{problem}, and exact keys are refused" for problem in worse]
    elif without_majority:
        worse.append(f"exact keys are refused in {_of(without_majority, status)}")
    going = "deletes" if lacking else "reads and deletes"
    if len(with_room) < status.w:
        return ", ".join([f"new data is refused, {going} go on", *worse])
    going = "writes" if lacking else "reads and writes"
    return f"{going} go on, but {', '.join(worse)}" if worse else ""


def _no_coordinator_up(history: History, states: Mapping[str, str]) -> bool:
    return all(states[one["name"]] in AWAY for one in history.now.status.coordinators)


def _repair_phrase(history: History, status: Status) -> str:
    if owners := natural_sort(hints_by_owner(history)):
        verb = "gets what it" if len(owners) == 1 else "get what they"
        return f"{join_names(owners)} {verb} missed"
    found = status.problems
    if any(one.kind == "transfers" for one in found):  # which makes the new owners compare, too
        found = [one for one in found if one.kind not in ("behind", "unhealed")]
    for kind, (does, do) in COPYING.items():
        if names := [one.member for one in found if one.kind == kind]:
            return f"{join_names(names)} {does if len(names) == 1 else do}"
    if any(one.kind == "transfers" for one in found):
        return "partitions move to their new owners"
    # Brief hints and silences would make the sentence flicker, so only the details have them.
    return next((one.text for one in found if one.kind not in ("hints", "state")), "")


def _details(history: History, sample: Sample) -> Iterator[str]:
    status = sample.status
    for kind in DECAY:  # one node's text is enough, since the sentence names them all
        yield from [f"{one.text}." for one in status.problems if one.kind == kind][:1]
    problems = *status.redis.problems, *clock_advice(status), *grace_advice(status)
    problems += (*absence_advice(status), *sync_advice(status))
    problems += (*limit_advice(status), *(one.text for one in _lost_votes(status)))
    yield from (f"{problem[0].upper()}{problem[1:]}." for problem in problems)
    yield from (f"{one.text}." for one in status.slow_members)
    if waiting := status.following.waiting:
        yield f"Following Ray's machines: {'; '.join(waiting[:3])}."
    yield from _memory_advice(status)
    recent = outcomes(history, sample.at - RECENT_S)
    if status.healthy and recent.failed > FEW_FAILURES * recent.ended:
        yield "`dynamo-ray activity` shows who calls."
    yield from (f"{problem}." for problem in status.placement_problems)
    copies = copies_up(history)
    lacking = [f"{count:,} have {up}" for up, count in copies.items() if up < status.n]
    if lacking and len(copies) == 1:
        yield f"All {status.partitions:,} partitions have {min(copies)} of {status.n} copies up."
    elif lacking:
        yield f"Of {status.partitions:,} partitions {join_names(lacking)} of {status.n} copies up."
    elif status.healthy:
        yield f"Every key has its {pluralize(status.n, 'copy', 'copies')}."
    else:
        yield "Take no node down now."
    minute = outcomes(history, sample.at - MINUTE_S)
    # The count comes from the coordinators, so it is misleading if all of them are down.
    if minute.ended and not _no_coordinator_up(history, states_in(history)):
        failed = f"{minute.failed:,}" if minute.failed else "none"
        yield f"{pluralize(minute.ended, 'request')} in the last minute, {failed} failed."
    each = (mean(history.rate(STARVED, sample.at - MINUTE_S, name)) for name in sample.states)
    shares = [share for share in each if share is not None]
    if shares and median(shares) > STARVED_SHARE:
        share = f"{100 * min(1.0, median(shares)):.0f} %"
        yield (
            f"Members waited for a processor for {share} of the last minute, as other programs used"
            " it: all is slow."
        )


def _of(partitions: int, status: Status) -> str:
    if partitions == status.partitions:
        return "all partitions"
    return f"{partitions:,} of {status.partitions:,} partitions"
