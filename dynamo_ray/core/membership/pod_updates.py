"""Decides which outdated storage pod may be replaced now, so that an update takes one at a time.

Kubernetes cannot decide that. It knows only whether a pod is ready, which a pod is as soon as its
coordinator serves, and the order in which it replaces pods differs between its releases.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from dynamo_ray.core.membership.health import Problem, Statuses, problems
from dynamo_ray.core.membership.rolling import awaits_room

IDLE = "down", "starting", "recovering"  # the states of a node that serves nobody
IDLE_S = 60.0  # after which such a node is not merely paused
SHORTAGES = "full", "read-only"  # the states of a node that has no room
# What a node lacks itself is no reason to keep it, unlike what only that node has.
OWN_LACKS = "state", "doubted", "behind", "votes", "unhealed", "check"


class Pod(NamedTuple):
    """A storage pod as Kubernetes shows it. Its name is also that of its machine."""

    name: str
    uid: str
    is_updated: bool = True
    is_ready: bool = True
    is_ending: bool = False


def next_to_replace(
    pods: Sequence[Pod], statuses: Statuses, moving: int, idle_s: Mapping[str, float]
) -> tuple[Pod | None, str]:
    """Return the pod to delete now, or else None and what the update waits for, if anything.

    `statuses` has every member's, or is empty if none answers. `moving` counts the transfers.
    `idle_s` says for how long each node has been `IDLE`.
    """
    outdated = [pod for pod in reversed(pods) if not pod.is_updated]
    obstacles = [_obstacle(pod, pods, statuses, moving, idle_s) for pod in outdated]
    if "" in obstacles:
        return outdated[obstacles.index("")], ""
    return None, next(iter(obstacles), "")


def waiting_for_partitions(statuses: Statuses) -> dict[str, str]:
    """Describe the nodes that report no problem only because they do not know what they own."""
    new = [name for name, one in statuses.items() if one.get("weight") and not one.get("owned")]
    return {name: f"{name} has no partitions yet" for name in new}


def _obstacle(
    pod: Pod, pods: Sequence[Pod], statuses: Statuses, moving: int, idle_s: Mapping[str, float]
) -> str:
    if ending := [one.name for one in pods if one.is_ending]:
        return f"{ending[0]} is still ending"
    own = {name for name, one in statuses.items() if one.get("machine") == pod.name}
    # Such a pod takes nothing away, and the update may be its cure.
    if not pod.is_ready and all(statuses[name]["state"] == "down" for name in own):
        return ""
    if _costs_only_a_coordinator(pod, pods) and any(_is_idle(x, statuses, idle_s) for x in own):
        return ""
    if not statuses:
        return "no member answers"
    used = {one.get("machine") for one in statuses.values()} - {pod.name}
    if unready := [one.name for one in pods if one.name in used and not one.is_ready]:
        return f"{unready[0]} is not ready"
    # A full node takes no writes anyway, so it may go while others are full too.
    full = {name for name, one in statuses.items() if one.get("lacks")}
    full = full if own & full else set()
    found = [one.text for one in problems(statuses, moving) if _blocks(one, statuses, own, full)]
    found += [text for name, text in waiting_for_partitions(statuses).items() if name not in own]
    return next(iter(found), "")


def _costs_only_a_coordinator(pod: Pod, pods: Sequence[Pod]) -> bool:
    """Return whether another pod serves clients, and all that were replaced before are back."""
    others = [one for one in pods if one != pod]
    return any(x.is_ready for x in others) and all(x.is_ready for x in others if x.is_updated)


def _is_idle(name: str, statuses: Statuses, idle_s: Mapping[str, float]) -> bool:
    """Return whether a node has long served nobody, by its own word or that of a coordinator."""
    is_unheard = any(name in one.get("suspected", ()) for one in statuses.values())
    return idle_s.get(name, 0) >= IDLE_S and (statuses[name]["state"] != "down" or is_unheard)


def _blocks(problem: Problem, statuses: Statuses, own: set[str], full: set[str]) -> bool:
    """Return whether `problem` keeps the members `own` from going."""
    if problem.kind in ("hints", "skipped"):  # both name the nodes that lack the writes
        return not (own | full).issuperset(statuses[problem.member][problem.kind])
    if problem.member in own:
        return problem.kind not in OWN_LACKS
    if problem.kind == "state":
        return problem.member not in full or statuses[problem.member]["state"] not in SHORTAGES
    return not awaits_room(problem, statuses, full)
