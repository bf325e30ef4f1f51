"""The `settings` command, which shows the settings or changes them."""

from functools import partial
from typing import Any

from .. import render
from ..attach import attached
from ..exits import CommandError, Exit
from ..options import JSON, Change, Target, argument, flag
from .restart import confirm_and_restart
from .setting_values import defaults, parse_settings, setting_names
from .upgrade import WAIT

VALUES = argument(
    "The new values, for example limits.value_bytes=8MB.",
    metavar="[NAME=VALUE]...",
    autocompletion=setting_names,
)


def settings(
    target: Target,
    change: Change,
    values: list[str] | None = VALUES,
    force: bool = flag("Also weaken a guarantee, or set node_memory below the present use."),
    wait: float = WAIT,
    as_json: bool = JSON,
) -> None:
    """Show or change the cluster's settings.

    A change restarts the members in turn, while the cluster keeps serving. The new settings
    are saved, and also apply after `stop` and `start`. The limits `repair_bytes` and
    `transfer_bytes` change without a restart, even while nodes are down, and so does
    `node_memory`. In an outage, so do the settings that errors advise to change.
    """
    from dynamo_ray.cluster.changing import reconfiguring

    given = parse_settings(values or (), node_memory="2GB")
    name = attached(target, changes=bool(given)).name
    if given:
        confirm_and_restart(
            name, partial(reconfiguring.change, name, given, force, wait_s=wait), change, as_json
        )
    else:
        _show(name, *reconfiguring.current(name), as_json)


def _show(name: str, values: dict[str, Any], outdated: list[str], as_json: bool) -> None:
    from dynamo_ray.core.setting_changes import FIXED, ONLY_UP

    if as_json:
        render.show_result("settings/1", name=name, settings=values, outdated=outdated)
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
