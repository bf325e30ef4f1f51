"""The loads. Each get and each put is one operation.

- `uniform`: get a key, all equally likely, then put it with the context of that get.
- `zipf`: get a key, or in one case of 20 put it. Its rank follows Zipf's law over a million ranks,
  with the exponent 0.99, and wraps around the keys.
- `one`: get the same key.
"""

import asyncio
from bisect import bisect
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import accumulate

from benchmarks.questions.throughput_by_machines.cluster import Cluster
from benchmarks.questions.throughput_by_machines.cores import Core
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.core.client.locality import BUSY_RATE
from dynamo_ray.errors import DynamoError
from dynamo_ray.process import runtime

BURST_PER_COORDINATOR = BUSY_RATE * 3 // 2  # of those in the client's zone
UNIFORM, ZIPF, ONE = "uniform", "zipf", "one"


@cache
def zipf_weights() -> list[float]:
    return list(accumulate(rank**-0.99 for rank in range(1, 1_000_001)))


@dataclass
class Latencies:
    gets_s: list[float] = field(default_factory=list)
    puts_s: list[float] = field(default_factory=list)
    failed: int = 0  # these operations are in the lists too

    @property
    def count(self) -> int:
        return len(self.gets_s) + len(self.puts_s)

    def percentile_ms(self, percent: float) -> float:
        ordered = sorted(self.gets_s + self.puts_s)
        return 1000 * ordered[min(int(percent / 100 * len(ordered)), len(ordered) - 1)]


class Callers:
    """Coroutines that call clients until `is_over`, in the model or in real time."""

    def __init__(self, keys: Sequence[bytes], value: bytes, kind: str = UNIFORM) -> None:
        self.latencies = Latencies()
        self.is_over = False
        self._keys, self._value = keys, value
        self._weights = zipf_weights() if kind == ZIPF else None
        self._call = self._get_and_put if kind == UNIFORM else self._skewed_call

    async def closed_loop(self, client: AsyncClient, callers: int) -> None:
        """Keep `callers` operations in flight."""

        async def call() -> None:
            while not self.is_over:
                await self._call(client, runtime.monotonic())

        await asyncio.gather(*(call() for _ in range(callers)))

    async def open_loop(self, client: AsyncClient, per_s: float) -> None:
        """Start operations at random times, however many are in flight."""
        pending: set[asyncio.Task[None]] = set()
        due = runtime.monotonic()
        while not self.is_over:
            due += runtime.rng().expovariate(per_s / 2)
            await asyncio.sleep(due - runtime.monotonic())
            task = asyncio.create_task(self._call(client, due))
            pending.add(task)
            task.add_done_callback(pending.discard)
        await asyncio.gather(*pending)

    async def _skewed_call(self, client: AsyncClient, began: float) -> None:
        key, is_put = self._keys[0], False
        if weights := self._weights:
            random = runtime.rng().random
            key = self._keys[bisect(weights, random() * weights[-1]) % len(self._keys)]
            is_put = random() < 0.05
        try:
            if is_put:
                await client.put(key, self._value)
            elif not (await client.get(key)).found:
                self.latencies.failed += 1
        except DynamoError:
            self.latencies.failed += 1
        took_s = self.latencies.puts_s if is_put else self.latencies.gets_s
        took_s.append(runtime.monotonic() - began)

    async def _get_and_put(self, client: AsyncClient, began: float) -> None:
        key = runtime.rng().choice(self._keys)
        try:
            found = await client.get(key)
        except DynamoError:
            found = None
        read_at = runtime.monotonic()
        self.latencies.gets_s.append(read_at - began)
        if found is None or found.value != self._value:
            self.latencies.failed += 1
            return
        try:
            await client.put(key, self._value, found.context)
        except DynamoError:
            self.latencies.failed += 1
        self.latencies.puts_s.append(runtime.monotonic() - read_at)


def warm_up(*clusters: Cluster) -> None:
    """Bring clients and members into the state that a long load would leave.

    After a burst of gets, the clients count as busy and connect to further coordinators. Then
    some requests are followed by a tick, because a measurement may be too short to contain one.
    """
    model, keys = clusters[0].model, clusters[0].keys
    gets = BURST_PER_COORDINATOR * len(clusters[0].coordinators) // clusters[0].zones

    async def burst(client: AsyncClient) -> None:
        await asyncio.gather(*map(client.get, runtime.rng().choices(keys, k=gets)))

    for core, client in _running_clients(clusters):
        model.gather([(core, burst(client))])
    load = Load(*clusters, callers=4)
    load.run(1)
    load.stop()
    model.wait(clusters[0].config.settings.times.tick_s)


def _running_clients(clusters: Sequence[Cluster]) -> list[tuple[Core, AsyncClient]]:
    return [pair for one in clusters for pair in one.clients.items() if not pair[0].is_suspended]


class Load:
    """Load from all running clients of clusters that have the same keys."""

    def __init__(
        self, *clusters: Cluster, callers: int = 0, per_s: float = 0.0, kind: str = UNIFORM
    ) -> None:
        """Start `callers` closed-loop callers in each client, or `per_s` operations a second."""
        self._model = clusters[0].model
        self._callers = Callers(clusters[0].keys, clusters[0].value, kind)
        loop = self._callers.closed_loop if callers else self._callers.open_loop
        self._tasks = [
            self._model.start(core, loop(client, callers or per_s))
            for core, client in _running_clients(clusters)
        ]

    def record(self) -> Latencies:
        """Reset all statistics, and return those of the operations that end from now on."""
        self._model.reset_usage()
        self._callers.latencies = Latencies()
        return self._callers.latencies

    def run(self, operations: int, seconds: float = 0.0) -> Latencies:
        """Record until this many operations have ended, and this much time has passed."""
        latencies, model, until = self.record(), self._model, self._model.now + seconds
        model.wait_until(
            lambda: latencies.count >= operations and model.now >= until, "the operations"
        )
        self._callers.latencies = Latencies()
        return latencies

    def stop(self) -> None:
        """Wait for the operations in flight, and start no more."""
        self._callers.is_over = True
        self._model.results(self._tasks)
