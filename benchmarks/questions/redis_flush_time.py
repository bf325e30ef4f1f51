"""Times FLUSHDB for caches of several sizes, and another client's commands meanwhile.

    python -m benchmarks redis_flush_time [--keys 10000 100000] [--rounds 3] [--beside PYTHON]

Each flush gets a new cluster. With --beside, the dynamo_ray of that interpreter takes turns with
this one. CPU time is that of all members and of Ray.

The cache's keys have a TTL, and the other client writes keys with `SET` throughout the flush. A
flush is limited by the CPU, so it takes longer where other programs compete for the cores.
"""

import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import count
from multiprocessing.connection import Connection
from statistics import median
from typing import NamedTuple

import redis

import dynamo_ray
from benchmarks.harness.arguments import parser_for
from benchmarks.harness.checkout import worker_of
from benchmarks.harness.processes import family, free_port, taken_s
from benchmarks.harness.ray_cluster import own_ray

MODULE, WORKER = "benchmarks.questions.redis_flush_time", "--worker"
BATCH, VALUE, TTL_S = 500, b"x" * 100, 3600
PAUSE_S = 0.02  # between the other client's commands


class Flush(NamedTuple):
    """The times of one flush, and of the other client's SETs during it."""

    seconds: float
    cpu_s: float
    median_set_ms: float
    slowest_set_ms: float


def fill(cache: redis.Redis, keys: int) -> None:
    for at in range(0, keys, BATCH):
        pipeline = cache.pipeline(transaction=False)
        for number in range(at, min(keys, at + BATCH)):
            pipeline.set(f":1:page:{number}", VALUE, ex=TTL_S)
        pipeline.execute()


def measure(cache: redis.Redis, other: redis.Redis, command: str) -> Flush:
    pids, sets_ms = family()[1:], list[float]()

    def flush() -> tuple[float, float]:
        began, cpu_s = time.perf_counter(), taken_s(pids)
        cache.execute_command(*command.split())  # type: ignore[no-untyped-call]
        return time.perf_counter() - began, taken_s(pids) - cpu_s

    other.ping()
    with ThreadPoolExecutor(1) as pool:
        flushing = pool.submit(flush)
        while not (sets_ms and flushing.done()):
            began = time.perf_counter()
            other.set(f"other:{len(sets_ms)}", VALUE)
            sets_ms.append(1000 * (time.perf_counter() - began))
            time.sleep(PAUSE_S)
    times = flushing.result()
    if left := cache.dbsize():
        raise SystemExit(f"{command} has left {left} keys")
    return Flush(*times, median(sets_ms), max(sets_ms))


def work(pipe: Connection) -> None:
    with own_ray() as folder, suppress(EOFError):
        for number in count():
            (keys, nodes, command), name, port = pipe.recv(), f"flush{number}", free_port()
            with dynamo_ray.start(
                name,
                nodes=nodes,
                coordinators=1,
                data_dir=folder / name,
                redis_port=port,
                durability="written",
                redis_consistency="per_key",
            ) as cluster:
                cache, other = (
                    redis.Redis("127.0.0.1", port, database, cluster.token, socket_timeout=240)
                    for database in (1, 2)
                )
                with cache, other:
                    fill(cache, keys)
                    result = measure(cache, other, command)
            pipe.send(tuple(result))


def main(argv: Sequence[str] | None = None) -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--keys", type=int, nargs="+", default=[10_000, 100_000])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--command", default="FLUSHDB", help="or, for example, 'FLUSHALL ASYNC'")
    parser.add_argument("--beside", metavar="PYTHON", help="the interpreter of another checkout")
    options = parser.parse_args(argv)
    pythons = {"this": sys.executable} | ({"other": options.beside} if options.beside else {})
    print("| keys | checkout | seconds | CPU seconds | median SET, ms | slowest SET, ms |")
    print("|---" * 6 + "|")
    with ExitStack() as stack:
        workers = [stack.enter_context(worker_of(x, MODULE, WORKER)) for x in pythons.values()]
        for keys in options.keys:
            request = keys, options.nodes, options.command
            rounds = [[ask(*request) for ask in workers] for _ in range(options.rounds)]
            for name, flushes in zip(pythons, zip(*rounds, strict=True), strict=True):
                cells = (f"{median(column):.2f}" for column in zip(*flushes, strict=True))
                print(f"| {keys:,} | {name} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    if sys.argv[2:] == [WORKER]:
        work(Connection(int(sys.argv[1])))
    else:
        main()
