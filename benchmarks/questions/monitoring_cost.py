"""Measures the CPU time to poll a cluster's metrics, and the memory for an hour of history.

    python -m benchmarks monitoring_cost

Several polling methods take turns on 12 nodes and a coordinator, without Ray. Idle CPU time is
subtracted. The history is synthetic: every metric of every member changes randomly each second.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from random import Random
from statistics import median
from typing import Any

import uvloop

from benchmarks.harness import workloads
from benchmarks.harness.arguments import parser_for
from benchmarks.harness.child_nodes import load
from benchmarks.harness.processes import resident_bytes
from benchmarks.harness.timed_cluster import CALM, IDLE_S, Cluster, Taken, during
from dynamo_ray.admin.status import status
from dynamo_ray.core.metrics.families import FAMILIES, HISTOGRAM
from dynamo_ray.monitor.collecting import Collector
from dynamo_ray.monitor.exposition import render_metrics
from dynamo_ray.monitor.history import HOUR_S, History
from dynamo_ray.monitor.samples import Sample
from dynamo_ray.wire.keys import client_credentials, client_token

LOOKS = 20
Looks = dict[str, list[Taken]]


class Watched(Cluster):
    """A benchmark cluster whose metrics can be polled in several ways."""

    def ways(self, history: History) -> tuple[Collector, dict[str, Callable[[], Awaitable[Any]]]]:
        """Return (collector, {label: polling function}). The caller must close the collector."""
        assert self._client is not None
        session = self._client.session
        credentials = client_credentials(client_token(self._secrets[0]))
        collector = Collector(session, credentials)

        async def remembered() -> None:
            history.add(await collector.poll(5.0))

        async def scraped() -> None:
            history.add(await collector.poll(5.0))
            assert history.latest is not None
            render_metrics(history.latest)

        return collector, {
            "new connections, as in `status`": lambda: status(session, credentials),
            "open connections": lambda: collector.poll(5.0),
            "the same, and stored": remembered,
            "the same, and scraped": scraped,
        }


async def compare(nodes: int, keys: int, rounds: int) -> tuple[Looks, Sample]:
    """Time each polling method. Return (CPU milliseconds per poll by method, last sample)."""
    cluster, history = Watched(nodes, CALM), History()
    taken: Looks = {}
    try:
        await cluster.start()
        await load(cluster, workloads.Keyspace(keys=keys))
        collector, ways = cluster.ways(history)
        for _ in range(rounds):
            idle, idle_s = await during(cluster, asyncio.sleep(IDLE_S))
            for name, poll in ways.items():
                busy, busy_s = await during(cluster, _times(poll))
                net = busy.less(idle, busy_s / idle_s)
                parts = (net.nodes, net.coordinator, net.client)
                taken.setdefault(name, []).append(Taken(*(s * 1000 / LOOKS for s in parts)))
        collector.close()
    finally:
        await cluster.close()
    assert history.latest is not None
    return taken, history.latest


async def _times(poll: Callable[[], Awaitable[Any]]) -> None:
    for _ in range(LOOKS):
        await poll()


def hour_bytes(latest: Sample) -> int:
    """Return the memory used by an hour of synthetic metrics history that starts at `latest`."""
    rng, history, metrics = Random(7), History(), latest.metrics
    before = resident_bytes()
    for second in range(int(HOUR_S)):
        metrics = {member: _later(rng, values) for member, values in metrics.items()}
        history.add(replace(latest, at=latest.at + second, metrics=metrics))
    return resident_bytes() - before


def _later(rng: Random, metrics: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a member's metrics with random increments, to simulate one more second."""
    return {
        name: [[*labels, _more(rng, name, number)] for *labels, number in rows]
        for name, rows in metrics.items()
    }


def _more(rng: Random, name: str, number: Any) -> Any:
    if FAMILIES[name].kind == HISTOGRAM:
        return [one and one + rng.randrange(100) for one in number]
    return number + rng.randrange(1000)


def told(taken: Looks) -> list[str]:
    """Format a Markdown table of the median CPU time of each polling method."""
    lines = ["| | monitoring process | all members |", "|---|---|---|"]
    for name, rounds in taken.items():
        members = median(one.nodes + one.coordinator for one in rounds)
        lines.append(f"| {name} | {_of_client(rounds):.1f} ms | {members:.1f} ms |")
    return lines


def _of_client(rounds: Sequence[Taken]) -> float:
    return median(one.client for one in rounds)


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--nodes", type=int, default=12)
    parser.add_argument("--keys", type=int, default=1_000)
    parser.add_argument("--rounds", type=int, default=9)
    options = parser.parse_args()
    taken, latest = uvloop.run(compare(options.nodes, options.keys, options.rounds))
    print("\n".join(told(taken)))
    print(f"an hour of history takes {hour_bytes(latest) / 1e6:.0f} MB")


if __name__ == "__main__":
    main()
