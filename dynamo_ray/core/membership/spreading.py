"""Plans how a cluster that began on one machine spreads to several.

It ends with the nodes that a new cluster would have on those machines. The plan depends only on the
present ring and machines, so planning again continues an interrupted change.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from typing import NamedTuple

from dynamo_ray.core.membership.machines import Machine, assign_machines
from dynamo_ray.core.membership.ring import Member, Ring, by_name
from dynamo_ray.core.settings import SettingsError


class NodePlan(NamedTuple):
    """The machine of each node to `add`, and the first machine's nodes to `remove`."""

    add: list[Machine]
    remove: list[Member]


def choose_machines(
    ring: Ring, first: str, found: Sequence[Machine], avoided: Collection[str], most: int | None
) -> list[Machine]:
    """Return up to `most` machines that shall hold the data. Raises SettingsError if too few.

    `first` names the machine on which the cluster began. The `avoided` machines, such as Ray's
    head, are used only if there are fewer than N others.
    """
    used = {one.machine for one in ring.members} - {first}
    preferred = [one for one in found if one.name in used or one.name not in avoided]
    preferred.sort(key=lambda one: one.name not in used)
    others = [one for one in found if one not in preferred]
    chosen = [*preferred, *others][: max(ring.copies, len(preferred[:most]))]
    if len(chosen) < ring.copies or all(one.name == first for one in chosen):
        raise too_few_machines(ring.copies, len(found))
    return chosen


def too_few_machines(copies: int, found: int) -> SettingsError:
    return SettingsError(
        f"--spread needs {max(2, copies)} machines with a disk of their own, but found {found};"
        " give the address of a Ray cluster that has this machine and more (--ray-address), allow"
        " spot workers (--spot), or omit --spread"
    )


def plan_nodes(ring: Ring, first: str, machines: Sequence[Machine], each: str) -> NodePlan:
    """Return the changes that give each of `machines` its nodes: `each` of them, by default one."""
    lacking = Counter(assign_machines(machines, None, ring.copies, each or 1))
    named, remove = {one.name: one for one in machines}, []
    for node in sorted(ring.members, key=by_name):
        home = named.get(node.machine or first)
        # A node cannot change its zone, and the ring takes two zones for two machines.
        fits = home and lacking[home] > 0 and (node.zone, node.weight) == (home.zone, 1)
        if node.machine in ("", first) and not fits:
            remove.append(node)
        elif home:
            lacking[home] -= 1
    return NodePlan([*lacking.elements()], remove)
