"""Decides which of a client's concurrent changes of a shared value are written together, and when.

Changes can be combined if they have the same *batch key*, which stands for their options and for
whether they read. Each batch key has at most one batch in flight, and its changes keep their order.
Batches with different keys run concurrently, so that an addition does not depend on a read. But a
change never overtakes an earlier one if one of them may remove what the other adds (rule
ordered-changes).
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable
from itertools import chain
from typing import Generic, Protocol, TypeVar

from dynamo_ray.core.crdt.entries import Edit, subjects_of


class Change(Protocol):
    batch_key: Hashable
    edit: Edit
    size: int
    """The bytes of the change's additions, if they were written alone."""


C = TypeVar("C", bound=Change)


class Schedule(Generic[C]):
    """The unfinished changes of one shared value. A batch of several has at most `max_bytes`."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._waiting: dict[C, None] = {}  # in order of arrival
        self._running: dict[Hashable, list[C]] = {}
        self._waiting_by_key = Counter[Hashable]()

    def __bool__(self) -> bool:
        return bool(self._waiting or self._running)

    def add(self, change: C) -> bool:
        """Add a change. Return True if it starts now, as a batch of its own."""
        key = change.batch_key
        if not self:
            self._running[key] = [change]
            return True
        self._waiting[change] = None
        self._waiting_by_key[key] += 1
        return key not in self._running and self._waiting_by_key[key] == 1 and bool(self._start())

    def finish(self, batch_key: Hashable) -> list[list[C]]:
        """End the batch in flight that has this key. Return the batches that start now."""
        del self._running[batch_key]
        return self._start()

    def withdraw(self, change: C) -> list[list[C]]:
        """Drop a change that has not started. Return the batches that start now."""
        self._dequeue(change)
        return self._start()

    def _dequeue(self, change: C) -> None:
        del self._waiting[change]
        self._waiting_by_key[change.batch_key] -= 1
        if not self._waiting_by_key[change.batch_key]:
            del self._waiting_by_key[change.batch_key]

    def _start(self) -> list[list[C]]:
        if not self._waiting or not (free := self._waiting_by_key.keys() - self._running.keys()):
            return []
        is_mixed = len(self._waiting_by_key) + len(self._running) > 1
        earlier = _Earlier(chain.from_iterable(self._running.values()))
        batches: dict[Hashable, list[C]] = {}
        sizes = Counter[Hashable]()
        for change in self._waiting:
            if (key := change.batch_key) in free:
                sizes[key] += change.size
                is_full = key in batches and sizes[key] > self._max_bytes
                if not is_full and not (is_mixed and earlier.conflict_with(change)):
                    batches.setdefault(key, []).append(change)
                else:
                    free.remove(key)
                    if not free:
                        break
            if is_mixed:
                earlier.add(change)
        for change in chain.from_iterable(batches.values()):
            self._dequeue(change)
        self._running |= batches
        return list(batches.values())


class _Earlier:
    """For each subject, the batch keys of earlier changes that add it, or may remove it."""

    def __init__(self, changes: Iterable[Change]) -> None:
        self._adding: defaultdict[Hashable, set[Hashable]] = defaultdict(set)
        self._removing: defaultdict[Hashable, set[Hashable]] = defaultdict(set)
        for change in changes:
            self.add(change)

    def add(self, change: Change) -> None:
        for subject in _added(change.edit):
            self._adding[subject].add(change.batch_key)
        for subject in _removed(change.edit):
            self._removing[subject].add(change.batch_key)

    def conflict_with(self, change: Change) -> bool:
        """Return whether `change` must wait for one of them that cannot be in its batch."""
        keys = chain(
            map(self._removing.get, _added(change.edit)),
            map(self._adding.get, _removed(change.edit)),
        )
        return any(some and some != {change.batch_key} for some in keys)


def _added(edit: Edit) -> Iterable[Hashable]:
    return chain.from_iterable(map(subjects_of, edit.adds))


def _removed(edit: Edit) -> Iterable[Hashable]:
    return edit.scope if edit.removes else ()
