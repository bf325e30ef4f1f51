"""Times a get and then a put with its context beside Redis, also across the death of a server.

    python -m benchmarks.failover [--rounds 3] [--seconds 8]

Each round starts new servers. A quarter of the way through a run, one server is killed with
SIGKILL, and it stays dead. benchmarks/README.md has the method.
"""

from __future__ import annotations

import argparse
import gc
import os
import random
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from time import perf_counter

from benchmarks.failover.dynamo import Dynamo, dynamo_in
from benchmarks.failover.schedule import Run, run_schedule
from benchmarks.failover.sentinel import WatchedRedis, watched_redis
from benchmarks.failover.table import Column, table
from benchmarks.five import own_ray
from benchmarks.peers import require_redis
from benchmarks.ratios.calls import VALUE, key_of
from benchmarks.workloads import KEYS, KEYS_PER_CALL, Missing

PERIOD_S = 0.002  # for a get and a put
KILL_AT = 1 / 4
WARM_UP_KEYS = 250
BATCHES = 30

Servers = Dynamo | WatchedRedis
Starter = Callable[[], AbstractContextManager[Servers]]


def measure_round(
    name: str, start: Starter, roles: Sequence[str], seconds: float, columns: dict[str, Column]
) -> None:
    """Add to `columns` a run on healthy servers, and a run across the death of each role."""
    count = round(seconds / PERIOD_S)
    keys = [key_of(b"key", number) for number in range(max(KEYS, count))]
    for role in roles:
        with start() as store:
            for at in range(0, len(keys), KEYS_PER_CALL):
                store.put_many(dict.fromkeys(keys[at : at + KEYS_PER_CALL], VALUE))
            gc.collect()
            gc.freeze()  # a full collection of this process would count as a pause of the store
            run_schedule(store, keys[:WARM_UP_KEYS], PERIOD_S)
            if role == roles[0]:
                columns[name].batches_s += [_time_batch(store, keys) for _ in range(BATCHES)]
                columns[name].runs.append(run_schedule(store, random.sample(keys, count), PERIOD_S))
            run = _across_death(store, role, random.sample(keys, count))
            columns[f"{name}, {role} killed"].runs.append(run)


def _time_batch(store: Servers, keys: Sequence[bytes]) -> float:
    batch = random.sample(keys, KEYS_PER_CALL)
    began = perf_counter()
    store.get_many(batch)
    return perf_counter() - began


def _across_death(store: Servers, role: str, keys: Sequence[bytes]) -> Run:
    killer = threading.Timer(len(keys) * PERIOD_S * KILL_AT, store.kill, [role])
    killer.start()
    try:
        run = run_schedule(store, keys, PERIOD_S)
    finally:
        killer.cancel()
        killer.join()
    if (dead := store.count_dead()) != 1:
        raise RuntimeError(
            f"{dead} servers are down instead of one, so the figures are invalid; try again on a"
            " less busy machine"
        )
    return run


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=8, help="length of a run")
    options = parser.parse_args(argv)
    if options.rounds < 1 or options.seconds < 0.1:
        parser.error("a measurement needs at least one round of 0.1 seconds")
    os.environ.setdefault("RAY_worker_niceness", "0")  # like the client and Redis
    columns: dict[str, Column] = defaultdict(Column)
    with own_ray() as folder:
        stores: list[tuple[str, Starter, Sequence[str]]] = [
            ("dynamo_ray", partial(dynamo_in, folder), ["node"])
        ]
        try:
            require_redis(hiredis=True)
            stores.append(("Redis", watched_redis, ["replica", "master"]))
        except Missing as missing:
            print(f"skipped Redis: {missing}")
        for number in range(1, options.rounds + 1):
            for name, start, roles in stores:
                print(f"round {number} of {options.rounds}: {name}", file=sys.stderr)
                measure_round(name, start, roles, options.seconds, columns)
    print(*table(columns), sep="\n")


if __name__ == "__main__":
    main()
