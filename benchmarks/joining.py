"""Measures client latency while a node joins, leaves or is replaced, on real Ray actors.

    python -m benchmarks.joining
    python -m benchmarks.joining --changes join leave replace

Each round starts five nodes from the same saved data, and clients put and get continuously. For
each change, latency is measured in four windows: two before the change, one while the new process
(if any) starts, and one while data moves.

The output gives p50 and p99 during the change as ratios to the second window, with their median and
spread over the rounds. The ratio between the first two windows shows the noise. A leaving node
hands its data to the others. A replaced node is killed, and its data is copied from other owners.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import shutil
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import dynamo_ray
from benchmarks.five import five_nodes, load, own_ray, until_compared
from benchmarks.report import Round, figure_of, number, ratios, spread

NAME = "joining"
WORKERS = 4
COPIES, NODES = 3, 5
WINDOWS = "quiet", "again", "starting", "moving"
Moved = Callable[[Any], None]


@dataclass(frozen=True)
class Window:
    """The client latencies and the number of failed operations in one measurement period."""

    taken: Round
    failed: int

    def __str__(self) -> str:
        p50, p99 = (number(figure_of(self.taken, name)) for name in ("p50_ms", "p99_ms"))
        rate = f"{number(self.taken.keys_per_s)} a second"
        return f"p50 {p50} ms, p99 {p99} ms, {rate}, {self.failed} failed"


@dataclass(frozen=True)
class Change:
    """The measurements for one membership change, and the amount of data that it moved.

    `quiet` and `again` precede the change, `starting` lasts until data begins to move, and `moving`
    lasts until the change is complete.
    """

    quiet: Window
    again: Window
    starting: Window
    moving: Window
    keys: int
    bytes: int

    @property
    def mb_per_s(self) -> float:
        """The transfer rate in MB/s while data was moving."""
        return self.bytes / 1e6 / self.moving.taken.elapsed_s

    def __str__(self) -> str:
        moved = f"{self.keys:,} keys, {self.bytes / 1e6:.1f} MB"
        seconds = [one.taken.elapsed_s for one in (self.starting, self.moving)]
        summary = (
            f"after {seconds[0]:.1f} s {moved} in {seconds[1]:.1f} s: {self.mb_per_s:.2f} MB/s"
        )
        windows = {name: getattr(self, name) for name in WINDOWS}
        return "\n".join([summary, *(f"  {name}: {one}" for name, one in windows.items())])


async def window(client: Any, keys: list[str], value: bytes, until: Callable[[], bool]) -> Window:
    """Run random puts and gets in concurrent workers until `until()` is true, and time them."""
    latencies: list[float] = []
    failed = 0
    began = time.perf_counter()

    async def work(rng: random.Random) -> None:
        nonlocal failed
        while not until():
            key, before = rng.choice(keys), time.perf_counter()
            try:
                await (client.put(key, value) if rng.random() < 0.5 else client.get(key))
            except dynamo_ray.DynamoError:
                failed += 1
            latencies.append(time.perf_counter() - before)

    await asyncio.gather(*(work(random.Random(i)) for i in range(WORKERS)))
    return Window(Round(tuple(latencies), time.perf_counter() - began), failed)


def for_s(seconds: float) -> Callable[[], bool]:
    """Return a function that returns True once `seconds` have passed."""
    end = time.perf_counter() + seconds
    return lambda: time.perf_counter() > end


async def fill(cluster: dynamo_ray.Cluster, keys: list[str], value: bytes) -> None:
    """Write the data with which every round begins."""
    client = await dynamo_ray.connect_async(cluster.name)
    await load(client, keys, value)
    await client.close()


def join(cluster: dynamo_ray.Cluster, moved: Moved) -> str:
    """Add a sixth node, and return its name."""
    return cluster.add_node(moved=moved)


def leave(cluster: dynamo_ray.Cluster, moved: Moved) -> None:
    """Remove node n2 gracefully, moving its data to the other nodes."""
    cluster.remove_node("n2", moved=moved)


def replace(cluster: dynamo_ray.Cluster, moved: Moved) -> str:
    """Kill node n3, replace it, and return the new node's name."""
    return cluster.replace_node("n3", force=True, moved=moved)


CHANGES: dict[str, Callable[[dynamo_ray.Cluster, Moved], str | None]] = {
    "join": join,
    "leave": leave,
    "replace": replace,
}


