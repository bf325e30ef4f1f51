"""Measures a node's memory use, disk writes, snapshots, recovery and durability, without Ray.

    python -m benchmarks storage_cost                      # all parts, in about ten minutes
    python -m benchmarks storage_cost --part recovery --rounds 9 --json run.json

The parts are memory, writes, snapshot, recovery, durability and holds (event loop stalls). Each
baseline runs twice, and the row "again" shows the noise.

Keys have 16 bytes, and values 100 bytes. The parts measure the following:

- `memory` is what a key takes beyond its key and value, with and without the fast path, and for an
  exact key.
- `writes` is the size of the log and the snapshots as a multiple of the values' bytes, for single
  puts and for batches.
- `snapshot` is the speed of a snapshot, and the latency of requests while it runs.
- `recovery` is the number of records that a node loads in a second, compared with a plain read by
  pyarrow.
- `durability` is the latency of puts at each level, compared with `written`.
- `holds` is the time for which a snapshot blocks requests, by the number of keys in a partition.
"""

import argparse
import asyncio
import gc
import json
import multiprocessing
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from time import perf_counter, process_time, time
from typing import Any

import pyarrow as pa
import uvloop
from rich.console import Console
from rich.table import Table

from benchmarks.harness import report, workloads
from benchmarks.harness.arguments import parser_for
from benchmarks.harness.child_nodes import Alone, load
from benchmarks.harness.comparison import machine, say
from benchmarks.harness.processes import resident_bytes
from benchmarks.harness.report import Round, number
from benchmarks.harness.workloads import Keyspace, Workload
from dynamo_ray.core.client.ids import CLIENT_BYTES, IdGenerator
from dynamo_ray.core.exact import ballots, content
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.effects import Persist
from dynamo_ray.core.messages.exact import Kind
from dynamo_ray.core.messages.messages import Mint
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.version import EMPTY_CLOCK, LENGTH_AT, PAYLOAD_AT, PUT_ID_AT
from dynamo_ray.native import ENVIRONMENT, keys_of, module, new_map
from dynamo_ray.server.node.snapshots import SLICE_KEYS, copy_slice
from dynamo_ray.storage.codec import Columns
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.ownership import OpenOptions
from dynamo_ray.storage.store import Store

PARTITIONS, VALUE_BYTES, KEY_BYTES = 256, 100, 16
LEVELS = ("memory", "written", "synced")
QUIET, AGAIN, BUSY = "quiet", "quiet again", "beside a snapshot"
Rows = list[dict[str, Any]]


def in_a_process(function: Callable[..., Any], *given: Any) -> Any:
    """Call a function in a new process, so that earlier allocations do not affect its memory."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(function, *given).result()


@contextmanager
def a_folder() -> Iterator[Path]:
    folder = tempfile.mkdtemp(prefix="drs", dir="/tmp")
    try:
        yield Path(folder)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


# ---- creating test data


def opened(folder: Path) -> Store:
    """Open a node's store in `folder`, without running recovery."""
    me = b"N" * 8
    opening = OpenOptions(b"C" * 16, me, me, "n1", PARTITIONS, "written", "boot", 1_000, True)
    return Store.open(RealDisk(folder), opening)


def minted(replica: Replica, count: int, group: int, first: int = 0) -> Iterator[Persist]:
    """Write keys `first` to `count` - 1 in batches of `group`; yield each batch's log records."""
    for at in range(first, count, group):
        keys = [b"key-%012d" % n for n in range(at, min(count, at + group))]
        places = [partition_of(key, PARTITIONS) for key in keys]
        values = [os.urandom(VALUE_BYTES) for _ in keys]
        nothing = [EMPTY_CLOCK] * len(keys)
        ids = [os.urandom(16) for _ in keys]
        zeros = [0] * len(keys)
        effects = replica.on_mint(None, Mint(keys, places, values, nothing, ids, zeros), 1_000)
        yield from (effect for effect in effects if isinstance(effect, Persist))
        replica.on_persisted(replica.queue.last)


