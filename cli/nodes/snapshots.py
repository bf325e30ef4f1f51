"""The `node snapshot` command. The other `node` commands are in changes.py and cluster.py."""

from __future__ import annotations

from .. import render
from ..cluster.lifecycle import attached
from ..exits import CommandError, Exit
from ..options import JSON, Target, argument, option

TIMEOUT_S = 600.0


def snapshot(
    target: Target,
    node: str | None = argument("The node's name; all by default.", metavar="NODE", empty=True),
    wait: float = option(
        "How long to wait.", default=TIMEOUT_S, metavar="SECONDS", min=0.1, max=86_400
    ),
    as_json: bool = JSON,
) -> None:
    """Take a snapshot on one storage node, or on all of them, and wait until it is written.

    Nodes also take snapshots automatically. A recent snapshot speeds up the next restart.
    """
    taken = attached(target).snapshot(wait, nodes=[node] if node else None)
    failed = sorted(name for name, one in taken.items() if "problem" in one)
    if as_json:
        render.show_json({"schema": "dynamo_ray.snapshot/1", "nodes": taken})
    else:
        for name, one in sorted(taken.items()):
            if name not in failed:
                written = f"{one['records']:,} records, {render.size(one['bytes'])}"
                render.show(f"{name}: {written}, in {one['seconds']:.1f} s")
    if failed:
        reasons = "; ".join(f"{name}: {taken[name]['problem']}" for name in failed)
        raise CommandError(Exit.FAILED if len(failed) == len(taken) else Exit.DEGRADED, reasons)
