"""The put ids of recently removed versions, kept so that a node can recognise retried puts.

A node normally recognises a retry by the put id in the version that the first attempt created. When
that version is replaced or deleted, its put id is kept here for at least `keep_ms`, unless the size
limit is reached first. See the rule known-outcomes in docs/internals/invariants.md.
"""

from collections.abc import Callable, Iterable

from dynamo_ray.core.versions.merge import replaced
from dynamo_ray.core.versions.version import (
    COUNTER_AT,
    HEAD,
    INDEX_AT,
    SIMPLE_HEAD,
    WRITER,
    clock_of,
    decode,
)


class RecentPuts:
    """The put ids of recently replaced or deleted versions, kept to recognise retried puts.

    Each put id (16 bytes) maps to the encoded dot of its version (38 bytes).
    """

    def __init__(
        self, keep_ms: int, most: int, new_map: Callable[[], dict[bytes, bytes]] = dict
    ) -> None:
        self._keep_ms = keep_ms
        self._max_size = self._configured_max = max(2, most)
        self._new_map = new_map
        self._young, self._old = new_map(), new_map()
        self._rotated_ms = 0
        self._aside: list[dict[bytes, bytes]] = []
        self._skips_rotation = False

    def __len__(self) -> int:
        return len(self._young) + len(self._old)

    @property
    def generations(self) -> tuple[dict[bytes, bytes], dict[bytes, bytes]]:
        """The remembered puts, as two dicts (newer, older) that map put ids to version ids.

        A caller that adds to the newer dict must then call `enforce_limit`.
        """
        return self._young, self._old

    def use_map_type(self, new_map: Callable[[], dict[bytes, bytes]]) -> None:
        if new_map is self._new_map:
            return
        self._new_map = new_map
        held, (self._young, self._old) = self.generations, (new_map(), new_map())
        for new, ids in zip(self.generations, held, strict=True):
            new.update(ids)

    @property
    def room(self) -> int:
        """The number of put ids that can be added before the size limit evicts older ids."""
        return (self._max_size + 1) // 2 - len(self._young)

    def enforce_limit(self) -> None:
        if self.room <= 0:
            self._rotate()

    def remember(self, gone: Iterable[tuple[bytes, bytes]]) -> None:
        self._young.update(gone)
        self.enforce_limit()

    def on_replayed(self, before: bytes, after: bytes | None) -> None:
        """During log replay, remember the put ids of the versions that one log record removed.

        `before` and `after` are the key's old and new state. `after` is None for a deletion.
        """
        gone = replaced(before, after)
        # If `before` comes from a snapshot that is newer than the record, nothing was replaced.
        if gone and (after is None or not _has_seen(before, after)):
            self.remember(gone)

    def set_aside(self) -> None:
        """Keep the ids from being evicted by older ones, which another pass of a replay finds."""
        self._aside += self.generations
        self._young, self._old = self._new_map(), self._new_map()

    def on_loaded(self) -> None:
        """End a replay. Its ids stay for `keep_ms` from the first tick, whatever their age."""
        while self._aside:
            self._old.update(self._aside.pop())
        self._skips_rotation = bool(self._old)

    def all(self) -> dict[bytes, bytes]:
        ids = self._new_map()
        for generation in (self._old, self._young):
            ids.update(generation)
        return ids

    def limit(self, most: int) -> None:
        self._max_size = max(2, min(self._configured_max, most))

    def forget(self, gone: Iterable[tuple[bytes, bytes]]) -> None:
        for put_id, _ in gone:
            self._young.pop(put_id, None)
            self._old.pop(put_id, None)

    def get(self, put_id: bytes) -> bytes | None:
        return self._young.get(put_id) or self._old.get(put_id)

    def on_tick(self, now_ms: int) -> None:
        if now_ms - self._rotated_ms >= self._keep_ms:
            self._rotated_ms = now_ms
            if not self._skips_rotation:
                self._rotate()
        self._skips_rotation = False

    def _rotate(self) -> None:
        self._old = self._young
        self._young = self._new_map()


def _has_seen(state: bytes, other: bytes) -> bool:
    if state.startswith(SIMPLE_HEAD) and state[:COUNTER_AT] == other[:COUNTER_AT]:
        # Both clocks have the same single writer, so comparing the counters is enough.
        return state[COUNTER_AT:INDEX_AT] >= other[COUNTER_AT:INDEX_AT]
    vector, least = _vector(state), _vector(other)
    if vector is None or least is None:
        return decode(clock_of(state)).clock.includes(decode(clock_of(other)).clock)
    counters = dict(vector)
    return all(counters.get(writer, 0) >= counter for writer, counter in least)


def _vector(state: bytes) -> Iterable[tuple[bytes, int]] | None:
    _, writers, beyond, _ = HEAD.unpack_from(state)
    if beyond:
        return None
    return WRITER.iter_unpack(state[HEAD.size : HEAD.size + writers * WRITER.size])
