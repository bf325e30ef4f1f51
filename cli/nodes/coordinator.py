"""The `coordinator scale` command, which changes the number of coordinators."""

from .. import render
from ..attach import attached
from ..confirm import confirmed
from ..exits import UsageError
from ..options import JSON, Change, Target, required


def scale(
    target: Target,
    change: Change,
    size: str = required("N", "The desired number of coordinators, or `auto`."),
    as_json: bool = JSON,
) -> None:
    """Start or stop coordinators until there are N, without failing any request.

    Also replaces coordinators that are permanently lost. `auto` restores the default: 2, or one
    coordinator per storage node if the cluster spans several machines.
    """
    try:
        count = size if size == "auto" else int(size)
    except ValueError as error:
        raise UsageError(f"{size!r} is not a number of coordinators; give N, or `auto`") from error
    cluster = attached(target)
    name = cluster.name
    plan = cluster.scale_coordinators(count, dry_run=True)
    if plan.starts or plan.ends:
        parts = ("start", plan.starts), ("end", plan.ends)
        how = "; ".join(f"{verb} {', '.join(names)}" for verb, names in parts if names)
        if not confirmed(change, f"scale cluster {name} to {len(plan.wanted)} coordinators: {how}"):
            return
        with render.print_logs("dynamo_ray.pool"):
            plan = cluster.scale_coordinators(count)
    else:
        if not change.dry_run:
            cluster.scale_coordinators(count)  # records whether the number is fixed
        render.log(f"cluster {name} has {', '.join(plan.wanted)} already")
    if as_json:
        changes = {"started": plan.starts, "ended": plan.ends}
        render.show_result("coordinators/1", name=name, coordinators=plan.wanted, **changes)
