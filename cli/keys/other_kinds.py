"""Looks for keys of the kinds that a command did not select, so that it never denies them.

A name can be an ordinary key (which may hold a shared value), an exact key, and a key of each
Redis database from 1 on. Database 0 has the exact keys themselves.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from dynamo_ray.add_ons.keys import DATABASES_PREFIX
from dynamo_ray.errors import DynamoError

from .. import render
from ..add_ons.redis_databases import NUMBERED, Listing, stored_prefix
from ..options import key_bytes

if TYPE_CHECKING:
    from dynamo_ray.client.async_client import AsyncClient

# Timeouts for existence checks whose only purpose is a more helpful message.
PROBE_S, LISTING_S = 1.0, 3.0
WITHOUT_EXACT = "leave out --exact for it"


async def has_value(
    client: AsyncClient, key: str, exact: bool, timeout_s: float | None
) -> bool | None:
    """Return whether `key` has a value, or None if that is unknown. `exact` is the --exact flag."""
    get: Any = client.exact.get if exact else client.get
    with suppress(DynamoError):
        timeout_s = min(timeout_s or PROBE_S, PROBE_S)
        found = await get(key_bytes(key), timeout_s=timeout_s)
        if found.found or exact or not found.degraded:
            return bool(found.found)
    return None


async def of_key(
    client: AsyncClient, key: str, exact: bool, timeout_s: float | None, how: str = WITHOUT_EXACT
) -> str:
    """Return clauses, each after "; ", that say how to reach the other keys named `key`.

    `how` is the advice for an ordinary key.
    """
    is_other, databases = await asyncio.gather(
        has_value(client, key, not exact, timeout_s), _databases_with_key(client, key, timeout_s)
    )
    text = ""
    if is_other and exact:
        text = f"; there is an ordinary key of that name: {how}"
    elif is_other:
        text = "; there is an exact key of that name: add --exact for it"
    if databases:
        stored = _stored(databases[0], key)
        text += f"; {_have(databases)} a key of that name: use the exact key {stored}"
    return text


async def _databases_with_key(client: AsyncClient, key: str, timeout_s: float | None) -> list[int]:
    limit = client.session.settings.limits.key_bytes
    every = {stored_prefix(number, key): number for number in NUMBERED}
    keys = [one for one in every if len(one) <= limit]
    with suppress(DynamoError):
        found = await client.exact.get_many(keys, timeout_s=min(timeout_s or PROBE_S, PROBE_S))
        return [every[one] for one in keys if found[one].found]
    return []


async def of_prefix(
    client: AsyncClient,
    prefix: str,
    exact: bool,
    database: int | None = None,
    *,
    takes_db: bool = False,
    after: bytes | None = None,
) -> str:
    """Return clauses, each after "; ", that say how to reach the other keys under `prefix`.

    `exact` and `database` are the command's --exact and --db. `takes_db` is whether it has --db.
    """
    start, is_exact = key_bytes(prefix), exact or database is not None
    options: dict[str, Any] = {"after": after, "limit": 1, "partial": True, "timeout_s": None}
    is_other, databases = await asyncio.gather(
        _has_any((client if is_exact else client.exact).keys(start, **options)),
        _databases_with_prefix(client, start, database, options),
    )
    text = ""
    if is_other is None:
        text = f"; {'ordinary' if is_exact else 'exact'} keys could not be checked"
    elif is_other and is_exact:
        given = ["--exact"] * exact + ["--db"] * (database is not None)
        text = f"; there are such ordinary keys: leave out {' and '.join(given)} for them"
    elif is_other:
        text = "; there are such exact keys: add --exact for them"
    if databases:
        how = f"--exact with the prefix {_stored(databases[0], prefix)}"
        text += f"; {_have(databases)} such keys: use {f'--db {databases[0]}' if takes_db else how}"
    return text


async def _databases_with_prefix(
    client: AsyncClient, start: bytes, selected: int | None, options: dict[str, Any]
) -> list[int]:
    numbers = [0] if selected else []  # without --db, its keys count as exact keys
    if await _has_any(client.exact.keys(DATABASES_PREFIX, limit=1, partial=True)):
        numbers += [number for number in NUMBERED if number != selected]
    listings = (Listing(client, number, start, **options) for number in numbers)
    found = await asyncio.gather(*map(_has_any, listings))
    return [number for number, has_keys in zip(numbers, found, strict=True) if has_keys]


async def _has_any(listing: Any) -> bool | None:
    """Return whether a listing of at most one key has it, or None if that is unknown."""
    with suppress(DynamoError, TimeoutError):
        async with asyncio.timeout(LISTING_S):
            if [key async for key in listing]:
                return True
        return None if listing.degraded else False
    return None


def _have(databases: list[int]) -> str:
    *first, last = map(str, databases)
    if first:
        return f"Redis databases {', '.join(first)} and {last} have"
    return f"Redis database {last} has"


def _stored(database: int, name: str) -> str:
    return render.quoted(stored_prefix(database, "").decode() + name)
