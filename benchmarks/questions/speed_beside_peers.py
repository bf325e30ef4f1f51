"""Compares dynamo_ray and other stores with a minimal quorum protocol, the "wire floor".

    python -m benchmarks speed_beside_peers [--only NAME] [--workload NAME] [--json FILE]

The baselines send the same messages as dynamo_ray and do nothing else. The other peers are dict
actors on Ray, and Redis. The wire floor runs twice to show the noise. Use `main(extra=[...])` to
add other stores.
"""

from __future__ import annotations

import argparse
import contextlib
import datetime
import logging
import os
import platform
import shutil
import sys
import tempfile
from collections.abc import Coroutine, Iterator, Sequence
from importlib import metadata
from pathlib import Path
from typing import Any

import ray
import uvloop

from benchmarks.harness import report, workloads
from benchmarks.harness.ray_contestants import BlockingStore, Store
from benchmarks.peers import baselines, redis_servers, relay
from dynamo_ray.actors.ray_cluster.offline_ray import offline

ROOT = Path(__file__).resolve().parents[2]
BASELINE = baselines.WireFloor().name


@contextlib.contextmanager
def own_ray() -> Iterator[None]:
    """Run a private local Ray cluster for the duration of the block, then delete its files."""
    # Ray's workers default to nice 15. For fairness, run them at 0 like the client and Redis.
    os.environ.setdefault("RAY_worker_niceness", "0")
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    os.environ["PYTHONPATH"] = os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])
    folder = tempfile.mkdtemp(dir="/tmp")  # keeps Ray's Unix socket paths short enough
    try:
        with offline():
            ray.init(
                address="local",
                _temp_dir=folder,
                include_dashboard=False,
                object_store_memory=100 * 2**20,
                log_to_driver=False,
                logging_level=logging.ERROR,
                num_cpus=2,
            )
        yield
    finally:
        ray.shutdown()
        shutil.rmtree(folder, ignore_errors=True)


def floors_and_peers() -> list[workloads.Contestant]:
    return [
        baselines.WireFloor(),
        baselines.WireFloor("wire floor again"),
        baselines.RayFloor(),
        relay.Relay(),
        redis_servers.OneDictActor(),
        redis_servers.ThreeDictActors(),
        redis_servers.Redis(),
        redis_servers.RedisHiredis(),
        redis_servers.RedisPipelined(),
    ]


async def start_all(
    contestants: Sequence[workloads.Contestant],
    space: workloads.Keyspace,
    closing: contextlib.AsyncExitStack,
) -> tuple[list[workloads.Contestant], list[str]]:
    """Start and preload the contestants. Return (those started, a message per skipped one)."""
    started, skipped = [], []
    for contestant in contestants:
        try:
            await contestant.start()
        except workloads.Missing as missing:
            skipped.append(f"{contestant.name} skipped: {missing}")
            continue
        closing.push_async_callback(contestant.close)
        await workloads.load_and_check(contestant, space)
        started.append(contestant)
    return started, skipped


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


def wanted(name: str, parts: Sequence[str]) -> bool:
    """Return whether `name` matches any filter, or there are no filters.

    A filter matches a substring of the name, or the whole name if it is written as `=NAME`.
    """
    return not parts or any(
        name == part[1:] if part.startswith("=") else part in name for part in parts
    )


def say(words: str) -> None:
    print(words, file=sys.stderr, flush=True)


def machine() -> dict[str, Any]:
    names = ("ray", "uvloop", "msgpack", "redis", "hiredis")
    versions = {}
    for name in names:
        with contextlib.suppress(metadata.PackageNotFoundError):
            versions[name] = metadata.version(name)
    return {
        "when": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "python": platform.python_version(),
        "kernel": platform.release(),
        "cpus": os.cpu_count(),
        "load_before": os.getloadavg()[0],
        "versions": versions,
    }


def options_of(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Compare the latency and throughput of stores.")
    parser.add_argument("--rounds", type=int, default=5, help="number of rounds (default 5)")
    parser.add_argument(
        "--seconds", type=float, default=0.4, help="time limit per measurement (default 0.4)"
    )
    parser.add_argument(
        "--only",
        action="append",
        default=[],
        help="run only stores whose name contains this text (=NAME for an exact match); repeatable",
    )
    parser.add_argument(
        "--workload",
        action="append",
        default=[],
        help="run only workloads whose name contains this text; repeatable",
    )
    parser.add_argument("--value-bytes", type=int, default=workloads.VALUE_BYTES)
    parser.add_argument("--json", type=Path, metavar="PATH", help="also save the results as JSON")
    return parser.parse_args(argv)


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


def told(
    running: Coroutine[Any, Any, tuple[list[dict[str, Any]], list[str]]],
    options: argparse.Namespace,
    baseline: str,
) -> list[dict[str, Any]]:
    """Await the benchmark on a private Ray cluster, then print, save and return its results."""
    facts = machine()
    with own_ray():
        lines, notes = uvloop.run(running)
    facts |= {"load_after": os.getloadavg()[0], "notes": notes}
    facts["settings"] = {name: str(value) for name, value in vars(options).items()}
    loads = f"load average {facts['load_before']:.1f} before, {facts['load_after']:.1f} after"
    report.show(lines, baseline, [f"{facts['cpus']} CPUs, {loads}", *notes])
    if options.json:
        report.save(options.json, lines, facts)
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
