"""Maps the integer cursors of SCAN to the keys after which the scans resume.

If a cursor was evicted, or comes from another coordinator or database, the scan restarts.
That is allowed, because SCAN may return a key more than once. Each restart increases the page size,
so that the scan finishes even if every call goes to a different coordinator.
"""

from collections import OrderedDict
from typing import NamedTuple

from dynamo_ray.process import runtime

MAX_CURSORS = 20_000
ID_BITS = 44  # with the restarts, a cursor fits into a JavaScript number
MAX_RESTARTS, GROWTH = 7, 16


class Position(NamedTuple):
    database: int
    after: bytes = b""
    restarts: int = 0

    def page_size(self, count: int) -> int:
        return int(count * GROWTH**self.restarts)


class Cursors:
    def __init__(self) -> None:
        self._keys: OrderedDict[tuple[int, int], bytes] = OrderedDict()  # by database and cursor

    def remember(self, position: Position) -> int:
        """Store how far a SCAN has got, and return a new cursor from which it can resume."""
        cursor = position.restarts << ID_BITS | runtime.rng().randrange(1, 1 << ID_BITS)
        self._keys[position.database, cursor] = position.after
        if len(self._keys) > MAX_CURSORS:
            self._keys.popitem(last=False)
        return cursor

    def position(self, database: int, cursor: int) -> Position:
        if cursor == 0:
            return Position(database)
        restarts = cursor >> ID_BITS
        if (database, cursor) in self._keys:
            return Position(database, self._keys[database, cursor], restarts)
        return Position(database, b"", min(restarts + 1, MAX_RESTARTS))
