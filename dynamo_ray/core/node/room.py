"""Foresees whether a change of the nodes or of their memory limit would leave a node without room.

Each check takes the nodes' statuses by name, and returns why the change is refused, or "". Nodes
that do not answer are left out.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from math import ceil
from typing import Any

from dynamo_ray.core.membership.health import Statuses
from dynamo_ray.core.membership.plan import Plan
from dynamo_ray.core.membership.ring import Member, NodeId, by_name
from dynamo_ray.core.node.memory import RESUME_RATIO, WARN_RATIO
from dynamo_ray.core.node.memory_limit import limit_in

LEAST_FREE = 64 * 1024  # with less on its disk, a node cannot even save who owns a partition
MAX_NAMED = 3


def limit_objection(statuses: Statuses, setting: str, earlier: str = "") -> str:
    """Check the memory limit `setting` against what the nodes use now.

    It is refused if it lowers a node's limit below its use, or if it leaves a node full under a
    higher limit and gives no other node room. If the nodes have just started with `setting`, pass
    the `earlier` one. Only a lower limit is refused then, as reads must go on.
    """
    short, is_capped, lowers, relieves = {}, False, False, False
    for name, status in sorted(statuses.items()):
        if (memory := status.get("memory", {})).get("bound"):
            nodes, used = memory.get("nodes", 1), memory["used"]
            limit = limit_in(memory, setting)
            old, new = limit_in(memory, earlier).bound(nodes), limit.bound(nodes)
            if not _is_full(used, new):
                relieves |= new > old and used >= WARN_RATIO * old
            elif new < old or (new > old and not earlier):
                short[name] = f"{name} uses {_mb(used)}, and would get {_mb(new)}"
                lowers |= new < old
                if limit.exceeds_machine(nodes):
                    short[name] += f", as its machine has only {_mb(memory['machine'])}"
                    is_capped = True
    if not short or (relieves and not lowers):
        return ""
    remedy = "first give such a machine more memory" if is_capped else "give a higher limit"
    return (
        f"node_memory={setting} leaves no room, so new data would be refused ({_listed(short)});"
        f" a node's use includes its process, not only its keys; {remedy}"
    )


def plan_objection(change: Plan, statuses: Statuses) -> str:
    """Check that the transfers of `change` can end, and fill no node that has room.

    A replacement restores missing copies, and a plan with the same nodes only finishes an earlier
    change, so neither is refused.
    """
    if change.dead or {*change.before.members} == {*change.after.members}:
        return ""
    members = sorted(change.after.members, key=by_name)
    known = {one.node: statuses.get(one.name, {}) for one in change.before.members}
    targets = {move.target for move in change.moves}
    busy = targets | {move.source for move in change.moves}
    for one in sorted(change.before.members, key=by_name):
        if one.node in busy and _cannot_write(known[one.node]):
            return (
                f"{one.name} cannot write to its disk, so it can neither hand over nor take data;"
                " first mend that as `dynamo-ray status` advises"
            )
    for one in members:
        if one.node in targets and (missing := _missing_on_disk(one, members, known)):
            elsewhere = ", or add a node on a further machine" * bool(one.machine)
            return (
                f"{one.name} would get data, but its disk is full; first free {_mb(missing)}"
                f" there{elsewhere}"
            )
    if short := dict(_short_of_memory(change, known)):
        return (
            f"the nodes lack the memory for this change, so new data would be refused"
            f" ({_listed(short)}); first raise node_memory or delete keys, or use a further machine"
        )
    return ""


def _cannot_write(status: Mapping[str, Any]) -> bool:
    free = status.get("disk", {}).get("free", LEAST_FREE)
    return bool(status.get("state") == "read-only" or free < LEAST_FREE)


def _missing_on_disk(
    node: Member, members: list[Member], known: Mapping[NodeId, Mapping[str, Any]]
) -> int:
    """Return the bytes to free on a node's disk. A new node shares that of its machine's others."""
    beside = [one.node for one in members if one.machine == node.machine and one.node in known]
    disks = (known[one].get("disk") for one in ([node.node] if node.node in known else beside))
    missing = [int(disk["missing"]) for disk in disks if disk]
    return ceil(max(missing, default=0) / 10**5) * 10**5 if all(missing) else 0  # as it is shown


def _short_of_memory(
    change: Plan, known: Mapping[NodeId, Mapping[str, Any]]
) -> Iterator[tuple[str, str]]:
    """Yield the name and the figures of each node that gets too much data or too low a limit."""
    owned, gains = Counter(change.before.slots), dict.fromkeys(known, 0.0)
    for move in change.moves:
        size = known[move.source].get("memory", {}).get("data", 0) / owned[move.source]
        gains[move.source] -= size
        gains[move.target] = gains.get(move.target, 0.0) + size
    more_nodes = Counter(one.machine for one in change.after.members if one.weight)
    more_nodes.subtract(one.machine for one in change.before.members if one.weight)
    for one in sorted(change.after.members, key=by_name):
        memory = known.get(one.node, {}).get("memory", {})
        if one.weight and memory.get("bound"):
            bound = limit_in(memory).bound(memory.get("nodes", 1) + more_nodes[one.machine])
            # A shared limit falls at once, before the node has given any data away.
            peak = memory["used"] + max(0.0, gains[one.node])
            if (peak > memory["used"] or bound < memory["bound"]) and _is_full(peak, bound):
                shared = ", as its machine's nodes share the memory" * (bound < memory["bound"])
                yield one.name, f"{one.name} would use {_mb(peak)} of {_mb(bound)}{shared}"


def _is_full(used: float, bound: int) -> bool:
    return 0 < RESUME_RATIO * bound <= used


def _mb(size: float) -> str:
    return f"{size / 1e6:,.1f} MB"


def _listed(figures: Mapping[str, str]) -> str:
    more = [f"and {len(figures) - MAX_NAMED} more"] * (len(figures) > MAX_NAMED)
    return "; ".join([*[*figures.values()][:MAX_NAMED], *more])