def registers(count: int, group: int = 1000) -> Iterator[Columns]:
    """Yield batches of the registers that one of three owners has after `count` exact puts."""
    ids, acceptors = IdGenerator(os.urandom(CLIENT_BYTES)), ballots.initial_acceptor_ids(3)
    for at in range(0, count, group):
        keys = [b"key-%012d" % n for n in range(at, min(count, at + group))]
        accepted, promised = (ballots.make_ballot(acceptors, at + n, b"N" * 8) for n in (1, 2))
        states = []
        for id_ in ids.begin(wall_ms := int(time() * 1000), len(keys)):
            put = content.ExactOperation(Kind.PUT, os.urandom(VALUE_BYTES), None, 0, id_, wall_ms)
            written, _ = content.apply(content.Content(), put)
            states.append(ballots.encode_register(promised, accepted, written.to_bytes()))
        yield Columns([partition_of(key, PARTITIONS) for key in keys], keys, states, ())


def new_replica() -> Replica:
    """Return an empty replica that owns all partitions."""
    owned = frozenset(range(PARTITIONS))
    replica = Replica(b"N" * 8, Settings(durability="written"), [new_map() for _ in owned], owned)
    replica.on_incarnation(b"i" * 14)
    return replica


def fill(folder: Path, count: int, *, group: int, held: float, keeps_log: bool = True) -> None:
    """Create a node's data directory with `count` records, logged in batches of `group`.

    The fraction `held` of the records is also written to a snapshot. If `keeps_log` is true, the
    log that the snapshot covers is kept, as it is for two minutes on a real node.
    """
    store, replica = opened(folder), new_replica()
    store.recover()
    store.new_incarnation(1_000, b"r" * 8)
    one = None
    for one in minted(replica, int(count * held), group):
        store.append_columns(Columns(one.partitions, one.keys, one.states, one.hints))
    if one is not None:
        _snapshot(store, replica)
    if one is not None and not keeps_log:
        store.append_columns(Columns(one.partitions, one.keys, one.states, one.hints))
        store.cut_log()
    for one in minted(replica, count, group, first=int(count * held)):
        store.append_columns(Columns(one.partitions, one.keys, one.states, one.hints))
    store.close()


def _snapshot(store: Store, replica: Replica) -> None:
    taking = store.begin_snapshot()
    for partition, of in enumerate(replica.maps):
        keys = list(of)
        parts = (keys[at : at + SLICE_KEYS] for at in range(0, len(keys), SLICE_KEYS))
        taking.write_columns(partition, (copy_slice(replica, partition, part)[0] for part in parts))
    taking.finish()
    store.cut_log()


# ---- memory


def memory(options: argparse.Namespace) -> Rows:
    """Measure the memory overhead per ordinary and per exact key, after puts and after recovery."""
    rows: Rows = []
    with a_folder() as folder, a_folder() as exact:
        in_a_process(_fill_for_memory, folder, options.keys)
        in_a_process(_fill_with_registers, exact, options.keys)
        for native in ("1", "0") if module() else ("0",):
            found = {
                "after puts": in_a_process(_memory_of_puts, options.keys, native),
                "after a recovery": in_a_process(_memory_of_recovery, folder, native),
                "exact, after puts": in_a_process(_memory_of_registers, options.keys, native),
                "exact, after a recovery": in_a_process(_memory_of_recovery, exact, native),
            }
            maps = "fast path" if native == "1" else "dicts"
            rows += [{"what": what, "maps": maps, **one} for what, one in found.items()]
    return rows


def _fill_for_memory(folder: Path, count: int) -> None:
    fill(folder, count, group=1000, held=1.0, keeps_log=False)


def _fill_with_registers(folder: Path, count: int) -> None:
    store = opened(folder)
    store.recover()
    store.new_incarnation(1_000, b"r" * 8)
    for batch in registers(count):
        store.append_columns(batch)
    store.close()


def _memory_of_registers(count: int, native: str) -> dict[str, float]:
    os.environ[ENVIRONMENT] = native
    before, maps = _settled(), [new_map() for _ in range(PARTITIONS)]
    for partitions, keys, states, _ in registers(count):
        for partition, key, state in zip(partitions, keys, states, strict=True):
            assert state is not None
            maps[partition][key] = state
    return _per_key(maps, _settled() - before)


def _memory_of_puts(count: int, native: str) -> dict[str, float]:
    os.environ[ENVIRONMENT] = native
    before, replica = _settled(), new_replica()
    for _ in minted(replica, count, 1000):
        pass
    return _per_key(replica.maps, _settled() - before)


