"""Fair queueing at a coordinator, so that a busy client does not slow down the others."""

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from math import inf
from typing import Any

from dynamo_ray.core.coordination.concurrency_limit import KEY_COST
from dynamo_ray.core.coordination.steps import TraceRecorder
from dynamo_ray.core.messages.effects import ReplyTo
from dynamo_ray.core.messages.unions import ClientRequest

QUANTUM = 64 * 1024
LIGHT_BYTES = 16 * 1024
SMALL_KEYS, SMALL_WEIGHT = 128, 4 * KEY_COST  # see Allowance in fallback_to_python.py
BACKLOG_FACTOR = 16  # the keys in a full backlog, as a multiple of `limits.in_flight`
SHARED_FOR_S = 60.0


@dataclass(slots=True, eq=False, repr=False)
class QueuedRequest:
    """A client's request that waits in the coordinator's queue.

    It is split into groups of keys with the same owners, which are started one at a time. Groups
    that have not started by the time `start_by` fail.
    """

    client: Hashable
    to: ReplyTo
    message: ClientRequest
    deadline: float
    start_by: float = inf
    steps: TraceRecorder | None = None
    waiting: list[Any] | None = None  # unstarted groups, reversed; None before the split
    size: int = 0  # computed when a write is first timed

    def is_late(self, now: float) -> bool:
        return self.start_by <= now


@dataclass(slots=True, eq=False, repr=False)
class ClientQueue:
    """A client's waiting requests, and its remaining credit in the deficit round robin."""

    client: Hashable
    credit: int = 0
    waiting: deque[QueuedRequest] = field(default_factory=deque)


class FairQueue:
    def __init__(self) -> None:
        self.waiting = 0
        self._in_progress: dict[Hashable, int] = {}
        self._value_sizes: dict[Hashable, int] = {}
        self._queues: dict[Hashable, ClientQueue] = {}
        self._turns: deque[ClientQueue] = deque()
        self._last: tuple[Hashable, ...] = ()  # the client of the last request, if any
        self._shared_until = 0.0

    def is_shared(self, client: Hashable, now: float) -> bool:
        """Record a request from `client`. Return whether several clients were active recently."""
        if self._last != (client,):
            if self._last:
                self._shared_until = now + SHARED_FOR_S
            self._last = (client,)
        return now < self._shared_until

    def has_share(self, client: Hashable, limit: int) -> bool:
        """True if `client` may start another request without exceeding its fair share.

        The coordinator allows `limit` requests in all, and each active client gets an equal share.
        """
        clients = len(self._in_progress.keys() | self._queues.keys() | {client})
        queue = self._queues.get(client)
        count = self._in_progress.get(client, 0) + (len(queue.waiting) if queue else 0)
        return (count + 1) * clients <= limit

    def is_light(self, request: QueuedRequest) -> bool:
        """True if a request may skip the queue: it is small, and its client is nearly idle."""
        message = request.message
        if request.client in self._queues:
            return False
        size = KEY_COST * (len(message.keys) + self._in_progress.get(request.client, 0))
        size += sum(map(len, filter(None, getattr(message, "values", ()))))
        return size <= LIGHT_BYTES

    def knows(self, client: Hashable) -> bool:
        """Return whether `client` has requests in progress or large reads on record."""
        return client in self._in_progress or client in self._value_sizes

    def small_room(self, client: Hashable) -> int:
        """Return how many more keys `client` may send in small requests, which skip the queue."""
        return SMALL_KEYS - self._in_progress.get(client, 0)

    def add(self, request: QueuedRequest) -> None:
        queue = self._queues.get(request.client)
        if queue is None:
            queue = self._queues[request.client] = ClientQueue(request.client)
            self._turns.append(queue)
        queue.waiting.append(request)
        self.waiting += 1

    def next(self) -> QueuedRequest:
        """Return the queued request to serve next. The caller reports its cost with `on_turn`."""
        assert self.waiting > 0
        turns = self._turns
        while True:
            queue = turns[0]
            if queue.credit <= 0:
                queue.credit += QUANTUM
                turns.rotate(-1)
            elif queue.waiting:
                return queue.waiting[0]
            else:  # an empty queue is kept only until its credit is positive again
                del self._queues[queue.client]
                turns.popleft()

    def on_turn(self, weight: int, is_done: bool) -> None:
        queue = self._turns[0]
        queue.credit -= weight
        if is_done:
            queue.waiting.popleft()
            self._on_removed(1)

    def late(self, now: float) -> list[QueuedRequest]:
        late: list[QueuedRequest] = []
        for queue in self._queues.values():
            expired = [request for request in queue.waiting if request.is_late(now)]
            if expired:
                late += expired
                queue.waiting = deque(one for one in queue.waiting if not one.is_late(now))
        self._on_removed(len(late))
        return late

    def _on_removed(self, count: int) -> None:
        self.waiting -= count
        assert self.waiting >= 0
        if not self.waiting:  # nothing waits, so no credit or debt needs to be kept
            self._queues.clear()
            self._turns.clear()

    def weight(self, client: Hashable, weight: int, reads: int) -> int:
        """Estimate a request's cost in bytes, including the values that it will read.

        `weight` is the size of the request itself, and `reads` is the number of keys to read.
        """
        return weight + self._value_sizes.get(client, 0) * reads

    def is_heavy_reader(self, client: Hashable) -> bool:
        """True if the client's recent reads averaged more than KEY_COST bytes per value."""
        return self._value_sizes.get(client, 0) > KEY_COST

    def on_found(self, client: Hashable, size: int, keys: int) -> None:
        if size > LIGHT_BYTES or client in self._value_sizes:
            self._value_sizes[client] = size // keys

    def on_begun(self, client: Hashable) -> None:
        self._in_progress[client] = self._in_progress.get(client, 0) + 1

    def on_answer(self, client: Hashable) -> None:
        left = self._in_progress[client] - 1
        if left:
            self._in_progress[client] = left
        else:
            del self._in_progress[client]
            self._value_sizes.pop(client, None)
