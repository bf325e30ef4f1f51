"""Runs a scenario about one key at a coordinator with the fast path, and at one without."""

import asyncio
from collections.abc import Callable
from typing import Any

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.messages import ClientGet
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.versions.version import EMPTY_CLOCK, clock_of, decode, values
from tests.native.coordinator_paths import (
    RING,
    Clock,
    Cluster,
    outcome,
)
from tests.native.node_paths import NOW_MS, SETTINGS, WALL_MS

PARTITION = partition_of(b"key", SETTINGS.partitions)
OWNERS = RING.owners(PARTITION)


def on_both_paths(clock: Clock, scenario: Callable[[Cluster], None]) -> Cluster:
    """Run a scenario with and without the fast path, compare the results, and return the first."""

    async def both() -> Cluster:
        clusters = []
        for with_fast_path in (True, False):
            clock.now, clock.wall_ms = NOW_MS / 1000, WALL_MS
            clusters.append(Cluster(clock, with_fast_path))
            scenario(clusters[-1])
            if with_fast_path:
                clusters[0].server._fast_path.on_tick(clock.now)  # reports its stale reads
        fast, slow = clusters
        assert outcome(fast) == outcome(slow)
        assert len({repr(one.server.coordinator.missed.to_dict()) for one in clusters}) == 1
        return fast

    return asyncio.run(both())


def send(cluster: Cluster, message: Any) -> None:
    cluster.ask_by_wire([(cluster.server.requests, message)])


def ask(cluster: Cluster, message: Any) -> Any:
    send(cluster, message)
    cluster.drain(together=False)
    return cluster.answers[-1][1]


def read(cluster: Cluster, quorum: int = 0) -> tuple[set[bytes], bytes]:
    """Return the key's values and its context."""
    done = ask(cluster, ClientGet((b"key",), RequestOptions(quorum, False)))
    state = done.states[0] or EMPTY_CLOCK
    return set(values(decode(state))), done.macs[0] + clock_of(state)


def deliver_to(cluster: Cluster, *nodes: bytes) -> None:
    for node in nodes:
        cluster.pass_on([max(i for i, one in enumerate(cluster.waiting) if one[0] == node)], "")