def _memory_of_recovery(folder: Path, native: str) -> dict[str, float]:
    os.environ[ENVIRONMENT] = native
    store = opened(folder)
    before = _settled()
    maps = store.recover().maps
    return _per_key(maps, _settled() - before)


def _settled() -> int:
    gc.collect()
    return resident_bytes()


def _per_key(maps: list[dict[bytes, bytes]], resident: int) -> dict[str, float]:
    """Return the memory overhead per key, calculated both from the RSS and from object sizes."""
    count, payload = sum(map(len, maps)), KEY_BYTES + VALUE_BYTES
    counted = sum(map(sys.getsizeof, maps))
    if isinstance(maps[0], dict):  # a C table's size already includes its keys and states
        counted += sum(sys.getsizeof(one) for of in maps for item in of.items() for one in item)
    return {
        "keys": count,
        "resident_overhead": resident / count - payload,
        "counted_overhead": counted / count - payload,
        "maps_tracked_by_gc": sum(map(gc.is_tracked, maps)),
    }


# ---- bytes written


async def writes(options: argparse.Namespace) -> Rows:
    """Measure the write amplification of log and snapshots, per durability level and workload.

    The column `blocks` is based on the disk writes that the kernel reports, in whole pages.
    """
    rows: Rows = []
    for level in LEVELS:
        node = Alone(level, level)
        await node.start()
        try:
            for verb, in_flight, calls in (
                ("put", 1, 2000),
                ("put", 64, 8000),
                ("put_many", 1, 40),
            ):
                space = Keyspace(seed=calls)
                before = await node.ask("status")
                call = workloads.call_of(node, verb, space)
                await workloads.closed_loop(call, in_flight, calls, 60.0)
                await asyncio.sleep(1.5)  # wait for the periodic fsync
                after = await node.ask("status")
                work = Workload(verb, in_flight, calls, 0)
                values = calls * work.keys_per_call * VALUE_BYTES
                taken = await node.ask("snapshot")
                held = after["keys"] * VALUE_BYTES
                rows.append(
                    {
                        "level": level,
                        "what": work.name,
                        "log": (after["log_bytes"] - before["log_bytes"]) / values,
                        "blocks": (after["blocks"] - before["blocks"]) / values,
                        "snapshot": taken["bytes"] / held,
                    }
                )
        finally:
            await node.close()
    return rows


# ---- snapshots under load

BESIDE = (
    Workload("put", 1, 4_000, 50),
    Workload("get", 8, 8_000, 50),
    Workload("put", 64, 16_000, 100),
)


async def snapshot(options: argparse.Namespace) -> tuple[Rows, list[dict[str, Any]]]:
    """Measure snapshot speed and its effect on requests. Return (snapshot rows, latency rows)."""
    space = Keyspace(keys=options.snapshot_keys)
    results: dict[tuple[str, str], list[Round]] = {}
    taken: list[dict[str, Any]] = []
    node = Alone("node")
    await node.start()
    try:
        await load(node, space)
        gc.freeze()
        taken.append({"beside": "nothing", **await node.ask("snapshot")})
        for turn in range(options.rounds):
            say(f"snapshot: round {turn + 1} of {options.rounds}")
            for work in BESIDE:
                states = [QUIET, AGAIN, BUSY]
                for state in [*states[turn % 3 :], *states[: turn % 3]]:
                    one, wrote = await _beside(node, work, space, state, options.seconds)
                    results.setdefault((work.name, state), []).append(one)
                    taken += [{"beside": work.name, **wrote}] if wrote else []
    finally:
        await node.close()
    lines = report.summarise(results, QUIET)
    ordered = report.ordered(lines, [w.name for w in BESIDE], [QUIET, AGAIN, BUSY])
    return [
        _snapshot_row(taken, name) for name in dict.fromkeys(t["beside"] for t in taken)
    ], ordered


async def _beside(
    node: Alone, work: Workload, space: Keyspace, state: str, seconds: float
) -> tuple[Round, dict[str, Any] | None]:
    """Run a workload, during a snapshot if `state` is BUSY. Return (timings, snapshot stats)."""
    call = workloads.call_of(node, work.verb, space)
    await workloads.closed_loop(call, work.in_flight, work.warm_up, seconds)
    taking = asyncio.ensure_future(node.ask("snapshot")) if state == BUSY else None
    if taking is not None:
        await asyncio.sleep(0.05)
    latencies, elapsed = await workloads.closed_loop(call, work.in_flight, work.calls, seconds)
    if taking is not None and taking.done():
        raise AssertionError("the snapshot finished before the workload; raise --snapshot-keys")
    wrote = await taking if taking is not None else None
    await asyncio.sleep(workloads.SETTLE_S)
    return Round(tuple(latencies), elapsed), wrote


