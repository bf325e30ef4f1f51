"""The `get`, `put` and `delete` commands. Their helpers for exact keys are in exact.py."""

from __future__ import annotations

import base64
import binascii
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

from .. import render
from ..connect import connected
from ..exits import CommandError, Exit, UsageError
from ..options import (
    EXACT,
    IF_ABSENT,
    IF_VERSION,
    QUORUM,
    TTL,
    Change,
    Key,
    Quorum,
    Target,
    W,
    argument,
    flag,
    key_bytes,
    option,
)
from . import exact as exactly
from . import prefixes, scans, shared
from .contents import read_value
from .scans import DEGRADED, found_as_json
from .trace import Output, tracing

NO_KEY = "missing KEY; specify a key, or --prefix TEXT for all keys that begin with TEXT"

ONE_KEY = argument("The key, as text.", metavar="KEY", empty=True)
CONTEXT = option(
    "The context printed by `get --json`. Only the values seen by that read are replaced.",
    metavar="BASE64",
)


@dataclass(frozen=True, slots=True)
class GetOptions:
    prefix: str | None = option(
        "Print all keys that begin with TEXT, with their values.", metavar="TEXT", empty=True
    )
    r: int | None = option(
        "Number of replicas that must answer the read. Defaults to the cluster's R.",
        "-r",
        "--read",
        metavar="R",
        min=1,
        rich_help_panel=QUORUM,
    )
    every: bool = flag("Print every concurrent value, as lines of JSON.", "--all")


@dataclass(frozen=True, slots=True)
class PutOptions:
    context: str | None = CONTEXT
    concurrent: bool = flag("Add the value as a sibling instead of replacing existing values.")
    force: bool = flag("Write even if the key holds a shared set, dict or flag.")
    ttl: float | None = TTL
    w: int | None = W
    exact: bool = EXACT
    if_absent: bool = IF_ABSENT
    if_version: int | None = IF_VERSION


@dataclass(frozen=True, slots=True)
class DeleteOptions:
    prefix: str | None = option(
        "Delete all keys that begin with TEXT, after showing how many there are.", metavar="TEXT"
    )
    context: str | None = CONTEXT
    force: bool = flag("Delete the key even if it holds a shared set, dict or flag.")
    w: int | None = W
    if_version: int | None = IF_VERSION


async def get(
    target: Target,
    quorum: Quorum,
    output: Output,
    reading: GetOptions,
    key: str | None = ONE_KEY,
    exact: bool = EXACT,
) -> None:
    """Print the value of KEY, byte for byte; in a terminal, as readable text.

    A shared set, dict or flag is printed as one line of JSON. If the key has several concurrent
    values, lists them on stderr and exits with code 6. With --prefix, prints one line per matching
    key: the key, a tab and the value.
    """
    others = {"--read": reading.r, "--all": reading.every, "--strict": quorum.strict}
    is_exact = exactly.check_kind(exact, {}, others)
    if reading.prefix:
        if key is not None or output.trace:
            wrong = "--trace" if key is None else "a KEY"
            raise UsageError(f"--prefix cannot be combined with {wrong}; omit one of them")
        await scans.get(reading, quorum, target, is_exact, output.as_json)
        return
    if key is None:
        raise UsageError(NO_KEY)
    with tracing(output.trace) as traces:
        async with connected(target) as (client, _):
            space: Any = client.with_options(trace=traces.callback)
            options = {"r": reading.r, "strict": quorum.strict}
            if is_exact:
                space, options = space.exact, {}
            found = await space.get(key_bytes(key), timeout_s=quorum.timeout, **options)
            elsewhere = ""
            if not found.found:
                elsewhere = await exactly.other_kind_advice(client, key, is_exact, quorum.timeout)
        if not is_exact and found.degraded:
            render.log(f"degraded: {DEGRADED}", "yellow")
        siblings = [] if is_exact else shared.shown_siblings(found)
        if problem := shared.problem_of(siblings):
            render.log(f"note: {problem}", "yellow")
        if output.as_json and is_exact:
            render.show_json(exactly.found_as_json(key_bytes(key), found) | traces.as_json())
        elif output.as_json:
            render.show_json(found_as_json(key_bytes(key), found, siblings) | traces.as_json())
        elif reading.every:
            for position, one in enumerate(siblings):
                render.show_json({"sibling": position, **one.as_json()}, pretty=False)
        if not found.found:
            raise CommandError(Exit.NOT_FOUND, f"key {render.quoted(key)} not found{elsewhere}")
        values = [found.value] if is_exact else shared.distinct_texts(siblings)
        if len(values) == 1 and not (output.as_json or reading.every):
            is_shared = bool(siblings and siblings[0].type_name)
            render.show_value(values[0] + b"\n" * is_shared)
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


