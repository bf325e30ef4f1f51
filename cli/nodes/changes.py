"""Commands that add, drain, remove and replace nodes, and that track the resulting transfers."""

from __future__ import annotations

import asyncio
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Any

import typer

from .. import render
from ..cluster.lifecycle import attached
from ..confirm import confirmed
from ..connect import connected
from ..exits import CommandError, Exit
from ..options import JSON, Change, Target, argument, flag, option
from .rings import preview_plan

if TYPE_CHECKING:
    from dynamo_ray.cluster.lifecycle import Cluster
    from dynamo_ray.cluster.node_changes import Transfers

POLL_S = 1.0  # polling more often would take time from client requests on every member
WAIT_S = 3600.0
STATUS = "`doubted` in `dynamo-ray status --json`"
WAIT_ADVICE = "watch them with `dynamo-ray ring transfers`, or wait with `dynamo-ray ring commit`"

WAIT = option(
    "Maximum time to wait. The transfers continue in the background afterwards.",
    default=WAIT_S,
    metavar="SECONDS",
    min=0.1,
    max=604_800,
)
FORCE = flag("Proceed even if fewer than W copies are up.")
Node = Annotated[str, typer.Argument(metavar="NODE", help="The node's name, for example n1.")]


def add(
    target: Target,
    change: Change,
    node: str | None = argument("Node name; by default the next free one.", metavar="[NODE]"),
    zone: str = option("The zone that the node is in.", default="", metavar="ZONE"),
    weight: float = option(
        "The node's share of the data, relative to the others.", default=1.0, metavar="W", min=0
    ),
    force: bool = FORCE,
    wait: float = WAIT,
    as_json: bool = JSON,
) -> None:
    """Add a storage node and move its share of the data to it, while the cluster keeps serving."""
    from dynamo_ray.cluster import node_changes
    from dynamo_ray.cluster.node_plans import add_planner

    cluster = attached(target)
    site = node_changes.site_for(cluster.name, node, zone, weight)
    name = site.member.name
    plan = asyncio.run(preview_plan(target, add_planner(site.member), force))
    warning = "; each key stays on one node only, and this cannot change" * (
        cluster.config.settings.n == 1
    )
    if not confirmed(change, f"add node {name} to cluster {cluster.name}{warning}"):
        return
    with _progress_bar(WAIT_ADVICE) as moved:
        node_changes.join(cluster.name, site, force, wait, moved)
    _report(as_json, "node_add", cluster, name, plan, f"{name} has joined {cluster.name}")


def drain(
    target: Target,
    change: Change,
    node: Node,
    weight: float = option(
        "The node's new relative share of the data.", default=0.0, metavar="W", min=0
    ),
    force: bool = FORCE,
    wait: float = WAIT,
    as_json: bool = JSON,
) -> None:
    """Move all data off a node, for example before maintenance. Undo with --weight 1."""
    from dynamo_ray.cluster.node_plans import weight_planner

    cluster = attached(target)
    plan = asyncio.run(preview_plan(target, weight_planner(node, weight), force))
    which = f"node {node} of cluster {cluster.name}"
    if not confirmed(change, f"give {which} the weight {weight:g}" if weight else f"drain {which}"):
        return
    with _progress_bar(WAIT_ADVICE) as moved:
        cluster.drain_node(node, weight=weight, force=force, timeout_s=wait, moved=moved)
    message = f"{node} is drained; `dynamo-ray node drain {node} --weight 1` gives it data again"
    if weight:
        message = f"{node} has the weight {weight:g}, and holds its share of the data"
    _report(as_json, "node_drain", cluster, node, plan, message)


def remove(
    target: Target,
    change: Change,
    node: Node,
    force: bool = FORCE,
    wait: float = WAIT,
    as_json: bool = JSON,
) -> None:
    """Move a storage node's data to other nodes, then remove it. Its directory is not deleted."""
    from dynamo_ray.cluster.node_plans import weight_planner

    cluster = attached(target)
    plan = asyncio.run(preview_plan(target, weight_planner(node, 0), force))
    if not confirmed(change, f"remove node {node} from cluster {cluster.name}"):
        return
    again = f"run `dynamo-ray node remove {node}` again to finish the removal"
    with _progress_bar(again) as moved:
        cluster.remove_node(node, force=force, timeout_s=wait, moved=moved)
    message = f"{node} has left {cluster.name}; its directory is kept"
    _report(as_json, "node_remove", cluster, node, plan, message)


