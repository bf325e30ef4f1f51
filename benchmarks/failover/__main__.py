"""Times a get and then a put with its context beside Redis, also across the death of a server.

    python -m benchmarks.failover [--exact] [--rounds 3] [--seconds 8]

With `--exact`, it compares gets and puts of exact keys with etcd instead.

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
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from time import perf_counter

from benchmarks.etcd.members import require_etcd
from benchmarks.failover.dynamo import Dynamo, dynamo_in
from benchmarks.failover.etcd import Etcd, running_etcd
from benchmarks.failover.exact import exact_keys_in
from benchmarks.failover.schedule import Run, run_schedule
from benchmarks.failover.sentinel import WatchedRedis, watched_redis
from benchmarks.failover.table import Column, table
from benchmarks.five import own_ray
from benchmarks.peers import require_redis
from benchmarks.ratios.calls import VALUE, key_of
from benchmarks.workloads import KEYS, KEYS_PER_CALL, Missing

PERIOD_S = 0.002  # for a get and a put
EXACT_PERIOD_S = 0.01  # leaves time for fsync
KILL_AT = 1 / 4
WARM_UP_S = 0.5
BATCHES = 30

Servers = Dynamo | WatchedRedis | Etcd
Starter = Callable[[], AbstractContextManager[Servers]]


def measure_round(
    name: str,
    start: Starter,
    roles: Sequence[str],
    seconds: float,
    columns: dict[str, Column],
    is_exact: bool = False,
) -> None:
    """Add to `columns` a run on healthy servers, and a run across the death of each role."""
    period_s = EXACT_PERIOD_S if is_exact else PERIOD_S
    count = round(seconds / period_s)
    keys = [
        key_of(b"key", number) for number in range(max(KEYS_PER_CALL if is_exact else KEYS, count))
    ]
    for role in roles:
        with start() as store:
            for at in range(0, len(keys), KEYS_PER_CALL):
                store.put_many(dict.fromkeys(keys[at : at + KEYS_PER_CALL], VALUE))
            gc.collect()
            gc.freeze()  # a full collection of this process would count as a pause of the store
            run_schedule(store, keys[: round(WARM_UP_S / period_s)], period_s)
            if role == roles[0]:
                if not is_exact:  # etcd has no call that reads so many separate keys
                    columns[name].batches_s += [_time_batch(store, keys) for _ in range(BATCHES)]
                columns[name].runs.append(run_schedule(store, random.sample(keys, count), period_s))
            run = _across_death(store, role, random.sample(keys, count), period_s)
            columns[f"{name}, {role} killed"].runs.append(run)


def _time_batch(store: Servers, keys: Sequence[bytes]) -> float:
    assert not isinstance(store, Etcd)
    batch = random.sample(keys, KEYS_PER_CALL)
    began = perf_counter()
    store.get_many(batch)
    return perf_counter() - began


def _across_death(store: Servers, role: str, keys: Sequence[bytes], period_s: float) -> Run:
    killer = threading.Timer(len(keys) * period_s * KILL_AT, store.kill, [role])
    killer.start()
    try:
        run = run_schedule(store, keys, period_s)
    finally:
        killer.cancel()
        killer.join()
    if (dead := store.count_dead()) != 1:
        raise RuntimeError(
            f"{dead} servers are down instead of one, so the figures are invalid; try again on a"
            " less busy machine"
        )
    return run


def _stores(folder: Path, is_exact: bool) -> Iterator[tuple[str, Starter, Sequence[str]]]:
    """Yield the name, the starter and the roles to kill of each store that is installed."""
    try:
        if is_exact:
            yield "exact keys", partial(exact_keys_in, folder), ["node"]
            require_etcd()
            yield "etcd", running_etcd, ["follower", "leader"]
        else:
            yield "dynamo_ray", partial(dynamo_in, folder), ["node"]
            require_redis(hiredis=True)
            yield "Redis", watched_redis, ["replica", "master"]
    except Missing as missing:
        print(f"skipped {'etcd' if is_exact else 'Redis'}: {missing}")


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--exact", action="store_true", help="compare exact keys with etcd")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=8, help="length of a run")
    options = parser.parse_args(argv)
    if options.rounds < 1 or options.seconds < 0.1:
        parser.error("a measurement needs at least one round of 0.1 seconds")
    os.environ.setdefault("RAY_worker_niceness", "0")  # like the client and Redis
    columns: dict[str, Column] = defaultdict(Column)
    with own_ray() as folder:
        stores = list(_stores(folder, options.exact))
        for number in range(1, options.rounds + 1):
            for name, start, roles in stores:
                print(f"round {number} of {options.rounds}: {name}", file=sys.stderr)
                measure_round(name, start, roles, options.seconds, columns, options.exact)
    print(*table(columns), sep="\n")


if __name__ == "__main__":
    main()
