"""Meters, which say how much virtual time a step of a process takes.

A *step* is one callback, or the handling of one socket read.
"""

import cProfile
import itertools
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass

NODE, COORDINATOR, CLIENT = ROLES = "node", "coordinator", "client"


@dataclass(frozen=True)
class Prices:
    """Seconds of processor time for each unit of work."""

    send_s: float  # the system call
    receive_s: float  # the system call
    poll_s: float  # the system call of each event loop iteration
    call_s: dict[str, float]  # by role: a function call in Python, so the slow path costs more
    byte_s: dict[str, float]  # by role: a byte that is read or written


class Meter:
    def __init__(self, prices: Prices) -> None:
        self.prices = prices

    def running(self) -> AbstractContextManager[None]:
        """Return a context outside of which `reading` need not advance."""
        return nullcontext()

    def reading(self) -> float:
        """Return the amount of work that has been done so far, in this meter's unit."""
        raise NotImplementedError

    def cost_s(self, role: str, work: float, size: int) -> float:
        """Return the duration of a step that read and wrote `size` bytes, without system calls."""
        raise NotImplementedError


class Measured(Meter):
    """Charges the processor time that a step really took.

    This misses no work. But all processes share one processor cache, so large clusters look too
    slow, and no two runs are equal.
    """

    def reading(self) -> float:
        return time.thread_time()

    def cost_s(self, role: str, work: float, size: int) -> float:
        return work


class Priced(Meter):
    """Charges for counted work, so the same work costs the same in a cluster of any size.

    This misses loops that call no function, and work in C that does not depend on bytes.
    """

    def __init__(self, prices: Prices) -> None:
        super().__init__(prices)
        # A profiler reads its clock at each call and each return, so this clock counts both.
        self._count = itertools.count().__next__
        self._profiler = cProfile.Profile(self._count, 1.0)

    @contextmanager
    def running(self) -> Iterator[None]:
        with self._profiler:
            yield

    def reading(self) -> float:
        return self._count() / 2

    def cost_s(self, role: str, work: float, size: int) -> float:
        return work * self.prices.call_s[role] + size * self.prices.byte_s[role]
