"""Samples the memory of a cluster's nodes and of Redis while they serve sessions."""

import json
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import mean
from typing import Any

import dynamo_ray
from benchmarks.harness.processes import free_port, resident_bytes
from benchmarks.harness.retries import PATIENCE_S, patiently, until
from benchmarks.peers.redis_servers import RedisServers, require_redis
from benchmarks.questions.session_memory.workload import MIXES, Cohort, Sessions

REDIS = "Redis"
SAMPLES, MIN_INTERVAL_S = 240, 5
SPOT_CHECKS = 500  # cohorts of which each sample reads one session
COHORTS_PER_STEP = 60  # of the full check after a fault, so that new sessions go on meanwhile
# Each fault with its share of the run. In a run of two lifetimes, sessions of the backup expire and
# are deleted before the restore.
FAULTS = (0.2, "kill n1"), (0.55, "backup"), (0.62, "kill n2"), (0.7, "restore"), (0.85, "kill n3")


@dataclass
class Record:
    """The results of a run so far. Memory is in resident megabytes, by process."""

    workload: str
    life_s: int
    rate: int
    empty: dict[str, float] = field(default_factory=dict)
    samples: list[dict[str, Any]] = field(default_factory=list)
    events: list[tuple[float, str]] = field(default_factory=list)
    verdict: dict[str, int] = field(default_factory=dict)
    examples: dict[str, str] = field(default_factory=dict)  # of sessions with a problem

    def save(self, path: Path) -> None:
        draft = path.with_name(f"{path.name}.new")
        draft.write_text(json.dumps(asdict(self)) + "\n")
        draft.replace(path)

    def growth(self, name: str) -> list[tuple[float, float]]:
        """Return (seconds, megabytes more than when empty) for each sample of a process."""
        known = (one for one in self.samples if name in one["memory"])
        return [(one["at_s"], one["memory"][name] - self.empty[name]) for one in known]

    def summary(self) -> str:
        """Compare the mean memory of the run's last fifth with Redis' and the fifth before."""
        nodes = [name for name in self.empty if name != REDIS]
        ours, before = (mean(self._fifth(name, at) for name in nodes) for at in (4, 3))
        theirs, empty = self._fifth(REDIS, 4), mean(self.empty[name] for name in nodes)
        whole = (empty + ours) / (self.empty[REDIS] + theirs)
        return (
            f"last fifth: a node {ours:+.0f} MB (the fifth before: {before:+.0f} MB), Redis"
            f" {theirs:+.0f} MB, × {ours / max(theirs, 0.001):.2f}; with the empty processes"
            f" ({empty:.0f} and {self.empty[REDIS]:.0f} MB) × {whole:.2f}\n"
            + ", ".join(f"{count:,} {name}" for name, count in self.verdict.items())
        )

    def _fifth(self, name: str, number: int) -> float:
        sizes = [size for _, size in self.growth(name)]
        start = len(sizes) * number // 5
        return mean(sizes[start : max(start + 1, len(sizes) * (number + 1) // 5)])


@contextmanager
def one_redis() -> Iterator[Any]:
    """Run a Redis server without replicas or a log, which is its smallest form; yield a client."""
    require_redis(hiredis=False)
    import redis

    servers, port = RedisServers("no"), free_port()
    try:
        servers.launch(port, "--save", "")
        yield redis.Redis("127.0.0.1", port, socket_timeout=PATIENCE_S)
    finally:
        servers.stop()


def answering_nodes(cluster: dynamo_ray.Cluster) -> list[Any]:
    """Return the status of all nodes, once all are up."""
    nodes: list[Any] = []

    def are_up() -> bool:
        time.sleep(1 if nodes else 0)
        nodes[:] = patiently(cluster.status).nodes
        return all(node.answers_reads for node in nodes)

    until(are_up, "all nodes to be up", PATIENCE_S)
    return nodes


class MemoryRun:
    """Runs a workload and fills `record`. Backups go to `folder`."""

    def __init__(
        self, cluster: dynamo_ray.Cluster, client: Any, redis: Any, record: Record, folder: Path
    ) -> None:
        self._cluster, self._redis, self._record, self._folder = cluster, redis, record, folder
        self._sessions = Sessions(client, redis, MIXES[record.workload], record.life_s, record.rate)
        self._pids = {node.name: node.pid for node in answering_nodes(cluster)}
        self._pids[REDIS] = redis.info("server")["process_id"]
        self._unchecked: deque[Cohort] = deque()
        self._stopped = threading.Event()
        self._began = time.monotonic()
        record.empty = self._memory()

    def run(self, seconds: int, on_sample: Callable[[], None]) -> None:
        """Serve sessions for `seconds` and until the last fault is over, then check all of them."""
        interval_s, second = max(MIN_INTERVAL_S, seconds // SAMPLES), 0
        with ThreadPoolExecutor(1) as thread:
            faults = thread.submit(self._cause_faults, seconds)
            try:
                while second <= seconds or not faults.done():
                    time.sleep(max(0, second - self._elapsed_s()))
                    self._sessions.step(second)
                    for _ in range(min(COHORTS_PER_STEP, len(self._unchecked))):
                        self._sessions.check([self._unchecked.popleft()])
                    if second % interval_s == 0:
                        self._sample(second)
                        on_sample()
                    second += 1
            finally:
                self._stopped.set()
        for cohort in reversed(self._sessions.cohorts):  # the live ones first, before they expire
            self._sessions.check([cohort])
        self._judge()
        on_sample()
        faults.result()

    def _elapsed_s(self) -> float:
        return time.monotonic() - self._began

    def _memory(self) -> dict[str, float]:
        sizes = {}
        for name, pid in self._pids.items():
            with suppress(OSError):  # the node was killed
                sizes[name] = round(resident_bytes(pid) / 1e6, 1)
        return {name: size for name, size in sizes.items() if size}

    def _sample(self, second: int) -> None:
        nodes = [node for node in patiently(self._cluster.status).nodes if node.pid]
        self._pids |= {node.name: node.pid for node in nodes}
        at_s, memory, live = round(self._elapsed_s(), 1), self._memory(), self._redis.dbsize()
        held = {node.name: node.keys for node in nodes}
        self._record.samples.append({"at_s": at_s, "memory": memory, "held": held, "live": live})
        cohorts = self._sessions.cohorts
        self._sessions.check(random.sample(cohorts, min(SPOT_CHECKS, len(cohorts))), most=1)
        self._judge()
        grown = (f"{name} {size - self._record.empty[name]:+.0f}" for name, size in memory.items())
        print(
            f"{at_s:5.0f} s ({at_s - second:.0f} late): {max(held.values(), default=0):9,} keys"
            f" held, {live:9,} in Redis, {len(self._sessions.problems)} wrong;"
            f" MB: {', '.join(grown)}",
            flush=True,
        )

    def _judge(self) -> None:
        self._record.verdict = self._sessions.verdict()
        self._record.examples = dict(list(self._sessions.problems.items())[:20])

    def _cause_faults(self, seconds: int) -> None:
        cluster, backups = self._cluster, list[str]()
        for share, fault in FAULTS if self._record.workload == "faults" else ():
            if self._stopped.wait(share * seconds - self._elapsed_s()):
                return
            answering_nodes(cluster)
            self._record.events.append((began := round(self._elapsed_s(), 1), fault))
            if fault == "backup":
                backups.append(patiently(lambda: cluster.backup(self._folder)))
            elif fault == "restore":
                patiently(lambda: cluster.restore(backups[-1]))
                self._unchecked.extend(self._sessions.cohorts[:])
            else:
                self._kill(fault.split()[1])
            print(f"{began:5.0f} s: {fault}, took {self._elapsed_s() - began:.0f} s", flush=True)

    def _kill(self, name: str) -> None:
        def is_killed() -> bool:
            with suppress(dynamo_ray.DynamoError):  # a busy node may not tell its pid in time
                return bool(self._cluster.kill_node(name))
            return False

        until(is_killed, f"{name} to be killed", PATIENCE_S)
        answering_nodes(self._cluster)
