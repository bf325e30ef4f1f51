"""Delays the read repair of versions that are only milliseconds old.

A get of a busy key often overtakes a put whose copies are still in flight, so a repair would be
redundant. The coordinator instead reads the key again one or two ticks later, and repairs whatever
differs then. A busy key thus costs at most one more read per tick.

The C code also delays all but the first few repairs of a tick. An owner that has been away is stale
for many gets at once, and Python repairs a batch of keys far more cheaply than each by itself.

The age comes from system clocks, which may be wrong. That changes only when a repair is made.
"""

from dynamo_ray.core.batches import batches_of
from dynamo_ray.core.messages.messages import COLUMNS, Merge, with_rows
from dynamo_ray.core.versions.duplicate_puts import has_marks, marked_puts
from dynamo_ray.core.versions.version import decode, put_ids_of

RECENT_MS = 100
BATCH_KEYS = 1000
IMMEDIATE_REPAIRS = 4  # the gets per tick that leave the C code to repair at once


def age_ms(state: bytes, wall_ms: int) -> int | None:
    """Return the age in ms, at `wall_ms`, of a key's newest version, or None if it has none."""
    return min((wall_ms - version.wall_ms for version in decode(state).versions), default=None)


def _may_be_in_flight(state: bytes, wall_ms: int) -> bool:
    # Only the repair tells the owners to hide a put that was minted twice (rule one-event).
    if has_marks(state) and not marked_puts(decode(state).clock).isdisjoint(put_ids_of(state)):
        return False
    age = age_ms(state, wall_ms)
    return age is not None and age < RECENT_MS


class DelayedRepairs:
    """The keys whose read repair is postponed by one or two ticks, with their sizes in bytes."""

    def __init__(self, batch_bytes: int) -> None:
        self._batch_bytes = batch_bytes // 2  # the states may grow meanwhile
        self._new: dict[bytes, int] = {}
        self._due: dict[bytes, int] = {}

    def add(self, key: bytes, size: int) -> None:
        self._new[key] = max(size, self._new.get(key, 0))

    def filter(self, repair: Merge, read_at_ms: int) -> Merge | None:
        """Postpone read repair of just-written keys. Return the repair to send now, if any."""
        rows = []
        for row, (key, state) in enumerate(zip(repair.keys, repair.states, strict=True)):
            if _may_be_in_flight(state, read_at_ms):
                self.add(key, len(state))
            else:
                rows.append(row)
        return with_rows(repair, COLUMNS[Merge], rows) if rows else None

    @property
    def is_idle(self) -> bool:
        return not (self._due or self._new)

    def on_tick(self) -> list[list[bytes]]:
        """Return the keys whose delayed read repair is due, in batches that each fit one reply."""
        due, self._due, self._new = self._due, self._new, {}
        return list(batches_of(sorted(due.items()), BATCH_KEYS, self._batch_bytes))
