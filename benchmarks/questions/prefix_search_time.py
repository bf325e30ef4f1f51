"""Measures how long a prefix search for ten keys takes in dynamo_ray and in Redis.

    python -m benchmarks prefix_search_time [--keys 1500000] [--rounds 5] [--only NAME]
        [--json FILE]

Redis has no prefix search, so two workarounds are measured: SCAN MATCH, which reads all keys, and
ZRANGEBYLEX on a sorted set of the keys that the application must maintain.

The first search in dynamo_ray takes longer than later ones, because the nodes then build their
index of keys.
"""

import argparse
import asyncio
import json
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.harness import comparison
from benchmarks.harness.arguments import parser_for
from benchmarks.harness.ray_contestants import Store
from benchmarks.harness.workloads import Missing
from benchmarks.peers import redis_servers
from dynamo_ray.client.bulk_write import Item, WriteOptions, write_all

KEYS, FOUND = 1_500_000, 10
VALUE = b"v" * 100
AT_ONCE = 10_000
CALLS = 50  # searches per contestant and round


def key(number: int) -> bytes:
    """Return the key with this number. Keys share a prefix in groups of ten."""
    return b"user:%09d" % number


def parts(count: int) -> Iterator[dict[bytes, bytes]]:
    """Yield the first `count` keys with their values, as dicts of up to AT_ONCE items."""
    for start in range(0, count, AT_ONCE):
        yield {key(number): VALUE for number in range(start, min(count, start + AT_ONCE))}


class Found(Store):
    """The contestant that searches dynamo_ray with `client.keys(prefix)`."""

    def __init__(self) -> None:
        super().__init__("dynamo_ray, keys")

    async def fill(self, count: int) -> None:
        """Write `count` keys, and retry any that a busy cluster refuses."""
        items = (Item(one, VALUE) for one in map(key, range(count)))
        tally = await write_all(self.client, items, WriteOptions(timeout_s=30), lambda now: None)
        if tally.refused:
            await self.client.put_many(dict.fromkeys(tally.failures, VALUE), timeout_s=60)

    async def find(self, prefix: bytes) -> list[bytes]:
        return [one async for one in self.client.keys(prefix)]


class Scanned(Found):
    """The contestant that reads keys and values from dynamo_ray with `client.scan(prefix)`."""

    def __init__(self, first: Found) -> None:
        super().__init__()
        self.name, self._first = "dynamo_ray, scan", first

    async def start(self) -> None:
        self._client = self._first.client

    async def fill(self, count: int) -> None:
        """Do nothing, because another contestant has already loaded the shared store."""

    async def find(self, prefix: bytes) -> list[bytes]:
        return [one async for one, found in self.client.scan(prefix) if found.value == VALUE]

    async def close(self) -> None:
        """Do nothing, because the shared store belongs to another contestant."""


class SortedSet(redis_servers.RedisHiredis):
    """The contestant that searches Redis with ZRANGEBYLEX on a sorted set of all keys."""

    name = "Redis, ZRANGEBYLEX"
    index = b"index"

    async def fill(self, count: int) -> None:
        for part in parts(count):
            pipe = self._blocking.pipeline(transaction=False)
            pipe.mset(part)
            pipe.zadd(self.index, dict.fromkeys(part, 0))
            pipe.execute()

    async def find(self, prefix: bytes) -> list[bytes]:
        found: list[bytes] = self._blocking.zrangebylex(
            self.index, b"[" + prefix, b"[" + prefix + b"\xff"
        )
        return found


class Scan(SortedSet):
    """The contestant that searches Redis with SCAN MATCH, which reads all keys."""

    name = "Redis, SCAN MATCH"

    def __init__(self, first: SortedSet) -> None:
        self._first = first

    async def start(self) -> None:
        """Share the sorted-set contestant's Redis client. Raises Missing if it is not running."""
        if not hasattr(self._first, "_blocking"):
            raise Missing(f"it shares the server of {self._first.name!r}, which was not started")
        self._blocking = self._first._blocking

    async def fill(self, count: int) -> None:
        """Do nothing, because another contestant has already loaded the shared store."""

    async def find(self, prefix: bytes) -> list[bytes]:
        return sorted(self._blocking.scan_iter(match=prefix + b"*", count=AT_ONCE))

    async def close(self) -> None:
        """Do nothing, because the shared store belongs to another contestant."""


async def measure(contestant: Any, count: int, calls: int, turn: int) -> list[float]:
    """Run `calls` prefix searches, verify their results, and return their durations in seconds."""
    took = []
    for call in range(calls):
        tens = (turn * 7919 + call * 104_729) % (count // FOUND)
        begun = time.perf_counter()
        found = await contestant.find(key(tens * FOUND)[:-1])
        took.append(time.perf_counter() - begun)
        assert found == [key(tens * FOUND + one) for one in range(FOUND)], found
    return took


async def run(options: argparse.Namespace) -> list[dict[str, Any]]:
    """Load and measure the selected contestants, and return one row of timings for each."""
    first, second = Found(), SortedSet()
    contestants = [first, Scanned(first), second, Scan(second)]
    chosen = [one for one in contestants if comparison.wanted(one.name, options.only)]
    started: list[Any] = []
    rows = []
    try:
        for one in chosen:
            try:
                await one.start()
            except Missing as missing:
                print(f"{one.name} skipped: {missing}")
                continue
            started.append(one)
            begun = time.perf_counter()
            await one.fill(options.keys)
            filled_s = time.perf_counter() - begun
            ((first_s,)) = await measure(one, options.keys, 1, 0)
            rows.append({"name": one.name, "fill_s": filled_s, "first_ms": first_s * 1000})
        took: dict[str, list[float]] = {one.name: [] for one in started}
        for turn in range(1, options.rounds + 1):
            for one in started[turn % len(started) :] + started[: turn % len(started)]:
                calls = 2 if isinstance(one, Scan) else CALLS
                took[one.name] += await measure(one, options.keys, calls, turn)
        for row in rows:
            calls_s = sorted(took[row["name"]])
            row["median_ms"] = median(calls_s) * 1000
            row["slowest_ms"] = calls_s[-1] * 1000
    finally:
        for one in reversed(started):
            await one.close()
    return rows


def main(argv: Sequence[str] | None = None) -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--keys", type=int, default=KEYS, help="number of keys")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", action="append", default=[], help="filter stores by name")
    parser.add_argument("--json", type=Path, help="also save the results to this JSON file")
    options = parser.parse_args(argv)
    rows = asyncio.run(run(options))
    print(f"{FOUND} keys of {options.keys:,}, in ms")
    for row in rows:
        figures = f"{row['first_ms']:9.1f} {row['median_ms']:9.2f} {row['slowest_ms']:9.1f}"
        print(
            f"{row['name']:22}  first, median, slowest: {figures}   filled in {row['fill_s']:.0f} s"
        )
    if options.json:
        options.json.write_text(json.dumps(rows, indent=1))


if __name__ == "__main__":
    main(sys.argv[1:])
