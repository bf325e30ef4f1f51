"""Reads the exact keys of a stored directory."""

import asyncio

from dynamo_ray import AsyncClient, BatchError, ExactFound, UnavailableError


async def get_exact_when_available(client: AsyncClient, keys: list[str]) -> dict[str, ExactFound]:
    """Read exact keys, retrying while they are unavailable, as they are just after startup."""
    async with asyncio.timeout(60):
        while True:
            try:
                return await client.exact.get_many(keys)
            except BatchError as error:
                if any(type(one) is not UnavailableError for one in error.failures.values()):
                    raise
                await asyncio.sleep(0.02)
