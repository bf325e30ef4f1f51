"""Summarises a cluster's health in one sentence: what is wrong, and whether requests succeed."""

from collections import Counter
from collections.abc import Collection, Iterator
from itertools import pairwise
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
from dynamo_ray.monitor.formatting import duration, join_names, natural_sort, pluralize
from dynamo_ray.monitor.healing import copying_in, hints_by_owner, without_votes
from dynamo_ray.monitor.history import History
from dynamo_ray.monitor.samples import UP, Sample
from dynamo_ray.monitor.starvation import starved_share
from dynamo_ray.monitor.states import (
    ANSWERING,
    LATE,
    UNCERTAIN,
    States,
    is_away,
    runs_of,
    states_in,
)
from dynamo_ray.monitor.traffic import (
    MINUTE_S,
    RECENT_S,
    attempts,
    is_idle,
    is_served_without_coordinators,
)

# Failure rates up to this fraction do not affect the health.
FEW_FAILURES = 0.01
STATE_PHRASES = {
    "down": ("is down", "are down"),
    "recovering": ("reads its data back", "read their data back"),
    "silent": ("is silent", "are silent"),
    "unreachable": ("is unreachable from here", "are unreachable from here"),
    LATE: ("answers late", "answer late"),
    "back": ("comes back", "come back"),
    "suspected": ("is not heard by all others", "are not heard by all others"),
    "read-only": ("cannot write to its disk", "cannot write to their disks"),
    "full": ("has no memory left", "have no memory left"),
}


class ClusterHealth(NamedTuple):
    level: str  # good, heals (needs no action), warn (degraded), bad (requests fail), away, unknown
    sentence: str
    more: str = ""


def health_of(history: History) -> ClusterHealth:
    status, states = history.now.status, states_in(history)
    if all(state == "silent" for state in states.values()):
        return ClusterHealth("away", "No member answers: they lack CPU time, or are paused.")
    if all(map(is_away, states.values())):
        return ClusterHealth(
            "away", "No member answers: the cluster was stopped, or cannot be reached from here."
        )
    level, goes_on = _service(history, states)
    wrong, advice = [*_problems(history, states)], [*_advice(history)]
    what = ", ".join(wrong) or _repair_phrase(history, status)
    if level == "good" and what:
        is_late = LATE in states.values()  # which is one of the phrases, and alone no warning
        level = "warn" if len(wrong) > is_late else "heals"
    elif level == "good":
        what = "all is well" if status.healthy and not advice else "all members are up"
        if is_idle(history):
            goes_on = "nobody reads or writes just now"
    sentence = "; ".join(filter(None, [what, goes_on]))
    if sentence.split()[0].rstrip(",") not in states:  # do not capitalise a member's name
        sentence = sentence[0].upper() + sentence[1:]
    return ClusterHealth(level, f"{sentence}.", " ".join([*advice, *_figures(history, states)]))


def _service(history: History, states: States) -> tuple[str, str]:
    """Return what is known of whether requests succeed, as a level and a phrase."""
    hoped = {name: "up" if state in UNCERTAIN else state for name, state in states.items()}
    at_best, at_worst = _refused(history, hoped), _refused(history, states)
    if at_best and at_best == at_worst:
        return "bad", at_best
    if share := _failing_share(history):
        return "bad", f"{100 * share:.0f} % of attempts fail, retries included"
    if at_worst:
        return "bad" if at_best else "warn", "it is unknown whether reads and writes succeed"
    return "good", "reads and writes go on"


def _failing_share(history: History) -> float:
    recent = attempts(history, history.now.at - RECENT_S)
    return recent.failed / recent.ended if recent.failed > FEW_FAILURES * recent.ended else 0.0


def _copies_up(sample: Sample, states: States, without: Collection[str] = ()) -> dict[int, int]:
    """Return {n: number of partitions with n replicas up}, not counting the nodes `without`."""
    up = {name for name, state in states.items() if state in UP}.difference(without)
    return dict(sorted(Counter(len(up.intersection(one)) for one in sample.owners).items()))


