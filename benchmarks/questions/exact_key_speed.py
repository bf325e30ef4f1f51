"""Compares linearizable (exact) keys with ordinary keys under strict quorums, etcd and Redis.

    python -m benchmarks exact_key_speed [the options of speed_beside_peers]

Exact keys always wait for fsync. For a fair comparison, the cluster therefore uses durability
`synced`, and Redis uses `appendfsync always` and `WAIT 1`. The cluster has three nodes and one
coordinator, and is called with asyncio. Each store starts with 10,000 keys of 16 bytes, with values
of 100 bytes. The stores take turns in each round, and the strict requests run twice to show the
noise. At the end, each counter must equal the number of its additions.

etcd is measured if it is on the PATH, with three members and default settings. Its client pipelines
gRPC calls to the leader on one connection, and uses little CPU time. In both etcd and dynamo_ray,
gets are linearizable, and a put of a new key is conditional. The servers' CPU time excludes the
client. For dynamo_ray, it covers the nodes and the coordinator.

An exact key that 64 or more clients have written within a minute is served in Python, which the row
"exact key, 64 clients" shows.

Redis guarantees less than exact keys: a promoted replica may lack acknowledged writes, and a
retried `INCR` counts twice.
"""

import argparse
import asyncio
import contextlib
import itertools
import sys
from collections.abc import Iterator, Mapping, Sequence
from statistics import median
from typing import Any

from benchmarks.harness import comparison, report, workloads
from benchmarks.harness.ray_contestants import Store
from benchmarks.harness.workloads import Workload
from benchmarks.peers import redis_servers
from benchmarks.peers.etcd.members import connect_to_leader, three_members
from dynamo_ray.client.exact.api import AsyncExactKeys

CLIENTS = 64

