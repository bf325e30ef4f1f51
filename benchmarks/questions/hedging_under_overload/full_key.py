"""The load in which many writers press one key against its limit of siblings."""

import asyncio
import os
from collections import Counter
from collections.abc import Sequence
from time import perf_counter
from typing import NamedTuple

import uvloop

import dynamo_ray

WRITERS, VALUE_BYTES = 60, 1000


class Pressed(NamedTuple):
    """The outcomes of the puts: counts of "puts", "refused" and "failed", and the other values."""

    counts: Counter[str]
    unknown: list[bytes]


def press(
    addresses: Sequence[str], token: str, key: bytes, context: bytes, span: tuple[float, float]
) -> Pressed:
    """Put new values with one context between two times of `perf_counter`, without a pause."""
    pressed = Pressed(Counter(), [])

    async def write(client: dynamo_ray.AsyncClient) -> None:
        while perf_counter() < span[1]:
            value = os.urandom(VALUE_BYTES)
            try:
                await client.put(key, value, context)
                pressed.counts["puts"] += 1
            except dynamo_ray.TooManySiblingsError:
                pressed.counts["refused"] += 1
            except dynamo_ray.OperationTimeoutError:
                pressed.unknown.append(value)
            except dynamo_ray.DynamoError:
                pressed.counts["failed"] += 1

    async def run() -> None:
        async with await dynamo_ray.connect_async(address=list(addresses), token=token) as client:
            await asyncio.sleep(span[0] - perf_counter())
            await asyncio.gather(*(write(client) for _ in range(WRITERS)))

    uvloop.run(run())
    return pressed
