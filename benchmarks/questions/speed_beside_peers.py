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

import argparse
import contextlib
from collections.abc import Sequence
from typing import Any

from benchmarks.harness import report, workloads
from benchmarks.harness.comparison import options_of, say, start_all, told, wanted
from benchmarks.harness.ray_contestants import BlockingStore, Store
from benchmarks.peers import baselines, dict_actors, redis_servers, relay

BASELINE = baselines.WireFloor().name
# Idle stores disturb the others, so these run only if `--only` matches them.
ON_REQUEST = {
    "Ray floor",
    "three dict actors",
    "Redis",
    "Redis, pipelined SET",
    "Redis, GLIDE",
    "dynamo_ray, asyncio",
    "dynamo_ray, memory",
    "dynamo_ray, synced",
    "dynamo_ray, 5 nodes",
}
# The table of benchmarks/README.md: the label of each store, and the figure of each column.
ROWS = {
    BASELINE: "wire baseline",
    "C relay": "C relay",
    "one dict actor": "a dict in one actor",
    "dynamo_ray": "dynamo_ray",
    "dynamo_ray, encrypted": "dynamo_ray with TLS",
    "dynamo_ray, client coordinates": 'with `coordination="client"`',
    "Redis, hiredis": "Redis with two replicas",
}
RATIOS = {
    "median get": ("get, one at a time", "p50_ms"),
    "median put": ("put, one at a time", "p50_ms"),
    "gets a second": ("get, 64 in flight", "keys_per_s"),
    "puts a second": ("put, 64 in flight", "keys_per_s"),
}
BATCHES = {
    "keys a second, batched gets": "get_many, 1,000 keys",
    "keys a second, batched puts": "put_many, 1,000 keys",
}
ONLY_BATCHES = {"dynamo_ray, client coordinates", "Redis, hiredis"}  # the headline has the rest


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


def summary(lines: Sequence[dict[str, Any]]) -> list[str]:
    """Return the table of benchmarks/README.md, with the stores that have run."""
    rows, measured = [], {line["contestant"] for line in lines}
    for name in filter(measured.__contains__, ROWS):
        ratios = (report.find(lines, load, name, what).ratio for load, what in RATIOS.values())
        rates = (report.find(lines, load, name, "keys_per_s").value for load in BATCHES.values())
        has_ratios = name not in ONLY_BATCHES
        cells = [f"{report.times(one)} ×" if one and has_ratios else "" for one in ratios]
        rows.append([ROWS[name], *cells, *(report.number(one) if one else "" for one in rates)])
    return report.markdown(["store", *RATIOS, *BATCHES], rows)


def is_chosen(name: str, only: Sequence[str]) -> bool:
    # The baseline always runs, because every ratio is relative to it.
    return name == BASELINE or (wanted(name, only) if only else name not in ON_REQUEST)


def main(
    argv: Sequence[str] | None = None, extra: Sequence[workloads.Contestant] = ()
) -> list[dict[str, Any]]:
    """Run the benchmark, print the results, and return them. `extra` adds more contestants."""
    options = options_of(argv, __doc__)
    chosen = [one for one in [*floors_and_peers(), *extra] if is_chosen(one.name, options.only)]
    lines = told(run(chosen, options), options, BASELINE)
    print("", *summary(lines), sep="\n")
    return lines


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
