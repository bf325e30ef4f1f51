"""Compares adds, removals and reads of a CRDT set with two other ways to store a set.

    python -m benchmarks shared_set_speed [--sizes 10 1000 10000] [--rounds 5] [--json FILE]

The others are a JSON list that `client.update` rewrites, and a key for each item. One client makes
one call at a time, on three storage nodes. The figures are means, so that they include the folds.
"""

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Iterable, Sequence
from pathlib import Path
from statistics import fmean, median
from typing import Protocol, TypeVar

from benchmarks.harness.arguments import parser_for
from benchmarks.harness.ray_cluster import own_ray
from benchmarks.harness.ray_contestants import Store
from dynamo_ray import AsyncClient, last_write_wins
from dynamo_ray.add_ons.crdt.logic.policy import COMPACTION_PERIOD

SIZES = (10, 1000, 10_000)
VERBS = ("add", "remove", "read")
CHANGES = 2 * COMPACTION_PERIOD  # additions, and as many removals, per contestant and round
READ_EVERY = 7  # changes; so reads meet few siblings as often as many

T = TypeVar("T")
Rounds = list[dict[str, float]]
"""For each round, the mean seconds that each set operation took."""


class Contestant(Protocol):
    name: str

    async def fill(self, items: Iterable[str]) -> None: ...

    async def add(self, item: str) -> None: ...

    async def remove(self, item: str) -> None: ...

    async def read(self) -> frozenset[str]: ...


class Shared:
    name = "shared set"

    def __init__(self, client: AsyncClient, key: str) -> None:
        self._set = client.shared_set(f"shared:{key}")

    async def fill(self, items: Iterable[str]) -> None:
        await self._set.update(items)

    async def add(self, item: str) -> None:
        await self._set.add(item)

    async def remove(self, item: str) -> None:
        await self._set.discard(item)

    async def read(self) -> frozenset[str]:
        return await self._set.read()


class JsonList:
    name = "JSON list"

    def __init__(self, client: AsyncClient, key: str) -> None:
        self._client, self._key = client.with_options(resolver=last_write_wins), f"list:{key}"

    async def fill(self, items: Iterable[str]) -> None:
        await self._client.put(self._key, json.dumps(list(items)).encode())

    async def add(self, item: str) -> None:
        def added(value: bytes | None) -> bytes:
            items = json.loads(value or b"[]")
            return json.dumps(items if item in items else [*items, item]).encode()

        await self._client.update(self._key, added)

    async def remove(self, item: str) -> None:
        def removed(value: bytes | None) -> bytes:
            items = json.loads(value or b"[]")
            items.remove(item)
            return json.dumps(items).encode()

        await self._client.update(self._key, removed)

    async def read(self) -> frozenset[str]:
        return frozenset(json.loads((await self._client.get(self._key)).value or b"[]"))


class KeyPerItem:
    """A set stored as one key per item, as docs/reference/values.md describes for large sets."""

    name = "key per item"

    def __init__(self, client: AsyncClient, key: str) -> None:
        self._client, self._prefix = client, f"items:{key}/"

    async def fill(self, items: Iterable[str]) -> None:
        await self._client.put_many({self._prefix + item: b"" for item in items})

    async def add(self, item: str) -> None:
        await self._client.put(self._prefix + item, b"")

    async def remove(self, item: str) -> None:
        key = self._prefix + item
        await self._client.delete(key, (await self._client.get(key)).context)

    async def read(self) -> frozenset[str]:
        start = len(self._prefix)
        return frozenset([key[start:].decode() async for key in self._client.keys(self._prefix)])


def item(number: int) -> str:
    return f"item-{number:07}"


async def one_round(
    contestant: Contestant, first: int, size: int, changes: int
) -> dict[str, float]:
    """Alternately add an item and remove the oldest. Return the mean seconds per operation.

    The set must hold the `size` items from number `first`. Each read is checked.
    """
    took: dict[str, list[float]] = {verb: [] for verb in VERBS}

    async def timed(verb: str, call: Awaitable[T]) -> T:
        begun = time.perf_counter()
        result = await call
        took[verb].append(time.perf_counter() - begun)
        return result

    held = set(map(item, range(first, first + size)))
    for number in range(first, first + changes):
        await timed("add", contestant.add(item(number + size)))
        await timed("remove", contestant.remove(item(number)))
        held ^= {item(number + size), item(number)}
        if (number - first) % READ_EVERY == 0:
            found = await timed("read", contestant.read())
            assert found == held, f"{contestant.name} is wrong about {sorted(found ^ held)[:5]}"
    return {verb: fmean(seconds) for verb, seconds in took.items()}


async def measure(
    client: AsyncClient, size: int, rounds: int, changes: int = CHANGES
) -> dict[str, Rounds]:
    """Measure all contestants with sets of `size` items. They take turns within each round."""
    kinds = (Shared, JsonList, KeyPerItem)
    contestants: list[Contestant] = [kind(client, str(size)) for kind in kinds]
    for one in contestants:
        await one.fill(map(item, range(size)))
    took: dict[str, Rounds] = {one.name: [] for one in contestants}
    for turn in range(rounds + 1):
        shift = turn % len(contestants)
        for one in contestants[shift:] + contestants[:shift]:
            took[one.name].append(await one_round(one, turn * changes, size, changes))
    return {name: measured[1:] for name, measured in took.items()}  # the first round warms up


def table(results: dict[int, dict[str, Rounds]]) -> list[str]:
    """Format the medians of all rounds. Ratios are taken within each round."""
    others = (JsonList.name, KeyPerItem.name)
    heads = ["items", "call", Shared.name, *others, *(f"shared ÷ {name}" for name in others)]
    rows = [heads, ["---"] * len(heads)]
    for size, took in results.items():
        for verb in VERBS:
            seconds = {name: [one[verb] for one in took[name]] for name in (Shared.name, *others)}
            row = [f"{size:,}", verb, *(f"{median(s) * 1e6:,.0f} µs" for s in seconds.values())]
            for name in others:
                ratios = [a / b for a, b in zip(seconds[Shared.name], seconds[name], strict=True)]
                row.append(f"{median(ratios):.2f} ({min(ratios):.2f}–{max(ratios):.2f})")
            rows.append(row)
    return [f"| {' | '.join(row)} |" for row in rows]


async def run(sizes: Sequence[int], rounds: int) -> dict[int, dict[str, Rounds]]:
    store = Store("shared values")
    try:
        await store.start()
        return {size: await measure(store.client, size, rounds) for size in dict.fromkeys(sizes)}
    finally:
        await store.close()


def main(argv: Sequence[str] | None = None) -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--sizes", type=int, nargs="+", default=SIZES, help="numbers of items")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--json", type=Path, help="also save the results to this JSON file")
    options = parser.parse_args(argv)
    with own_ray():
        results = asyncio.run(run(options.sizes, options.rounds))
    print(*table(results), sep="\n")
    if options.json:
        options.json.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main(sys.argv[1:])
