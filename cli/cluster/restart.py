"""The `restart` command, which restarts members in turn."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING

from .. import render
from ..attach import attached
from ..confirm import confirmed
from ..exits import explaining
from ..options import JSON, Change, Target, argument
from .upgrade import WAIT

if TYPE_CHECKING:
    from dynamo_ray.cluster.changing.reconfiguring import Restart

MEMBERS = argument("The members, for example n2 c1. By default, all.", metavar="MEMBER")


def restart(
    target: Target,
    change: Change,
    members: list[str] | None = MEMBERS,
    wait: float = WAIT,
    as_json: bool = JSON,
) -> None:
    """Restart members in turn.

    The cluster keeps serving. Each restart waits until the cluster is healthy.
    """
    from dynamo_ray.cluster.changing import reconfiguring

    name = attached(target).name
    confirm_and_restart(
        name, partial(reconfiguring.restart, name, members or None, wait_s=wait), change, as_json
    )


def confirm_and_restart(
    name: str, run: Callable[..., Restart], change: Change, as_json: bool
) -> None:
    plan = run(dry_run=True)
    must_ask = bool(plan.members or (plan.risks and plan.changes))
    if plan.changes and not must_ask:
        render.log(_describe(name, plan))
    elif not must_ask:
        render.log(f"cluster {name} has these settings already")
    # An interrupted change may have left something to clean up, even if no member restarts.
    if confirmed(change, _describe(name, plan)) if must_ask else not change.dry_run:
        advice = "the cluster keeps serving; run the same command again to finish"
        with explaining(advice), render.print_logs("dynamo_ray.upgrade"):
            plan = run(dry_run=False)
        if plan.changes and plan.members:
            render.log(f"all members of {name} have the new settings")
        elif plan.changes:
            render.log(f"the nodes of {name} apply this within a second, or when they return")
    if as_json:
        render.show_result("restart/1", name=name, **asdict(plan))


def _describe(name: str, plan: Restart) -> str:
    from dynamo_ray.core.setting_changes import ONLY_UP

    lines = [
        f"{setting}: {old} -> {new}{' (cannot be lowered again)' * (setting in ONLY_UP)}"
        for setting, (old, new) in plan.changes.items()
    ]
    lines += [f"! {risk}" for risk in plan.risks]
    if not plan.members:
        return "\n".join(lines)
    rounds = f", in {plan.rounds} rounds" if plan.rounds > 1 else ""
    return "\n".join([*lines, f"restart {', '.join(plan.members)} of cluster {name}{rounds}"])