async def measure(
    cluster: dynamo_ray.Cluster, name: str, keys: list[str], value: bytes, seconds: float
) -> Change:
    """Apply the membership change `name` to an idle cluster, and measure client latencies."""
    await until_compared(cluster)
    client = await dynamo_ray.connect_async(cluster.name)
    await window(client, keys, value, for_s(seconds / 4))  # warm up
    quiet = await window(client, keys, value, for_s(seconds))
    again = await window(client, keys, value, for_s(seconds))
    before = {node.name: node for node in cluster.status().nodes}
    begun = threading.Event()  # set when the command first reports its progress
    command = asyncio.to_thread(CHANGES[name], cluster, lambda transfers: begun.set())
    change = asyncio.create_task(command)
    starting = await window(client, keys, value, lambda: begun.is_set() or change.done())
    moving = await window(client, keys, value, change.done)
    after = {node.name: node for node in cluster.status().nodes}
    moved_node = after[newcomer] if (newcomer := change.result()) else before["n2"]
    await client.close()
    return Change(quiet, again, starting, moving, moved_node.keys, moved_node.bytes)


def check_share(held: int, keys: int) -> None:
    """Raise SystemExit if the moved node held less than half of its expected share of keys."""
    share = keys * COPIES // (NODES + 1)
    if held < share / 2:
        raise SystemExit(f"too few keys moved: the node held {held:,}, but its share is {share:,}")


def told(rounds: list[Change]) -> list[str]:
    """Format the results of all rounds as lines of text, with medians and spreads."""
    taken = {name: [getattr(one, name).taken for one in rounds] for name in WINDOWS}
    started, moved = ([one.elapsed_s for one in taken[name]] for name in WINDOWS[2:])
    lines = [
        f"{len(rounds)} rounds: began after {spread(started, 1)} s, done in {spread(moved, 1)} s",
        f"moved {spread([one.mb_per_s for one in rounds])} MB/s",
    ]
    for name, title in (("p50_ms", "p50"), ("p99_ms", "p99")):
        for part, what in (("starting", "before that"), ("moving", "meanwhile")):
            slower = ratios(taken[part], taken["again"], name)
            lines += [f"{title} {what} × {spread(slower)}"] if slower else []
        noise = ratios(taken["again"], taken["quiet"], name)
        lines.append(f"{title} of the same twice × {spread(noise)}")
    for names, what in ((WINDOWS[2:], "of the change"), (WINDOWS[:2], "of the quiet windows")):
        windows = [getattr(one, name) for one in rounds for name in names]
        lines.append(f"failed: {failures(windows)} {what}")
    return lines


def failures(windows: list[Window]) -> str:
    """Format the failure count of these windows as "<failed> of <total operations>"."""
    calls = sum(len(one.taken.latencies_s) for one in windows)
    return f"{sum(one.failed for one in windows):,} of {calls:,}"


def run(given: argparse.Namespace, folder: Path) -> dict[str, list[Change]]:
    """Run all rounds, and return the results per kind of change (join, leave or replace)."""
    keys, value = [f"key:{i:012d}" for i in range(given.keys)], os.urandom(given.value_bytes)
    template, data_dir = folder / "kept", folder / "nodes"
    with five_nodes(NAME, template) as cluster:
        asyncio.run(fill(cluster, keys, value))
    found: dict[str, list[Change]] = {name: [] for name in given.changes}
    for at in range(given.rounds):
        shutil.copytree(template, data_dir)
        os.sync()  # flush the copy now, so that it does not disturb the measurement
        with five_nodes(NAME, data_dir) as cluster:
            for name, rounds in found.items():
                rounds.append(asyncio.run(measure(cluster, name, keys, value, given.seconds)))
                print(f"round {at + 1} of {given.rounds}, {name}: {rounds[-1]}", flush=True)
                check_share(rounds[-1].keys, given.keys)
        shutil.rmtree(data_dir)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--value-bytes", type=int, default=1_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=20.0, help="baseline measurement time")
    parser.add_argument("--changes", nargs="+", choices=CHANGES, default=["join"])
    options = parser.parse_args()
    os.environ.setdefault("RAY_worker_niceness", "0")
    with own_ray() as folder:
        found = run(options, folder)
    print(f"{options.keys:,} keys of {options.value_bytes:,} bytes, {WORKERS} busy clients")
    for name, rounds in found.items():
        print("\n".join([f"{name}:", *told(rounds)]))


if __name__ == "__main__":
    main()
