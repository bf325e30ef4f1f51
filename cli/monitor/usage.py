"""The `usage` command, which shows what takes the memory."""

from __future__ import annotations

from typing import TYPE_CHECKING

from .. import render
from ..connect import connected
from ..keys.list_keys import printable
from ..options import JSON, Target, argument, key_bytes, option

if TYPE_CHECKING:
    from dynamo_ray.client.diagnosis.usage import Usage

SHOWN_PREFIXES = 20


async def usage(
    target: Target,
    prefix: str = argument(
        "Count the keys that begin with PREFIX; by default all.",
        default="",
        metavar="PREFIX",
        empty=True,
    ),
    timeout: float = option(
        "Estimate the rest after this time.", default=4.0, metavar="SECONDS", min=0.001, max=3599
    ),
    as_json: bool = JSON,
) -> None:
    """Show keys and bytes by prefix, the largest keys, and those with most siblings.

    It covers ordinary keys, exact keys and Redis databases. Bytes are those of one copy. To look
    deeper, repeat the command with a prefix from its table.
    """
    async with connected(target) as (client, _):
        found = await client.usage(key_bytes(prefix), timeout_s=timeout)
    if as_json:
        render.show_json(found.to_dict())
        return
    render.show_table(("PREFIX", "KIND", "KEYS", "BYTES", "NO LIFETIME"), _rows(found), (2, 3, 4))
    for head, keys, shown in (
        ("BYTES", found.largest, render.size),
        ("SIBLINGS", found.most_siblings, str),
    ):
        if rows := [(printable(one.key), one.kind, shown(one.amount)) for one in keys]:
            render.show()
            render.show_table(("KEY", "KIND", head), rows, (2,))
    for note in found.notes:
        render.warn(note)


def _rows(found: Usage) -> list[tuple[str, ...]]:
    shown = found.prefixes[:SHOWN_PREFIXES]
    sums = [(one.keys, one.bytes, one.bytes_without_lifetime) for one in shown]
    names = [(printable(one.prefix) or "(no prefix)", one.kind) for one in shown]
    rows = [(*name, *_cells(*its)) for name, its in zip(names, sums, strict=True)]
    total = found.keys, found.bytes, found.bytes_without_lifetime
    if len(shown) < len(found.prefixes):
        rest = (whole - sum(parts) for whole, *parts in zip(total, *sums, strict=True))
        rows.append(("(other prefixes)", "", *_cells(*rest)))
    rows.append(("(total)", "", *_cells(*total)))
    if found.dead_keys:
        rows.append(("(deleted or expired)", "", *_cells(found.dead_keys, found.dead_bytes)))
    return rows


def _cells(keys: int, size: int, lasting: int | None = None) -> tuple[str, ...]:
    share = f"{100 * lasting / size:.0f} %" if size and lasting is not None else "-"
    return f"{keys:,}", render.size(size), share
