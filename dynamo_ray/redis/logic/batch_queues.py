"""Combines operations on exact keys into requests, and limits the requests in flight."""

from __future__ import annotations

from collections import deque

from dynamo_ray.core.client.ids import IdGenerator
from dynamo_ray.core.messages.exact import Kind
from dynamo_ray.core.settings import Limits
from dynamo_ray.redis.logic.cell import Write
from dynamo_ray.redis.logic.jobs import Job

MAX_ROWS = 250
MAX_REPLY_BYTES = 8 * 1024 * 1024
# Few requests in flight make large batches, which cost less per key. A request that has become slow
# stops counting, so that keys with a hung owner do not hold up the others.
MAX_FRESH, FRESH_S = 2, 0.05
MAX_IN_FLIGHT = 64
# A request of writes costs the owners as much as some tens of its rows. Clients that were just
# answered are likely to write again, so the next request waits for them if there were many: for a
# share of the last request's duration, up to a limit.
MIN_GATHERED, GATHER_SHARE, MAX_GATHER_S = 8, 0.5, 0.01
NO_WRITE = Write(Kind.GET)


class Row:
    """An operation on an exact key, and the jobs that wait for its result."""

    __slots__ = ("holds_key", "is_shortcut", "jobs", "key", "write")

    def __init__(
        self,
        key: bytes,
        jobs: list[Job],
        holds_key: bool = False,
        write: Write = NO_WRITE,
        is_shortcut: bool = False,
    ) -> None:
        self.key = key
        self.jobs = jobs
        self.holds_key = holds_key
        """True if later jobs that write the key wait for this row."""
        self.write = write
        self.is_shortcut = is_shortcut


class Request:
    """Rows that are sent to the coordinator together."""

    __slots__ = ("batch_queue", "generator", "ids", "rows", "sent_at")

    def __init__(self, batch_queue: BatchQueue, rows: list[Row], sent_at: float) -> None:
        self.batch_queue = batch_queue
        self.rows = rows
        self.sent_at = sent_at
        self.generator = batch_queue.ids
        self.ids: list[bytes] = []


class BatchQueue:
    """A queue of rows of one kind: gets, inspections or writes (`Kind.SET`)."""

    def __init__(self, kind: Kind, limits: Limits, ids: IdGenerator | None = None) -> None:
        self.kind = kind
        self.ids = ids
        """The source of the operation ids of writes."""
        self.rows: deque[Row] = deque()
        self._limits = limits
        self._in_flight: dict[Request, None] = {}  # oldest first
        self._gather_until, self._expected_rows = 0.0, 0
        self._value_bytes = 0  # a slowly falling maximum of the sizes of recently read values

    @property
    def opens_at(self) -> float | None:
        """The time from which another request may be sent, or None if it must await a reply."""
        if len(self._in_flight) < MAX_FRESH:
            return self._gather_until if len(self.rows) < self._expected_rows else 0.0
        if len(self._in_flight) >= MAX_IN_FLIGHT:
            return None
        return list(self._in_flight)[-MAX_FRESH].sent_at + FRESH_S

    def is_open(self, now: float) -> bool:
        opens_at = self.opens_at
        return opens_at is not None and opens_at <= now

    def take(self) -> list[Row]:
        """Remove and return as many rows as fit into one request."""
        most = max(1, MAX_REPLY_BYTES // (self._value_bytes + 1))
        count = min(most, MAX_ROWS, self._limits.batch_keys, len(self.rows))
        if self.kind != Kind.SET:
            return [self.rows.popleft() for _ in range(count)]
        rows, size = list[Row](), 0
        while len(rows) < count:
            size += len(self.rows[0].write.value or b"")
            if rows and size > self._limits.batch_bytes:
                break
            rows.append(self.rows.popleft())
        return rows

    def begin(self, rows: list[Row], now: float) -> Request:
        request = Request(self, rows, now)
        self._in_flight[request], self._expected_rows = None, 0
        return request

    def end(self, request: Request, largest_value_bytes: int, now: float) -> None:
        expected = len(request.rows) + len(self.rows)
        if self.kind == Kind.SET and expected >= MIN_GATHERED:
            self._gather_until = now + min(MAX_GATHER_S, GATHER_SHARE * (now - request.sent_at))
            self._expected_rows = min(MAX_ROWS, expected)
        del self._in_flight[request]
        self._value_bytes = max(largest_value_bytes, self._value_bytes * 7 // 8)