def replace(
    target: Target,
    change: Change,
    old: Annotated[str, typer.Argument(metavar="OLD", help="The name of the lost node.")],
    by: str | None = option("The new node's name; by default the next free one.", metavar="NEW"),
    force: bool = FORCE,
    wait: float = WAIT,
    as_json: bool = JSON,
) -> None:
    """Replace a permanently lost node with a new one. This cannot be undone."""
    from dynamo_ray.cluster import node_changes
    from dynamo_ray.cluster.node_plans import replace_planner

    cluster = attached(target)
    site = node_changes.site_for(cluster.name, by, old=old)
    name = site.member.name
    plan = asyncio.run(preview_plan(target, replace_planner(old, site.member, force), force))
    if not confirmed(change, f"replace node {old} of cluster {cluster.name} by {name}, for good"):
        return
    notes: list[str] = []
    with _progress_bar(f"{STATUS} shows how much {name} still has to copy") as moved:
        node_changes.replace(cluster.name, old, site, force, wait, moved, notes.append)
    for note in notes:
        render.log(note, "yellow")
    _report(as_json, "node_replace", cluster, name, plan, f"{name} has all that {old} owned")


def commit(
    target: Target, change: Change, force: bool = FORCE, wait: float = WAIT, as_json: bool = JSON
) -> None:
    """Rebalance the cluster, and wait until every node holds its share of the data.

    Use this to finish a membership change that was interrupted.
    """
    from dynamo_ray.cluster.node_plans import balance_planner

    cluster = attached(target)
    plan = asyncio.run(preview_plan(target, balance_planner(), force))
    if not confirmed(change, f"give every node of cluster {cluster.name} its share"):
        return
    with _progress_bar(WAIT_ADVICE) as moved:
        cluster.rebalance(force=force, timeout_s=wait, moved=moved)
    _report(as_json, "ring_commit", cluster, None, plan, f"the ring of {cluster.name} is balanced")


async def transfers(
    target: Target,
    watch: bool = flag("Show the progress until all transfers are done."),
    as_json: bool = JSON,
) -> None:
    """Show which partition replicas are moving between nodes. Exits with code 9 if any are."""
    bar = _Bar("moving", 1.0)
    while True:
        async with connected(target, members_only=True) as connection:
            status = await connection.status()
            requested = len(connection.client.session.placement().under_way)
        # The view also counts moves whose giver is down or has not yet received the request.
        left = max(requested, sum(node.handover.get("left", 0) for node in status.nodes))
        if not watch or not left:
            break
        bar.moved(left, sum(node.handover.get("bytes", 0) for node in status.nodes))
        await asyncio.sleep(POLL_S)
    bar.clear()
    giving = [
        {"name": node.name, **node.handover}
        for node in status.nodes
        if node.handover.get("left") or node.handover.get("step")
    ]
    if as_json:
        render.show_json({"schema": "dynamo_ray.transfers/1", "left": left, "giving": giving})
    else:
        _show_givers(left, giving)
    if left:
        raise SystemExit(Exit.DEGRADED)


def _show_givers(left: int, giving: list[dict[str, Any]]) -> None:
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


class _Bar(render.Progress):
    _copies = 0

    def moved(self, left: int, size: int) -> None:
        self._copies = max(self._copies, left)
        if self._copies:
            sent = f", {render.size(size)} sent" if size else ""
            text = f"{self._copies - left:,} of {self._copies:,} copies{sent}"
            self.at(1 - left / self._copies, text)


@contextmanager
def _progress_bar(advice: str) -> Iterator[Callable[[Transfers], None]]:
    """Yield a callback that draws a progress bar for the slots that are moving between nodes.

    Turns Ctrl-C or a timeout into a CommandError, with `advice` as the user's next step.
    """
    from dynamo_ray.cluster.node_plans import LESS_SPREAD

    try:
        with _Bar("moving", 1.0) as bar, warnings.catch_warnings():
            warnings.filterwarnings("ignore", LESS_SPREAD)  # the plan has shown it
            yield lambda transfers: bar.moved(transfers.left, transfers.bytes)
    except KeyboardInterrupt as error:
        message = f"interrupted; the transfers continue in the background; {advice}"
        raise CommandError(Exit.INTERRUPTED, message) from error
    except TimeoutError as error:
        raise CommandError(Exit.DEGRADED, f"{error}; {advice}") from error


def _report(
    as_json: bool,
    schema: str,
    cluster: Cluster,
    node: str | None,
    plan: dict[str, Any],
    message: str,
) -> None:
    if not as_json:
        render.log(message)
        return
    fields: dict[str, Any] = {"schema": f"dynamo_ray.{schema}/1", "name": cluster.name}
    if node is not None:
        fields["node"] = node
    render.show_json(fields | {"moves": plan["moves"]})
