"""The faults of a run, and the recovery from each."""

import os
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path

import dynamo_ray
from benchmarks.harness.processes import resident_bytes
from benchmarks.harness.retries import patiently, until
from benchmarks.questions.recovery_time.client import KEYS, steady_client
from benchmarks.questions.recovery_time.keyspace import BATCH_KEYS, LIMIT_S, batches
from benchmarks.questions.recovery_time.table import Stopwatch
from dynamo_ray.admin.status import NodeStatus, Status

VICTIM = "n2"
SUSPECT_S, EXPIRE_S = 3, 13  # until all avoid a hung node, and until its queued requests expire
POLL_S = 0.4  # each status costs the nodes some milliseconds
CHECKED_BATCHES = 25


class Recoveries:
    def __init__(
        self, folder: Path, keys: int, exact: bool, pairs: int | None, watch: Stopwatch
    ) -> None:
        self._folder, self._keys, self._exact, self._pairs = folder, keys, exact, pairs
        self._watch = watch
        self._starts = range(0, keys, BATCH_KEYS)
        self._stored = keys if exact else keys + len(KEYS)

    def run(self) -> None:
        with self._started("first") as cluster:
            self._catch_up()
            if self._pairs:
                with self._timing("none"):
                    time.sleep(5)
            if not self._exact:
                with self._timing("snapshot of three nodes"):
                    written = cluster.snapshot(LIMIT_S)
                assert all("problem" not in one for one in written.values()), written
            with self._timing("backup"):
                backup = cluster.backup(self._folder / "backups")
            with self._timing("scan"):
                scanned = sum(map(len, cluster.scan(exact=self._exact)))
            assert scanned == self._stored, scanned
            self._restart()
            self._rebuild()
            sizes = self._sizes()
            with self._timing("fill a new node"):
                cluster.add_node()
            self._check_values()
        shutil.rmtree(self._folder / "first")
        with self._started("second") as cluster:
            with self._watch.timing("restore", (), self._pids):
                cluster.restore(backup)
                self._wait(self._is_whole)
            self._check_values()
            print(f"\nResident after the rebuild: {sizes}. After the restore: {self._sizes()}.")

    @contextmanager
    def _started(self, name: str) -> Iterator[dynamo_ray.Cluster]:
        with ExitStack() as stack:
            cluster = dynamo_ray.start(
                f"recovery-{name}", nodes=3, data_dir=self._folder / name, durability="written"
            )
            self._cluster = stack.enter_context(cluster)
            client = stack.enter_context(cluster.connect(timeout_s=10))
            client.put_many(dict.fromkeys(KEYS, b""))
            self._store = client.exact if self._exact else client
            if self._pairs:
                self._watch.client = stack.enter_context(steady_client(cluster, self._pairs))
            yield cluster

    def _catch_up(self) -> None:
        missed_from = len(self._starts) * 9 // 10 * BATCH_KEYS
        self._write(range(0, missed_from, BATCH_KEYS))
        pid = _victim(self._wait(lambda status: status.healthy)).pid
        timing = self._timing("catch up on a tenth", but=VICTIM)
        os.kill(pid, signal.SIGSTOP)
        try:
            time.sleep(SUSPECT_S)
            self._write(range(missed_from, self._keys, BATCH_KEYS))
            time.sleep(EXPIRE_S)
            with timing:
                os.kill(pid, signal.SIGCONT)
                self._wait(self._is_whole)
        finally:
            os.kill(pid, signal.SIGCONT)

    def _restart(self) -> None:
        with self._timing("restart after a kill", but=VICTIM):
            self._wait(partial(self._is_back, self._cluster.kill_node(VICTIM)))

    def _rebuild(self) -> None:
        pid = _victim(self._wait(self._is_whole)).pid
        timing = self._timing("rebuild a lost disk", but=VICTIM)
        os.kill(pid, signal.SIGSTOP)
        folder = next(x for x in (self._folder / "first").rglob(VICTIM) if x.is_dir())
        try:
            shutil.rmtree(folder)
        finally:
            os.kill(pid, signal.SIGKILL)
        until((folder / "IDENTITY").exists, "Ray to start the node again", LIMIT_S)
        with timing:
            self._wait(partial(self._is_back, pid))

    def _timing(self, name: str, but: str = "") -> AbstractContextManager[None]:
        """Wait for a healthy cluster, and return a timer. All nodes `but` one keep their size."""
        return self._watch.timing(name, self._pids(but), self._pids)

    def _pids(self, but: str = "") -> list[int]:
        nodes = self._wait(lambda status: status.healthy).nodes
        return [node.pid for node in nodes if node.name != but]

    def _write(self, starts: range) -> None:
        for batch in batches(starts):
            patiently(partial(self._store.put_many, batch))

    def _check_values(self) -> None:
        step = BATCH_KEYS * max(1, len(self._starts) // CHECKED_BATCHES)
        for batch in batches(range(0, self._keys, step)):
            found = patiently(partial(self._store.get_many, batch))
            assert {key: one.value for key, one in found.items()} == batch, "a value is wrong"

    def _sizes(self) -> str:
        nodes = self._wait(self._is_whole).nodes
        return ", ".join(f"{one.name} {resident_bytes(one.pid) / 1e6:,.0f} MB" for one in nodes)

    def _is_whole(self, status: Status) -> bool:
        counts = (one.exact.get("keys") if self._exact else one.keys for one in status.nodes)
        # A restore leaves one tombstone of its own for a while.
        return status.healthy and all(count in (self._stored, self._stored + 1) for count in counts)

    def _is_back(self, old_pid: int, status: Status) -> bool:
        return _victim(status).pid != old_pid and self._is_whole(status)

    def _wait(self, is_done: Callable[[Status], bool]) -> Status:
        seen: list[Status] = []

        def poll() -> bool:
            time.sleep(POLL_S if seen else 0)
            seen[:] = [patiently(self._cluster.status)]
            return is_done(seen[0])

        until(poll, "the cluster to recover", LIMIT_S)
        return seen[0]


def _victim(status: Status) -> NodeStatus:
    return next(node for node in status.nodes if node.name == VICTIM)
