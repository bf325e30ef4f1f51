"""A node's in-memory timers for linearizable keys: when a TTL began, and when to collect a key.

native/exact/timers.c implements the same class in a fifth of the memory.
"""

from dynamo_ray.core.exact.due_index import DueIndex
from dynamo_ray.core.exact.registers import KeyRef, Keys

# The id of the write that set a TTL, the monotonic time in ms at which this node first saw it, and
# whether that time is only estimated from the write's timestamp.
TtlStart = tuple[bytes, int, bool]
TTL_START_BYTES, DUE_BYTES = 280, 170  # of memory per key, as measured on CPython


class Timers:
    def __init__(self) -> None:
        self._starts: dict[KeyRef, TtlStart] = {}
        self._due = DueIndex()

    @property
    def scheduled(self) -> int:
        """The number of keys that are scheduled for garbage collection."""
        return len(self._due)

    @property
    def memory(self) -> int:
        """The approximate number of bytes that the timers use."""
        return TTL_START_BYTES * len(self._starts) + DUE_BYTES * len(self._due)

    def ttl_start(self, place: KeyRef) -> TtlStart | None:
        return self._starts.get(place)

    def start_ttl(self, place: KeyRef, start: TtlStart) -> None:
        self._starts[place] = start

    def stop_ttl(self, place: KeyRef) -> None:
        if self._starts.pop(place, None) and not self._starts:
            self._starts.clear()  # frees the dict's table, which deletions do not shrink

    def schedule(self, place: KeyRef, due_ms: int, now_ms: int) -> None:
        """Schedule a key's garbage collection check for `due_ms`, replacing its previous time."""
        self._due.add(*place, due_ms, now_ms)

    def unschedule(self, place: KeyRef) -> None:
        self._due.discard(*place)

    def first_due_ms(self) -> int | None:
        """Return the time from which `pop_due` may return a key, or None if there is none."""
        return self._due.first_due_ms()

    def pop_due(self, now_ms: int, most: int) -> Keys:
        """Unschedule and return up to `most` due keys. A long timer may fire early."""
        return self._due.pop_due(now_ms, most)

    def copy_to(self, other: Timers) -> None:
        for place, start in self._starts.items():
            other.start_ttl(place, start)
        for place, due_ms in self._due.items():
            other.schedule(place, due_ms, due_ms)
