"""Compares dynamo_ray and other stores with a minimal quorum protocol, the "wire floor".

    python -m benchmarks speed_beside_peers [--only NAME] [--workload NAME] [--json FILE]

The wire floor, or wire baseline, consists of Python actors that send the same data over the same
hops as dynamo_ray, but only update a dict. It has no versions, log or failure handling, and runs
twice to show the noise. The "Ray floor" does the same with actor calls, and the C relay only
forwards bytes over those hops.

Each store holds 10,000 keys of 16 bytes, with values of 100 bytes. dynamo_ray has three nodes and
one coordinator, and its puts have no context. Redis has a master and two replicas with `appendonly
yes`, and each write includes `WAIT 1`. Redis reads one copy, whereas dynamo_ray asks three and
signs a context. With 64 calls in flight, redis-py limits Redis, so the fair comparison is with
Valkey GLIDE, which multiplexes calls. GLIDE's puts wait for no replica.

Each client uses its fastest interface, and Ray's workers run at normal priority. In each round, the
stores take turns, and a different one goes first. Ratios are computed within a round, and figures
are medians of the rounds. CPU time is that of the client and all servers, less their idle use.

Idle stores use CPU time too, so compare only a few at once on a small machine. These stores run
only if `--only` matches them, and `--only ""` matches all:

- the Ray floor, and three dict actors;
- Redis without hiredis, with pipelined SETs, and through GLIDE;
- dynamo_ray with asyncio, with durability `memory` or `synced`, and on 5 nodes.

Use `main(extra=[...])` to add other stores.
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
    options = options_of(argv, __doc__)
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
