"""The `get` command, which prints the value of one key, or of all keys with a prefix."""

from __future__ import annotations

import base64
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NoReturn

from .. import render
from ..add_ons import shared
from ..connect import connected
from ..exits import CommandError, Exit, UsageError
from ..options import EXACT, NO_KEY, ONE_KEY, QUORUM, Quorum, Target, flag, key_bytes, option
from . import exact as exactly
from . import list_keys, other_kinds
from .object_text import MAGIC, contents_field, object_json
from .trace import Output, Traces

if TYPE_CHECKING:
    from dynamo_ray.client.results import ExactFound, Found

MIN_CELLS = 20
DEGRADED = "fewer owners than R answered; this is what they and stand-ins hold"


@dataclass(frozen=True, slots=True)
class GetOptions:
    prefix: str | None = option(
        "Print all keys that begin with TEXT, with their values.", metavar="TEXT", empty=True
    )
    r: int | None = option(
        "Number of owners that must answer the read. Defaults to the cluster's R.",
        "-r",
        "--read",
        metavar="R",
        min=1,
        rich_help_panel=QUORUM,
    )
    every: bool = flag("Print every concurrent value, as lines of JSON.", "--all")


async def get(
    target: Target,
    quorum: Quorum,
    output: Output,
    reading: GetOptions,
    key: str | None = ONE_KEY,
    exact: bool = EXACT,
) -> None:
    """Print the value of KEY, byte for byte; in a terminal, as readable text.

    A shared set, dict or flag is printed as one line of JSON. A value of the codec "objects" or of
    a class is JSON in a terminal, with --prefix, and under `contents` with --json. If the key has
    several concurrent values, lists them on stderr and exits with code 6. With --prefix, prints one
    line per matching key: the key, a tab and the value.
    """
    others = {"--read": reading.r, "--all": reading.every, "--strict": quorum.strict}
    exactly.check_kind(exact, {}, others)
    if reading.prefix:
        if key is not None or output.trace:
            wrong = "--trace" if key is None else "a KEY"
            raise UsageError(f"--prefix cannot be combined with {wrong}; omit one of them")
        await _get_prefix(reading, quorum, target, exact, output.as_json)
        return
    if key is None:
        raise UsageError(NO_KEY)
    with Traces(output.trace) as traces:
        async with connected(target) as (client, _):
            space = list_keys.key_space(client.with_options(trace=traces.callback), exact)
            options = {} if exact else {"r": reading.r, "strict": quorum.strict}
            found = await space.get(key_bytes(key), timeout_s=quorum.timeout, **options)
            elsewhere = ""
            if not found.found:
                elsewhere = await other_kinds.of_key(client, key, exact, quorum.timeout)
        if not exact and found.degraded:
            render.log(f"degraded: {DEGRADED}", "yellow")
        siblings = [] if exact else shared.shown_siblings(found)
        if problem := shared.problem_of(siblings):
            render.log(f"note: {problem}", "yellow")
        if output.as_json and exact:
            render.show_json(_exact_as_json(key_bytes(key), found) | traces.as_json())
        elif output.as_json:
            render.show_json(found_as_json(key_bytes(key), found, siblings) | traces.as_json())
        elif reading.every:
            for position, one in enumerate(siblings):
                render.show_json({"sibling": position, **_as_json(one)}, pretty=False)
        if not found.found:
            raise CommandError(Exit.NOT_FOUND, f"key {render.quoted(key)} not found{elsewhere}")
        values = [found.value] if exact else shared.distinct_texts(siblings)
        if len(values) == 1 and not (output.as_json or reading.every):
            is_shared = bool(siblings and siblings[0].type_name)
            render.show_value(values[0] + b"\n" * is_shared)
            if values[0].startswith(MAGIC) and not sys.stdout.isatty():
                render.log("note: these are the bytes of an object; --json shows it as JSON", "dim")
        elif len(values) > 1 and not reading.every:
            _list_values(key, siblings)


