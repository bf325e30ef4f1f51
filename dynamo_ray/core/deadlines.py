"""A set of items that each become due at a time."""

from collections.abc import Hashable
from heapq import heapify, heappop, heappush
from math import inf

_STALE_MIN = 64


class Deadlines[T: Hashable]:
    """Holds one deadline per item. Its memory is proportional to the number of items."""

    def __init__(self) -> None:
        self._entries: dict[T, tuple[float, int, T]] = {}
        self._heap: list[tuple[float, int, T]] = []  # replaced entries are removed lazily
        self._count = 0

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def earliest(self) -> float:
        """The earliest deadline, or infinity if there is none."""
        self._drop_stale()
        return self._heap[0][0] if self._heap else inf

    def set(self, item: T, due: float) -> None:
        self._count += 1
        self._entries[item] = entry = due, self._count, item
        heappush(self._heap, entry)
        self._compact()

    def discard(self, item: T) -> None:
        if self._entries.pop(item, None) is not None:
            self._drop_stale()  # an item may keep much memory alive
            self._compact()

    def pop_due(self, now: float, most: float = inf) -> list[T]:
        """Remove and return up to `most` items that are due, earliest first."""
        due: list[T] = []
        while self._entries and len(due) < most and self.earliest <= now:
            due.append(heappop(self._heap)[2])
            del self._entries[due[-1]]
        return due

    def _drop_stale(self) -> None:
        heap = self._heap
        while heap and self._entries.get(heap[0][2]) is not heap[0]:
            heappop(heap)

    def _compact(self) -> None:
        assert len(self._heap) >= len(self._entries)
        if len(self._heap) > 2 * len(self._entries) + _STALE_MIN:
            self._heap = list(self._entries.values())
            heapify(self._heap)
