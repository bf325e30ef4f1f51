"""The faults of a server, and how they are caused during a run."""

import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from time import perf_counter
from typing import NamedTuple, Protocol

from benchmarks.harness import pauser
from benchmarks.harness.schedule import Run, Store, run_schedule

KILLED, HUNG = "killed", "hung"
PAUSING, THROTTLED = "pauses 100 ms a second", "runs 10 ms in 50"
# When each kind of fault begins and ends, as shares of a run.
SPANS = {KILLED: (1 / 4, 1.0), HUNG: (1 / 4, 5 / 8), PAUSING: (0.0, 1.0), THROTTLED: (0.0, 1.0)}
RHYTHMS_S = {PAUSING: (0.1, 1.0), THROTTLED: (0.04, 0.05)}  # the length and period of the stops
EXIT_S = 10.0


class Fault(NamedTuple):
    """A fault to inject into the server that has a given role, such as "master"."""

    role: str
    kind: str

    def __str__(self) -> str:
        return f"{self.role} {self.kind}"

    def span_s(self, seconds: float) -> tuple[float, float]:
        """Return when the fault begins and ends in a run of `seconds`."""
        begins, ends = SPANS[self.kind]
        return begins * seconds, ends * seconds


class Servers(Store, Protocol):
    """A running store whose servers can be given a fault, by their role."""

    def kill(self, role: str) -> None: ...
    def pid_of(self, role: str) -> int: ...
    def wait_until_healthy(self) -> None: ...
    def count_dead(self) -> int: ...


def run_with(fault: Fault | None, store: Servers, keys: Sequence[bytes], period_s: float) -> Run:
    """Run the schedule once over `keys`, with a fault or else on healthy servers."""
    seconds = len(keys) * period_s
    if fault is None:
        return run_schedule(store, keys, period_s)
    if fault.kind != KILLED:
        stops = stopping(store.pid_of(fault.role), fault, seconds)
        return run_schedule(store, keys, period_s, stops, store.wait_until_healthy)
    kill = killing(partial(store.kill, fault.role), fault.span_s(seconds)[0])
    run = run_schedule(store, keys, period_s, kill)
    if (dead := store.count_dead()) != 1:
        raise RuntimeError(
            f"{dead} servers are down instead of one, so the figures are invalid; try again on a"
            " less busy machine"
        )
    return run


@contextmanager
def killing(kill: Callable[[], None], after_s: float) -> Iterator[None]:
    """Call `kill` in a thread, `after_s` into the block."""
    killer = threading.Timer(after_s, kill)
    killer.start()
    try:
        yield
    finally:
        killer.cancel()
        killer.join()


@contextmanager
def stopping(pid: int, fault: Fault, seconds: float) -> Iterator[None]:
    """Stop and continue a process during a block of `seconds`. It runs again after the block."""
    now = perf_counter()
    from_s, until_s = (now + at for at in fault.span_s(seconds))
    numbers = pid, from_s, until_s, *RHYTHMS_S.get(fault.kind, (seconds, seconds))
    command = [sys.executable, "-I", "-S", pauser.__file__, *map(str, numbers)]
    # In a session of its own, it outlives a signal to the benchmark's process group.
    process = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)
    try:
        yield
    finally:
        process.communicate(timeout=EXIT_S)
    if process.returncode:
        raise RuntimeError(f"the fault '{fault}' could not be caused; see the error above")
