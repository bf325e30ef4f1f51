"""The loads of the benchmark, and the client process that makes them."""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Sequence
from itertools import cycle
from time import perf_counter
from typing import Any, NamedTuple

import uvloop

import dynamo_ray
from benchmarks.harness.schedule import Run
from benchmarks.harness.workloads import VALUE_BYTES

CALLERS, KEYS_PER_CALLER = 16, 50  # in each client process


class Load(NamedTuple):
    """The calls that the clients make, and whether CPU hogs run beside them."""

    is_exact: bool
    has_hogs: bool = False
    has_clients: bool = True

    def __str__(self) -> str:
        calls = "exact put" if self.is_exact else "get and put"
        return calls + (", with hogs" if self.has_hogs else "" if self.has_clients else ", no load")


LOADS = [
    load
    for is_exact in (False, True)
    for load in (Load(is_exact, has_clients=False), Load(is_exact), Load(is_exact, has_hogs=True))
]


class Turn(NamedTuple):
    """The result of one timed load. `counts` has "puts", "failed", "siblings" and "hedged"."""

    seconds: float
    counts: Counter[str]
    afterwards: Run


def run_client(
    number: int, addresses: Sequence[str], token: str, is_exact: bool, span: tuple[float, float]
) -> Counter[str]:
    """Keep `CALLERS` calls in flight between two times of `perf_counter`, and count the results."""

    async def run() -> Counter[str]:
        counts = Counter[str]()
        async with await dynamo_ray.connect_async(address=list(addresses), token=token) as client:
            await asyncio.sleep(span[0] - perf_counter())
            names = (f"{number}:{caller}" for caller in range(CALLERS))
            await asyncio.gather(*(call(client, one, is_exact, span[1], counts) for one in names))
        return counts

    return uvloop.run(run())


async def call(client: Any, name: str, is_exact: bool, until: float, counts: Counter[str]) -> None:
    """Write keys that nobody else writes, one at a time, so that no get should see siblings."""
    keys = cycle([f"{name}:{number}" for number in range(KEYS_PER_CALLER)])
    while perf_counter() < until:
        key, value = next(keys), os.urandom(VALUE_BYTES)
        try:
            if is_exact:
                await client.exact.put(key, value)
            else:
                found = await client.get(key)
                counts["siblings"] += len(found.siblings) > 1
                await client.put(key, value, found.context)
            counts["puts"] += 1
        except dynamo_ray.DynamoError:
            counts["failed"] += 1
