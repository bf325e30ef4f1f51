"""Stores each dataset's column types and codec in one linearizable key, named after its prefix.

The stored rows hold no types, so `write_dataset` and the `load` command write identical rows.
"""

import json
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from difflib import SequenceMatcher
from typing import NamedTuple

from dynamo_ray.add_ons.keys import COLUMNS_PREFIX
from dynamo_ray.add_ons.rows.column_types import ColumnTypes, merged
from dynamo_ray.add_ons.rows.records import (
    codec_in,
    columns_in,
    forget_if_empty,
    has_rows,
    tables_within,
)
from dynamo_ray.add_ons.rows.stored_rows import first_codecs
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.bulk_write import RETRY_FIRST_S, RETRY_FOR_S
from dynamo_ray.client.retries import retried
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.errors import BadRequestError, ConditionFailedError, WrongTypeError

FORMAT = 1
NAMED_TABLES = 20
OVERLAP_ADVICE = 'use prefixes of which neither begins with the other, like "shop1:" and "shop11:"'


class Format(NamedTuple):
    """How a table's rows are stored. `codec` is a codec's name, "custom", or "" if unknown."""

    columns: ColumnTypes
    codec: str
    is_guessed: bool = False  # whether the record lacks the codec


async def record(client: AsyncClient, prefix: bytes, new: ColumnTypes, codec: str) -> None:
    """Add `new` to the column types saved for `prefix`. Raises WrongTypeError if incompatible."""
    key = COLUMNS_PREFIX + prefix

    def change(stored: bytes | None) -> bytes:
        columns = merged(_decoded(key, stored), new, codec == "json")
        return json.dumps({"format": FORMAT, "columns": columns, "codec": codec}).encode()

    await _retried(lambda: client.exact.update(key, change))


async def prepare(
    client: AsyncClient, prefix: bytes, codec: str, shape: str, key: Sequence[str]
) -> None:
    """Forget the empty tables within `prefix`, and check that a table can be written there.

    Raises BadRequestError if a new table would take over the keys of an enclosing one, or if the
    table has rows of another codec. If no codec is recorded, `shape` is compared with the rows: it
    is the codec that the new rows will look like, or "custom" if that is unknown.
    """

    async def check() -> None:
        for table in await _within(client, prefix):
            await forget_if_empty(client, table)
        found = await client.exact.get(COLUMNS_PREFIX + prefix)
        outer = {} if found.found else await _enclosing(client, prefix)
        if outer and (row := await _row(client, prefix)):
            raise BadRequestError(
                f"the prefix {prefix!r} covers rows of the table with the prefix"
                f" {max(outer)!r}, such as {row[:100]!r}; {OVERLAP_ADVICE}"
            )
        old = codec_in(found.value)
        if not old and shape != "custom" and (prefix or found.found):
            known = columns_in(found.value) or {*key, *(one.partition(".")[0] for one in key)}
            codecs = await first_codecs(client, prefix, known)
            old = "" if shape in codecs else min(codecs, default="")
        if old not in ("", codec) and await _row(client, prefix):
            name = "a class or your own codec" if old == "custom" else f'codec="{old}"'
            drop = f"drop the table with delete_prefix({_quoted(prefix)})"
            if not prefix or await nested(client, prefix):  # that would delete other keys, too
                drop = f"delete its rows and the exact key {_quoted(COLUMNS_PREFIX + prefix)}"
            raise BadRequestError(
                f"the table {_quoted(prefix)} has rows that were written with {name}, and no codec"
                f" could read a mixture; keep that codec, use another prefix, or first {drop}"
            )

    await _retried(check)


async def _row(client: AsyncClient, prefix: bytes) -> bytes | None:
    """Return a key within `prefix` that belongs to no nested table, if there is one."""
    inner = await nested(client, prefix)
    async for key in client.keys(prefix):
        if key != prefix and not key.startswith(inner):
            return key
    return None


async def check_exists(client: AsyncClient, prefix: bytes) -> None:
    """Raise BadRequestError, which names the recorded tables, if `prefix` selects no table.

    A recorded table exists even without rows. A part of one, or a table that `load` or `put` wrote,
    has only its keys.
    """

    async def check() -> None:
        if await _within(client, prefix):
            return
        keys = client.keys(prefix, limit=1, partial=True)  # the read itself reports an outage
        if [key async for key in keys] or keys.degraded:
            return
        tables = await tables_within(client, b"")
        tables.sort(key=lambda table: -SequenceMatcher(None, table, prefix).ratio())
        names = ", ".join(map(_quoted, sorted(tables[:NAMED_TABLES])))
        more = len(tables) - NAMED_TABLES
        known = f"the tables are {names}" + f" and {more:,} more" * (more > 0)
        raise BadRequestError(
            f"there is no table with the prefix {_quoted(prefix)}, and no key begins with it;"
            f" {known if tables else 'write_dataset has written none to this cluster'}; check"
            " prefix= and the cluster"
        )

    await _retried(check)


