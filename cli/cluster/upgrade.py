"""The `upgrade` command: a rolling restart that changes a cluster's release or encryption."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

from .. import render
from ..attach import attached
from ..confirm import confirmed
from ..exits import explaining
from ..options import JSON, Change, Target, flag, option

if TYPE_CHECKING:
    from dynamo_ray.cluster.changing.upgrading import Upgrade

WAIT_S = 600.0
ROLLBACK_ADVICE = "the other members keep serving; to roll back, see docs/operating/upgrading.md"
# Two development builds can have the same version number and protocol.
REBUILT_ADVICE = "; to restart them with another build of this version, add --all"
OFF = "off"
WAIT = option(
    "How long to wait for each member to restart, and for the cluster to be healthy again.",
    default=WAIT_S,
    metavar="SECONDS",
    min=0.1,
    max=604_800,
)


def upgrade(
    target: Target,
    change: Change,
    wait: float = WAIT,
    everybody: bool = flag("Also restart members that already run this version.", "--all"),
    encrypt: str | None = option(
        "Change the encryption of all connections. Takes the same values as `start --encrypt`.",
        metavar="secret|ray|DIR|off",
    ),
    as_json: bool = JSON,
) -> None:
    """Upgrade the cluster to the installed release of dynamo-ray, by a rolling restart.

    Install the new release on all machines first. Each member is restarted in turn, so the cluster
    keeps serving during the upgrade.
    """
    from dynamo_ray.cluster.changing import upgrading

    name = attached(target).name
    plan = upgrading.plan(name, everybody, encrypt)
    as_wanted = f"run {plan.version}{_how(plan.encrypt)}"
    if not as_json:
        _show(plan)
    if not (plan.turns or plan.ends):
        hint = REBUILT_ADVICE if ".dev" in plan.version else ""
        render.log(f"all members of {name} {as_wanted} already{hint}")
    elif confirmed(change, _describe(name, plan)):
        again = f"run `dynamo-ray upgrade{_option(plan.encrypt)}` again to continue"
        both = "old and new releases" if plan.encrypt is None else "TLS and non-TLS members"
        advice = f"the cluster keeps serving with a mix of {both}; {again}"
        with explaining(advice, ROLLBACK_ADVICE), render.print_logs("dynamo_ray.upgrade"):
            upgrading.execute(name, wait, everybody, plan.encrypt)
        render.log(f"all members of {name} {as_wanted}")
    if as_json:
        render.show_result("upgrade/1", name=name, **asdict(plan))


def _how(encrypt: str | None) -> str:
    return "" if encrypt is None else f" with{_option(encrypt)}"


def _option(encrypt: str | None) -> str:
    return "" if encrypt is None else f" --encrypt {encrypt or OFF}"


def _show(plan: Upgrade) -> None:
    from dynamo_ray.core.membership.rolling import release_name

    heads = ["MEMBER", "STATE", "RUNS", "INSTALLED", "MACHINE"]
    rows = [
        [
            one.name,
            one.state,
            release_name(one.runs, one.level, (one.installed, one.installed_level)) or "-",
            release_name(one.installed, one.installed_level, (one.runs, one.level)) or "-",
            one.machine or "-",
        ]
        for one in plan.members
    ]
    if plan.encrypt is not None:
        heads.append("ENCRYPT")
        for row, one in zip(rows, plan.members, strict=True):
            row.append(one.encrypt or OFF)
    render.show_table(heads, rows, show=render.log)


def _describe(name: str, plan: Upgrade) -> str:
    lines = [f"! {risk}" for risk in plan.risks]
    lines += [f"! not now: {hindrance}" for hindrance in plan.hindrances]
    acts = [f"restart {', '.join(plan.turns)}"] if plan.turns else []
    acts += [f"end {one}, which stood in for a coordinator" for one in plan.ends]
    to = f"{plan.version}{_how(plan.encrypt)}"
    lines.append(f"upgrade cluster {name} to {to}: {'; '.join(acts)}")
    return "\n".join(lines)
