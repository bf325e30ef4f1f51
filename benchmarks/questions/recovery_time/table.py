"""Measures one recovery, and prints it as a row of a table."""

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from benchmarks.harness.processes import resident_bytes
from benchmarks.questions.recovery_time.client import Pairs, SteadyClient

HEADS = "recovery", "seconds", "÷ Redis", "extra memory"
CLIENT_HEADS = "pairs a second", "p99", "failed"


class Stopwatch:
    def __init__(self, redis_s: float) -> None:
        self.client: SteadyClient | None = None
        self._redis_s = redis_s

    @contextmanager
    def timing(
        self, name: str, steady: Sequence[int], find_nodes: Callable[[], Sequence[int]]
    ) -> Iterator[None]:
        """Time a block, and find the most extra memory that this process or a node takes.

        The nodes whose pids are not `steady` gain data, so their size afterwards is the baseline.
        """
        before = {pid: resident_bytes(pid) for pid in (os.getpid(), *steady)}
        for pid in before:
            Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak
        if self.client is not None:
            self.client.begin()
        began = time.monotonic()
        yield
        took_s = time.monotonic() - began
        pairs = self.client and self.client.end()
        sizes = {pid: resident_bytes(pid) for pid in find_nodes()} | before
        extra = max(_peak_bytes(pid) - size for pid, size in sizes.items())
        print(row_of(name, took_s, self._redis_s, extra, pairs), flush=True)


def row_of(name: str, took_s: float, redis_s: float, extra: int, pairs: Pairs | None) -> str:
    cells = [name, f"{took_s:.1f}", f"{took_s / redis_s:.2f}", f"{max(0, extra) / 1e6:.0f} MB"]
    if pairs is None:
        return f"| {' | '.join(cells)} |"
    latencies_s = sorted(pairs.latencies_s)
    pace = (len(latencies_s) - pairs.failed) / pairs.seconds
    p99_ms = latencies_s[int(0.99 * len(latencies_s))] * 1000
    return f"| {' | '.join(cells)} | {pace:.0f} | {p99_ms:.1f} ms | {pairs.failed} |"


def _peak_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) * 1024
