"""The `staleness` command, which measures how likely reads are to return outdated values."""

from __future__ import annotations

from typing import TYPE_CHECKING

from .. import render
from ..connect import connected
from ..options import JSON, Target, option

if TYPE_CHECKING:
    from dynamo_ray.client.tracing.staleness import Chance, Staleness

# The minimum number of probes for a reliable result.
MIN_SAMPLES = 100


async def staleness(
    target: Target,
    for_s: float = option(
        "How long to probe.", "--for", default=5.0, metavar="SECONDS", min=0.1, max=600
    ),
    as_json: bool = JSON,
) -> None:
    """Show the predicted and observed probability of a stale read, for each R and W.

    To measure it, the command writes, reads and finally deletes 32 test keys whose names begin with
    dynamo-ray:staleness.
    """
    async with connected(target) as (client, _):
        found = await client.staleness(for_s)
    if as_json:
        render.show_json(found.to_dict())
        return
    for line in _table(found):
        render.show(line)
    render.show(found.sentence)
    render.show(_counted(found))
    if found.probes < MIN_SAMPLES:
        render.log(
            "so few probes are not reliable; probe for longer, for example with `--for 60`",
            "yellow",
        )
    if found.left_out:
        message = f"{found.left_out} of {found.left_out + found.probes} probes met an owner"
        render.log(f"{message} that did not answer in time, and are left out", "yellow")


def _table(found: Staleness) -> list[str]:
    rows = found.table()
    pairs = list(dict.fromkeys((one.r, one.w) for one in rows))[:4]
    if not pairs:
        return []
    cells = {(one.age_ms, one.r, one.w): one for one in rows}
    heads = ["AGE", *(text for r, w in pairs for text in (f"R={r} W={w}", "SEEN"))]
    lines = [
        [f"{age:g} ms", *(text for r, w in pairs for text in _cell(cells[age, r, w]))]
        for age in dict.fromkeys(one.age_ms for one in rows)
    ]
    table = render.table(heads, lines, right=range(len(heads)))
    probes = f"{found.probes:,} probe{'s' * (found.probes != 1)}"
    title = f"Reads that miss a write acknowledged so long before they began ({probes}):"
    return [title, *table, ""]


def _cell(one: Chance) -> tuple[str, str]:
    seen = f"{one.missed} of {one.reads}" if one.reads else "-"
    return _share(one.predicted), seen


def _share(share: float) -> str:
    return "0" if not share else f"{share:.0%}" if share >= 0.095 else f"{100 * share:.2g}%"


def _counted(found: Staleness) -> str:
    if found.reads is None:
        return "No coordinator has answered the question of what reads have missed."
    since = f"Of {found.reads:,} reads since the coordinators began"
    missed = sum(found.missed.values())
    if not missed:
        return f"{since} none missed a write."
    ages = [int(age) if age.isdigit() else 0 for age in found.missed]
    most = "more than 10 s" if 0 in ages else f"at most {max(ages):,} ms"
    which = "which" if missed == 1 else "the oldest of which"
    return f"{since}, {missed:,} missed a write, {which} was {most} old."
