"""The `keys` command, which lists the keys with a given prefix."""

import re
import sys
from contextlib import suppress
from typing import Any

from .. import render
from ..add_ons import redis_databases
from ..connect import connected
from ..exits import CommandError, Exit
from ..options import EXACT, JSON, QUORUM, TIMEOUT, Target, argument, flag, key_bytes, option
from . import other_kinds

PATTERN = "*"  # the wildcard of other stores, as in `keys 'cart:*'`
# What ends a line for some reader, such as Python's `splitlines`, and NUL, which shells drop.
BREAKS_LINE = re.compile(rb"[\0\n-\r\x1c-\x1e]|\xc2\x85|\xe2\x80[\xa8\xa9]")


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
    db: int | None = redis_databases.DB,
    as_json: bool = JSON,
) -> None:
    """List the keys that begin with PREFIX, one per line, sorted bytewise.

    The time taken depends on the number of matching keys, not on the total number of keys. With
    --json, each line is a JSON object. Without it, a pipe or file gets no key that has a line break
    or a NUL, and the exit code is then 9.
    """
    options: dict[str, Any] = {"limit": limit, "partial": partial, "timeout_s": timeout}
    options["after"] = key_bytes(after) if after else None
    async with connected(target) as (client, _):
        if db is None:
            found = key_space(client, exact).keys(key_bytes(prefix), **options)
        else:
            found = redis_databases.Listing(client, db, key_bytes(prefix), **options)
        is_empty, is_terminal, left_out = True, sys.stdout.isatty(), list[bytes]()
        with suppress(BrokenPipeError):  # the reader has closed the pipe
            async for key in found:
                is_empty = False
                if as_json:
                    render.show_json(render.named("key", key), pretty=False)
                elif is_terminal:
                    render.show(printable(key))
                elif BREAKS_LINE.search(key):
                    left_out.append(key)
                else:
                    sys.stdout.buffer.write(key + b"\n")
        if is_empty:  # not before, so that keys which were stored there by mistake can be found
            redis_databases.check_prefix(prefix, exact, db)
            others = await other_kinds.of_prefix(
                client, prefix, exact, db, takes_db=True, after=options["after"]
            )
            if others or sys.stderr.isatty() or PATTERN in prefix:
                render.log(no_keys_text(prefix, exact, others, db, after))
    if found.degraded:
        raise CommandError(
            Exit.DEGRADED,
            "too few nodes answered, so some keys may be missing from the list; "
            "check `dynamo-ray status`",
        )
    check_none_left_out(left_out, "a line break or a NUL")


def check_none_left_out(left_out: list[bytes], cause: str) -> None:
    """Raise CommandError if a listing lacks keys whose lines could be taken for other keys."""
    if left_out:
        raise CommandError(
            Exit.DEGRADED,
            f"{len(left_out):,} key(s) with {cause} are left out, because a script would take them"
            f" for other keys, for example {example(left_out[0], 60)}; --json lists all",
        )


def key_space(client: Any, exact: bool) -> Any:
    return client.exact if exact else client


def printable(key: bytes) -> str:
    """Return a key as one line for people to read. No two keys give the same line."""
    text = key.decode(errors="surrogateescape")
    if text.isprintable() and "\\" not in text:
        return text
    return "".join(map(_escaped, text, text[1:] + " ", strict=False))


def _escaped(char: str, following: str) -> str:
    if char == "\\":  # it is doubled only where it would read as an escape
        return char * (1 + (following in "\\nrtxuU" or not following.isprintable()))
    if "\udc80" <= char <= "\udcff":  # a byte that is not UTF-8
        return f"\\x{ord(char) & 0xFF:02x}"
    if char.isprintable():
        return char
    return f"\\u{ord(char):04x}" if "\x80" <= char <= "\xff" else ascii(char)[1:-1]


def example(key: bytes, width: int = 20) -> str:
    """Return the beginning of a key, quoted if it could pass for several among other examples."""
    text = printable(key)
    text = text if len(text) <= width else text[: width - 1] + "…"
    return "'" + text.replace("'", "\\'") + "'" if {*text} & {*" ,'"} else text


def no_keys_text(
    prefix: str, exact: bool, others: str, database: int | None = None, after: str | None = None
) -> str:
    """Say that nothing matches. `others` is the result of `other_kinds.of_prefix`."""
    why = f"; a prefix is not a pattern: leave out the {PATTERN}" if PATTERN in prefix else ""
    which = keys_text(prefix, False) if prefix else "keys"
    which += f" after {render.quoted(after)}" if after else ""
    if database is not None:
        return f"Redis database {database} has no {which}{why}{others}"
    if not others and redis_databases.is_outside_databases(key_bytes(prefix), exact):
        why = f"; {redis_databases.why_outside(key_bytes(prefix))}"
    kind = "exact " if exact else "ordinary " * bool(others)
    return f"there are no {kind}{which}{why}{others}"


def keys_text(prefix: str, exact: bool, count: int | None = None) -> str:
    number = "" if count is None else f"{count:,} "
    which = "key that begins" if count == 1 else "keys that begin"
    return f"{number}{'exact ' * exact}{which} with {render.quoted(prefix)}"
