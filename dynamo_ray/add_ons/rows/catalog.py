"""Stores each dataset's column types in one linearizable key, named after the dataset's key prefix.

The stored rows hold no types, so `write_dataset` and the `load` command write identical rows.
"""

import json
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from dynamo_ray.add_ons.keys import COLUMNS_PREFIX
from dynamo_ray.add_ons.rows.column_types import ColumnTypes, merged
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.bulk_write import RETRY_FIRST_S, RETRY_FOR_S
from dynamo_ray.client.retries import retried
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.errors import BadRequestError, ConditionFailedError, WrongTypeError

FORMAT = 1
OVERLAP_ADVICE = 'use prefixes of which neither begins with the other, like "shop1:" and "shop11:"'


async def record(client: AsyncClient, prefix: bytes, new: ColumnTypes, is_json: bool) -> None:
    """Add `new` to the column types saved for `prefix`. Raises WrongTypeError if incompatible."""
    key = COLUMNS_PREFIX + prefix

    def change(stored: bytes | None) -> bytes:
        columns = merged(_decoded(key, stored), new, is_json)
        return json.dumps({"format": FORMAT, "columns": columns}).encode()

    await _retried(lambda: client.exact.update(key, change))


async def prepare(client: AsyncClient, prefix: bytes) -> None:
    """Forget the empty tables within `prefix`, and check that a table can be written there.

    Raises BadRequestError if a new table would take over the keys of an enclosing one.
    """

    async def check() -> None:
        is_new = True
        for name, found in [one async for one in client.exact.scan(COLUMNS_PREFIX + prefix)]:
            if await _has_rows(client, name.removeprefix(COLUMNS_PREFIX)):
                is_new &= name != COLUMNS_PREFIX + prefix
            else:
                with suppress(ConditionFailedError):  # another job has written rows meanwhile
                    await client.exact.delete(name, if_version=found.version)
        if is_new and (outer := await _enclosing(client, prefix)):
            inner = await nested(client, prefix)
            async for key in client.keys(prefix):
                if key != prefix and not key.startswith(inner):
                    raise BadRequestError(
                        f"the prefix {prefix!r} covers rows of the table with the prefix"
                        f" {max(outer)!r}, such as {key[:100]!r}; {OVERLAP_ADVICE}"
                    )

    await _retried(check)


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
                and await _has_rows(client, name)
            ):
                every = merged(every, columns, is_json)
                prefixes += (name,)
        others = tuple(name for name in stored if name not in prefixes)
        return every, prefixes if prefix.startswith(prefixes) else (*prefixes, prefix), others

    return await _retried(read)


async def _within(client: AsyncClient, prefix: bytes) -> dict[bytes, bytes | None]:
    found = client.exact.scan(COLUMNS_PREFIX + prefix)
    return {name.removeprefix(COLUMNS_PREFIX): one.value async for name, one in found}


async def _enclosing(client: AsyncClient, prefix: bytes) -> dict[bytes, bytes | None]:
    names = [COLUMNS_PREFIX + prefix[:end] for end in range(len(prefix))]
    found = await client.exact.get_many(names) if names else {}
    return {one.removeprefix(COLUMNS_PREFIX): found[one].value for one in names if found[one].found}


async def _has_rows(client: AsyncClient, prefix: bytes) -> bool:
    # The prefix itself is the key of no row, unless of an enclosing table.
    return bool([key async for key in client.keys(prefix, limit=2) if key != prefix])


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