def _problems(history: History, states: States) -> Iterator[str]:
    states, redis = dict(states), history.now.status.redis
    for name, state in states.items():
        if state == "suspected":  # after an outage, a member stays suspected for a while
            runs = pairwise(runs_of(history, name))
            back = max((run.at for before, run in runs if is_away(before.state)), default=0.0)
            states[name] = "back" if back > history.now.at - RECENT_S else state
    nodes = history.now.status.nodes
    if names := [node.name for node in nodes if node.lost_files]:
        yield f"files of {join_names(names)} are gone"
    if names := [node.name for node in nodes if node.failing_writes and node.state == "up"]:
        yield f"some writes to the disk keep failing on {join_names(names)}"
    others = {one: (f"is {one}", f"are {one}") for one in states.values() if one != "up"}
    for state, (one, many) in (STATE_PHRASES | others | STATE_PHRASES).items():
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
    if starved_share(history):
        yield "the members are short of CPU time"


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


def _refused(history: History, states: States) -> str:
    sample, status = history.now, history.now.status
    if not has_coordinator(status, states):
        if is_served_without_coordinators(history):
            return "no coordinator answers, but the nodes still get requests"
        return "nothing can be read or written without a coordinator"
    if any(node.lost_files for node in status.nodes):
        return "take a backup now, and stop no node"
    reachable = [node for node in status.nodes if states[node.name] in ANSWERING]
    with_room = [node for node in reachable if node.state not in ("read-only", "full")]
    if len(reachable) < status.w:
        return "writes fail, and reads may fail or miss writes"
    # A status does not say which partitions a node must copy first, unless it is all of them.
    doubted = [node.name for node in reachable if 0 < node.owned <= node.doubted]
    abstaining = [node.name for node in reachable if 0 < node.owned <= without_votes(node)]
    lacking, without_majority = (
        sum(count for up, count in _copies_up(sample, states, without).items() if up < least)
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


def has_coordinator(status: Status, states: States) -> bool:
    return any(states[one["name"]] in ANSWERING for one in status.coordinators)


def _repair_phrase(history: History, status: Status) -> str:
    found = status.problems
    if any(one.kind == "transfers" for one in found):
        return "partitions move to their new owners"
    if owners := natural_sort(hints_by_owner(history)):
        verb = "gets what it" if len(owners) == 1 else "get what they"
        return f"{join_names(owners)} {verb} missed"
    if copying := copying_in(status):
        return next(iter(copying))
    # Brief hints and silences would make the sentence flicker, so only the details have them.
    return next((one.text for one in found if one.kind not in ("hints", "state")), "")


def _advice(history: History) -> Iterator[str]:
    status = history.now.status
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
    if status.healthy and _failing_share(history):
        yield "`dynamo-ray activity` shows who calls."
    yield from (f"{problem}." for problem in status.placement_problems)
    if share := starved_share(history):
        yield f"Members waited for a processor for {100 * share:.0f} % of the last minute."


def _figures(history: History, states: States) -> Iterator[str]:
    sample, status = history.now, history.now.status
    copies = _copies_up(sample, states)
    lacking = [f"{count:,} have {up}" for up, count in copies.items() if up < status.n]
    if lacking and len(copies) == 1:
        yield f"All {status.partitions:,} partitions have {min(copies)} of {status.n} copies up."
    elif lacking:
        yield f"Of {status.partitions:,} partitions {join_names(lacking)} of {status.n} copies up."
    elif status.healthy:
        yield f"Every key has its {pluralize(status.n, 'copy', 'copies')}."
    else:
        yield "Take no node down now."
    minute = attempts(history, sample.at - MINUTE_S)
    # The count comes from the coordinators, so it is misleading if all of them are down.
    if minute.ended and has_coordinator(status, states):
        failed = f"{minute.failed:,}" if minute.failed else "none"
        yield f"{pluralize(minute.ended, 'attempt')} in the last minute, {failed} failed."


def _of(partitions: int, status: Status) -> str:
    if partitions == status.partitions:
        return "all partitions"
    return f"{partitions:,} of {status.partitions:,} partitions"
