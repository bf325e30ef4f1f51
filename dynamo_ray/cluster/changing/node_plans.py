"""Planning of node changes: which partition replicas would move, or why a change is impossible.

This module contacts no member and changes nothing, so a dry run shows exactly what the command
would do. A planner is a function that takes the ring and each node's status, and returns a Plan.
"""

import os
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Any

from dynamo_ray.cluster.arguments import plain_number, short_repr
from dynamo_ray.core.membership.health import Statuses
from dynamo_ray.core.membership.machines import MACHINE, zone_from
from dynamo_ray.core.membership.plan import Plan, plan, plan_rebalance
from dynamo_ray.core.membership.replacement import crowded_by, possible_spread
from dynamo_ray.core.membership.ring import Member, Ring
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.node.room import plan_objection
from dynamo_ray.errors import (
    BadRequestError,
    StepFailedError,
    UnsafeChangeError,
    WrongTypeError,
)
from dynamo_ray.profiles.files import check_name

States = Mapping[str, str]  # as the nodes report them, so a full node is "up"
Planner = Callable[[Ring, States], Plan]
LESS_SPREAD = "after this change, the copies of a key are spread over"
_STARTING_STATES = ("starting", "recovering")


def new_member(name: str, zone: str = "", weight: float = 1.0, machine: str = "") -> Member:
    """Create a ring member with a random id. Raises BadRequestError for an invalid argument."""
    check_name(name)
    weight = _weight(weight)
    return _validated(lambda: Member(os.urandom(8), name, zone, weight, machine))


def check_zone(ring: Ring, given: str) -> str:
    """Validate and strip a zone name. If the ring has that zone, return the ring's spelling."""
    if not isinstance(given, str):
        raise WrongTypeError(f"zone must be a string, not {short_repr(given)}")
    known = [member.zone for member in ring.members]
    if given in known:
        return given
    zone = _validated(lambda: zone_from(given))
    return next((one for one in known if one.strip() == zone), zone)


def add_planner(member: Member) -> Planner:
    def planner(ring: Ring, states: States) -> Plan:
        if any(one.node == member.node for one in ring.members):  # the addition was interrupted
            return plan_rebalance(ring)
        return _validated(lambda: _plan_join(ring, member))

    return planner


@lru_cache(maxsize=1)  # a command shows the plan, and checks it again once it is confirmed
def _plan_join(ring: Ring, member: Member) -> Plan:
    return plan(ring, add=[member])


def weight_planner(name: str, weight: float) -> Planner:
    """Return a function that plans changing a node's weight. Weight 0 drains the node.

    That function raises BadRequestError if the change is invalid. It raises UnavailableError if the
    node does not answer, because only the node itself can transfer its partitions.
    """
    weight = _weight(weight)

    def planner(ring: Ring, states: States) -> Plan:
        known = member_of(ring, name)
        state = states.get(name, "down")
        if state in _STARTING_STATES:
            raise StepFailedError(f"node {name!r} is {state}; wait until it is up")
        if not _is_responsive(state) and known.node in ring.drained:
            raise StepFailedError(
                f"node {name!r} is drained and {state}; start it, or remove it with `dynamo-ray"
                f" node remove {name}`",
            )
        if not _is_responsive(state):
            lost = "its disk cannot be mended" if state == "read-only" else "it does not come back"
            raise StepFailedError(
                f"node {name!r} is {state} and cannot hand over its data; if {lost},"
                f" replace it with `dynamo-ray node replace {name}`",
            )

        members = ring.members
        return _validated(
            lambda: plan(
                ring, changed=[replace(m, weight=weight) if m is known else m for m in members]
            )
        )

    return planner


def remove_planner(name: str) -> Planner:
    """Return a function that plans the drain before a removal. A drained node need not be up."""

    def planner(ring: Ring, states: States) -> Plan:
        if member_of(ring, name).node in ring.drained:
            return Plan(ring, ring, frozenset())
        return weight_planner(name, 0)(ring, states)

    return planner


def balance_planner(known: Plan | None = None) -> Planner:
    """Return a function that plans a rebalance. `known` is an earlier plan to reuse if valid."""

    def planner(ring: Ring, states: States) -> Plan:
        if known and ring.slots == known.before.slots and {*ring.members} == {*known.after.members}:
            return Plan(ring, known.after, frozenset())
        return plan_rebalance(ring)

    return planner


def replace_planner(old: str, new: Member, forced: bool = False) -> Planner:
    def planner(ring: Ring, states: States) -> Plan:
        known = member_of(ring, old)
        state = states.get(old, "down")
        if not forced and (_is_responsive(state) or state in _STARTING_STATES):
            instead = f"add a node and run `dynamo-ray node remove {old}`"
            if state in _STARTING_STATES:
                instead = "wait until it is up"
            raise BadRequestError(
                f"node {old!r} is {state}, and replacing a live node can lose data; instead"
                f" {instead}, or force the change (--force, or force=True)"
            )
        member = replace(new, weight=known.weight)
        change = _validated(lambda: plan(ring, replaced={old: member}))
        if not forced and crowded_by(ring, known, member):
            _check_spread(change, known, member, states)
        return change

    return planner


