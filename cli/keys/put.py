"""The `put` command, which takes its value from the command line, a file or standard input."""

from __future__ import annotations

import base64
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .. import render
from ..add_ons import redis_databases, shared
from ..connect import connected
from ..exits import CommandError, Exit, UsageError
from ..options import (
    EXACT,
    IF_ABSENT,
    IF_VERSION,
    KEY,
    TTL,
    Quorum,
    Target,
    W,
    argument,
    flag,
    key_bytes,
    option,
)
from ..streams import read_into
from . import exact as exactly
from .list_keys import key_space
from .trace import Output, Traces

if TYPE_CHECKING:
    from dynamo_ray.client.async_client import AsyncClient


CONTEXT = option(
    "The context printed by `get --json`. Only the values seen by that read are replaced.",
    metavar="BASE64",
)
STANDARD_INPUT = "-"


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


async def put(
    target: Target,
    quorum: Quorum,
    writing: PutOptions,
    output: Output,
    key: str = KEY,
    value: str | None = argument(
        "The value, as text. Use - to read it from stdin.", metavar="VALUE|-", empty=True
    ),
    file: Path | None = option("Read the value from this file.", "-f", "--file", metavar="FILE"),
) -> None:
    """Set KEY to VALUE, to the contents of a file (-f FILE), or to standard input (-).

    Without --context, the new value replaces all current values. An exact write (--exact)
    can be conditional. If the condition fails, nothing changes and the exit code is 10.

    Overwriting a shared set, dict or flag fails with exit code 8, unless you add --force.
    """
    if (value is None) == (file is None):
        raise UsageError("specify exactly one of VALUE, - (standard input) or -f FILE")
    conditions = {"--if-absent": writing.if_absent, "--if-version": writing.if_version}
    options: dict[str, Any]
    others: dict[str, Any] = {"--context": writing.context, "--concurrent": writing.concurrent}
    others |= {"--write": writing.w, "--strict": quorum.strict, "--force": writing.force}
    exactly.check_kind(writing.exact, conditions, others)
    redis_databases.check_key(key, writing.exact)
    if writing.if_absent and writing.if_version is not None:
        raise UsageError("--if-absent and --if-version are mutually exclusive; pass only one")
    if writing.concurrent and writing.context is not None:
        raise UsageError("--concurrent and --context are mutually exclusive; pass only one")
    if writing.exact:
        options = {"if_absent": writing.if_absent, **condition(writing.if_version)}
    else:
        seen = b"" if writing.concurrent else context_bytes(writing.context)
        options = {"context": seen, "w": writing.w, "strict": quorum.strict}
    options |= {"ttl_s": writing.ttl, "timeout_s": quorum.timeout}
    with Traces(output.trace) as traces:
        async with connected(target) as (client, _):
            data = await read_value(value, file, client)
            checked = shared.Checked()
            if not (writing.exact or writing.force):
                checked = await shared.check_plain_write(client, key, data, quorum.timeout)
            space = key_space(client.with_options(trace=traces.callback), writing.exact)
            async with exactly.explaining_refusal(client, key, quorum.timeout, output.as_json):
                written = await space.put(key_bytes(key), data, **options)
        message = f"put {render.quoted(key)}: {render.size(len(data))}"
        message += f", version {written.version}" if writing.exact else ""
        traces.report(message, key, written_as_json(written, writing.exact), output.as_json)
        if not writing.exact and written.degraded:
            warn_of_degraded()
        else:
            checked.warn()


def warn_of_degraded(what: str = "the write") -> None:
    text = f"fewer owners than W took {what}, so older values may return when the others are back"
    render.log(f"degraded: {text}", "yellow")


def condition(if_version: int | None) -> dict[str, Any]:
    return {} if if_version is None else {"if_version": if_version}


def written_as_json(written: Any, exact: bool) -> dict[str, Any]:
    if exact:
        return {"version": written.version, "done": True}
    return {"context": base64.b64encode(written.context).decode(), "degraded": written.degraded}


def context_bytes(text: str | None) -> bytes | None:
    if text is None:
        return None
    try:
        context = base64.b64decode(text, validate=True)
    except ValueError:
        context = b""
    if not context:
        # An empty context means "replace nothing", which a typo must not trigger.
        raise UsageError("--context is not valid base64; copy it from the output of `get --json`")
    return context


async def read_value(argument: str | None, file: Path | None, client: AsyncClient) -> bytes:
    """Return the value for `put`: the command-line `argument`, stdin (for "-"), or `file`.

    Raises CommandError if the value exceeds the cluster's size limit.
    """
    from dynamo_ray.client.bulk_write import in_daemon_thread
    from dynamo_ray.core.setting_changes import how_to_allow

    limit = client.session.settings.limits.value_bytes
    if argument is not None and argument != STANDARD_INPUT:
        # The argument may contain bytes that are not UTF-8; store them unchanged.
        value = argument.encode(errors="surrogateescape")
    else:
        # In a thread, because a pipe may block before its first byte, and Ctrl-C must still work.
        value = await in_daemon_thread(lambda: _first_bytes(file, limit + 1))
    if len(value) > limit:
        size = 0 if argument == STANDARD_INPUT else len(value)  # a pipe's size is unknown
        if file:
            size = (await in_daemon_thread(file.stat)).st_size
        raise CommandError(
            Exit.FAILED,
            f"the value exceeds the cluster's limit of {limit:,} bytes; "
            + how_to_allow("value_bytes", size),
        )
    return value


def _first_bytes(path: Path | None, count: int) -> bytes:
    # Keep stdin alive: closing it while this thread is blocked on it would hang Python's exit.
    stdin = sys.stdin
    try:
        if path is None:
            buffer, got = memoryview(bytearray(count)), 0
            while got < count and (more := read_into(stdin.buffer, buffer[got:])):
                got += more
            return bytes(buffer[:got])
        with path.open("rb") as file:
            return file.read(count)
    except OSError as error:
        name = path or "the standard input"
        raise UsageError(
            f"{name} cannot be read: {error.strerror or error}; pass the value as an argument, or "
            "in a readable file with -f"
        ) from error