async def put(
    key: Key,
    target: Target,
    quorum: Quorum,
    writing: PutOptions,
    output: Output,
    value: str | None = argument(
        "The value, as text. Use - to read it from stdin.", metavar="VALUE|-", empty=True
    ),
    file: Path | None = option("Read the value from this file.", "-f", "--file", metavar="FILE"),
) -> None:
    """Set KEY to VALUE, to the contents of a file (-f FILE), or to standard input (-).

    Without --context, the new value replaces all current values. A write to an exact key (--exact)
    can be conditional. If the condition fails, nothing changes and the exit code is 10.

    A key that holds a shared set, dict or flag is left unchanged (exit code 8), unless you add
    --force.
    """
    if (value is None) == (file is None):
        raise UsageError("specify exactly one of VALUE, - (standard input) or -f FILE")
    conditions = {"--if-absent": writing.if_absent, "--if-version": writing.if_version}
    options: dict[str, Any]
    others: dict[str, Any] = {"--context": writing.context, "--concurrent": writing.concurrent}
    others |= {"--write": writing.w, "--strict": quorum.strict, "--force": writing.force}
    is_exact = exactly.check_kind(writing.exact, conditions, others)
    if writing.if_absent and writing.if_version is not None:
        raise UsageError("--if-absent and --if-version are mutually exclusive; pass only one")
    if writing.concurrent and writing.context is not None:
        raise UsageError("--concurrent and --context are mutually exclusive; pass only one")
    if is_exact:
        options = {"if_absent": writing.if_absent, **_condition(writing.if_version)}
    else:
        seen = b"" if writing.concurrent else _context_bytes(writing.context)
        options = {"context": seen, "w": writing.w, "strict": quorum.strict}
    options |= {"ttl_s": writing.ttl, "timeout_s": quorum.timeout}
    with tracing(output.trace) as traces:
        async with connected(target) as (client, _):
            data = await read_value(value, file, client)
            if not (is_exact or writing.force):
                await shared.check_plain_write(client, key, data, quorum.timeout)
            space: Any = client.with_options(trace=traces.callback)
            with exactly.refusal_as_json(key, output.as_json):
                written = await (space.exact if is_exact else space).put(
                    key_bytes(key), data, **options
                )
        message = f"put {render.quoted(key)}: {render.size(len(data))}"
        message += f", version {written.version}" if is_exact else ""
        traces.report(message, key, _written_as_json(written, is_exact), output.as_json)


async def delete(
    target: Target,
    quorum: Quorum,
    output: Output,
    change: Change,
    deleting: DeleteOptions,
    key: str | None = ONE_KEY,
    exact: bool = EXACT,
) -> None:
    """Delete KEY. With --context, delete only the values seen by an earlier read.

    With --exact --if-version N, delete the key only if its version is N. With --prefix, count the
    keys that begin with TEXT, ask for confirmation, and delete them all.

    A single KEY that holds a shared set, dict or flag is left unchanged (exit code 8), unless you
    add --force.
    """
    options: dict[str, Any]
    context, w, if_version = deleting.context, deleting.w, deleting.if_version
    others = {"--context": context, "--write": w, "--strict": quorum.strict}
    others |= {"--force": deleting.force}
    is_exact = exactly.check_kind(exact, {"--if-version": if_version}, others)
    if deleting.prefix is not None:
        single_key = {"a KEY": key, "--context": context, "--if-version": if_version}
        single_key |= {"--force": deleting.force or None}
        wrong = [name for name, value in single_key.items() if value is not None]
        if wrong or output.trace:
            raise UsageError(
                f"--prefix cannot be combined with {(*wrong, '--trace')[0]}; omit one of them"
            )
        options = {"timeout_s": quorum.timeout}
        options |= {} if is_exact else {"w": w, "strict": quorum.strict}
        await prefixes.delete(deleting.prefix, target, change, options, is_exact, output.as_json)
        return
    if key is None:
        raise UsageError(NO_KEY)
    if change.yes or change.dry_run:
        raise UsageError("--yes and --dry-run need --prefix; omit them to delete a single key")
    if is_exact:
        options = _condition(if_version)
    else:
        options = {"context": _context_bytes(context), "w": w, "strict": quorum.strict}
    with tracing(output.trace) as traces:
        async with connected(target) as (client, _):
            is_shown, message = not output.as_json, ""
            if is_exact or deleting.force:
                was_there = is_shown and await exactly.has_value(
                    client, key, is_exact, quorum.timeout
                )
            else:
                was_there = await shared.check_plain_write(client, key, None, quorum.timeout)
            space: Any = client.with_options(trace=traces.callback)
            with exactly.refusal_as_json(key, output.as_json):
                written = await (space.exact if is_exact else space).delete(
                    key_bytes(key), timeout_s=quorum.timeout, **options
                )
            if is_shown:
                message = await exactly.deleted_text(
                    client, key, is_exact, quorum.timeout, was_there
                )
        traces.report(message, key, _written_as_json(written, is_exact), output.as_json)


def _condition(if_version: int | None) -> dict[str, Any]:
    return {} if if_version is None else {"if_version": if_version}


def _written_as_json(written: Any, exact: bool) -> dict[str, Any]:
    if exact:
        return {"version": written.version, "done": True}
    return {"context": base64.b64encode(written.context).decode()}


def _context_bytes(text: str | None) -> bytes | None:
    if text is None:
        return None
    try:
        context = base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        context = b""
    if not context:
        # An empty context means "replace nothing", which a typo must not trigger.
        raise UsageError("--context is not valid base64; copy it from the output of `get --json`")
    return context
