"""The `keys` and `delete --prefix` commands, which list or delete the keys with a given prefix."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from .. import render
from ..confirm import confirmed
from ..connect import Connection, connected
from ..exits import CommandError, Exit
from ..options import (
    EXACT,
    JSON,
    QUORUM,
    TIMEOUT,
    Change,
    Target,
    argument,
    flag,
    key_bytes,
    option,
)

if TYPE_CHECKING:
    from dynamo_ray.errors import DynamoError

BATCH_KEYS = 1000
SHOWN = 2
PATTERN = "*"  # the wildcard of other stores, as in `keys 'cart:*'`


async def keys(
    target: Target,
    prefix: str = argument(
        "List the keys that begin with PREFIX; by default all.",
        default="",
        metavar="PREFIX",
        empty=True,
    ),
    after: str | None = option("Begin with the first key after KEY.", metavar="KEY", empty=True),
    limit: int | None = option("Print at most N keys.", metavar="N", min=1),
    partial: bool = flag(
        "Return partial results if too few nodes answer (exit code 9).", rich_help_panel=QUORUM
    ),
    timeout: float | None = TIMEOUT,
    exact: bool = EXACT,
    as_json: bool = JSON,
) -> None:
    """List the keys that begin with PREFIX, one per line, sorted bytewise.

    The time taken depends on the number of matching keys, not on the total number of keys. With
    --json, each line is a JSON object.
    """
    options: dict[str, Any] = {"limit": limit, "partial": partial, "timeout_s": timeout}
    async with connected(target) as connection:
        found = _space(connection, exact).keys(
            key_bytes(prefix), after=key_bytes(after) if after else None, **options
        )
        is_empty = True
        with suppress(BrokenPipeError):  # the reader has closed the pipe
            async for key in found:
                is_empty = False
                if as_json:
                    render.show_json(render.named("key", key), pretty=False)
                else:
                    _show(key)
    if is_empty and (sys.stderr.isatty() or PATTERN in prefix):
        render.log(no_keys_text(prefix, exact))
    if found.degraded:
        raise CommandError(
            Exit.DEGRADED,
            "too few nodes answered, so some keys may be missing from the list; "
            "check `dynamo-ray status`",
        )


def _space(connection: Connection, exact: bool) -> Any:
    return connection.client.exact if exact else connection.client


def _show(key: bytes) -> None:
    if not sys.stdout.isatty():
        sys.stdout.buffer.write(key + b"\n")
        return
    render.show(printable(key))


def printable(key: bytes) -> str:
    text = key.decode(errors="backslashreplace")
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


def no_keys_text(prefix: str, exact: bool) -> str:
    why = f"; a prefix is not a pattern: leave out the {PATTERN}" if PATTERN in prefix else ""
    return f"there are no {_named(prefix, exact)}{why}"


async def delete(
    prefix: str, target: Target, change: Change, options: dict[str, Any], exact: bool, as_json: bool
) -> None:
    """List the keys that start with `prefix`, ask for confirmation, and delete the listed keys.

    `options` are passed to the client's `delete_many`. Raises CommandError if some deletes fail.
    """
    async with connected(target) as connection:
        listing = _space(connection, exact).keys(key_bytes(prefix), timeout_s=options["timeout_s"])
        found = await _collect(listing)
    if found and not confirmed(
        change, f"delete {_named(prefix, exact, len(found))}: {_sample(found)}"
    ):
        return
    failures: dict[bytes, DynamoError] = {}
    if found:
        # Reconnect, because the user may have taken a long time to confirm.
        async with connected(target) as connection:
            failures = await _delete(_space(connection, exact), found, options)
    deleted = len(found) - len(failures)
    if as_json:
        fields = {**render.named("prefix", key_bytes(prefix)), "deleted": deleted}
        render.show_json({"schema": "dynamo_ray.delete/1", **fields, "failed": len(failures)})
    else:
        done = f"deleted {_named(prefix, exact, deleted)}"
        render.log(done if found else no_keys_text(prefix, exact))
    if failures:
        key, error = next(iter(failures.items()))
        named = render.quoted(key.decode(errors="surrogateescape"))
        raise CommandError(
            Exit.FAILED,
            f"{len(failures):,} keys were not deleted (for example {named}: {error}); "
            "run the same command again to retry",
        )


async def _collect(listing: Any) -> list[bytes]:
    found: list[bytes] = []
    with render.Progress("looking", 0) as progress:
        async for key in listing:
            found.append(key)
            if len(found) % BATCH_KEYS == 0:
                progress.at(0, f"{len(found):,} keys")
    return found


def _named(prefix: str, exact: bool, count: int | None = None) -> str:
    kind, one = "exact " if exact else "", count == 1
    number = "" if count is None else f"{count:,} "
    return f"{number}{kind}key{'' if one else 's'} that begin{'s' if one else ''} with " + (
        render.quoted(prefix)
    )


def _sample(found: Sequence[bytes]) -> str:
    ends = [*found[:SHOWN], *found[SHOWN:][-1:]]
    some = [render.preview(key, 20) for key in ends]
    return ", ".join(some) if len(found) <= SHOWN + 1 else f"{', '.join(some[:-1])}, … {some[-1]}"


async def _delete(
    space: Any, found: Sequence[bytes], options: dict[str, Any]
) -> dict[bytes, DynamoError]:
    from dynamo_ray.errors import BatchError

    failures: dict[bytes, DynamoError] = {}
    with render.Progress("deleting", len(found)) as progress:
        for at in range(0, len(found), BATCH_KEYS):
            try:
                await space.delete_many(found[at : at + BATCH_KEYS], **options)
            except BatchError as error:
                failures |= error.failures
            except asyncio.CancelledError:
                raise CommandError(
                    Exit.INTERRUPTED,
                    f"the deletion was interrupted after {at:,} of {len(found):,} keys; "
                    "run the same command again to delete the rest",
                ) from None
            progress.at(at, f"{at:,} keys")
    return failures
