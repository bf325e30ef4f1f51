"""Compacts the shared values that still hold removed items, for `node snapshot`.

A removal does not do that itself: each compaction of a value is a chance to write all its items
again after a concurrent plain delete.
"""

import asyncio
from collections.abc import AsyncIterable, Set
from contextlib import suppress

from dynamo_ray.add_ons.crdt.degraded import DegradedFlag
from dynamo_ray.add_ons.crdt.deleting import readable
from dynamo_ray.add_ons.crdt.key import CrdtKey, RawClient
from dynamo_ray.add_ons.crdt.logic.erasing import leftovers
from dynamo_ray.add_ons.crdt.logic.value import merge
from dynamo_ray.core.node.erasure_steps import checksum
from dynamo_ray.errors import DynamoError

AT_ONCE = 16
LATE = "the removed items of shared values are not all erased yet"


async def erase_removed(
    client: RawClient, every_key: AsyncIterable[bytes], checksums: Set[int], timeout_s: float
) -> str:
    """Erase the removed items of the keys with these `checksums`. Return a problem, or ""."""
    failures: dict[bytes, DynamoError] = {}

    async def erase_next(keys: list[bytes]) -> None:
        while keys:
            key = keys.pop()
            try:
                await _erase(client, key)
            except DynamoError as error:
                failures[key] = error

    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            try:
                keys = [key async for key in every_key if checksum(key) in checksums]
            except DynamoError as error:
                return f"the shared values cannot be listed ({error})"
            await asyncio.gather(*(erase_next(keys) for _ in range(AT_ONCE)))
        return _described(failures)
    return _described(failures) or LATE


async def _erase(client: RawClient, key: bytes) -> None:
    siblings = list(map(readable, (await client.get(key)).values))
    if leftovers(siblings):
        await CrdtKey(client, key, merge(siblings).kind, None, DegradedFlag()).erase_removed()


def _described(failures: dict[bytes, DynamoError]) -> str:
    if not failures:
        return ""
    key = min(failures)
    shown = key.decode(errors="backslashreplace")
    others = f" and {len(failures) - 1:,} more" if len(failures) > 1 else ""
    return f"removed items may be left in the shared value {shown!r}{others} ({failures[key]})"