def _quoted(prefix: bytes) -> str:
    return repr(prefix.decode(errors="backslashreplace"))


async def nested(client: AsyncClient, prefix: bytes) -> tuple[bytes, ...]:
    """Return the prefixes of the other tables that begin with `prefix`."""
    return tuple(one for one in await _retried(lambda: _within(client, prefix)) if one != prefix)


async def recorded(
    client: AsyncClient, prefix: bytes, key: Sequence[str], is_json: bool
) -> tuple[ColumnTypes, tuple[bytes, ...], tuple[bytes, ...]]:
    """Look up the saved schema of the rows whose keys start with `prefix`.

    Returns (merged column types, prefixes of the matching tables, prefixes of other tables whose
    keys may start with `prefix`). If a table was saved under "a/b/", only it matches "a/b/".
    Otherwise the nearest enclosing one, such as "a/", and nested ones, such as "a/b/c/", match if
    they have rows and the `key` columns. `is_json` says whether the rows are stored as JSON.
    """

    async def read() -> tuple[ColumnTypes, tuple[bytes, ...], tuple[bytes, ...]]:
        inner, outer = await _within(client, prefix), await _enclosing(client, prefix)
        stored = inner | outer
        every: ColumnTypes = {}
        prefixes: tuple[bytes, ...] = ()
        for name in [prefix] if prefix in inner else [*inner, *sorted(outer)[-1:]]:
            columns = _decoded(COLUMNS_PREFIX + name, stored[name])
            if name == prefix or (
                all({one, one.partition(".")[0]} & columns.keys() for one in key)
                and await has_rows(client, name)
            ):
                every = merged(every, columns, is_json)
                prefixes += (name,)
        others = tuple(name for name in stored if name not in prefixes)
        return every, prefixes if prefix.startswith(prefixes) else (*prefixes, prefix), others

    return await _retried(read)


async def formats(client: AsyncClient, prefix: bytes) -> dict[bytes, Format]:
    """Return the formats of the tables whose keys may start with `prefix`, by their prefixes."""
    stored = await _within(client, prefix) | await _enclosing(client, prefix)
    found = {}
    for name, one in stored.items():
        try:
            columns = _decoded(COLUMNS_PREFIX + name, one)
        except WrongTypeError:
            found[name] = Format({}, "", is_guessed=True)
        else:
            codec = codec_in(one)
            found[name] = Format(columns, codec or await _guess(client, name, columns), not codec)
    return found


async def _guess(client: AsyncClient, prefix: bytes, columns: ColumnTypes) -> str:
    # Records up to release 0.11 have no codec, and rows of a class look like those of "objects".
    is_json = await first_codecs(client, prefix, columns.keys()) == {"json"}
    return "json" if is_json or not await _row(client, prefix) else ""


async def _within(client: AsyncClient, prefix: bytes) -> dict[bytes, bytes | None]:
    found = client.exact.scan(COLUMNS_PREFIX + prefix)
    return {name.removeprefix(COLUMNS_PREFIX): one.value async for name, one in found}


async def _enclosing(client: AsyncClient, prefix: bytes) -> dict[bytes, bytes | None]:
    names = [COLUMNS_PREFIX + prefix[:end] for end in range(len(prefix))]
    found = await client.exact.get_many(names) if names else {}
    return {one.removeprefix(COLUMNS_PREFIX): found[one].value for one in names if found[one].found}


def _decoded(key: bytes, stored: bytes | None) -> ColumnTypes:
    if stored is None:
        return {}
    with suppress(ValueError, LookupError, TypeError):
        if (found := json.loads(stored))["format"] == FORMAT:
            return dict(found["columns"])
    raise WrongTypeError(
        f"the column types in the exact key {key!r} are damaged or have a newer format; upgrade"
        " dynamo_ray, or delete that key"
    )


async def _retried[T](call: Callable[[], Awaitable[T]]) -> T:
    return await retried(call, Backoff(RETRY_FIRST_S), RETRY_FOR_S, (ConditionFailedError,))