def _list_values(key: str, siblings: list[shared.Shown]) -> NoReturn:
    distinct = {one.sibling.value: one for one in siblings}
    for position, (value, one) in enumerate(distinct.items()):
        label = f"shared {one.type_name} " if one.type_name else ""
        text = label + render.value_preview(one.text)
        render.log(f"  {position}  {render.size(len(value)):>9}  {text}")
    message = f"{render.quoted(key)} has {len(distinct)} concurrent values; print them with --all"
    if shared.is_conflict(siblings):
        force = " --force" if any(one.is_shared for one in siblings) else ""
        message += f", or replace them with `put{force} --context`, using the context from"
        message += " `get --json`"
    raise CommandError(Exit.CONFLICT, message)


async def _get_prefix(
    reading: GetOptions, quorum: Quorum, target: Target, exact: bool, as_json: bool
) -> None:
    prefix, every = reading.prefix or "", reading.every
    options = {"timeout_s": quorum.timeout} | ({} if exact else {"r": reading.r})
    is_empty, is_degraded = True, False
    conflicts: list[bytes] = []
    left_out: list[bytes] = []
    unreadable: dict[bytes, str] = {}
    async with connected(target) as connection:
        space = list_keys.key_space(connection.client.with_options(strict=quorum.strict), exact)
        with suppress(BrokenPipeError):  # the reader has closed the pipe
            async for key, found in space.scan(key_bytes(prefix), **options):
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
                    render.show_json(_exact_as_json(key, found), pretty=False)
                elif as_json:
                    render.show_json(found_as_json(key, found, siblings), pretty=False)
                elif not is_conflict and not _show(key, values):
                    left_out.append(key)
        others = await other_kinds.of_prefix(connection.client, prefix, exact) if is_empty else ""
    if is_degraded:
        render.log(f"degraded: of some keys {DEGRADED}", "yellow")
    if unreadable:
        key, problem = next(iter(unreadable.items()))
        render.log(
            f"note: {len(unreadable):,} shared value(s) are printed as stored, for example "
            f"{render.preview(key)!r}: {problem}",
            "yellow",
        )
    if is_empty:
        raise CommandError(Exit.NOT_FOUND, list_keys.no_keys_text(prefix, exact, others))
    if conflicts:
        raise CommandError(
            Exit.CONFLICT,
            f"{len(conflicts):,} key(s) have several concurrent values, for example "
            f"{render.preview(conflicts[0])!r}; use --all to print them",
        )
    list_keys.check_none_left_out(
        left_out, "a tab or line break, or with a value of several lines,"
    )


def _show(key: bytes, values: Sequence[bytes]) -> bool:
    """Print a line for each value. Return False instead if a line could pass for another key's."""
    if sys.stdout.isatty():
        name = list_keys.printable(key)
        width = max(MIN_CELLS, shutil.get_terminal_size().columns - len(name) - 2)
        for value in values:
            render.show(f"{name}  {render.value_preview(value, width)}")
        return True
    values = [object_json(value).encode() or value for value in values]
    if b"\t" in key or list_keys.BREAKS_LINE.search(key):
        return False
    if any(map(_has_several_lines, values)):
        return False
    for value in values:
        sys.stdout.buffer.write(b"%b\t%b\n" % (key, value))
    return True


def _has_several_lines(value: bytes) -> bool:
    line = value[:-1].removesuffix(b"\r") if value.endswith(b"\n") else value
    if b"\n" in line or b"\r" in line:
        return True
    # The rarer line breaks count only in text, because many binary values have their bytes.
    with suppress(UnicodeDecodeError):
        return bool(list_keys.BREAKS_LINE.search(line)) and "\0" not in line.decode()
    return False


def _as_json(shown: shared.Shown) -> dict[str, Any]:
    return contents_field(shown.sibling.value) | shown.as_json()


def _exact_as_json(key: bytes, found: ExactFound) -> dict[str, Any]:
    return exactly.found_as_json(key, found) | contents_field(found.value)


def found_as_json(key: bytes, found: Found, siblings: list[shared.Shown]) -> dict[str, Any]:
    return {
        **render.named("key", key),
        "found": found.found,
        "values": [*map(_as_json, siblings)],
        "context": base64.b64encode(found.context).decode(),
        "degraded": found.degraded,
    }
