"""Implements `get --prefix`, which prints all keys with a given prefix and their values."""

from __future__ import annotations

import base64
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from .. import render
from ..connect import connected
from ..exits import CommandError, Exit
from ..options import Quorum, Target, key_bytes
from . import exact as exactly
from . import prefixes, shared

if TYPE_CHECKING:
    from dynamo_ray.client.results import Found

    from .commands import GetOptions

MIN_CELLS = 20
DEGRADED = "fewer owners than R answered; this is what they and stand-ins hold"


async def get(
    reading: GetOptions, quorum: Quorum, target: Target, exact: bool, as_json: bool
) -> None:
    prefix, every = reading.prefix or "", reading.every
    options = {} if exact else {"r": reading.r}
    is_empty, is_degraded, ambiguous = True, False, 0
    conflicts: list[bytes] = []
    unreadable: dict[bytes, str] = {}
    async with connected(target) as connection:
        client = connection.client.with_options(strict=quorum.strict)
        space: Any = client.exact if exact else client
        with suppress(BrokenPipeError):  # the reader has closed the pipe
            async for key, found in space.scan(
                key_bytes(prefix), timeout_s=quorum.timeout, **options
            ):
                is_empty = False
                siblings = [] if exact else shared.shown_siblings(found)
                values = [found.value] if exact else shared.distinct_texts(siblings)
                is_degraded |= not exact and found.degraded
                if problem := shared.problem_of(siblings):
                    unreadable[key] = problem
                is_conflict = shared.is_conflict(siblings) and not every
                if is_conflict:
                    conflicts.append(key)
                if as_json and exact:
                    render.show_json(exactly.found_as_json(key, found), pretty=False)
                elif as_json:
                    render.show_json(found_as_json(key, found, siblings), pretty=False)
                elif not is_conflict:
                    ambiguous += _show(key, values)
    if is_degraded:
        render.log(f"degraded: of some keys {DEGRADED}", "yellow")
    if ambiguous:
        message = f"note: values with several lines, or keys with a tab ({ambiguous:,})"
        render.log(f"{message}; --json keeps them apart", "yellow")
    if unreadable:
        key, problem = next(iter(unreadable.items()))
        render.log(
            f"note: {len(unreadable):,} shared value(s) are printed as stored, for example "
            f"{render.preview(key)!r}: {problem}",
            "yellow",
        )
    if is_empty:
        raise CommandError(Exit.NOT_FOUND, prefixes.no_keys_text(prefix, exact))
    if conflicts:
        raise CommandError(
            Exit.CONFLICT,
            f"{len(conflicts):,} key(s) have several concurrent values, for example "
            f"{render.preview(conflicts[0])!r}; use --all to print them",
        )


def _show(key: bytes, values: Sequence[bytes]) -> int:
    if sys.stdout.isatty():
        name = prefixes.printable(key)
        width = max(MIN_CELLS, shutil.get_terminal_size().columns - len(name) - 2)
        for value in values:
            render.show(f"{name}  {render.value_preview(value, width)}")
        return 0
    for value in values:
        sys.stdout.buffer.write(b"%b\t%b\n" % (key, value))
    return sum(b"\n" in key + value or b"\t" in key for value in values)


def found_as_json(key: bytes, found: Found, siblings: list[shared.Shown]) -> dict[str, Any]:
    return {
        **render.named("key", key),
        "found": found.found,
        "values": [one.as_json() for one in siblings],
        "context": base64.b64encode(found.context).decode(),
        "degraded": found.degraded,
    }
