"""Returns the memory that a node's removed keys leave behind to the operating system.

Small items lie in the slabs of the C extension (native/table/slabs.h), which are defragmented and
released in a short slice per tick. Large values and the tables' arrays lie in malloc's heaps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any

from dynamo_ray.core.settings import MIB
from dynamo_ray.native import module
from dynamo_ray.process import runtime
from dynamo_ray.server import allocator

if TYPE_CHECKING:
    from dynamo_ray.native._compiled import Library

# Free memory is left alone up to this size, or this share of the data: new keys will soon need it.
SLACK_BYTES, SLACK_DIVISOR = 2 * MIB, 32
COST_PER_TICK, COST_PER_CALL = 300_000, 50  # in the units of slabs.h
RELEASED_PER_TICK = 8 * MIB
PASS_PAUSE_S = 5.0  # before the gaps that a pass could not close are tried again
# A trim cannot be sliced. So it runs early, while it has little to do, and then pauses for this
# multiple of its CPU time.
TRIM_PAUSE_FACTOR = 100
# Unless the data has shrunk, the free memory is probably that of buffers which are needed again.
BUFFER_TRIM_S = 60.0
UNLIMITED = 1 << 60


def _slack(used: int) -> int:
    return max(SLACK_BYTES, used // SLACK_DIVISOR)


def reclaim_now(holders: Iterable[Any]) -> None:
    """Return all free memory at once, in a process that serves no requests yet."""
    if (library := module()) is not None:
        if library.slab_usage()[1] > SLACK_BYTES:
            library.drain_slabs(True)
            try:
                for holder in holders:
                    holder.defragment(0, UNLIMITED)
            finally:
                library.drain_slabs(False)
        library.release_slabs(UNLIMITED)
    allocator.trim()


class Defragmenter:
    """Empties sparse slabs and releases empty ones. `holders()` lists the tables and timers."""

    def __init__(self, library: Library, holders: Callable[[], Iterable[Any]]) -> None:
        self._library, self._holders = library, holders
        self._pass: Iterator[bool] | None = None
        self._next_pass_s = 0.0
        self._left = 0  # the bytes in gaps that the latest pass has found, and not closed

    @property
    def is_idle(self) -> bool:
        used, scattered, empty = self._library.slab_usage()
        has_new_gaps = scattered - self._left > _slack(used)
        return self._pass is None and empty <= SLACK_BYTES and not has_new_gaps

    def on_tick(self, now_s: float) -> None:
        used, scattered, empty = self._library.slab_usage()
        if empty > SLACK_BYTES:
            self._library.release_slabs(min(RELEASED_PER_TICK, empty - SLACK_BYTES))
        is_pause_over = self._pass is None and now_s >= self._next_pass_s
        self._left = 0 if is_pause_over else min(self._left, scattered)
        if self._pass is None and scattered - self._left > _slack(used):
            self._pass, self._left = self._slices(), scattered
        if self._pass is not None:
            if not next(self._pass, False):
                self._pass, self._next_pass_s = None, now_s + PASS_PAUSE_S
            closed = scattered - self._library.slab_usage()[1]
            self._left = max(0, self._left - closed)

    def _slices(self) -> Iterator[bool]:
        # A table that is compacted between two slices may have keys skipped, until the next pass.
        budget = COST_PER_TICK
        self._library.drain_slabs(True)
        try:
            for holder in self._holders():
                cursor = 0 if hasattr(holder, "defragment") else None
                while cursor is not None:
                    cursor, budget = holder.defragment(cursor, budget - COST_PER_CALL)
                    if budget <= 0:
                        yield True
                        budget = COST_PER_TICK
        finally:
            self._library.drain_slabs(False)


class HeapTrimmer:
    """Trims malloc's heaps when the data has shrunk, or the process has grown without it."""

    def __init__(self) -> None:
        # Since the last trim: the most data, and the least resident memory beyond the data.
        self._most_data, self._least_excess = 0, float("inf")
        self._trimmed_s = self._pause_s = 0.0

    def on_sample(self, now_s: float, data: int, resident: int) -> None:
        self._most_data = max(self._most_data, data)
        self._least_excess = min(self._least_excess, resident - data)
        has_shrunk = self._most_data - data > SLACK_BYTES
        has_excess = resident - data - self._least_excess > _slack(data)
        waited_s = now_s - self._trimmed_s
        if waited_s >= self._pause_s and (has_shrunk or (has_excess and waited_s >= BUFFER_TRIM_S)):
            began_s = runtime.thread_s()
            allocator.trim()
            self._pause_s = TRIM_PAUSE_FACTOR * (runtime.thread_s() - began_s)
            self._trimmed_s, self._most_data, self._least_excess = now_s, data, float("inf")
