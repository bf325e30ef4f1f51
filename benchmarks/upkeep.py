"""Measures how much Merkle tree maintenance adds to a single put, on three nodes without Ray.

    python -m benchmarks.upkeep

A put marks its key's Merkle bucket as stale (core/replica/forest.py). Each round sends sequential
puts three times, in rotating order: with marking, with marking disabled, and with marking again to
show the noise. The nodes run in a child process.

The measured time includes processing the marked keys at the next tick. Rehashing the stale buckets
happens only once before the next anti-entropy run, and is reported separately. Real clusters cannot
disable marking, because differing replicas would go undetected.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from time import process_time
from typing import Any
from unittest import mock

import uvloop

from benchmarks import workloads
from benchmarks.alone import SERVE, Apart, load, run_members, serve
from benchmarks.report import Round, figure_of, spread
from dynamo_ray.core.replica.forest import MerkleForest
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.server.node.server import NodeServer

ONCE_S = 1e6  # an anti-entropy interval so long that no repair disturbs a measurement
WARM_UP = 50
ARMS = {"marking": "mark", "marking nothing": "nothing", "marking again": "mark"}


@dataclass(frozen=True)
class Window:
    """The latencies and CPU time of a series of puts, and the cost of rehashing afterwards."""

    taken: Round
    nodes_s: float
    whole_s: float
    stale: int
    hashed_s: float

    def figures(self) -> dict[str, float]:
        """Return the CPU time per put and the median latency, in microseconds, keyed by label."""
        puts = len(self.taken.latencies_s)
        p50_ms = figure_of(self.taken, "p50_ms") or 0.0
        return {
            "processor, the three nodes": self.nodes_s / puts * 1e6,
            "processor, client and coordinator too": self.whole_s / puts * 1e6,
            "latency, p50": p50_ms * 1000,
        }


class Trio(Apart):
    """A three-node cluster in a child process, in which every node holds every key."""

    def __init__(self) -> None:
        settings = Settings(n=3, r=2, w=2, times=Times(repair_s=ONCE_S))
        super().__init__("upkeep", settings, 3, "benchmarks.upkeep")


async def window(trio: Trio, space: workloads.Keyspace, arm: str, puts: int) -> Window:
    """Time puts with Merkle updates on or off, as `arm` says, then rehash the trees."""
    await trio.ask(ARMS[arm])
    call = workloads.call_of(trio, "put", space)
    await workloads.closed_loop(call, 1, WARM_UP, 60)
    before, here = await trio.ask("time"), process_time()
    latencies, elapsed = await workloads.closed_loop(call, 1, puts, 60)
    here = process_time() - here
    await asyncio.sleep(workloads.SETTLE_S)
    after = await trio.ask("time")
    nodes_s = after["seconds"] - before["seconds"]
    rehash = await trio.ask("hash")
    taken = Round(tuple(latencies), elapsed)
    return Window(taken, nodes_s, nodes_s + here, rehash["stale"], rehash["seconds"])


async def measure(keys: int, rounds: int, puts: int) -> list[dict[str, Window]]:
    """Load a cluster, and return each round's measurements with Merkle updates on and off."""
    trio, space, taken = Trio(), workloads.Keyspace(keys=keys), []
    await trio.start()
    try:
        await load(trio, space)
        while not await trio.ask("compared"):
            await asyncio.sleep(0.2)
        await trio.ask("hash")
        gc.freeze()  # the garbage collector must not scan the keyspace during a measurement
        arms = list(ARMS)
        for at in range(rounds):
            turn = at % len(arms)
            order = [*arms[turn:], *arms[:turn]]
            taken.append({arm: await window(trio, space, arm, puts) for arm in order})
            check(taken[-1])
    finally:
        await trio.close()
    return taken


def check(taken: Mapping[str, Window]) -> None:
    """Raise SystemExit if enabling or disabling the marking of stale buckets had no effect."""
    for arm, one in taken.items():
        if (one.stale > 0) != (ARMS[arm] == "mark"):
            raise SystemExit(f"the marking switch failed: {arm!r} left {one.stale} stale buckets")


def told(rounds: Sequence[Mapping[str, Window]]) -> list[str]:
    """Format the median overhead of marking Merkle buckets, and the noise, as lines of text."""
    lines = [f"{len(rounds)} rounds of {len(rounds[0]['marking'].taken.latencies_s):,} puts"]
    shown = [{arm: one.figures() for arm, one in taken.items()} for taken in rounds]
    for name in shown[0]["marking"]:
        with_it, without, again = ([one[arm][name] for one in shown] for arm in ARMS)
        ratios = [a / b for a, b in zip(with_it, without, strict=True)]
        noise = [a / b for a, b in zip(again, with_it, strict=True)]
        lines += [
            f"{name}: {median(with_it):.1f} us a put, {median(without):.1f} without marking",
            f"    × {spread(ratios, 3)}",
            f"    the same twice × {spread(noise, 3)}",
        ]
    stale, hashed_s = (
        median(getattr(one["marking"], name) for one in rounds) for name in ("stale", "hashed_s")
    )
    lines.append(
        f"for the next comparison, once: {hashed_s * 1000:.1f} ms for {stale:,.0f} stale buckets"
    )
    return lines


# ---- code that runs in the child process


def _nothing(*_: Any) -> None:
    """Do nothing. Replaces `MerkleForest.on_changed`, because a Mock would be too slow."""


_unmarked = mock.patch.object(MerkleForest, "on_changed", _nothing)


async def _answer(nodes: list[NodeServer], line: str) -> Any:
    if line == "compared":
        return all(node.node.repair_status()["round_s"] is not None for node in nodes)
    for node in nodes:
        # Process the changed keys now, so that the cost is not charged to the next measurement.
        node.node.replica.forest.on_tick()
    if line == "time":
        return {"seconds": process_time()}
    if line == "hash":
        return _hash([node.node.replica for node in nodes])
    mock.patch.stopall()
    if line == "nothing":
        _unmarked.start()
    return line


def _hash(replicas: Sequence[Replica]) -> dict[str, float]:
    """Rehash all Merkle trees, and return the number of stale buckets and the CPU seconds used."""
    forests = [replica.forest for replica in replicas]
    stale = sum(sum(tree.stale) for forest in forests for tree in forest._trees.values())
    began = process_time()
    for replica in replicas:
        for partition in range(len(replica.maps)):
            while not replica.forest.is_up_to_date(partition):
                replica.forest.on_tick()
    return {"stale": stale, "seconds": process_time() - began}


def main() -> None:
    if SERVE in sys.argv:
        run_members(serve(_answer))
        return
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=201)
    parser.add_argument("--puts", type=int, default=300, help="puts per measurement")
    options = parser.parse_args()
    taken = uvloop.run(measure(options.keys, options.rounds, options.puts))
    print(f"{options.keys:,} keys, three copies, 100-byte values, one put at a time")
    print("\n".join(told(taken)))


if __name__ == "__main__":
    main()
