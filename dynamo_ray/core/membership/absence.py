"""Works out which nodes the cluster waits for, and the command by which to give them up."""

from collections.abc import Collection
from dataclasses import dataclass, field

from dynamo_ray.core.membership.ring import by_name
from dynamo_ray.core.membership.slots import Placement


@dataclass(frozen=True, slots=True)
class Absence:
    """The `nodes` that are down and may hold data, the `command` that ends them, and its `risk`."""

    nodes: list[str] = field(default_factory=list)
    command: str = ""
    risk: str = ""


def absence_of(placement: Placement, down: Collection[str]) -> Absence:
    ring, w = placement.ring, placement.config.settings.w
    members = sorted(ring.members, key=by_name)
    absent = {x.node: x.name for x in members if x.name in down and x.node not in placement.empty}
    if not absent:
        return Absence()
    left = {owners: len(set(owners) - absent.keys()) for owners in ring.route_owners}
    forced = ring.drained.union(*(owners for owners, up in left.items() if up < w))
    command = " && ".join(
        f"dynamo-ray node {'remove' if node in ring.drained else 'replace'} {name}"
        f" -c {placement.config.name}{' --force' * (node in forced)}"
        for node, name in absent.items()
    )
    risk = _risk(len(absent), min(left.values()), ring.copies, w)
    return Absence(list(absent.values()), command, risk)


def _risk(absent: int, fewest_owners: int, n: int, w: int) -> str:
    if not fewest_owners:
        return "all keys of the partitions that have no owner up"
    if n - fewest_owners >= w:
        lost = "the writes that no other node took, even strict ones"
    elif absent >= w:
        lost = "the writes that no other node took, but no strict ones"
    else:
        lost = f"only writes that have fewer than {w} copies"
    return lost + ", and maybe writes of exact keys" * (n - fewest_owners > n // 2)
