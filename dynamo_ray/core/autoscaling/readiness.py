"""Decides whether a pod is ready, which tells its platform that it may take the next pod down.

While a cluster is not healthy, some pod must be missing or not ready. So a new pod waits for the
health of the whole cluster, also if it has no node yet, as it may be about to get one.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Any

from dynamo_ray.core.autoscaling.verdict import Readiness
from dynamo_ray.core.membership.health import Statuses, problems
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.core.membership.slots import Placement

# The problems for which a node takes back the readiness of its pod. Those that another pod causes
# are left out, or one lost pod would take all pods out of their Services.
OWN_PROBLEMS = frozenset({"state", "doubted", "votes", "check", "drain", "lost files"})
CAUSES = ("lost files", "state", "lost votes")  # shown before the problems that follow from them


def readiness(
    placement: Placement, answers: Statuses, here: Collection[str], homes: Mapping[str, str]
) -> Readiness:
    """Judge the pod that runs the nodes `here`, from the statuses of the members that answer.

    `homes` has the machine of each coordinator that returns to its own after a failover.
    """
    ring, pool, slots = placement.ring, serving(placement.view), Counter(placement.ring.slots)
    names = [one.name for one in ring.members] + [one.name for one in pool]
    statuses = {name: answers.get(name, {"state": "down"}) for name in names}
    # A node that an operator has drained may be away for long.
    used = [one for one in ring.members if one.weight or slots[one.node]]
    ignored = {(one.name, "state") for one in {*ring.members} - {*used}}
    known = problems(statuses, len(placement.under_way), ring.copies)
    known = [one for one in known if (one.member, one.kind) not in ignored]
    found = [one.text for one in sorted(known, key=lambda one: one.kind not in CAUSES)]
    for one in used:
        if statuses[one.name].get("owned") != slots[one.node]:
            found.append(f"{one.name} has yet to learn which partitions it owns")
        elif not one.weight:  # a temporary node shares another's machine
            found.append(f"{one.name} is being drained, and still owns partitions")
    # Coordinators that have failed over may all be in the pod that goes next.
    at_home = {one.machine for one in pool if one.machine == homes.get(one.name)}
    if len(at_home) < 2 <= len({*homes.values()}):
        found.append("fewer than two machines have their own coordinator yet")
    if not found:
        return Readiness(True)
    # In a cold start, a pod that brought its data must not wait for pods that may be waiting for
    # it. They are missing or not ready themselves, and the last of them waits for everything.
    own = [statuses[one.name] for one in ring.members if one.name in here]
    brought_data = all(one["state"] == "up" and one.get("had_data") and one["owned"] for one in own)
    is_any_down = any(statuses[one.name]["state"] == "down" for one in used)
    # Such a pod may need the others even for its votes, so only a drain counts against it.
    awaits_others = is_any_down and not any(one.get("drain") for one in own)
    return Readiness(bool(own) and brought_data and awaits_others, found[0])


def keeps_pod_ready(status: Mapping[str, Any]) -> bool:
    """Return whether a node's status shows that it is up, with its data and votes."""
    return not any(one.kind in OWN_PROBLEMS for one in problems({"node": status}))
