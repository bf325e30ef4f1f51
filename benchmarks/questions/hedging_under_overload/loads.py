"""The loads of the benchmark, and the client process that makes them."""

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
# The rest between two bursts is long enough for the estimate of "late" to forget the first.
BURST_CALLERS, BURST_S, BURST_PERIOD_S, LIGHT_GAP_S = 64, 0.5, 2.5, 0.02


class Load(NamedTuple):
    """The calls that the clients make, and whether CPU hogs run beside them.

    With `full_key`, they only put one key, with the context that it names (full_key.py).
    """

    is_exact: bool
    has_hogs: bool = False
    has_clients: bool = True
    in_bursts: bool = False
    full_key: str = ""

    def __str__(self) -> str:
        if self.full_key:
            return f"full key, {self.full_key}"
        calls = "exact put" if self.is_exact else "get and put"
        calls += ", in bursts" if self.in_bursts else ""
        return calls + (", with hogs" if self.has_hogs else "" if self.has_clients else ", no load")


LOADS = [
    load
    for is_exact in (False, True)
    for load in (
        Load(is_exact, has_clients=False),
        Load(is_exact),
        Load(is_exact, has_hogs=True),
        Load(is_exact, in_bursts=True),
    )
]
OLD_CONTEXT = "old context"
LOADS += [Load(False, full_key=context) for context in ("CONCURRENT", OLD_CONTEXT)]


class Turn(NamedTuple):
    """The result of one timed load. `counts` has "puts", "failed", "siblings" and "hedged".

    `light` is the light load after the turn. Beside a full key it runs during the turn, and
    `counts` has "refused", "unknown" and "unknown, not applied" too.
    """

    seconds: float
    counts: Counter[str]
    light: Run


def run_client(
    number: int, addresses: Sequence[str], token: str, load: Load, span: tuple[float, float]
) -> Counter[str]:
    """Make a process's share of a load between two times of `perf_counter`, and count it."""

    async def run() -> Counter[str]:
        counts = Counter[str]()
        async with await dynamo_ray.connect_async(address=list(addresses), token=token) as client:
            await asyncio.sleep(span[0] - perf_counter())
            callers = range(BURST_CALLERS if load.in_bursts else CALLERS)
            names = [f"{number}:{caller}" for caller in callers]
            while (now := perf_counter()) < span[1]:
                # The clock is the machine's, so the bursts of all processes coincide.
                into_s, until = now % BURST_PERIOD_S, span[1]
                if load.in_bursts and into_s >= BURST_S:
                    light = Counter[str]()
                    await call(client, names[0], load.is_exact, now + 1e-4, light)
                    counts += light - Counter(puts=light["puts"])
                    await asyncio.sleep(min(LIGHT_GAP_S, BURST_PERIOD_S - into_s))
                    continue
                if load.in_bursts:
                    until = min(until, now - into_s + BURST_S)
                calls = (call(client, one, load.is_exact, until, counts) for one in names)
                await asyncio.gather(*calls)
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
