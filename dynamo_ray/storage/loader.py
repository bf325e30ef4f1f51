"""Rebuilds a node's in-memory {key: state} maps at startup, from its snapshot and log records.

Each state that gets replaced is passed to a callback. The node uses it to collect the put ids of
overwritten versions, so that it still recognises retries of those puts (rule known-outcomes).
"""

from collections.abc import Callable, Iterable
from typing import cast

from dynamo_ray.core.versions.deltas import DELTA, apply_record, merge_record, state_in
from dynamo_ray.native import new_map
from dynamo_ray.storage.codec import Columns

# The result of a replay in C: (frames read, records applied, end offset, last position applied,
# last position read).
ReplayResult = tuple[int, int, int, int, int]
# Called with (key, old state, new state). The new state is None if the key was dropped.
OnReplaced = Callable[[bytes, bytes, bytes | None], None]


class StateLoader:
    """Rebuilds a node's in-memory data from the records in its snapshot and log."""

    def __init__(self, partitions: int, on_replaced: OnReplaced | None) -> None:
        self.maps = [new_map() for _ in range(partitions)]
        self.hints: dict[bytes, bytes] = {}
        self._on_replaced = on_replaced
        # Each key's (partition, state) according to the log records that the snapshot already
        # covers, unless it is the snapshot's.
        self._covered: dict[bytes, tuple[int, bytes]] = {}
        self._skipped = new_map()  # takes the records of all skipped partitions, for one step

    def filled(self) -> list[int]:
        """Return the partitions that have keys, and are not skipped."""
        return [at for at, of in enumerate(self.maps) if of and of is not self._skipped]

    def skip(self, partitions: Iterable[int]) -> None:
        """Drop the keys of these partitions, and keep none of their further records."""
        for partition in partitions:
            self.maps[partition] = self._skipped

    def is_skipped(self, partition: int) -> bool:
        return self.maps[partition] is self._skipped

    def apply(self, columns: Columns) -> None:
        maps, hints, older, on_replaced = self.maps, self.hints, self._covered, self._on_replaced
        for partition, key, state, owner_ids in zip(*columns, strict=True):
            states = maps[partition]
            if state is not None and state.startswith(DELTA):
                self._apply_delta(partition, key, state, owner_ids)
                continue
            # Prefer the state from the log, because the snapshot may contain later changes.
            before = older.pop(key)[1] if key in older else states.get(key)
            if state is None:
                states.pop(key, None)
            else:
                states[key] = state
            if owner_ids:
                hints[key] = owner_ids
            elif hints:
                hints.pop(key, None)
            if before is not None and on_replaced is not None and before != state:
                on_replaced(key, before, state)

    def _apply_delta(self, partition: int, key: bytes, delta: bytes, owner_ids: bytes) -> None:
        states, logged = self.maps[partition], self._covered.get(key)
        current = states.get(key)
        before = current if logged is None else logged[1]
        after, replaces = merge_record(before, delta)
        if logged is None or current == before:
            states[key] = after
        else:
            states[key] = apply_record(current, delta)
        if logged is not None:
            self._covered[key] = partition, after
        if owner_ids:
            self.hints[key] = owner_ids
        else:
            self.hints.pop(key, None)
        if self._on_replaced is None or before is None:
            return
        if after == before:  # the snapshot already includes the delta, which may be superseded
            self._on_replaced(key, state_in(delta), after)
        elif replaces:
            self._on_replaced(key, before, after)

    def replay(
        self, replay: Callable[..., ReplayResult], *args: bytes | memoryview | int | None
    ) -> ReplayResult:
        """Call the C function `replay` with `args`, to apply log frames to the in-memory data.

        Returns how many frames and records were applied, and where the replay stopped.
        """
        changes: list[tuple[bytes, bytes, bytes]] | None = None if self._on_replaced is None else []
        replayed = replay(*args, self.maps, self.hints, self._covered, changes)
        if changes and self._skipped:
            changes = [change for change in changes if change[0] not in self._skipped]
        if self._on_replaced is not None:
            for change in changes or ():
                self._on_replaced(*change)
        return replayed

    def load_columns(self, partition: int, columns: Columns) -> bool:
        """Try to bulk-load a partition from a snapshot. False means that nothing was loaded."""
        if None in columns.states or any(columns.hints):
            return False
        states = new_map()
        states.update(zip(columns.keys, cast("list[bytes]", columns.states), strict=True))
        return len(states) == len(columns.keys) and self.load_map(partition, states)

    def load_map(self, partition: int, whole: dict[bytes, bytes]) -> bool:
        if not self.hints:
            self.maps[partition] = whole
        return not self.hints

    def scan_covered(self, columns: Columns) -> None:
        """Scan log records that the snapshot already includes, to find overwritten states.

        Each overwritten state is passed to `on_replaced`, so that the node can recognise retries of
        the puts that wrote that state. The in-memory data does not change.
        """
        if self._on_replaced is None:
            return
        for partition, key, record, _ in zip(*columns, strict=True):
            before = self._covered.pop(key, None)
            logged = before and before[1]
            state, replaces = merge_record(logged, record) if record is not None else (None, True)
            # A state that the snapshot has needs no second copy, and most keys have only that one.
            if state is not None and state != self.maps[partition].get(key):
                self._covered[key] = partition, state
            if before is not None and replaces:
                self._on_replaced(key, before[1], state)

    def flush(self) -> None:
        """Call `on_replaced(key, old, current)` for each key that has changed since the snapshot.

        `old` is the key's last state in the log before the snapshot; keys without one are skipped.
        It holds the ids of the puts that wrote it, by which the node recognises late retries.
        Call this after replaying the log, and every so often before that, to free those states.
        """
        for key, (partition, state) in self._covered.items():
            current = self.maps[partition].get(key)
            if current != state and self._on_replaced and not self.is_skipped(partition):
                self._on_replaced(key, state, current)
        self._covered.clear()
        self._skipped.clear()
