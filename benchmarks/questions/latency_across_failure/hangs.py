"""Hangs each node in turn, many times, because one hang says little.

Each node hangs under three loads: the usual schedule, the same beside a process that takes half a
core, and one caller that gets and puts as fast as it can.
"""

import gc
import random
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from statistics import median
from time import perf_counter

from benchmarks.harness.faults import HUNG, Fault, stopping
from benchmarks.harness.processes import end_with_parent
from benchmarks.harness.report import number
from benchmarks.harness.schedule import PERIOD_S, Run, run_schedule
from benchmarks.harness.scheduled_stores import Dynamo
from benchmarks.harness.workloads import VALUE, key_of

HANG = Fault("node", HUNG)
STEP_S = 0.25
HALF_A_CORE = """import time
while True:
    until = time.process_time() + 0.02
    while time.process_time() < until: pass
    time.sleep(0.02)"""


@dataclass
class Hangs:
    """The results, with one entry per hang. `paces` has the pairs of calls in each STEP_S."""

    idle: list[Run] = field(default_factory=list)
    busy: list[Run] = field(default_factory=list)
    paces: list[list[int]] = field(default_factory=list)
    failed_pairs: int = 0


def measure_hangs(store: Dynamo, count: int, seconds: float) -> Hangs:
    keys = [key_of(b"key", at) for at in range(round(seconds / PERIOD_S))]
    store.put_many(dict.fromkeys(keys, VALUE))
    hangs, pids = Hangs(), store.node_pids()
    for turn in range(count):
        print(f"hang {turn + 1} of {count}", file=sys.stderr)
        pid = pids[turn % len(pids)]
        for runs, other_work in (hangs.idle, nullcontext), (hangs.busy, _half_a_core):
            _prepare(store)
            with other_work():
                runs.append(run_schedule(store, keys, PERIOD_S, stopping(pid, HANG, seconds)))
        _prepare(store)
        with stopping(pid, HANG, seconds):
            _count_pairs(store, keys, seconds, hangs)
    return hangs


def _prepare(store: Dynamo) -> None:
    store.wait_until_healthy()
    gc.collect()
    gc.freeze()  # a full collection of this process would count as a pause of the store


@contextmanager
def _half_a_core() -> Iterator[None]:
    command = [sys.executable, "-I", "-S", "-c", HALF_A_CORE]
    with subprocess.Popen(command, preexec_fn=end_with_parent) as process:
        try:
            yield
        finally:
            process.kill()


def _count_pairs(store: Dynamo, keys: Sequence[bytes], seconds: float, hangs: Hangs) -> None:
    counts, began = [0] * int(seconds / STEP_S), perf_counter()
    while True:
        key = random.choice(keys)
        try:
            store.put(key, VALUE, store.get(key))
        except store.errors:
            hangs.failed_pairs += 1
        if (step := int((perf_counter() - began) / STEP_S)) >= len(counts):
            hangs.paces.append(counts)
            return
        counts[step] += 1


def hang_table(hangs: Hangs, seconds: float) -> list[str]:
    """Return a table of each figure's median and worst hang, and a line on failures."""
    lines = [f"| of {len(hangs.idle)} hangs | median | worst |", "|---|---|---|"]
    for name, runs in ("idle machine", hangs.idle), ("half a core taken", hangs.busy):
        slowest_ms = [1000 * max(run.gets_s + run.puts_s) for run in runs]
        cells = (f"{number(pick(slowest_ms))} ms" for pick in (median, max))
        lines.append(f"| slowest call, {name} | {' | '.join(cells)} |")
    begins, ends = (round(at / STEP_S) for at in HANG.span_s(seconds))
    for name, span in (
        ("while it hangs", slice(begins, ends)),
        ("after it wakes", slice(ends, None)),
    ):
        lowest = [min(counts[span]) / median(counts[:begins]) for counts in hangs.paces]
        lines.append(f"| lowest pace {name} | {median(lowest):.2f} × | {min(lowest):.2f} × |")
    runs = hangs.idle + hangs.busy
    failed, lost = sum(run.failed for run in runs), sum(run.lost for run in runs)
    return [*lines, f"Calls failed: {failed + hangs.failed_pairs}. Puts lost: {lost}."]