def _snapshot_row(taken: Sequence[dict[str, Any]], beside: str) -> dict[str, Any]:
    ours = [one for one in taken if one["beside"] == beside]
    return {
        "beside": beside,
        "records": ours[0]["records"],
        "seconds": median(one["seconds"] for one in ours),
        "records_per_s": median(one["records"] / one["seconds"] for one in ours),
        "mb_per_s": median(one["bytes"] / one["seconds"] for one in ours) / 1e6,
        "hold_ms": median(one["hold_ms"] for one in ours),
    }


# ---- recovery

KINDS = {
    "log of single puts": {"group": 1, "held": 0.0},
    "log of groups of 64": {"group": 64, "held": 0.0},
    "snapshot": {"group": 1000, "held": 1.0, "keeps_log": False},
    "snapshot, and the log it holds": {"group": 64, "held": 1.0},
    "half snapshot, half log of 64": {"group": 64, "held": 0.5, "keeps_log": False},
}
FLOOR = "floor: the snapshot by plain pyarrow"


def recovery(options: argparse.Namespace) -> Rows:
    """Measure recovery speed in records per second, compared with a plain pyarrow read."""
    with a_folder() as folder:
        for kind, how in KINDS.items():
            say(f"recovery: writing {kind}")
            in_a_process(_fill_kind, folder / kind, options.recovery_keys, how)
        return list(in_a_process(_recovery, folder, options.recovery_keys, options.rounds))


def _fill_kind(folder: Path, count: int, how: dict[str, Any]) -> None:
    fill(folder, count, **how)


def _recovery(folder: Path, count: int, rounds: int) -> Rows:
    found: dict[str, list[tuple[float, float]]] = {}
    for turn in range(rounds):
        say(f"recovery: round {turn + 1} of {rounds}")
        for kind in KINDS:
            found.setdefault(kind, []).append(_timed(count, lambda: _recovered(folder / kind)))  # noqa: B023
            if kind == "snapshot":
                for name in (FLOOR, FLOOR + ", again"):
                    took = _timed(count, lambda: _by_pyarrow(folder / "snapshot"))
                    found.setdefault(name, []).append(took)
    return [
        {
            "what": what,
            "records_per_cpu_s": median(count / cpu for cpu, _ in times),
            "records_per_s": median(count / wall for _, wall in times),
            "of_floor": median(
                base / cpu for (cpu, _), (base, _) in zip(times, found[FLOOR], strict=True)
            ),
        }
        for what, times in found.items()
    ]


def _timed(count: int, recover: Callable[[], int]) -> tuple[float, float]:
    gc.collect()
    cpu, wall = process_time(), perf_counter()
    loaded = recover()
    took = process_time() - cpu, perf_counter() - wall
    assert loaded == count, f"recovery loaded {loaded} keys, expected {count}"
    return took


def _recovered(folder: Path) -> int:
    store = opened(folder)
    found = store.recover(lambda key, before, after: None)
    store._disk.close()
    return sum(map(len, found.maps))


def _by_pyarrow(folder: Path) -> int:
    maps = []
    for path in sorted(folder.glob("snap-*/*.arrow")):
        with pa.ipc.open_file(path) as file:
            batches = [file.get_batch(i) for i in range(file.num_record_batches)]
        keys = [key for batch in batches for key in batch.column(1).to_pylist()]
        states = [state for batch in batches for state in batch.column(2).to_pylist()]
        maps.append(dict(zip(keys, states, strict=True)))
    return sum(map(len, maps))


# ---- durability levels

DURABLE = (Workload("put", 1, 1_000, 50), Workload("put", 64, 8_000, 200))


