"""Compares deduplication by `first_seen`, by a set in a Ray actor, and by put-if-absent per key.

    python -m benchmarks first_seen_speed [--seconds 2] [--rounds 5] [--preload 5000000]

Both sets first get `--preload` keys. Four callers then send batches of URLs, of which one in four
was sent before. The contestants take turns in each round, and every answer is checked.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence
from statistics import median
from time import perf_counter
from typing import Any

import ray

import dynamo_ray
from benchmarks.harness.arguments import parser_for
from benchmarks.harness.ray_cluster import own_ray
from benchmarks.harness.ray_contestants import Store
from dynamo_ray.wire.event_loop import new_event_loop

CALLERS = 4
BATCHES = (1, 100, 1000, 10_000)
CLUSTER = "first-seen"
ACTOR = "set in one actor"

FirstSeen = Callable[[list[str]], Awaitable[list[bool]]]


class SetActor:
    """The baseline for deduplication: a set in one Ray actor, unreplicated and unsafe to retry."""

    def __init__(self) -> None:
        self._seen: set[str] = set()

    def first_seen(self, keys: list[str]) -> list[bool]:
        flags = []
        for key in keys:
            flags.append(key not in self._seen)
            self._seen.add(key)
        return flags


class Contestant:
    def __init__(self, first_seen: FirstSeen) -> None:
        self.first_seen = first_seen
        self._sent = self._firsts = 0

    async def send(self, count: int) -> None:
        numbers, self._sent = range(self._sent, self._sent + count), self._sent + count
        flags = await self.first_seen([url(n // 2 & ~3 if n % 4 == 3 else n) for n in numbers])
        self._firsts += sum(flags)

    async def rate(self, batch: int, seconds: float) -> float:
        """Run concurrent callers, and return how many keys per second they check for duplicates."""
        began, before = perf_counter(), self._sent

        async def call() -> None:
            while perf_counter() < began + seconds:
                await self.send(batch)

        await asyncio.gather(*(call() for _ in range(CALLERS)))
        assert self._firsts == self._sent - self._sent // 4, "some answers were wrong"
        return (self._sent - before) / (perf_counter() - began)


def url(number: int) -> str:
    return f"https://example.org/articles/{number:012}"


def key_per_key(exact: dynamo_ray.AsyncExactKeys) -> FirstSeen:
    async def first_seen(keys: list[str]) -> list[bool]:
        items: dict[str | bytes, bytes] = dict.fromkeys(keys, b"")
        try:
            written = await exact.put_many(items, if_absent=True)
        except dynamo_ray.BatchError as error:
            written = error.results
        return [written.pop(key, None) is not None for key in keys]

    return first_seen


async def compare(contestants: dict[str, Contestant], seconds: float, rounds: int) -> None:
    for batch in BATCHES:
        names = list(contestants)[: 2 if batch > 1000 else None]  # the last would time out
        rates: dict[str, list[float]] = {name: [] for name in names}
        for _ in range(rounds):
            for name in names:
                rates[name].append(await contestants[name].rate(batch, seconds))
        print(f"{batch:,} keys per call")
        for name, own in rates.items():
            ratios = [one / other for one, other in zip(own, rates[ACTOR], strict=True)]
            print(
                f"  {name:24} {median(own):10,.0f} keys/s  × {median(ratios):.2f}"
                f" ({min(ratios):.2f} … {max(ratios):.2f})",
                flush=True,
            )


async def run(seconds: float, rounds: int, preload: int) -> None:
    preload -= preload % 10_000  # only whole batches are loaded
    store = Store(CLUSTER)
    await store.start()
    try:
        client = await store.connect()
        actor: Any = ray.remote(SetActor).options(num_cpus=0).remote()
        contestants = {
            ACTOR: Contestant(actor.first_seen.remote),
            "first_seen": Contestant(client.exact.first_seen),
            "put_many(if_absent=True)": Contestant(key_per_key(client.exact)),
        }
        for name in (ACTOR, "first_seen"):
            for _ in range(preload // 10_000):
                await contestants[name].send(10_000)
        # A client with a coordinator of its own has to load the whole set first.
        cold = await dynamo_ray.connect_async(f"bench-{CLUSTER}", coordination="client")
        async with cold:
            began = perf_counter()
            await cold.exact.first_seen([url(0)] * bool(preload))
            took_s = perf_counter() - began
        print(f"a coordinator loads {preload * 3 // 4:,} keys in {took_s:.1f} s", flush=True)
        await compare(contestants, seconds, rounds)
        await client.close()
    finally:
        await store.close()


def main(argv: Sequence[str]) -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--seconds", type=float, default=2, help="the length of each turn")
    parser.add_argument("--rounds", type=int, default=5, help="the number of turns of each")
    parser.add_argument("--preload", type=int, default=5_000_000, help="the keys sent beforehand")
    options = parser.parse_args(argv)
    with own_ray(), asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(run(options.seconds, options.rounds, options.preload))


if __name__ == "__main__":
    main(sys.argv[1:])
