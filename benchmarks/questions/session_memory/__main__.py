"""Measures whether a node's memory follows the live data of a session store.

    python -m benchmarks session_memory expire|delete|faults [--seconds N] [--life N] [--rate N]
    python -m benchmarks session_memory removal|freeing|restarts|draw

Three nodes with default settings run on Ray. In the sections `expire`, `delete` and `faults`, one
Redis server without a log gets the same sessions, with keys of 36 bytes and values of 200 bytes.
Memory is a process's resident size, less its size when empty.

- `expire` follows the memory while sessions expire. A tenth of them is renewed once, by a get and a
  put with its context.
- `delete` does the same while sessions are deleted.
- `faults` runs an hour of both kinds, which live for 30 minutes, with three kills, a backup and a
  merging restore. Redis can hold more keys than a node, because it finds expired ones by sampling.
  The nodes keep the tombstones of the backup's sessions that have no TTL.
- `removal` counts the keys that are written and removed in a second, at full speed.
- `freeing` measures a node's memory after nine keys in ten are deleted.
- `restarts` measures a key's size after 100 restarts of its first owner, in the simulator.

The first three save each sample to `--json FILE` and draw it in `--svg FILE`. They read every
session after a restore and at the end. The exit code is 1 if a live session is missing, or if a
deleted, expired or overwritten one is back. A session whose write failed and was repeated is
checked only for being missing.
"""

import argparse
import json
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import dynamo_ray
from benchmarks.harness.arguments import count, parser_for
from benchmarks.harness.ray_cluster import own_ray
from benchmarks.harness.retries import patiently
from benchmarks.questions.session_memory import freeing, removal, restarts
from benchmarks.questions.session_memory.memory import MemoryRun, Record, one_redis
from benchmarks.questions.session_memory.picture import svg_of

# The help of each workload, and its default duration and lifetime in seconds.
WORKLOADS = {
    "expire": ("sessions expire, a tenth of them after a renewal", 600, 20),
    "delete": ("sessions are deleted", 600, 20),
    "faults": ("both, with kills, a backup and a merging restore", 3600, 1800),
}


@contextmanager
def three_nodes(data_dir: Path) -> Iterator[tuple[dynamo_ray.Cluster, dynamo_ray.Client]]:
    with (
        dynamo_ray.start(
            f"sessions-{data_dir.name}", nodes=3, data_dir=data_dir, durability="written"
        ) as cluster,
        patiently(lambda: cluster.connect(timeout_s=10)) as client,
    ):
        yield cluster, client


def measure_memory(options: argparse.Namespace) -> None:
    record = Record(options.section, options.life, options.rate)

    def save() -> None:
        if options.json:
            record.save(options.json)
        if options.svg:
            options.svg.write_text(svg_of(record))

    with one_redis() as redis, own_ray() as folder, three_nodes(folder / "data") as ours:
        MemoryRun(*ours, redis, record, folder / "backups").run(options.seconds, save)
        print(record.summary())
    if record.examples:
        raise SystemExit(f"some sessions are wrong: {record.examples}")


def measure_removal(options: argparse.Namespace) -> None:
    with own_ray() as folder:
        for name in ("expired", "deleted"):
            with three_nodes(folder / name) as ours:
                samples = removal.write(*ours, name == "deleted", options.seconds)
            written, removed = removal.rates(samples)
            print(f"{name} keys: {written:,.0f} written and {removed:,.0f} removed a second")


def measure_freeing(options: argparse.Namespace) -> None:
    with own_ray() as folder, three_nodes(folder / "data") as ours:
        freeing.measure(*ours, options.size, options.exact, options.seconds)


def measure_restarts(options: argparse.Namespace) -> None:
    sizes = restarts.sizes(options.count, options.rest)
    print(
        f"a key's state: {sizes[0]:,} B at first, {sizes[-1]:,} B after {options.count} restarts,"
        f" at most {max(sizes):,} B"
    )


def draw(options: argparse.Namespace) -> None:
    record = Record(**json.loads(options.json.read_text()))
    options.svg.write_text(svg_of(record))
    print(record.summary())


def main(argv: Sequence[str]) -> None:
    parser = parser_for(__doc__)
    sections = parser.add_subparsers(dest="section", required=True)
    for name, (text, seconds, life_s) in WORKLOADS.items():
        one = sections.add_parser(name, help=text)
        one.add_argument("--seconds", type=count, default=seconds, help="run time")
        one.add_argument("--life", type=count, default=life_s, help="a session's seconds")
        one.add_argument("--rate", type=count, default=1000, help="new sessions a second")
        one.add_argument("--json", type=Path, help="save the samples here, after each one")
        one.add_argument("--svg", type=Path, help="draw the samples here, after each one")
        one.set_defaults(run=measure_memory)
    one = sections.add_parser("removal", help="keys removed and written a second, at full speed")
    one.add_argument("--seconds", type=count, default=360, help="time of each of the two runs")
    one.set_defaults(run=measure_removal)
    one = sections.add_parser("freeing", help="a node's memory after a mass delete")
    one.add_argument("--size", type=count, default=200, help="bytes of a value")
    one.add_argument("--exact", action="store_true", help="use exact keys")
    one.add_argument("--seconds", type=count, default=360, help="time after the delete")
    one.set_defaults(run=measure_freeing)
    one = sections.add_parser("restarts", help="a key's size after restarts, in the simulator")
    one.add_argument("--count", type=count, default=100, help="number of restarts")
    one.add_argument("--rest", type=count, default=300, help="seconds between the key's puts")
    one.set_defaults(run=measure_restarts)
    one = sections.add_parser("draw", help="draw and summarise saved samples")
    one.add_argument("json", type=Path)
    one.add_argument("svg", type=Path)
    one.set_defaults(run=draw)
    options = parser.parse_args(argv)
    options.run(options)


if __name__ == "__main__":
    main(sys.argv[1:])
