"""Stores each dataset's column types in one linearizable key, named after the dataset's key prefix.

The stored rows hold no types, so `write_dataset` and the `load` command write identical rows.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TypeVar

from dynamo_ray.add_ons import COLUMNS_PREFIX
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.bulk_write import RETRY_FIRST_S, RETRY_FOR_S
from dynamo_ray.client.retries import retried
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.errors import ConditionFailedError, WrongTypeError
from dynamo_ray.rows.column_types import ColumnTypes, merged

T = TypeVar("T")
FORMAT = 1


async def record(client: AsyncClient, prefix: bytes, new: ColumnTypes, is_json: bool) -> None:
    """Add `new` to the column types saved for `prefix`. Raises WrongTypeError if incompatible."""
    key = COLUMNS_PREFIX + prefix

    def change(stored: bytes | None) -> bytes:
        columns = merged(_decoded(key, stored), new, is_json)
        return json.dumps({"format": FORMAT, "columns": columns}).encode()

    await _retried(lambda: client.exact.update(key, change))


async def forget_if_unused(client: AsyncClient, prefix: bytes) -> None:
    """Delete the column types stored for a key prefix, if no row with that prefix is left."""

    async def forget() -> None:
        found = await client.exact.get(COLUMNS_PREFIX + prefix)
        if found.found and not await _has_rows(client, prefix):
            with suppress(ConditionFailedError):  # another job has written rows meanwhile
                await client.exact.delete(COLUMNS_PREFIX + prefix, if_version=found.version)

    await _retried(forget)


async def recorded(
    client: AsyncClient, prefix: bytes, key: Sequence[str], is_json: bool
) -> tuple[ColumnTypes, tuple[bytes, ...]]:
    """Look up the saved schema of the rows whose keys start with `prefix`.

    Returns (merged column types, key prefixes of the matching datasets). For "a/b/", the dataset
    saved under "a/b/" matches, or failing that the nearest enclosing one, such as "a/". Nested
    datasets, such as "a/b/c/", match too.

    `key` names the primary key columns. An enclosing or nested dataset is skipped if it lacks one
    of them, or is empty. `is_json` says whether the rows are stored as JSON.
    """
    own = COLUMNS_PREFIX + prefix

    async def read() -> tuple[ColumnTypes, tuple[bytes, ...]]:
        stored = {name: found.value async for name, found in client.exact.scan(own)}
        if own not in stored and prefix:
            shorter = [own[:-cut] for cut in range(1, len(prefix) + 1)]
            above = await client.exact.get_many(shorter)
            stored.update([(name, above[name].value) for name in shorter if above[name].found][:1])
        every: ColumnTypes = {}
        prefixes: tuple[bytes, ...] = ()
        for name, value in stored.items():
            columns = _decoded(name, value)
            if name == own or (
                all({one, one.partition(".")[0]} & columns.keys() for one in key)
                and await _has_rows(client, name.removeprefix(COLUMNS_PREFIX))
            ):
                every = merged(every, columns, is_json)
                prefixes += (name.removeprefix(COLUMNS_PREFIX),)
        return every, prefixes if prefix.startswith(prefixes) else (*prefixes, prefix)

    return await _retried(read)


async def _has_rows(client: AsyncClient, prefix: bytes) -> bool:
    return bool([key async for key in client.keys(prefix, limit=1)])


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


async def _retried(call: Callable[[], Awaitable[T]]) -> T:
    return await retried(call, Backoff(RETRY_FIRST_S), RETRY_FOR_S, (ConditionFailedError,))
