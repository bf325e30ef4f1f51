"""The `repair` commands: anti-entropy, and recovery of linearizable keys after data loss."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from .. import render
from ..attach import internals_of, managed
from ..confirm import confirmed
from ..connect import ClusterAccess, connected
from ..exits import CommandError, Exit, UsageError
from ..options import JSON, NAME, Change, Target, option

if TYPE_CHECKING:
    from dynamo_ray.admin.repair import RepairResult
    from dynamo_ray.admin.status import NodeStatus


PARTITION = option(
    "Process only this partition. Use `dynamo-ray where KEY` to find it.", metavar="N", min=0
)


async def run(target: Target, partition: int | None = PARTITION, as_json: bool = JSON) -> None:
    """Run anti-entropy repair on all nodes now, and wait until it has finished.

    Exits with code 9 if some copies could not be compared.
    """
    from dynamo_ray.admin.repair import repair

    def moved(left: int, total: int, keys: int) -> None:
        done = 1 - left / total if total else 1.0
        bar.at(done, f"{total - left:,} of {total:,} comparisons, {keys:,} keys exchanged")

    async with connected(target, members_only=True) as connection:
        check_partition(connection, partition)
        session, credentials = connection.client.session, connection.credentials
        with render.Progress("comparing", 1.0) as bar:
            done = await repair(session, credentials, partition, moved)
    if as_json:
        render.show_result("repair/1", **done.to_dict())
    else:
        _show_repaired(done)
    if not done.is_whole:
        raise SystemExit(Exit.DEGRADED)


def _show_repaired(done: RepairResult) -> None:
    heads = ("NODE", "COMPARISONS", "IN", "OUT", "BYTES")
    rows = []
    for node in done.nodes:
        counts = (f"{count:,}" for count in (node.comparisons, node.keys_received, node.keys_sent))
        rows.append((node.name, *counts, render.size(node.bytes)))
    render.show_table(heads, rows, right=(1, 2, 3, 4))
    for node in done.nodes:
        if node.silent:
            render.warn(f"{node.name} stopped answering before the repair ended")
        if node.failed:
            render.warn(f"{node.failed:,} comparisons of {node.name} failed; run it again")
        if node.left_out:
            render.warn(
                f"{node.name} could not reach {' '.join(node.left_out)}"
                "; their copies are compared when they are back"
            )


async def accept_loss(
    target: Target, change: Change, name: str | None = NAME, as_json: bool = JSON
) -> None:
    """Make exact keys available again after most of their owners lost their data.

    Requests for such keys fail until you run this command. Afterwards, each key has the latest
    value that any of its owners still holds, so acknowledged writes may be lost. All nodes must be
    up, and the Ray cluster must be reachable.
    """
    from dynamo_ray.admin.votes import accept_losses, losses

    name = managed(target, name).name
    inside = await asyncio.to_thread(internals_of, name)
    found = await losses(inside)
    if found.away:
        nodes = " ".join(found.away)
        raise CommandError(
            Exit.REFUSED,
            f"cannot reach {nodes}, which may hold values that no other node has; restart or "
            "replace the unreachable nodes first (nothing was changed)",
        )
    if found.lacking:
        nodes = ", ".join(f"{node} ({count})" for node, count in found.lacking.items())
        plan = (
            "accept the loss of votes on exact keys at these nodes (with the number of "
            f"partitions): {nodes}"
        )
        if not confirmed(change, plan):
            return
        found = await accept_losses(inside)
    if as_json:
        render.show_result("losses/1", **found.to_dict())
    elif found.lacking:
        render.warn(f"{' '.join(found.lacking)} still lack votes; run it again")
    else:
        render.show("every owner votes on exact keys")
    if found.lacking:
        raise SystemExit(Exit.DEGRADED)


async def status(target: Target, as_json: bool = JSON) -> None:
    """Show the progress of anti-entropy on each node."""
    async with connected(target, members_only=True) as connection:
        status = await connection.status()
    if as_json:
        nodes = [{"name": one.name, "state": one.state, **one.repair} for one in status.nodes]
        render.show_result("repair_status/1", nodes=nodes)
        return
    heads = ("NODE", "STATE", "ROUND", "RUNNING", "ASKED FOR", "COMPARISONS", "RECEIVED", "SENT")
    rows = [_status_row(one) for one in status.nodes]
    render.show_table((*heads, "BYTES"), rows, right=range(2, 9), spare=(3, 4, 5))


def _status_row(node: NodeStatus) -> tuple[str, ...]:
    stats = node.repair
    if not stats:
        return (node.name, node.state, *["-"] * 7)
    round_s = stats["round_s"]
    return (
        node.name,
        node.state,
        "-" if round_s is None else f"{round_s:,.0f} s",
        "-" if stats["running"] is None else f"p{stats['running']}",
        *(f"{stats[name]:,}" for name in ("demanded", "comparisons", "keys_received", "keys_sent")),
        render.size(stats["bytes"]),
    )


def check_partition(connection: ClusterAccess, partition: int | None) -> None:
    q = connection.client.session.config.settings.partitions
    if partition is not None and partition >= q:
        raise UsageError(f"--partition must be between 0 and {q - 1}, not {partition}")
