"""Batches and orders one client's concurrent changes of a CRDT.

Changes share a queue if they have the same *batch key*: the same request options, and the same need
to read the CRDT first. Each queue sends one batch at a time, in order. The queues run concurrently,
so that a slow read does not delay additions. However, an addition and a removal of the same item
are always written in the order in which they were made. See the rule ordered-changes in
docs/internals/invariants.md.
"""

from collections import OrderedDict
from collections.abc import Hashable
from itertools import chain, count
from typing import Protocol

from dynamo_ray.add_ons.crdt.logic.entries import Edit, subjects_of


class Change(Protocol):
    batch_key: Hashable
    edit: Edit
    size: int
    """The encoded size in bytes of the entries that the change adds."""


class Schedule[C: Change]:
    """Groups a client's pending changes of one CRDT into batches of at most `max_bytes`."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._arrivals = count()
        # By batch key, each change with its number in the order of arrival. Unlike a dict, an
        # OrderedDict finds its first item quickly after many deletions.
        self._waiting: dict[Hashable, OrderedDict[C, int]] = {}
        self._running: dict[Hashable, dict[C, int]] = {}
        self._subjects: _Subjects | None = None  # not needed until there are two batch keys

    def __bool__(self) -> bool:
        return bool(self._waiting or self._running)

    def add(self, change: C) -> bool:
        """Schedule a CRDT change. Return True if it can be written now, False if it is queued."""
        key, number = change.batch_key, next(self._arrivals)
        if not self:
            self._running[key], self._subjects = {change: number}, None
            return True
        if self._subjects is None and key not in self._running:
            self._subjects = _Subjects()
            for changes in chain(self._running.values(), self._waiting.values()):
                for earlier in changes.items():
                    self._subjects.add(*earlier)
        if self._subjects is not None:
            self._subjects.add(change, number)
        if key in self._waiting:
            self._waiting[key][change] = number
            return False
        self._waiting[key] = OrderedDict({change: number})
        return key not in self._running and bool(self._start_batch(key))

    def finish(self, batch_key: Hashable) -> list[list[C]]:
        """Mark a batch of CRDT changes as finished, and return the batches that this unblocks."""
        return self._forget(self._running.pop(batch_key))

    def withdraw(self, change: C) -> list[list[C]]:
        """Cancel a queued CRDT change, and return the batches of changes that this unblocks."""
        return self._forget({change: self._dequeue(change)})

    def _dequeue(self, change: C) -> int:
        waiting = self._waiting[change.batch_key]
        if len(waiting) == 1:
            del self._waiting[change.batch_key]
        return waiting.pop(change)

    def _forget(self, changes: dict[C, int]) -> list[list[C]]:
        if self._subjects is not None:
            for change, number in changes.items():
                self._subjects.remove(change, number)
        free = [key for key in self._waiting if key not in self._running]
        free.sort(key=lambda key: next(iter(self._waiting[key].values())))
        return [batch for key in free if (batch := self._start_batch(key))]

    def _start_batch(self, key: Hashable) -> list[C]:
        assert key not in self._running
        batch: list[C] = []
        size = 0
        for change, number in self._waiting[key].items():
            size += change.size
            if size > self._max_bytes and batch:
                break
            if self._subjects is not None and self._subjects.must_wait(change, number):
                break
            batch.append(change)
        if batch:
            self._running[key] = {change: self._dequeue(change) for change in batch}
        return batch


class _Subjects:
    """An index of pending CRDT changes by set item or dict field, used to find conflicts."""

    def __init__(self) -> None:
        # By (whether they add, subject), and then by batch key, in ascending order.
        self._numbers: dict[tuple[bool, Hashable], dict[Hashable, OrderedDict[int, None]]] = {}
        # By arrival number, the uses that may still conflict with an earlier change.
        self._unchecked: dict[int, list[tuple[bool, Hashable]]] = {}

    def add(self, change: Change, number: int) -> None:
        self._unchecked[number] = uses = list(_uses(change.edit))
        for use in uses:
            by_key = self._numbers.setdefault(use, {})
            by_key.setdefault(change.batch_key, OrderedDict())[number] = None

    def remove(self, change: Change, number: int) -> None:
        del self._unchecked[number]
        for use in _uses(change.edit):
            by_key = self._numbers[use]
            del by_key[change.batch_key][number]
            if not by_key[change.batch_key]:
                del by_key[change.batch_key]
            if not by_key:
                del self._numbers[use]

    def must_wait(self, change: Change, number: int) -> bool:
        """Return whether a CRDT update must wait for an earlier, conflicting one in another queue.

        Two updates conflict if one adds an item that the other may remove. `number` is the position
        of `change` in arrival order. Its own queue needs no check, as each queue runs in order.
        """
        # Earlier changes only ever leave, so a use that has no conflict needs no second look.
        unchecked = self._unchecked[number]
        while unchecked:
            adds, subject = unchecked[-1]
            for key, numbers in self._numbers.get((not adds, subject), {}).items():
                if key != change.batch_key and next(iter(numbers)) < number:
                    return True
            unchecked.pop()
        return False


def _uses(edit: Edit) -> set[tuple[bool, Hashable]]:
    """Return the parts of a CRDT that `edit` touches, as a set of (is_addition, part) pairs.

    A part identifies an item, a dict field or the whole CRDT. `is_addition` is False for the parts
    that the edit may remove. The pairs are used to find conflicting edits.
    """
    added = {(True, subject) for entry in edit.adds for subject in subjects_of(entry)}
    return added | {(False, subject) for subject in edit.scope} if edit.removes else added