def _check_spread(change: Plan, old: Member, new: Member, states: States) -> None:
    # The lost machine may have held further nodes, to which no copy can move.
    up = [one for one in change.after.members if _is_responsive(states.get(one.name, "down"))]
    before = possible_spread(change.before.members, change.before.copies)
    after = possible_spread([*up, new], change.before.copies)
    if after.zones < before.zones:
        shared, where = "in one zone", f"a machine in zone {old.zone!r}"
    elif after.machines < before.machines:
        shared, where = "on one machine", "another machine"
    else:
        return
    raise BadRequestError(
        f"replacing node {old.name!r} on the machines that are up would put two copies of a key"
        f" {shared}; start Ray on {where} with the label {MACHINE} (docs/operating/machines.md;"
        " --spread needs no label), or force the change (--force, or force=True)"
    )


def spread_warning(change: Plan) -> str:
    """Return a warning if `change` spreads replicas over fewer machines or zones, or else ""."""
    before, after = (possible_spread(r.members, r.copies) for r in (change.before, change.after))
    if after.zones < before.zones:
        place, was, now = "zone", before.zones, after.zones
    elif after.machines < before.machines and any(one.machine for one in change.after.members):
        place, was, now = "machine", before.machines, after.machines
    else:
        return ""
    return (
        f"{LESS_SPREAD} {now} instead of {was} {place}s, so one failed {place} can take several of"
        f" them; to avoid that, add a node for another {place} first"
    )


def zone_notice(change: Plan) -> str:
    """Return advice to add nodes to the smaller zones too, or "" if `change` does not call for it.

    A key's replicas stay in separate zones, so a new node may relieve only its own zone. The
    smaller zones then still limit the cluster's capacity.
    """
    old = {one.node: one for one in change.before.members}
    zones = {one.zone for one in change.after.members if one.node not in old}
    if change.dead or len(zones) != 1 or {old[move.source].zone for move in change.moves} != zones:
        return ""
    weights: dict[str, float] = {}
    for one in change.after.members:
        weights[one.zone] = weights.get(one.zone, 0) + one.weight
    (zone,) = zones
    smaller = sorted(name for name, weight in weights.items() if 0 < weight < weights[zone])
    if not smaller:
        return ""
    return (
        f"the new node relieves only zone {zone!r}, because a key's copies stay in separate zones;"
        f" for more capacity, also add a node in {' and in '.join(map(repr, smaller))}"
    )


def check_safety(change: Plan, statuses: Statuses, least: int, forced: bool) -> None:
    """Raise an error if `change` is unsafe for nodes with these statuses, unless it is `forced`.

    That is UnsafeChangeError if it moves a partition with fewer than `least` live copies, and
    BadRequestError if the nodes lack the memory or disk space for it.
    """
    if forced:
        return
    ring = change.before
    live = live_nodes(ring, {name: one["state"] for name, one in statuses.items()})
    if partitions := change.under_replicated(live, least):
        absent = {node for one in partitions for node in ring.owners(one)}.difference(live)
        names = sorted(one.name for one in ring.members if one.node in absent)
        raise UnsafeChangeError(partitions, least, names)
    if why := plan_objection(change, statuses):
        raise BadRequestError(why)


def live_nodes(ring: Ring, states: States) -> list[bytes]:
    """Return the nodes that serve their copies, which they do even if they cannot write."""
    return [one.node for one in ring.members if states.get(one.name) in ("up", "read-only")]


def member_of(ring: Ring, name: str) -> Member:
    """Return the ring member with this name. Raises BadRequestError if there is none."""
    for member in ring.members:
        if member.name == name:
            return member
    known = ", ".join(sorted(member.name for member in ring.members))
    raise BadRequestError(f"there is no node {name!r}; the cluster's nodes are {known}")


def name_for(node: str | None, placement: Placement, left: Collection[str]) -> str:
    """Return the name for a new node: `node` if given, or else the next of n1, n2, ...

    `left` lists the names of the existing node directories. Raises BadRequestError if `node` is
    invalid, or if a directory of that name is left over from an earlier node.
    """
    present = {member.name for member in placement.ring.members}
    if node is None:
        names = [*present, *left, *(member.name for member in placement.config.members)]
        numbers = [int(name[1:]) for name in names if name[:1] == "n" and name[1:].isdecimal()]
        return f"n{max(numbers, default=0) + 1}"
    check_name(node)
    if node[0] == "c" and node[1:].isdecimal():
        raise BadRequestError(f"the name {node!r} is reserved for coordinators; choose another")
    if node in left and node not in present:
        raise BadRequestError(
            f"a data directory for node {node!r} exists already, perhaps from a removed node; move"
            " it away, or give the new node another name"
        )
    return node


def _weight(given: Any) -> float:
    return float(plain_number("weight", given))


def _is_responsive(state: str) -> bool:
    return state == "up" or state.startswith("suspected")


def _validated[T](build: Callable[[], T]) -> T:
    try:
        return build()
    except ValueError as error:
        raise BadRequestError(str(error)) from error
