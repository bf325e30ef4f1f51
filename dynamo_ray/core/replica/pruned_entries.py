"""The clock entries that a node has just pruned from busy keys, and keeps from coming back.

A busy key always has contexts and copies in flight that still have the entry. Letting it back in
would be safe, but the key's clock would never shrink.
"""

from collections import deque
from collections.abc import Iterable

from dynamo_ray.core.versions.clock import Clock
from dynamo_ray.core.versions.pruning import entries_of, idle_writers, without_writers
from dynamo_ray.core.versions.version import CLOCK_HEAD, decode, decode_strict

_ONE_WRITER = CLOCK_HEAD[:5]


class PrunedEntries:
    def __init__(self, keep_ms: int) -> None:
        self.of_key: dict[bytes, Clock] = {}
        self._keep_ms, self._now_ms = keep_ms, 0
        self._ends: deque[tuple[int, bytes]] = deque()

    def add(self, key: bytes, state: bytes, writers: Iterable[bytes]) -> None:
        """Remember the entries of `writers` in `state`, the key's state before the pruning."""
        self.of_key[key] = entries_of(decode(state).clock, set(writers))
        self._ends.append((self._now_ms + self._keep_ms, key))

    def filter(self, key: bytes, incoming: bytes) -> bytes:
        """Return a state or context without the pruned entries, unless they have grown since."""
        pruned = self.of_key.get(key)
        if pruned is None or incoming.startswith(_ONE_WRITER):
            return incoming
        state = decode_strict(incoming)
        gone = [x for x in idle_writers(state) if pruned.includes(entries_of(state.clock, [x]))]
        return without_writers(incoming, gone) if gone else incoming

    def on_tick(self, now_ms: int) -> None:
        self._now_ms = now_ms
        while self._ends and self._ends[0][0] <= now_ms:
            self.of_key.pop(self._ends.popleft()[1], None)
        if not self._ends:
            self.of_key.clear()  # frees the dict's table
