"""Prints the plan, progress and result of a membership change, for `node` and `ring`."""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from .. import render
from ..connect import connected
from ..exits import explaining
from ..options import Target, flag, option

if TYPE_CHECKING:
    from dynamo_ray.admin.status import NodeStatus, Status
    from dynamo_ray.cluster.changing.node_plans import Planner
    from dynamo_ray.cluster.node_changes import Transfers
    from dynamo_ray.core.membership.plan import Plan

WAIT_S = 3600.0
WAIT_ADVICE = "watch them with `dynamo-ray ring transfers`, or wait with `dynamo-ray ring commit`"

WAIT = option(
    "Maximum time to wait. The transfers continue in the background afterwards.",
    default=WAIT_S,
    metavar="SECONDS",
    min=0.1,
    max=604_800,
)
FORCE = flag("Proceed even if fewer than W copies are up, or the nodes lack room.")


class TransferBar(render.Progress):
    _copies = 0

    def moved(self, left: int, size: int) -> None:
        self._copies = max(self._copies, left)
        if self._copies:
            sent = f", {render.size(size)} sent" if size else ""
            text = f"{self._copies - left:,} of {self._copies:,} copies{sent}"
            self.at(1 - left / self._copies, text)


@contextmanager
def progress_bar(advice: str) -> Iterator[Callable[[Transfers], None]]:
    """Yield a callback that draws a progress bar for partition transfers between nodes.

    Turns Ctrl-C or a timeout into a CommandError, with `advice` as the user's next step.
    """
    from dynamo_ray.cluster.changing.node_plans import LESS_SPREAD

    with explaining(f"the transfers continue in the background; {advice}", advice):
        with TransferBar("moving", 1.0) as bar, warnings.catch_warnings():
            warnings.filterwarnings("ignore", LESS_SPREAD)  # the plan has shown it
            yield lambda transfers: bar.moved(transfers.left, transfers.bytes)


def report(as_json: bool, schema: str, plan: dict[str, Any], message: str, **fields: str) -> None:
    if as_json:
        render.show_result(schema, **fields, moves=plan["moves"])
    else:
        render.log(message)


async def preview_plan(
    target: Target,
    planner: Planner,
    forced: bool = False,
    show: Callable[[dict[str, Any]], None] = lambda shown: show_plan(shown, render.log),
) -> dict[str, Any]:
    """Compute a membership change with `planner`, print the plan, and return it as a dict.

    Raises the errors of `check_safety` if the change is unsafe, unless `forced` is true.
    """
    from dynamo_ray.admin.status import fields_of
    from dynamo_ray.cluster.changing.node_plans import check_safety

    async with connected(target, members_only=True) as connection:
        current = connection.client.session.placement().ring
        status = await connection.status()
    states = {node.name: node.own_state for node in status.nodes}
    planned = planner(current, states)
    shown = _plan_as_json(planned, status, states)
    show(shown)
    statuses = {node.name: fields_of(node) | {"state": node.own_state} for node in status.nodes}
    check_safety(planned, statuses, status.w, forced)
    return shown


def _plan_as_json(planned: Plan, status: Status, states: dict[str, str]) -> dict[str, Any]:
    from dynamo_ray.cluster.changing.node_plans import live_nodes, spread_warning, zone_notice
    from dynamo_ray.core.membership.ring import by_name

    members = {m.node: m for placed in (planned.before, planned.after) for m in placed.members}
    up = live_nodes(planned.before, states)
    gives = Counter(move.source for move in planned.moves)
    gets = Counter(move.target for move in planned.moves)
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
    counts = itemgetter("before", "after", "gives", "gets")
    rows = [
        (one["name"], one["zone"] or "-", *counts(one), render.size(one["gets_bytes"]))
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
