"""Runs many simulator seeds in worker processes, and repeats some of them to check determinism.

Each worker prints one line of JSON per seed, for all its workloads. A repeated seed runs with a
different PYTHONHASHSEED, so any dependence on set order changes the run's digest. This module does
not read the system time. To get a rate in the report, pass a `clock` function to `soak`.
"""

import gc
import json
import os
import selectors
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import reduce
from traceback import format_exc
from typing import Any, NamedTuple

from dynamo_ray.sim.run import Result
from dynamo_ray.sim.runs import WORKLOADS, run_workload
from dynamo_ray.sim.workloads.exact import NO_COUNTS, ExactCounts

RERUN_EVERY = 20
WORKER_CODE = "from dynamo_ray.sim.soak import work; work()"


class FailedSeed(NamedTuple):
    seed: int
    report: str


@dataclass(slots=True)
class Soak:
    seeds: int = 0
    events: int = 0
    faults: int = 0
    writes: int = 0
    acknowledged: int = 0
    exact: ExactCounts = NO_COUNTS
    virtual_seconds: float = 0.0
    seconds: float = 0.0
    failed: list[FailedSeed] = field(default_factory=list)
    differed: list[int] = field(default_factory=list)
    repeated: int = 0
    deaths: list[str] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        return not self.failed and not self.differed and not self.deaths

    def report(self) -> str:
        rate = (
            f" in {self.seconds:.1f} s ({self.seeds / self.seconds:.1f}/s)" if self.seconds else ""
        )
        lines = [
            f"{self.seeds} seeds{rate}, {self.events} events, {self.virtual_seconds:.0f} virtual "
            f"seconds, {self.faults} faults, "
            f"{self.acknowledged} of {self.writes} writes acknowledged{self.exact}",
            f"{len(self.failed)} failed, {len(self.differed)} of {self.repeated} reruns differed",
        ]
        lines += [f"seed {seed} is not deterministic: its rerun differed" for seed in self.differed]
        lines += [f"a worker process died with {text}" for text in self.deaths]
        return "\n".join(lines + [failed.report for failed in self.failed])

    def take(self, row: dict[str, Any]) -> None:
        self.seeds += 1
        if row["report"]:
            self.failed.append(FailedSeed(row["seed"], row["report"]))
        if "digest" not in row:
            return
        self.events += row["events"]
        self.faults += row["faults"]
        self.writes += row["writes"]
        self.acknowledged += row["acknowledged"]
        self.exact = self.exact.plus(row["exact"])
        self.virtual_seconds += row["virtual_seconds"]


def soak(
    seeds: Sequence[int],
    jobs: int = 2,
    on_progress: Callable[[Soak], None] | None = None,
    twice_every: int = RERUN_EVERY,
    clock: Callable[[], float] = lambda: 0.0,
    workloads: Sequence[str] = tuple(WORKLOADS),
) -> Soak:
    """Simulate each seed with each workload in `jobs` processes, and return the totals.

    `on_progress` is called after each seed. Seeds that are multiples of `twice_every` run twice, to
    check determinism. `clock` returns the time in seconds, to measure the duration.
    """
    began, found = clock(), Soak()
    digests: dict[int, str] = {}
    for row in _rows(seeds, jobs, workloads, 0, found):
        found.take(row)
        if twice_every and row["seed"] % twice_every == 0 and "digest" in row:
            digests[row["seed"]] = row["digest"]
        found.seconds = clock() - began
        if on_progress is not None:
            on_progress(found)
    found.repeated = len(digests)
    again = sorted(digests)
    second = {row["seed"]: row.get("digest") for row in _rows(again, jobs, workloads, 1, found)}
    found.differed = [seed for seed in again if second.get(seed) != digests[seed]]
    found.seconds = clock() - began
    return found


def work() -> None:
    gc.set_threshold(100_000)  # 7 % faster, and safe because a run needs little memory
    for seed in _parse_seeds(sys.argv[1]):
        results, errors = [], []
        for workload in sys.argv[2:]:
            try:
                results.append(run_workload(workload, seed))
            except Exception:
                errors.append(f"seed {seed} ({workload}) raised an exception:\n{format_exc()}")
        reports = [*errors, *(result.report() for result in results if not result.ok)]
        row = {"seed": seed, "report": "\n".join(reports)}
        print(json.dumps(row if errors else row | _totals(results)), flush=True)


def _totals(results: Sequence[Result]) -> dict[str, Any]:
    return {
        "digest": " ".join(result.digest for result in results),
        "events": sum(result.events for result in results),
        "faults": sum(len(result.faults) for result in results),
        "writes": sum(result.writes for result in results),
        "acknowledged": sum(result.acknowledged for result in results),
        "exact": reduce(ExactCounts.plus, (result.exact for result in results), NO_COUNTS),
        "virtual_seconds": sum(result.virtual_seconds for result in results),
    }


def _rows(
    seeds: Sequence[int], jobs: int, workloads: Sequence[str], hash_seed: int, found: Soak
) -> Iterator[dict[str, Any]]:
    workers = [_worker(seeds[i::jobs], workloads, hash_seed) for i in range(min(jobs, len(seeds)))]
    try:
        with selectors.DefaultSelector() as selector:
            for worker in workers:
                selector.register(worker.stdout, selectors.EVENT_READ, worker)  # type: ignore[arg-type]
            while selector.get_map():
                for key, _ in selector.select():
                    line = key.data.stdout.readline()
                    if line:
                        yield json.loads(line)
                    else:
                        selector.unregister(key.fileobj)
                        if key.data.wait():
                            found.deaths.append(f"exit code {key.data.returncode}")
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()
            if worker.stdout is not None:
                worker.stdout.close()


def _worker(
    share: Sequence[int], workloads: Sequence[str], hash_seed: int
) -> subprocess.Popen[bytes]:
    environment = {**os.environ, "PYTHONHASHSEED": str(hash_seed)}
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, map(str, sys.path)))
    command = [sys.executable, "-c", WORKER_CODE, _format_seeds(share), *workloads]
    return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, bufsize=0)


def _format_seeds(seeds: Sequence[int]) -> str:
    if isinstance(seeds, range):
        return f"{seeds.start}:{seeds.stop}:{seeds.step}"
    return ",".join(map(str, seeds))


def _parse_seeds(argument: str) -> Sequence[int]:
    if ":" in argument:
        return range(*map(int, argument.split(":")))
    return [int(seed) for seed in argument.split(",")]