WORKLOADS = [
    Workload(verb, in_flight, calls, calls // 20)
    for in_flight, calls in ((1, 1_000), (64, 8_000))
    for verb in ("put_new", "put", "get", "add")
]


class Strict(Store):
    """The contestant that reads and writes ordinary keys with strict quorums."""

    verbs: Sequence[str] = (*workloads.VERBS, "put_new")

    def __init__(self, name: str = "strict request") -> None:
        super().__init__(name, durability="synced")
        self.numbers = itertools.count()

    async def start(self) -> None:
        await super().start()
        self._client = self.client.with_options(strict=True)
        assert self._cluster is not None
        status = await asyncio.to_thread(self._cluster.status)
        self._pids = [node.pid for node in status.nodes]
        self._pids += [one["pid"] for one in status.coordinators]

    def server_pids(self) -> list[int]:
        return self._pids

    async def put_new(self, value: bytes) -> None:
        await self.put(new_key(self.numbers), value)


class StrictAgain(Strict):
    """Repeats the strict-quorum measurements on the same cluster, to show the noise."""

    def __init__(self, first: Strict) -> None:
        super().__init__("strict request again")
        self._first = first
        self.numbers = first.numbers

    async def start(self) -> None:
        self._client = self._first.client

    def server_pids(self) -> list[int]:
        return self._first.server_pids()

    async def close(self) -> None:
        """Do nothing, because the shared cluster belongs to another contestant."""


class Exact:
    """Benchmarks linearizable keys, on the same cluster as the strict-quorum measurements."""

    name = "exact key"
    in_flight = 1
    verbs: Sequence[str] = (*workloads.VERBS, "put_new", "add")
    counter = b"counter"
    _keys: AsyncExactKeys

    def __init__(self, cluster: Strict) -> None:
        self._cluster = cluster
        self._numbers = itertools.count()
        self.added = 0

    async def start(self) -> None:
        self._keys = self._cluster.client.exact

    def server_pids(self) -> list[int]:
        return self._cluster.server_pids()

    async def put(self, key: bytes, value: bytes) -> None:
        await self._keys.put(key, value)

    async def put_new(self, value: bytes) -> None:
        await self._keys.put(new_key(self._numbers), value, if_absent=True)

    async def get(self, key: bytes) -> bytes | None:
        return (await self._keys.get(key)).value

    async def add(self, _: bytes) -> None:
        await self._keys.add(self.counter)
        self.added += 1

    async def put_many(self, mapping: Mapping[bytes, bytes]) -> None:
        await self._keys.put_many(mapping)

    async def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        found = await self._keys.get_many(keys)
        return [found[key].value for key in keys]

    async def close(self) -> None:
        """Do nothing, because the shared cluster belongs to another contestant."""


class ExactApart(Exact):
    """Benchmarks 64 separately connected clients that increment one linearizable counter."""

    name = "exact key, 64 clients"
    verbs: Sequence[str] = ("add",)
    counter = b"counter of many"

    async def start(self) -> None:
        await super().start()
        self._clients = [await self._cluster.connect() for _ in range(CLIENTS)]

    async def add(self, _: bytes) -> None:
        client = self._clients.pop()
        await client.exact.add(self.counter)
        self._clients.append(client)
        self.added += 1

    async def close(self) -> None:
        for client in self._clients:
            await client.close()


class RedisSynced(redis_servers.RedisHiredis):
    """The Redis contestant with an fsync for every write, on both the master and the replicas."""

    name = "Redis, fsync always"
    verbs: Sequence[str] = (*workloads.VERBS, "put_new", "add")
    counter = b"counter"
    fsync = "always"

    def __init__(self) -> None:
        self._numbers = itertools.count()
        self.added = 0

    def server_pids(self) -> list[int]:
        return self._servers.pids()

    async def put_new(self, value: bytes) -> None:
        is_new = await self.acknowledged("SET", new_key(self._numbers), value, "NX")
        assert is_new, "SET NX failed because the supposedly new key already exists"

    async def add(self, _: bytes) -> None:
        await self.acknowledged("INCR", self.counter)
        self.added += 1


class Etcd:
    """The etcd contestant: three members with default settings, and a client of their leader."""

    name = "etcd"
    in_flight = 1
    verbs: Sequence[str] = (*workloads.VERBS, "put_new")

    async def start(self) -> None:
        self._numbers = itertools.count()
        with contextlib.ExitStack() as stack:
            self._members = stack.enter_context(three_members())
            _, self.client = await connect_to_leader(self._members)
            stack.callback(self.client.close)
            self._closing = stack.pop_all()

    def server_pids(self) -> list[int]:
        return [member.pid for member in self._members.values()]

    async def put(self, key: bytes, value: bytes) -> None:
        await self.client.put(key, value)

    async def put_new(self, value: bytes) -> None:
        is_new = await self.client.put_if_absent(new_key(self._numbers), value)
        assert is_new, "etcd's transaction failed because the supposedly new key already exists"

    async def get(self, key: bytes) -> bytes | None:
        return await self.client.get(key)

    async def put_many(self, mapping: Mapping[bytes, bytes]) -> None:
        await self.client.put_many(mapping)

    async def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return await self.client.get_many(keys)

    async def check_leader(self) -> str:
        """Assert that the client's member still leads; return a summary."""
        release, is_leader = await self.client.status()
        assert is_leader, "etcd has changed its leader; try again on a less busy machine"
        return f"etcd {release} was measured at its leader"

    async def close(self) -> None:
        self._closing.close()


def new_key(numbers: itertools.count[int]) -> bytes:
    """Return an unused key of 16 bytes, the same length as the benchmark's other keys."""
    return b"new-%012d" % next(numbers)


async def check_sum(contestant: Any) -> str:
    """Assert that the contestant's counter equals its number of increments; return a summary."""
    found = int(await contestant.get(contestant.counter) or 0)
    if found != contestant.added:
        raise AssertionError(
            f"{contestant.name} counted {found:,} of {contestant.added:,} additions"
        )
    return f"{contestant.name} counted all of {found:,} additions"


def beside_etcd(results: Mapping[tuple[str, str], Sequence[report.Round]]) -> Iterator[str]:
    """Yield a line with the ratios of exact keys to etcd for each workload that both have run."""
    for workload in WORKLOADS:
        ours, theirs = (results.get((workload.name, one.name)) for one in (Exact, Etcd))
        if not ours or not theirs:
            continue
        cells = [
            f"{report.HEADINGS[name]} × {median(found):.2f} ({min(found):.2f} … {max(found):.2f})"
            for name in ("p50_ms", "keys_per_s", "servers_us")
            if (found := report.ratios(ours, theirs, name))
        ]
        yield f"exact key ÷ etcd, {workload.name}: {', '.join(cells)}"


def summary(lines: Sequence[dict[str, Any]]) -> list[str]:
    """Return the table of benchmarks/README.md. Redis' gets are among its headline figures."""
    writers = Exact.name, Etcd.name, RedisSynced.name
    readers, apart = (Exact.name, Etcd.name, ""), (ExactApart.name, "", RedisSynced.name)
    rows = []
    for label, workload, name, stores in (
        ("median get, ms", "get, one at a time", "p50_ms", readers),
        ("median put, ms", "put, one at a time", "p50_ms", writers),
        ("median put of a new key, ms", "put new, one at a time", "p50_ms", writers),
        ("median increment, ms", "add, one at a time", "p50_ms", writers),
        ("gets a second", "get, 64 in flight", "keys_per_s", readers),
        ("puts a second", "put, 64 in flight", "keys_per_s", writers),
        (
            "servers' CPU time for each of those puts, µs",
            "put, 64 in flight",
            "servers_us",
            writers,
        ),
        (
            "increments of one counter a second, 64 clients",
            "add, 64 in flight",
            "keys_per_s",
            apart,
        ),
    ):
        values = (report.find(lines, workload, store, name).value for store in stores)
        rows.append([label, *(report.number(one) if one else "" for one in values)])
    return report.markdown(["", "exact keys", "etcd", "Redis"], rows)


async def run(
    contestants: Sequence[workloads.Contestant], options: argparse.Namespace, baseline: str
) -> tuple[list[dict[str, Any]], list[str]]:
    """Run the benchmark and verify the counters. Return (result rows, notes for the report)."""
    space = workloads.Keyspace(value_bytes=options.value_bytes)
    chosen = [one for one in WORKLOADS if comparison.wanted(one.name, options.workload)]
    async with contextlib.AsyncExitStack() as closing:
        started, notes = await comparison.start_all(contestants, space, closing)
        results = await workloads.compare(
            started,
            chosen,
            space,
            rounds=options.rounds,
            seconds=options.seconds,
            say=comparison.say,
        )
        notes += [await check_sum(one) for one in started if "add" in one.verbs]
        notes += [await one.check_leader() for one in started if isinstance(one, Etcd)]
    notes += beside_etcd(results)
    lines = report.summarise(results, baseline)
    return report.ordered(lines, [w.name for w in chosen], [c.name for c in started]), notes


def main(argv: Sequence[str] | None = None) -> list[dict[str, Any]]:
    """Run the exact-key benchmark, print the results, and return them."""
    options = comparison.options_of(argv, __doc__)
    strict = Strict()
    others = [StrictAgain(strict), Exact(strict), ExactApart(strict), Etcd(), RedisSynced()]
    chosen = [strict, *(one for one in others if comparison.wanted(one.name, options.only))]
    lines = comparison.told(run(chosen, options, strict.name), options, strict.name)
    print("", *summary(lines), sep="\n")
    return lines


if __name__ == "__main__":
    main(sys.argv[1:])
