"""The queue of changes that are applied in memory but not yet written to the log.

Each entry has a log position. A reply that contains a key waits until the log has reached the key's
latest change. A failed append rolls back all unlogged changes, newest first. See the rule
persist-first in docs/internals/invariants.md.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from itertools import compress, repeat
from operator import is_

from dynamo_ray.core.replica.fast_path import FastChanges
from dynamo_ray.core.replica.hints import Hints
from dynamo_ray.core.replica.recent_put_ids import RecentPuts
from dynamo_ray.core.versions.deltas import as_delta, is_delta, state_in
from dynamo_ray.core.versions.merge import merge_all, replaced

# The queue holds a copy of a key's state for each sibling that a message adds. Once a state's size
# times the message's changes exceeds this, further siblings are combined into one change. Only the
# slow path does that, so the bound leaves room for a usual batch.
COMBINE_BYTES = 16 * 1024 * 1024


class Changes:
    """The changes that one message made to keys, as parallel lists with one item per change.

        before  the key's old state, or None if the key was absent
        after   the key's new state, or None if the key was deleted
        owners  the ids of the nodes for which the key had hints before the change

    If a change is logged as deltas instead of the whole new state, `deltas` maps its index to them.
    """

    __slots__ = ("_last_row", "after", "before", "deltas", "keys", "owners", "partitions")

    def __init__(self) -> None:
        self.partitions: list[int] = []
        self.keys: list[bytes] = []
        self.before: list[bytes | None] = []
        self.after: list[bytes | None] = []
        self.owners: list[bytes] = []
        self.deltas: dict[int, list[bytes]] = {}
        self._last_row: dict[bytes, int] = {}

    @classmethod
    def of(cls, changed: FastChanges) -> Changes:
        changes = cls()
        changes._append(changed)
        return changes

    def extend(self, changed: FastChanges) -> None:
        """Append changes that C code has made, and that are yet to be logged."""
        first = len(self.keys)
        self._append(changed)
        if changed.size < sum(map(len, filter(None, self.after[first:]))):
            for row, record in enumerate(changed.records, first):
                if record is not None and is_delta(record):
                    self.deltas[row] = [state_in(record)]

    def _append(self, changed: FastChanges) -> None:
        self.partitions += changed.partitions
        self.keys += changed.keys
        self.before += changed.before
        self.after += changed.after
        self.owners += changed.owners

    def __len__(self) -> int:
        return len(self.keys)

    def add(
        self, partition: int, key: bytes, before: bytes | None, after: bytes | None, owners: bytes
    ) -> None:
        self.partitions.append(partition)
        self.keys.append(key)
        self.before.append(before)
        self.after.append(after)
        self.owners.append(owners)

    def add_removals(
        self,
        partition: int,
        keys: Sequence[bytes],
        before: Sequence[bytes],
        owners: Sequence[bytes],
    ) -> None:
        self.partitions += [partition] * len(keys)
        self.keys += keys
        self.before += before
        self.after += [None] * len(keys)
        self.owners += owners

    def merge(
        self,
        partition: int,
        key: bytes,
        before: bytes | None,
        after: bytes,
        owners: bytes,
        delta: bytes | None,
        keeps_all: bool,
    ) -> None:
        """Record that `key` changed from the state `before` to the state `after`.

        `owners` has the ids of the nodes for which the key has hints. If `delta` is given, it is
        logged instead of `after`. `keeps_all` is True if the change removed no version.
        """
        row = self._last_row.get(key, -1)
        is_large = len(before or b"") * len(self.keys) > COMBINE_BYTES
        if row >= 0 and keeps_all and is_large and self.after[row] == before:
            self.after[row] = after
            if delta is not None and row in self.deltas:
                self.deltas[row].append(delta)
            else:
                self.deltas.pop(row, None)
            return
        row = self._last_row[key] = len(self.keys)
        self.add(partition, key, before, after, owners)
        if delta is not None:
            self.deltas[row] = [delta]

    def has_merged(self, key: bytes) -> bool:
        return key in self._last_row

    @property
    def records(self) -> Sequence[bytes | None]:
        if not self.deltas:
            return self.after
        records = list(self.after)
        for row, added in self.deltas.items():
            records[row] = as_delta(merge_all(added))
        return records

    @property
    def growth(self) -> int:
        keys, before, after = self.keys, self.before, self.after
        if None not in before and None not in after:
            return sum(map(len, after)) - sum(map(len, before))  # type: ignore[arg-type]
        grown = sum(map(len, filter(None, after))) - sum(map(len, filter(None, before)))
        grown += sum(map(len, compress(keys, map(is_, before, repeat(None)))))
        grown -= sum(map(len, compress(keys, map(is_, after, repeat(None)))))
        return grown


class WriteQueue:
    def __init__(self) -> None:
        self.held = 0  # total bytes of all keys and states in memory
        self._queue: deque[tuple[int, Changes]] = deque()
        self._assigned = 0
        self.last = 0
        """The latest log position that was assigned and not rolled back."""

    def add(self, changes: Changes) -> int:
        self._assigned = self.last = self._assigned + 1
        self._queue.append((self._assigned, changes))
        self.held += changes.growth
        return self._assigned

    @property
    def is_empty(self) -> bool:
        return not self._queue

    @property
    def next(self) -> int:
        return self._assigned + 1

    def on_fast_logged(self, position: int, growth: int) -> None:
        """Advance the log position to `position`, for writes that C code logged without queueing.

        `growth` is the number of bytes that those writes added to the node's data.
        """
        assert position > self._assigned, "log positions grow"
        self._assigned = self.last = position
        self.held += growth

    def pending_at(self, keys: Sequence[bytes]) -> int:
        """Return the log position of the latest unlogged change to any of `keys`, or 0 if none.

        A message that contains these keys must wait until the log has reached that position.
        """
        if not self._queue:
            return 0
        wanted = set(keys)
        for position, changes in reversed(self._queue):
            if not wanted.isdisjoint(changes.keys):
                return position
        return 0

    def logged_states(self) -> dict[bytes, bytes | None]:
        """Return the last logged state, or None, of each key that has an unlogged change.

        Background work sends these instead of waiting, as a busy key always has such a change.
        """
        states: dict[bytes, bytes | None] = {}
        for _, changes in reversed(self._queue):
            states.update(zip(reversed(changes.keys), reversed(changes.before), strict=True))
        return states

    def is_persisted(self, position: int) -> bool:
        return not self._queue or self._queue[0][0] > position

    def on_persisted(self, position: int) -> None:
        assert position <= self._assigned
        while self._queue and self._queue[0][0] <= position:
            self._queue.popleft()

    def undo(
        self, maps: list[dict[bytes, bytes]], puts: RecentPuts, hints: Hints, appended: int
    ) -> list[Changes]:
        """Roll back all queued changes after log position `appended`, and return them.

        This restores the node's data (`maps`), its remembered put ids (`puts`) and its `hints`.
        """
        # Appended changes stay even if they are not fsynced yet, because recovery will read them.
        # Put ids are removed so that a retry of a rolled-back put is not reported as applied. Hints
        # are restored so that restored copies are still delivered (rule copy-with-hint).
        self.last = min(self.last, appended)
        undone: list[Changes] = []
        while self._queue and self._queue[-1][0] > appended:
            _, changes = self._queue.pop()
            undone.append(changes)
            self.held -= changes.growth
            columns = changes.partitions, changes.keys, changes.before, changes.owners
            for partition, key, before, owners in reversed(list(zip(*columns, strict=True))):
                after = maps[partition].pop(key, None)
                if before is not None:
                    puts.forget(replaced(before, after))
                    maps[partition][key] = before
                hints.restore(key, partition, owners, len(before or b""))
        return undone


def size_of(maps: Sequence[Mapping[bytes, bytes]]) -> int:
    counted = [getattr(of, "content", None) for of in maps]
    return sum(
        sum(map(len, of)) + sum(map(len, of.values())) if size is None else size
        for of, size in zip(maps, counted, strict=True)
    )
