"""Reads the value for `put` from the command line, a file, or standard input."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

from ..exits import CommandError, Exit, UsageError

if TYPE_CHECKING:
    from dynamo_ray.client.async_client import AsyncClient

STANDARD_INPUT = "-"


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
            return stdin.buffer.read(count)
        with path.open("rb") as file:
            return file.read(count)
    except OSError as error:
        name = path or "the standard input"
        raise UsageError(
            f"{name} cannot be read: {error.strerror or error}; pass the value as an argument, or "
            "in a readable file with -f"
        ) from error
