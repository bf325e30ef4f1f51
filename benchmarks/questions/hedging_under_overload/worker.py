"""The process that measures one checkout, with a Ray and a cluster of its own.

It answers a load and a length with a turn, and an empty request with the package's folder.
"""

import asyncio
import gc
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from time import perf_counter, sleep

import dynamo_ray
from benchmarks.harness.member_metrics import metrics_of
from benchmarks.harness.processes import end_with_parent
from benchmarks.harness.ray_cluster import own_ray
from benchmarks.harness.schedule import EXACT_PERIOD_S, PERIOD_S, run_schedule
from benchmarks.harness.scheduled_stores import Dynamo, ExactKeys
from benchmarks.harness.workloads import VALUE, key_of
from benchmarks.questions.hedging_under_overload.full_key import press
from benchmarks.questions.hedging_under_overload.loads import OLD_CONTEXT, Load, Turn, run_client

PROCESSES = 2 * (os.cpu_count() or 1)  # of clients, and of hogs
CONNECT_S, AFTERWARDS_S, FINISH_S = 0.3, 1.0, 120.0
BESIDE_PERIOD_S = 0.02  # of the light load beside a full key
HEDGED = "dynamo_speculative_mints_total"
KEYS = [key_of(b"light", number) for number in range(round(AFTERWARDS_S / PERIOD_S))]


class Worker:
    """A cluster and its client processes, which run until `closing` is left."""

    def __init__(self, folder: Path, nodes: int, closing: ExitStack) -> None:
        cluster = dynamo_ray.start(
            "overload", nodes=nodes, data_dir=folder / "overload", durability="written"
        )
        self._cluster = closing.enter_context(cluster)
        self._client = client = closing.enter_context(self._cluster.connect())
        self._stores = {
            False: Dynamo(self._cluster, client),
            True: ExactKeys(self._cluster, client),
        }
        for store in self._stores.values():
            store.put_many(dict.fromkeys(KEYS, VALUE))
        self._clients = [
            closing.enter_context(ProcessPoolExecutor(1, get_context("spawn"), end_with_parent))
            for _ in range(PROCESSES)
        ]
        gc.freeze()

    def take_turn(self, load: Load, seconds: float) -> Turn:
        store, counts = self._stores[load.is_exact], Counter[str]()
        store.wait_until_healthy()
        if load.full_key:
            return self._press(load, seconds)
        hedged = self._hedged()
        if load.has_clients:
            with _hogs(PROCESSES if load.has_hogs else 0):
                counts = self._saturate(load, seconds)
        period_s = EXACT_PERIOD_S if load.is_exact else PERIOD_S
        afterwards = run_schedule(store, KEYS[: round(AFTERWARDS_S / period_s)], period_s)
        counts["hedged"] = self._hedged() - hedged
        return Turn(seconds, counts, afterwards)

    def _saturate(self, load: Load, seconds: float) -> Counter[str]:
        begins = perf_counter() + CONNECT_S
        task = self._cluster.addresses, self._cluster.token, load, (begins, begins + seconds)
        running = [one.submit(run_client, at, *task) for at, one in enumerate(self._clients)]
        return sum((one.result(seconds + FINISH_S) for one in running), Counter[str]())

    def _press(self, load: Load, seconds: float) -> Turn:
        """Time the calls for other keys while writers keep one key at its limit of siblings."""
        store, key = self._stores[False], os.urandom(16)
        others = [key_of(b"beside", number) for number in range(round(seconds / BESIDE_PERIOD_S))]
        store.put_many(dict.fromkeys([key, *others], VALUE))
        context = store.get(key) if load.full_key == OLD_CONTEXT else dynamo_ray.CONCURRENT
        begins = perf_counter() + CONNECT_S
        task = self._cluster.addresses, self._cluster.token, key, context
        running = self._clients[0].submit(press, *task, (begins, begins + seconds))
        sleep(CONNECT_S)
        light = run_schedule(store, others, BESIDE_PERIOD_S)
        counts, unknown = running.result(FINISH_S)
        counts["unknown"] = len(unknown)
        counts["unknown, not applied"] = len({*unknown} - {*self._client.get(key, r=3).values})
        return Turn(seconds, counts, light)

    def _hedged(self) -> int:
        members = (metrics_of(one, self._cluster.token) for one in self._cluster.addresses)
        return sum(row[-1] for one in members for row in asyncio.run(one).get(HEDGED, ()))


@contextmanager
def _hogs(count: int) -> Iterator[None]:
    with ExitStack() as stack:
        for _ in range(count):
            command = [sys.executable, "-I", "-S", "-c", "while True: pass"]
            hog = stack.enter_context(subprocess.Popen(command, preexec_fn=end_with_parent))
            stack.callback(hog.kill)
        yield


def serve(parent: Connection, worker: Worker) -> None:
    """Answer requests until the parent closes the connection."""
    while True:
        try:
            request = parent.recv()
        except EOFError, ConnectionError:
            return
        answer = worker.take_turn(*request) if request else str(Path(dynamo_ray.__file__).parent)
        with suppress(ConnectionError):
            parent.send(answer)


if __name__ == "__main__":
    os.environ.setdefault("RAY_worker_niceness", "0")  # like the clients and the hogs
    with own_ray() as data, ExitStack() as running:
        serve(Connection(int(sys.argv[1])), Worker(data, int(sys.argv[2]), running))
