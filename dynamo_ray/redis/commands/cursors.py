"""Maps the integer cursors of SCAN to the keys after which the scans resume.

If a cursor was evicted or comes from another coordinator, the scan restarts from the first key.
That is allowed, because SCAN may return a key more than once. Each restart increases the page size,
so that the scan finishes even if every call goes to a different coordinator.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from dynamo_ray.process import runtime

MAX_CURSORS = 20_000
ID_BITS = 44  # with the restarts, a cursor fits into a JavaScript number
MAX_RESTARTS, GROWTH = 7, 16


class Position(NamedTuple):
    after: bytes = b""
    restarts: int = 0

    def page_size(self, count: int) -> int:
        return int(count * GROWTH**self.restarts)


class Cursors:
    def __init__(self) -> None:
        self._keys: OrderedDict[int, bytes] = OrderedDict()

    def remember(self, position: Position) -> int:
        """Store how far a SCAN has got, and return a new cursor from which it can resume."""
        cursor = position.restarts << ID_BITS | runtime.rng().randrange(1, 1 << ID_BITS)
        self._keys[cursor] = position.after
        if len(self._keys) > MAX_CURSORS:
            self._keys.popitem(last=False)
        return cursor

    def position(self, cursor: int) -> Position:
        if cursor == 0:
            return Position()
        restarts = cursor >> ID_BITS
        if cursor in self._keys:
            return Position(self._keys[cursor], restarts)
        return Position(b"", min(restarts + 1, MAX_RESTARTS))
