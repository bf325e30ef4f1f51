"""Chooses the machines that get new nodes, and keeps a cluster within its limit of machines.

A *spare* is a node that was started for a vacancy. It is removed again if the machine that it
should replace comes back in time.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from hashlib import blake2b

from dynamo_ray.core.autoscaling.checks import Observation
from dynamo_ray.core.autoscaling.journal import Journal
from dynamo_ray.core.membership.machines import CORES, Machine, interleave_zones
from dynamo_ray.core.membership.membership import ID_BYTES, View
from dynamo_ray.core.membership.ring import Member, NodeId

MAX_FAILED = 20  # if this many nodes cannot start, the cause is probably on every machine


def id_of(*names: str) -> NodeId:
    return blake2b("/".join(names).encode(), digest_size=ID_BYTES).digest()


def is_left_empty(machine: str, view: View) -> bool:
    """Return whether autoscaling must skip `machine`, because an operator removed a node there."""
    return id_of(machine) in view.removals


def vacancies(
    seen: Observation,
    journal: Journal,
    leaving: Collection[str] = (),
    late: Collection[NodeId] = (),
) -> Iterator[Machine]:
    """Yield the machines that should get a storage node, once per missing node.

    Neither the machines in `leaving` nor those of the `late` new nodes count towards the limit.
    """
    each = seen.placement.config.nodes_per_machine or "1"
    nodes = Counter(one.machine for one in [*seen.members.values(), *journal.starting])
    present = (one for one in interleave_zones(seen.machines.values()) if seen.stays(one.name))
    usable = [one for one in present if not is_left_empty(one.name, seen.placement.view)]
    free = [one for one in usable if not nodes[one.name] and not (seen.avoid_spot and one.is_spot)]
    if seen.limit:
        free = list(_within_limit(seen, journal, free, leaving, late))
    # With `--nodes`, a machine may have more nodes than the config says, and each needs a spare.
    weighted = Counter(one.machine for one in seen.owners if one.weight)
    inherited = max((weighted[one] for one in leaving), default=0)
    for machine in usable:
        wanted = machine.cores if each == CORES else int(each)
        if nodes[machine.name]:
            yield from [machine] * (wanted - nodes[machine.name])
        elif machine in free:
            yield from [machine] * (wanted if each == CORES else max(wanted, inherited))


def _within_limit(
    seen: Observation,
    journal: Journal,
    free: list[Machine],
    leaving: Collection[str],
    late: Collection[NodeId],
) -> Iterator[Machine]:
    starting = [one for one in journal.starting if seen.stays(one.machine)]
    members = seen.members.values()
    failed = [one for one in journal.starting if one.node in late]
    spares = (one for one in members if one.node in journal.spares and not seen.slots[one.node])
    failed += [one for one in spares if not seen.is_up(one)]
    if len(failed) >= MAX_FAILED:
        return
    counted = [one for one in members if one not in failed]
    counted += [one for one in starting if one.node not in late]
    zones = Counter(
        {one.machine: one.zone for one in counted if one.machine not in leaving}.values()
    )
    had = Counter({one.machine: one.zone for one in seen.owners}.values())
    needed_zones = _needed_zones(seen)
    groups = {seen.machines[one.machine].group for one in members if one.machine in seen.machines}
    while (room := max(seen.limit - zones.total(), needed_zones - len(zones))) > 0:
        # A machine in the wrong zone could replace nothing, and would keep the right one out.
        if room <= needed_zones - len(zones):
            free = [one for one in free if not zones[one.zone]]
        if not free:
            return
        best = min(
            free, key=lambda m: (zones[m.zone] >= had[m.zone], m.group not in groups, zones[m.zone])
        )
        free = [one for one in free if one != best]
        zones[best.zone] += 1
        yield best


def lacking(seen: Observation, journal: Journal, leaving: Collection[str] = ()) -> int:
    """Return how many more machines it takes to replace the `leaving` ones, or to keep the size."""
    nodes = [
        one for one in [*seen.members.values(), *journal.starting] if one.machine not in leaving
    ]
    staying = {one.machine for one in nodes}
    spares = {one.machine for one in nodes if one.node in journal.spares}
    replaced = {one.machine for one in seen.owners if one.machine in leaving}
    count = max(len(replaced) - len(spares), seen.kept - len(staying))
    return max(0, min(count, seen.limit - len(staying)) if seen.limit else count)


def surplus(seen: Observation, journal: Journal) -> list[Member]:
    """Return the spares, and the nodes being emptied, for whose machines the limit has no room."""
    if not seen.limit:
        return []
    nodes = [one for one in [*seen.members.values(), *journal.starting] if seen.stays(one.machine)]
    optional = {*journal.spares, *journal.emptying}
    kept = {one.machine: one.zone for one in nodes if one.node not in optional}
    # A spare that has not started displaces none, or broken machines would be retried for ever.
    ranked = sorted(nodes, key=lambda one: -seen.slots[one.node])
    for one in (one for one in ranked if seen.is_up(one) or seen.slots[one.node]):
        if _has_room(seen, kept, one):
            kept[one.machine] = one.zone
    return [one for one in nodes if one.machine not in kept and not _has_room(seen, kept, one)]


def _needed_zones(seen: Observation) -> int:
    return min(len({one.zone for one in seen.owners}), seen.placement.ring.copies)


def _has_room(seen: Observation, kept: Mapping[str, str], node: Member) -> bool:
    """Return whether a node's machine fits the limit, or is needed for its zone."""
    zones = {*kept.values()}
    is_needed = node.zone not in zones and len(zones) < _needed_zones(seen)
    return len(kept) < seen.limit or is_needed
