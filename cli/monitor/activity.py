"""The `activity` command, which shows the busiest keys and clients, and the slow calls."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from .. import render
from ..connect import connected
from ..keys.list_keys import printable
from ..options import JSON, Target, option

if TYPE_CHECKING:
    from dynamo_ray.client.diagnosis.activity import Activity, SlowCall

SHOWN_ROWS = 10
RATES = "READS/S", "WRITES/S"


async def activity(
    target: Target,
    for_s: float = option(
        "How long to sample.", "--for", default=3.0, metavar="SECONDS", min=0.1, max=60
    ),
    as_json: bool = JSON,
) -> None:
    """Show the busiest keys and clients, and the coordinators' slow calls of the last day.

    A call is slow from 20 ms on. The table has the latest and the slowest ones, and --json has all.
    """
    async with connected(target) as (client, _):
        found = await client.activity(for_s)
    if as_json:
        render.show_json(found.to_dict())
        return
    render.show(f"{found.operations_per_s:,.0f} operations a second", "bold")
    keys = [
        (printable(one.key), one.kind, *_rates(one.reads_per_s, one.writes_per_s), _who(one.client))
        for one in found.keys[:SHOWN_ROWS]
    ]
    clients = [
        (_who(one.client), *_rates(one.reads_per_s, one.writes_per_s))
        for one in found.clients[:SHOWN_ROWS]
    ]
    slow_heads = "SLOW CALL AT", "VIA", "TOOK", "CALLS", "WHAT", "WAITED FOR", "CLIENT"
    for heads, rows, right in (
        (("KEY", "KIND", *RATES, "BUSIEST CLIENT"), keys, (2, 3)),
        (("CLIENT", *RATES), clients, (1, 2)),
        (slow_heads, [*map(_slow_row, _shown_calls(found))], (2, 3)),
    ):
        if rows:
            render.show()
            render.show_table(heads, rows, right)
    for note in found.notes:
        render.show(note, "dim")


def _rates(*rates: float) -> list[str]:
    return [f"{one:,.0f}" if one >= 10 or not one else f"{one:.1f}" for one in rates]


def _who(client: object) -> str:
    return printable(str(client or "-").encode())


def _shown_calls(found: Activity) -> list[SlowCall]:
    latest, older = found.slow_calls[:SHOWN_ROWS], found.slow_calls[SHOWN_ROWS:]
    slowest = sorted(older, key=lambda one: -one.took_s)[:SHOWN_ROWS]
    return sorted(latest + slowest, key=lambda one: one.at)


def _slow_row(call: SlowCall) -> tuple[str, ...]:
    more = f" and {call.keys - 1:,} more" if call.keys > 1 else ""
    database = f" in {call.kind}" if call.kind.startswith("redis") else ""
    return (
        time.strftime("%m-%d %H:%M:%S", time.localtime(call.at)),
        call.coordinator,
        f"{1000 * call.took_s:,.0f} ms",
        f"{call.calls:,}",
        f"{call.operation} {printable(call.key)}{more}{database}",
        " ".join(call.waited_for) or "-",
        _who(call.client),
    )
