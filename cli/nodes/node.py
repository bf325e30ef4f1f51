"""The `node` commands, which add, drain, remove, replace, kill and snapshot storage nodes."""

import asyncio
import os
import signal

from dynamo_ray.cluster.finding.redirection import check_may_manage
from dynamo_ray.core.membership.health import grouped_advice

from .. import render
from ..attach import attached
from ..confirm import confirmed
from ..connect import check_not_empty, chosen, connected
from ..exits import CommandError, Exit, UsageError
from ..monitor.status_warnings import lost_files
from ..options import JSON, Change, Target, argument, flag, option, required
from .changes import FORCE, WAIT, WAIT_ADVICE, preview_plan, progress_bar, report

STATUS = "`doubted` in `dynamo-ray status --json`"
NODE = required("NODE", "The node's name, for example n1.")
TIMEOUT_S = 600.0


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
    from dynamo_ray.cluster.changing.node_plans import add_planner
    from dynamo_ray.core.membership.sites import UNKNOWN_ZONE

    cluster = attached(target)
    site = node_changes.site_for(cluster.name, node, zone, weight)
    name = site.member.name
    plan = asyncio.run(preview_plan(target, add_planner(site.member), force))
    if site.member.machine and not site.member.zone:
        render.log(f"{name}: {UNKNOWN_ZONE}", "yellow")
    warning = "; each key stays on one node only, and this cannot change" * (
        cluster.config.settings.n == 1
    )
    verb = "finish adding" if site.is_repeated else "add"
    if not confirmed(change, f"{verb} node {name} to cluster {cluster.name}{warning}"):
        return
    with progress_bar(WAIT_ADVICE) as moved:
        node_changes.join(cluster.name, site, force, wait, moved)
    message = f"{name} has joined {cluster.name}"
    report(as_json, "node_add/1", plan, message, name=cluster.name, node=name)


def drain(
    target: Target,
    change: Change,
    node: str = NODE,
    weight: float = option(
        "The node's new relative share of the data.", default=0.0, metavar="W", min=0
    ),
    force: bool = FORCE,
    wait: float = WAIT,
    as_json: bool = JSON,
) -> None:
    """Move all data off a node, for example before maintenance. Undo with --weight 1."""
    from dynamo_ray.cluster.changing.node_plans import weight_planner

    cluster = attached(target)
    plan = asyncio.run(preview_plan(target, weight_planner(node, weight), force))
    which = f"node {node} of cluster {cluster.name}"
    if not confirmed(change, f"give {which} the weight {weight:g}" if weight else f"drain {which}"):
        return
    with progress_bar(WAIT_ADVICE) as moved:
        cluster.drain_node(node, weight=weight, force=force, timeout_s=wait, moved=moved)
    message = f"{node} is drained; `dynamo-ray node drain {node} --weight 1` gives it data again"
    if weight:
        message = f"{node} has the weight {weight:g}, and holds its share of the data"
    report(as_json, "node_drain/1", plan, message, name=cluster.name, node=node)


def remove(
    target: Target,
    change: Change,
    node: str = NODE,
    force: bool = FORCE,
    wait: float = WAIT,
    as_json: bool = JSON,
) -> None:
    """Move a storage node's data to other nodes, erase it from its files, and remove the node."""
    from dynamo_ray.cluster.changing.node_plans import remove_planner

    cluster = attached(target)
    plan = asyncio.run(preview_plan(target, remove_planner(node), force))
    if not confirmed(change, f"remove node {node} from cluster {cluster.name}"):
        return
    again = f"run `dynamo-ray node remove {node}` again to finish the removal"
    with progress_bar(again) as moved:
        cluster.remove_node(node, force=force, timeout_s=wait, moved=moved)
    message = f"{node} has left {cluster.name}; you can delete its directory"
    report(as_json, "node_remove/1", plan, message, name=cluster.name, node=node)