async def durability(options: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure puts at each durability level, with 1 and 64 in flight, relative to `written`."""
    nodes = [Alone(level, level) for level in LEVELS]
    nodes.append(Alone("written, again", "written"))
    space = Keyspace()
    try:
        for node in nodes:
            await node.start()
            await load(node, space)
        results = await workloads.compare(
            nodes, DURABLE, space, rounds=options.rounds, seconds=options.seconds, say=say
        )
    finally:
        for node in nodes:
            await node.close()
    lines = report.summarise(results, "written")
    return report.ordered(lines, [w.name for w in DURABLE], [node.name for node in nodes])


# ---- event loop stalls


def holds(options: argparse.Namespace) -> Rows:
    """Measure how long each step of a snapshot blocks the event loop, by partition size."""
    return list(in_a_process(_holds, options.rounds))


def _holds(rounds: int) -> Rows:
    rows: Rows = []
    template = new_replica()
    (one,) = minted(template, 1, 1)
    head = one.states[0][:PUT_ID_AT], one.states[0][LENGTH_AT:PAYLOAD_AT]
    for count in (4_000, 60_000, 250_000, 1_000_000):
        states = new_map()
        for n in range(count):
            states[b"key-%012d" % n] = os.urandom(16).join(head) + os.urandom(VALUE_BYTES)
        replica = Replica(
            b"N" * 8, Settings(partitions=1, durability="written"), [states], frozenset()
        )
        listing, slices = [], []
        for _ in range(rounds):
            began = perf_counter()
            keys = keys_of(states)
            listing.append(perf_counter() - began)
            for at in range(0, min(count, 200 * SLICE_KEYS), SLICE_KEYS):
                began = perf_counter()
                copy_slice(replica, 0, list(keys[at : at + SLICE_KEYS]))
                slices.append(perf_counter() - began)
        rows.append(
            {
                "keys in one partition": count,
                "list_ms": median(listing) * 1000,
                "slice_ms": median(slices) * 1000,
                "slice_p99_ms": (report.percentile(slices, 990) or max(slices)) * 1000,
            }
        )
    return rows


# ---- output and command line


def plain_table(title: str, rows: Rows) -> Table:
    """Build a Rich table from dicts that all have the same keys."""
    table = Table(title=title, title_justify="left")
    for at, name in enumerate(rows[0]):
        table.add_column(name.replace("_", " "), justify="right" if at else "left")
    for row in rows:
        table.add_row(
            *[one if isinstance(one, str) else number(float(one)) for one in row.values()]
        )
    return table


def options_of(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = parser_for(__doc__)
    parts = ("memory", "writes", "snapshot", "recovery", "durability", "holds")
    parser.add_argument(
        "--part", action="append", choices=parts, help="run only this part; repeatable"
    )
    parser.add_argument("--rounds", type=int, default=5, help="number of rounds (default 5)")
    parser.add_argument("--seconds", type=float, default=1.0, help="time limit per measurement")
    parser.add_argument("--keys", type=int, default=1_000_000, help="key count for --part memory")
    parser.add_argument("--recovery-keys", type=int, default=200_000)
    parser.add_argument("--snapshot-keys", type=int, default=200_000)
    parser.add_argument("--json", type=Path, metavar="PATH", help="also save the results as JSON")
    options = parser.parse_args(argv)
    options.part = options.part or list(parts)
    return options


def main(argv: Sequence[str] | None = None) -> dict[str, Any]:
    """Run the selected parts of the storage benchmark, print the results, and return them."""
    options = options_of(argv)
    facts: dict[str, Any] = {**machine(), "settings": {k: str(v) for k, v in vars(options).items()}}
    console = Console(width=report.TABLE_WIDTH)
    for part in options.part:
        say(f"{part} …")
        work = globals()[part](options)
        found = uvloop.run(work) if asyncio.iscoroutine(work) else work
        plain, lines = found if isinstance(found, tuple) else (found, [])
        if part == "durability":
            plain, lines = [], found
        facts[part] = {"rows": plain, "lines": lines}
        if plain:
            console.print(plain_table(part, plain))
        if lines:
            console.print(report.table(lines, "written" if part == "durability" else QUIET))
    facts["load_after"] = os.getloadavg()[0]
    console.print(
        f"{facts['cpus']} CPUs, load {facts['load_before']:.1f} … {facts['load_after']:.1f}"
    )
    if options.json:
        options.json.write_text(json.dumps(facts, indent=1) + "\n")
    return facts


if __name__ == "__main__":
    main()
