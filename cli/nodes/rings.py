"""The `ring` and `ring plan` commands, which show partition ownership and preview changes to it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from .. import render
from ..connect import connected
from ..exits import UsageError
from ..options import JSON, Target, flag, option

if TYPE_CHECKING:
    from dynamo_ray.admin.status import NodeStatus, Status
    from dynamo_ray.cluster.node_plans import Planner
    from dynamo_ray.core.membership.plan import Plan
    from dynamo_ray.core.membership.ring import Member, Ring

Nodes = list[str]


async def ring(
    target: Target,
    every: bool = flag("Also show the owners of each partition.", "--all"),
    as_json: bool = JSON,
) -> None:
    """Show how many partition replicas each node owns."""
    async with connected(target) as connection:
        config = connection.client.session.config
        placed = connection.client.session.placement().ring
    names = {member.node: member.name for member in placed.members}
    owners = [[names[o] for o in placed.owners(p)] for p in range(placed.partitions)]
    shares = _shares(placed, owners)
    if as_json:
        render.show_json(
            {
                "schema": "dynamo_ray.ring/1",
                "name": config.name,
                "epoch": placed.epoch.hex(),
                "n": placed.copies,
                "partitions": placed.partitions,
                "nodes": shares,
                "owners": owners,
            }
        )
        return
    rows = [
        (
            one["name"],
            one["zone"] or "-",
            f"{one['weight']:g}",
            str(one["slots"]),
            f"{one['share']:.1%}",
            str(one["first"]),
        )
        for one in shares
    ]
    heads = ("NODE", "ZONE", "WEIGHT", "COPIES", "SHARE", "FIRST")
    render.show_table(heads, rows, right=(2, 3, 4, 5))
    if every:
        for partition, nodes in enumerate(owners):
            render.show(f"{partition:>5}  {' '.join(nodes)}")


def _shares(placed: Ring, owners: list[list[str]]) -> list[dict[str, Any]]:
    from dynamo_ray.core.membership.ring import by_name

    slots = Counter(name for row in owners for name in row)
    first = Counter(row[0] for row in owners)
    return [
        {
            "name": member.name,
            "zone": member.zone,
            "weight": member.weight,
            "slots": slots[member.name],
            "share": slots[member.name] / sum(slots.values()),
            "first": first[member.name],
        }
        for member in sorted(placed.members, key=by_name)
    ]


async def plan(
    target: Target,
    add: Nodes | None = option("A node to add; repeatable.", metavar="NAME[:ZONE[:WEIGHT]]"),
    remove: Nodes | None = option(
        "A node to remove after it has handed over its data; repeatable.", metavar="NODE"
    ),
    replace: Nodes | None = option(
        "A lost node, and the new one that replaces it; repeatable.", metavar="OLD:NEW"
    ),
    as_json: bool = JSON,
) -> None:
    """Preview which data a membership change would move, and whether the change is safe."""

    def show(shown: dict[str, Any]) -> None:
        if as_json:
            render.show_json(shown)
        else:
            show_plan(shown, render.show)

    await preview_plan(target, _planner_of(add or (), remove or (), replace or ()), show=show)


async def preview_plan(
    target: Target,
    planner: Planner,
    forced: bool = False,
    show: Callable[[dict[str, Any]], None] = lambda shown: show_plan(shown, render.log),
) -> dict[str, Any]:
    """Compute a membership change with `planner`, print the plan, and return it as a dict.

    Raises UnsafeChangeError if the change is unsafe, unless `forced` is true.
    """
    from dynamo_ray.cluster.node_plans import check_safety

    async with connected(target, members_only=True) as connection:
        current = connection.client.session.placement().ring
        status = await connection.status()
    planned = planner(current, _states(status))
    shown = _plan_as_json(planned, status)
    show(shown)
    check_safety(planned, _states(status), status.w, forced)
    return shown


def _states(status: Status) -> dict[str, str]:
    return {node.name: node.state for node in status.nodes}


def _planner_of(add: Sequence[str], remove: Sequence[str], replace: Sequence[str]) -> Planner:
    from dynamo_ray.core.membership.plan import PlanError, plan

    def planner(placed: Ring, states: Mapping[str, str]) -> Plan:
        try:
            added = [_parse_new_member(text, placed) for text in add]
            replaced = dict(_replacement(text, placed) for text in replace)
            return plan(placed, added, remove, replaced)
        except PlanError as error:
            raise UsageError(str(error)) from error

    return planner


def _parse_new_member(text: str, placed: Ring) -> Member:
    from dynamo_ray.cluster.node_plans import check_zone
    from dynamo_ray.core.membership.ring import Member
    from dynamo_ray.profiles.files import check_name

    name, _, rest = text.partition(":")
    zone, _, weight = rest.partition(":")
    try:
        share = float(weight or 1)
    except ValueError as error:
        message = f"--add {text}: the weight {weight!r} is not a number"
        raise UsageError(message) from error
    try:
        return Member(_placeholder_id(name), check_name(name), check_zone(placed, zone), share)
    except ValueError as error:
        raise UsageError(f"invalid --add {text}: {error}; expected NAME[:ZONE[:WEIGHT]]") from error


def _replacement(text: str, placed: Ring) -> tuple[str, Member]:
    from dataclasses import replace as changed

    from dynamo_ray.profiles.files import check_name

    old, _, new = text.partition(":")
    known = {member.name: member for member in placed.members}
    if not new or old not in known:
        named = ", ".join(sorted(known))
        raise UsageError(f"--replace {text}: expected OLD:NEW, where OLD is one of {named}")
    return old, changed(known[old], node=_placeholder_id(new), name=check_name(new))


def _placeholder_id(name: str) -> bytes:
    from hashlib import blake2b

    return blake2b(name.encode(), digest_size=8).digest()


def _plan_as_json(planned: Plan, status: Status) -> dict[str, Any]:
    from dynamo_ray.cluster.node_plans import live_nodes, spread_warning, zone_notice
    from dynamo_ray.core.membership.ring import by_name

    members = {m.node: m for placed in (planned.before, planned.after) for m in placed.members}
    up = live_nodes(planned.before, _states(status))
    gives, gets = (
        Counter(getattr(m, role) for m in planned.moves) for role in ("giver", "receiver")
    )
    copy_bytes = _bytes_per_copy(planned, status)
    nodes: list[dict[str, Any]] = [
        {
            "name": members[node].name,
            "zone": members[node].zone,
            "before": before,
            "after": after,
            "gives": gives[node],
            "gets": gets[node],
            "gets_bytes": round(gets[node] * copy_bytes),
        }
        for node, (before, after) in sorted(
            planned.copies().items(), key=lambda one: by_name(members[one[0]])
        )
    ]
    return {
        "schema": "dynamo_ray.ring_plan/1",
        "name": status.name,
        "copies": len(planned.before.slots),
        "moves": len(planned.moves),
        "bytes": round(len(planned.moves) * copy_bytes),
        "nodes": nodes,
        "w": status.w,
        "unsafe_partitions": list(planned.under_replicated(up, status.w)),
        "warning": spread_warning(planned) or zone_notice(planned),
    }


def _bytes_per_copy(planned: Plan, status: Status) -> float:
    names = {m.name: m.node for m in planned.before.members}
    copies = planned.copies()
    answering: list[NodeStatus] = [node for node in status.nodes if node.pid]
    slots = sum(copies[names[node.name]][0] for node in answering)
    return sum(node.bytes for node in answering) / slots if slots else 0.0


def show_plan(shown: dict[str, Any], show: Callable[..., None]) -> None:
    rows = [
        (
            one["name"],
            one["zone"] or "-",
            str(one["before"]),
            str(one["after"]),
            str(one["gives"]),
            str(one["gets"]),
            render.size(one["gets_bytes"]),
        )
        for one in shown["nodes"]
    ]
    heads = ("NODE", "ZONE", "COPIES", "AFTER", "GIVES", "GETS", "ABOUT")
    render.show_table(heads, rows, right=(2, 3, 4, 5, 6), show=show)
    share = shown["moves"] / shown["copies"]
    show(
        f"{shown['moves']} of {shown['copies']} copies move ({share:.1%}),"
        f" about {render.size(shown['bytes'])}"
    )
    if shown["warning"]:
        render.log(shown["warning"], "yellow")
