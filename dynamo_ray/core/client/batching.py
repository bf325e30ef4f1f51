"""The queue in which the Python client, the Redis server and `first_seen` batch operations."""

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple


class BatchPolicy(NamedTuple):
    """The rules for how long to hold back queued operations, so that they form larger batches.

    Callers often send again as soon as they get a reply. So after a reply, the queue briefly waits
    to reach a target size: its current length plus the number of operations just answered.

    max_in_flight  sending pauses while this many requests are in flight
    max_fresh      sending also pauses while this many recent requests are in flight
    fresh_s        the seconds a request counts as recent; a hung node delays other keys only
                   this long
    gathered       the range of target sizes: a smaller target means no wait, a larger one is capped
    gather_share   the longest wait after a reply, as a fraction of that request's duration
    max_gather_s   the longest wait after a reply, in seconds
    """

    max_in_flight: float = math.inf
    max_fresh: int = 1
    fresh_s: float = 0.0
    gathered: range = range(0)
    gather_share: float = 0.0
    max_gather_s: float = 0.0


@dataclass(slots=True, eq=False)
class SentBatch[R]:
    rows: list[R]
    sent_at: float


class BatchQueue[R]:
    """A queue of operations (`rows`) to send in batches. `size_of` measures one operation."""

    def __init__(self, policy: BatchPolicy, size_of: Callable[[R], int] | None = None) -> None:
        self.rows: deque[R] = deque()
        self.in_flight: dict[SentBatch[R], None] = {}  # oldest first
        self._policy, self._size_of = policy, size_of
        self._gather_until, self._expected_rows = 0.0, 0

    @property
    def opens_at(self) -> float:
        """The earliest time to send the next batch; infinity while too many are in flight."""
        policy = self._policy
        if len(self.in_flight) >= policy.max_in_flight:
            return math.inf
        if policy.fresh_s and len(self.in_flight) >= policy.max_fresh:
            return list(self.in_flight)[-policy.max_fresh].sent_at + policy.fresh_s
        return self._gather_until if len(self.rows) < self._expected_rows else 0.0

    def take(self, max_rows: int, max_size: float = math.inf) -> list[R]:
        """Dequeue the operations for one request. The first is taken even if over `max_size`."""
        count = min(max_rows, len(self.rows))
        if self._size_of is None:
            if count < len(self.rows):
                return [self.rows.popleft() for _ in range(count)]
            rows = list(self.rows)
            self.rows.clear()
            return rows
        rows, size = [], 0
        while len(rows) < count:
            size += self._size_of(self.rows[0])
            if rows and size > max_size:
                break
            rows.append(self.rows.popleft())
        return rows

    def on_sent(self, rows: list[R], now: float) -> SentBatch[R]:
        batch = SentBatch(rows, now)
        self.in_flight[batch], self._expected_rows = None, 0
        return batch

    def on_reply(self, batch: SentBatch[R], now: float) -> None:
        del self.in_flight[batch]
        policy = self._policy
        expected = min(len(batch.rows) + len(self.rows), policy.gathered.stop - 1)
        if expected in policy.gathered:
            wait_s = min(policy.max_gather_s, policy.gather_share * (now - batch.sent_at))
            self._gather_until, self._expected_rows = now + wait_s, expected
