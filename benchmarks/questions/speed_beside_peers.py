"""Compares dynamo_ray and other stores with a minimal quorum protocol, the "wire floor".

    python -m benchmarks speed_beside_peers [--only NAME] [--workload NAME] [--json FILE]

The baselines send the same messages as dynamo_ray and do nothing else. The other peers are dict
actors on Ray, and Redis. The wire floor runs twice to show the noise. Use `main(extra=[...])` to
add other stores.
"""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Sequence
from typing import Any

from benchmarks.harness import report, workloads
from benchmarks.harness.comparison import options_of, say, start_all, told, wanted
from benchmarks.harness.ray_contestants import BlockingStore, Store
from benchmarks.peers import baselines, dict_actors, redis_servers, relay

BASELINE = baselines.WireFloor().name


def floors_and_peers() -> list[workloads.Contestant]:
    return [
        baselines.WireFloor(),
        baselines.WireFloor("wire floor again"),
        baselines.RayFloor(),
        relay.Relay(),
        dict_actors.OneDictActor(),
        dict_actors.ThreeDictActors(),
        redis_servers.Redis(),
        redis_servers.RedisHiredis(),
        redis_servers.RedisPipelined(),
        redis_servers.RedisGlide(),
    ]


async def run(
    contestants: Sequence[workloads.Contestant], options: argparse.Namespace
) -> tuple[list[dict[str, Any]], list[str]]:
    space = workloads.Keyspace(value_bytes=options.value_bytes)
    chosen = [w for w in workloads.WORKLOADS if wanted(w.name, options.workload)]
    async with contextlib.AsyncExitStack() as closing:
        started, skipped = await start_all(contestants, space, closing)
        results = await workloads.compare(
            started, chosen, space, rounds=options.rounds, seconds=options.seconds, say=say
        )
    lines = report.summarise(results, BASELINE)
    return report.ordered(lines, [w.name for w in chosen], [c.name for c in started]), skipped


def main(
    argv: Sequence[str] | None = None, extra: Sequence[workloads.Contestant] = ()
) -> list[dict[str, Any]]:
    """Run the benchmark, print the results, and return them. `extra` adds more contestants."""
    options = options_of(argv)
    # The baseline always runs, because every ratio is relative to it.
    chosen = [
        contestant
        for contestant in [*floors_and_peers(), *extra]
        if contestant.name == BASELINE or wanted(contestant.name, options.only)
    ]
    return told(run(chosen, options), options, BASELINE)


def stores() -> list[Store]:
    """Return the configurations of dynamo_ray to benchmark."""
    return [
        BlockingStore("dynamo_ray"),
        Store("dynamo_ray, asyncio"),
        BlockingStore("dynamo_ray, encrypted", is_encrypted=True),
        BlockingStore("dynamo_ray, client coordinates", coordination="client"),
        BlockingStore("dynamo_ray, memory", durability="memory"),
        BlockingStore("dynamo_ray, synced", durability="synced"),
        BlockingStore("dynamo_ray, 5 nodes", nodes=5, coordinators=2),
    ]


if __name__ == "__main__":
    main(extra=stores())
