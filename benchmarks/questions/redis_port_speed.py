"""Runs redis-benchmark against dynamo_ray's Redis-compatible port and a replicated Redis.

    python -m benchmarks redis_port_speed [--rounds 5] [--seconds 1.5]

The servers take turns in each round. `redis-server` and `redis-benchmark` must be on the PATH.

`redis-benchmark` uses 50 connections, unless a row says otherwise, and the figures are requests a
second. Redis does not wait for its replicas here, whereas a write to dynamo_ray is on two disks
before the reply. So Redis also runs with `appendfsync always`, which is the closer comparison.
"""

import csv
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

import redis

import dynamo_ray
from benchmarks.harness.arguments import parser_for
from benchmarks.harness.processes import free_port
from benchmarks.harness.report import spread
from benchmarks.peers.redis_servers import RedisServers, wait_for_replicas

KEYS, VALUE_BYTES = 10_000, 100
BASELINE, SYNCED, OURS = "Redis", "Redis, fsync always", "dynamo_ray"


class Server(NamedTuple):
    port: int
    password: str = ""


class Case(NamedTuple):
    name: str
    command: tuple[str, ...]
    connections: int = 50
    pipeline: int = 1


GET, SET = ("-t", "get"), ("-t", "set")
CASES = (
    Case("GET", GET),
    Case("SET", SET),
    Case("INCR", ("-t", "incr")),
    Case("INCR of one key", ("INCR", "counter")),
    Case("GET, pipelines of 16", GET, pipeline=16),
    Case("SET, pipelines of 16", SET, pipeline=16),
    Case("GET, one connection", GET, connections=1),
    Case("SET, one connection", SET, connections=1),
)


@contextmanager
def redis_with_replicas(fsync: str) -> Iterator[Server]:
    servers = RedisServers(fsync)
    try:
        servers.start()
        with redis.Redis(port=servers.ports[0]) as client:
            wait_for_replicas(client)
        yield Server(servers.ports[0])
    finally:
        servers.stop()


@contextmanager
def cluster_with_redis_port() -> Iterator[Server]:
    with tempfile.TemporaryDirectory(prefix="drb") as folder:
        port, data_dir = free_port(), Path(folder) / "data"
        cluster = dynamo_ray.start(
            "bench-redis-port",
            nodes=3,
            coordinators=1,
            data_dir=data_dir,
            redis_port=port,
            durability="written",
        )
        try:
            yield Server(port, cluster.token)
        finally:
            cluster.stop()


def load(server: Server) -> None:
    """Write every key that redis-benchmark can ask for, so that each GET finds a value."""
    with redis.Redis(port=server.port, password=server.password, socket_timeout=60) as client:
        pipeline = client.pipeline(transaction=False)
        for number in range(KEYS):
            pipeline.set(f"key:{number:012}", b"x" * VALUE_BYTES)
        pipeline.execute()


def rate(server: Server, case: Case, requests: int) -> float:
    """Run redis-benchmark, and return its requests per second. Any error reply fails the run."""
    options = {"-p": server.port, "-c": case.connections, "-P": case.pipeline, "-n": requests}
    options |= {"-r": KEYS, "-d": VALUE_BYTES}
    command = ["redis-benchmark", "--csv", *(str(x) for pair in options.items() for x in pair)]
    command += ["-a", server.password] if server.password else []
    done = subprocess.run(
        [*command, *case.command], capture_output=True, text=True, timeout=300, check=True
    )
    (row,) = csv.DictReader(done.stdout.splitlines())
    return float(row["rps"])


def compare(servers: dict[str, Server], case: Case, rounds: int, seconds: float) -> str:
    """Run one redis-benchmark workload on each server, and return a row of the results table."""
    warm_up = 200 * case.connections
    requests = {name: int(rate(one, case, warm_up) * seconds) for name, one in servers.items()}
    rates: dict[str, list[float]] = {name: [] for name in servers}
    for _ in range(rounds):
        for name, server in servers.items():
            rates[name].append(rate(server, case, max(warm_up, requests[name])))
    cells = [case.name, *(f"{median(some):,.0f}" for some in rates.values())]
    for peer in BASELINE, SYNCED:
        pairs = zip(rates[OURS], rates[peer], strict=True)
        cells.append(spread([ours / theirs for ours, theirs in pairs]))
    return f"| {' | '.join(cells)} |"


def main(argv: Sequence[str] | None = None) -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.5, help="of each run, about")
    options = parser.parse_args(argv)
    if not (shutil.which("redis-server") and shutil.which("redis-benchmark")):
        sys.exit("redis-server or redis-benchmark is missing; install Redis, then run this again")
    with ExitStack() as stack:
        servers = {
            BASELINE: stack.enter_context(redis_with_replicas("everysec")),
            SYNCED: stack.enter_context(redis_with_replicas("always")),
            OURS: stack.enter_context(cluster_with_redis_port()),
        }
        for server in servers.values():
            load(server)
        columns = "requests per second", *servers, f"ratio to {BASELINE}", f"ratio to {SYNCED}"
        print(f"| {' | '.join(columns)} |")
        print("|---" * len(columns) + "|")
        for case in CASES:
            print(compare(servers, case, options.rounds, options.seconds), flush=True)


if __name__ == "__main__":
    main()
