"""The `settings` and `restart` commands, which restart members one at a time."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Any

from .. import render
from ..confirm import confirmed
from ..exits import CommandError, Exit
from ..options import JSON, Change, Target, argument, flag
from .lifecycle import attached
from .setting_values import defaults, parse_settings, setting_names
from .upgrade import WAIT

if TYPE_CHECKING:
    from dynamo_ray.cluster.reconfiguring import Restart

VALUES = argument(
    "The new values, for example limits.value_bytes=8MB.",
    metavar="[NAME=VALUE]...",
    autocompletion=setting_names,
)
MEMBERS = argument("The members, for example n2 c1. By default, all.", metavar="MEMBER")


def settings(
    target: Target,
    change: Change,
    values: list[str] | None = VALUES,
    force: bool = flag("Also make a change that weakens a guarantee."),
    wait: float = WAIT,
    as_json: bool = JSON,
) -> None:
    """Show or change the cluster's settings.

    A change restarts the members one at a time while the cluster serves. Later starts keep it.
    """
    from dynamo_ray.cluster import reconfiguring

    given = parse_settings(values or ())
    name = attached(target).name
    if given:
        _roll(name, partial(reconfiguring.change, name, given, force, wait_s=wait), change, as_json)
    else:
        _show(name, *reconfiguring.current(name), as_json)


def restart(
    target: Target,
    change: Change,
    members: list[str] | None = MEMBERS,
    wait: float = WAIT,
    as_json: bool = JSON,
) -> None:
    """Restart members, one at a time.

    The cluster keeps serving. Each restart waits until the cluster is healthy.
    """
    from dynamo_ray.cluster import reconfiguring

    name = attached(target).name
    _roll(name, partial(reconfiguring.restart, name, members or None, wait_s=wait), change, as_json)


def _roll(name: str, run: Callable[..., Restart], change: Change, as_json: bool) -> None:
    plan = run(dry_run=True)
    if not plan.members:
        render.log(f"cluster {name} has these settings already")
    # An interrupted change may have left something to clean up, even if no member restarts.
    if confirmed(change, _describe(name, plan)) if plan.members else not change.dry_run:
        try:
            with render.print_logs("dynamo_ray.upgrade"):
                plan = run(dry_run=False)
        except KeyboardInterrupt as error:
            message = "interrupted; the cluster keeps serving; run the same command again to finish"
            raise CommandError(Exit.INTERRUPTED, message) from error
        except TimeoutError as error:
            raise CommandError(Exit.DEGRADED, str(error)) from error
        if plan.changes:
            render.log(f"all members of {name} have the new settings")
    if as_json:
        render.show_json({"schema": "dynamo_ray.restart/1", "name": name, **asdict(plan)})


def _describe(name: str, plan: Restart) -> str:
    from dynamo_ray.core.setting_changes import ONLY_UP

    lines = [
        f"{setting}: {old} -> {new}{' (cannot be lowered again)' * (setting in ONLY_UP)}"
        for setting, (old, new) in plan.changes.items()
    ]
    lines += [f"! {risk}" for risk in plan.risks]
    rounds = f", in {plan.rounds} rounds" if plan.rounds > 1 else ""
    return "\n".join([*lines, f"restart {', '.join(plan.members)} of cluster {name}{rounds}"])


def _show(name: str, values: dict[str, Any], outdated: list[str], as_json: bool) -> None:
    from dynamo_ray.core.setting_changes import FIXED, ONLY_UP

    if as_json:
        shown = {"name": name, "settings": values, "outdated": outdated}
        render.show_json({"schema": "dynamo_ray.settings/1", **shown})
    else:
        can, usual = dict.fromkeys(FIXED, "no") | dict.fromkeys(ONLY_UP, "only up"), defaults()
        rows = [[one, str(values[one]), str(usual[one]), can.get(one, "yes")] for one in values]
        render.show_table(["SETTING", "VALUE", "DEFAULT", "CAN CHANGE"], rows)
    if outdated:
        raise CommandError(
            Exit.DEGRADED,
            f"the last change has not reached {', '.join(outdated)}; if it was interrupted, run it"
            " again",
        )
