"""The `ring` commands, which show who owns the partitions, and plan, start and track transfers."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace as changed
from hashlib import blake2b
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from dynamo_ray.profiles.files import check_name

from .. import render
from ..attach import attached
from ..confirm import confirmed
from ..connect import connected
from ..exits import Exit, UsageError
from ..options import JSON, Change, Target, flag, option
from .changes import (
    FORCE,
    WAIT,
    WAIT_ADVICE,
    TransferBar,
    preview_plan,
    progress_bar,
    report,
    show_plan,
)

if TYPE_CHECKING:
    from dynamo_ray.core.membership.plan import Plan
    from dynamo_ray.core.membership.ring import Member, Ring

Nodes = list[str]
POLL_S = 1.0  # polling more often would take time from client requests on every member


async def ring(
    target: Target,
    every: bool = flag("Also show the owners of each partition.", "--all"),
    as_json: bool = JSON,
) -> None:
    """Show how many partition copies each node owns."""
    async with connected(target) as connection:
        config = connection.client.session.config
        placed = connection.client.session.placement().ring
    names = {member.node: member.name for member in placed.members}
    owners = [[names[o] for o in placed.owners(p)] for p in range(placed.partitions)]
    shares = _shares(placed, owners)
    if as_json:
        render.show_result(
            "ring/1",
            name=config.name,
            epoch=placed.epoch.hex(),
            n=placed.copies,
            partitions=placed.partitions,
            nodes=shares,
            owners=owners,
        )
        return
    cells = itemgetter("name", "zone", "weight", "slots", "share", "first")
    rows = [
        (name, zone or "-", f"{weight:g}", slots, f"{share:.1%}", first)
        for name, zone, weight, slots, share, first in map(cells, shares)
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
    from dynamo_ray.core.membership import plan as planning

    def show(shown: dict[str, Any]) -> None:
        if as_json:
            render.show_json(shown)
        else:
            show_plan(shown, render.show)

    def planner(placed: Ring, states: Mapping[str, str]) -> Plan:
        try:
            added = [_parse_new_member(text, placed) for text in add or ()]
            replaced = dict(_replacement(text, placed) for text in replace or ())
            return planning.plan(placed, added, remove or (), replaced)
        except planning.PlanError as error:
            raise UsageError(str(error)) from error

    await preview_plan(target, planner, show=show)


def _parse_new_member(text: str, placed: Ring) -> Member:
    from dynamo_ray.cluster.changing.node_plans import check_zone
    from dynamo_ray.core.membership.ring import Member

    name, _, rest = text.partition(":")
    zone, _, weight = rest.partition(":")
    try:
        share = float(weight or 1)
    except ValueError as error:
        raise UsageError(f"--add {text}: the weight {weight!r} is not a number") from error
    try:
        return Member(_placeholder_id(name), check_name(name), check_zone(placed, zone), share)
    except ValueError as error:
        raise UsageError(f"invalid --add {text}: {error}; expected NAME[:ZONE[:WEIGHT]]") from error


def _replacement(text: str, placed: Ring) -> tuple[str, Member]:
    old, _, new = text.partition(":")
    known = {member.name: member for member in placed.members}
    if not new or old not in known:
        named = ", ".join(sorted(known))
        raise UsageError(f"--replace {text}: expected OLD:NEW, where OLD is one of {named}")
    return old, changed(known[old], node=_placeholder_id(new), name=check_name(new))


def _placeholder_id(name: str) -> bytes:
    return blake2b(name.encode(), digest_size=8).digest()


def commit(
    target: Target, change: Change, force: bool = FORCE, wait: float = WAIT, as_json: bool = JSON
) -> None:
    """Rebalance the cluster, and wait until every node holds its share of the data.

    Use this to finish a membership change that was interrupted.
    """
    from dynamo_ray.cluster.changing.node_plans import balance_planner

    cluster = attached(target)
    plan = asyncio.run(preview_plan(target, balance_planner(), force))
    if not confirmed(change, f"give every node of cluster {cluster.name} its share"):
        return
    with progress_bar(WAIT_ADVICE) as moved:
        cluster.rebalance(force=force, timeout_s=wait, moved=moved)
    message = f"the ring of {cluster.name} is balanced"
    report(as_json, "ring_commit/1", plan, message, name=cluster.name)


async def transfers(
    target: Target,
    watch: bool = flag("Show the progress until all transfers are done."),
    as_json: bool = JSON,
) -> None:
    """Show which partition copies are moving between nodes. Exits with code 9 if any are."""
    from dynamo_ray.cluster.node_changes import SentCounter

    bar, sent = TransferBar("moving", 1.0), SentCounter()
    while True:
        async with connected(target, members_only=True) as connection:
            status = await connection.status()
            requested = len(connection.client.session.placement().under_way)
        # The view also counts moves whose source is down or has not yet received the request.
        left = max(requested, sum(node.handover.get("left", 0) for node in status.nodes))
        if not watch or not left:
            break
        sent.update({node.name: node.handover for node in status.nodes})
        bar.moved(left, sent.totals["bytes"])
        await asyncio.sleep(POLL_S)
    bar.clear()
    giving = [
        {"name": node.name, **node.handover}
        for node in status.nodes
        if node.handover.get("left") or node.handover.get("step")
    ]
    if as_json:
        render.show_result("transfers/1", left=left, giving=giving)
    else:
        _show_sources(left, giving)
    if left:
        raise SystemExit(Exit.DEGRADED)


def _show_sources(left: int, giving: list[dict[str, Any]]) -> None:
    if not left:
        render.show("no copy of a partition is moving")
        return
    rows = [
        (
            one["name"],
            "-" if one["partition"] is None else f"p{one['partition']}",
            one["to"] or "-",
            one["step"] or "waiting",
            f"{one['left']:,}",
            f"{one['keys']:,}",
            render.size(one["bytes"]),
        )
        for one in giving
    ]
    heads = ("FROM", "PARTITION", "TO", "STEP", "LEFT", "KEYS SENT", "BYTES")
    render.show_table(heads, rows, right=(4, 5, 6))
    render.show(f"copies of partitions still to move: {left:,}")