def replace(
    target: Target,
    change: Change,
    old: str = required("OLD", "The name of the lost node."),
    by: str | None = option("The new node's name; by default the next free one.", metavar="NEW"),
    force: bool = flag(
        "Proceed even if the node is up, fewer than W copies are up, or copies would share a"
        " machine or zone."
    ),
    wait: float = WAIT,
    as_json: bool = JSON,
) -> None:
    """Replace a permanently lost node with a new one. This cannot be undone."""
    from dynamo_ray.cluster import node_changes
    from dynamo_ray.cluster.changing.node_plans import replace_planner

    cluster = attached(target)
    site = node_changes.site_for(cluster.name, by, old=old)
    name = site.member.name
    plan = asyncio.run(preview_plan(target, replace_planner(old, site.member, force), force))
    if not confirmed(change, f"replace node {old} of cluster {cluster.name} by {name}, for good"):
        return
    notes: list[str] = []
    with progress_bar(f"{STATUS} shows how much {name} still has to copy") as moved:
        node_changes.replace(cluster.name, old, site, force, wait, moved, notes.append)
    notes.append(f"the directory of {old} keeps its values; delete it once you need none of them")
    for note in notes:
        render.log(note, "yellow")
    message = f"{name} has replaced {old}; keep the other nodes up until {STATUS} says HEALTHY"
    report(as_json, "node_replace/1", plan, message, name=cluster.name, node=name)


async def kill(target: Target, change: Change, node: str = NODE, as_json: bool = JSON) -> None:
    """Send SIGKILL to a storage node on this machine, to test recovery. The node restarts."""
    from dynamo_ray.cluster.finding import running

    check_not_empty(target)
    check_may_manage()  # the process of an in-process node is that of the test
    chosen(target).check_may_change()  # a signal needs no token
    async with connected(target, members_only=True) as connection:
        connection.announce()
        status = await connection.status()
    found = next((one for one in status.nodes if one.name == node), None)
    if found is None:
        names = ", ".join(one.name for one in status.nodes)
        raise UsageError(f"cluster {status.name} has no node {node!r}; its nodes are {names}")
    if not found.pid:
        raise CommandError(
            Exit.REFUSED,
            f"cannot kill {node}, because its process id is unknown (the node is {found.state}); "
            f"wait until it is up, or if it is frozen, run `dynamo-ray restart {node}`",
        )
    if problem := running.kill_error(found):
        raise CommandError(Exit.REFUSED, problem)
    for warning in lost_files(status):
        render.log(f"! {warning}", "yellow")
    if not confirmed(change, f"kill -9 {found.pid}: {node} of cluster {status.name}"):
        return
    if problem := running.kill_error(found):  # it may have ended while the user was asked
        raise CommandError(Exit.REFUSED, problem)
    os.kill(found.pid, signal.SIGKILL)
    if as_json:
        render.show_result("kill/1", node=node, pid=found.pid)
    else:
        render.log(f"{node} is killed; watch it come back: dynamo-ray status --watch 1")


def snapshot(
    target: Target,
    node: str | None = argument("The node's name; all by default.", metavar="NODE", empty=True),
    wait: float = option(
        "How long to wait.", default=TIMEOUT_S, metavar="SECONDS", min=0.1, max=86_400
    ),
    as_json: bool = JSON,
) -> None:
    """Take new snapshots, and erase deleted, replaced and expired values from all disks.

    Nodes also do that by themselves, within a day. The parts of an expired LangGraph thread expire
    up to eight hours after it, and are not erased before that.

    With NODE, only that node rewrites its files, and keeps a value whose delete it has missed. A
    recent snapshot speeds up the next restart.
    """
    taken = attached(target).snapshot(wait, nodes=[node] if node else None)
    failed = sorted(name for name, one in taken.items() if "problem" in one)
    if as_json:
        render.show_result("snapshot/1", nodes=taken)
    else:
        for name, one in sorted(taken.items()):
            if name not in failed:
                written = f"{one['records']:,} records, {render.size(one['bytes'])}"
                render.show(f"{name}: {written}, in {one['seconds']:.1f} s")
    if failed:
        problems = {name: [f"{name}: {taken[name]['problem']}"] for name in failed}
        reasons = "; ".join([*grouped_advice(problems), "deleted values may still be on the disks"])
        raise CommandError(Exit.FAILED if len(failed) == len(taken) else Exit.DEGRADED, reasons)
