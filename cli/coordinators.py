"""The `coordinator scale` command, which changes the number of coordinators."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from . import render
from .cluster import attached
from .confirm import confirmed
from .options import JSON, Change, Target

if TYPE_CHECKING:
    from dynamo_ray.core.membership.pool import Scaling


def scale(
    count: Annotated[int, typer.Argument(metavar="N", help="The desired number of coordinators.")],
    target: Target,
    change: Change,
    as_json: bool = JSON,
) -> None:
    """Start or stop coordinators until there are N, without failing any request.

    Also replaces coordinators that are permanently lost.
    """
    cluster = attached(target)
    name = cluster.name
    plan = cluster.scale_coordinators(count, dry_run=True)
    if plan.starts or plan.ends:
        if not confirmed(
            change, f"scale cluster {name} to {count} coordinators: {_describe(plan)}"
        ):
            return
        with render.print_logs("dynamo_ray.pool"):
            plan = cluster.scale_coordinators(count)
    else:
        render.log(f"cluster {name} has {_named(plan.wanted)} already")
    if as_json:
        render.show_json(
            {
                "schema": "dynamo_ray.coordinators/1",
                "name": name,
                "coordinators": list(plan.wanted),
                "started": list(plan.starts),
                "ended": list(plan.ends),
            }
        )


def _describe(plan: Scaling) -> str:
    parts = ("start", plan.starts), ("end", plan.ends)
    return "; ".join(f"{verb} {_named(names)}" for verb, names in parts if names)


def _named(names: tuple[str, ...]) -> str:
    return ", ".join(names)
