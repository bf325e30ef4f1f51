"""The Channel interface for making calls, and a connection's table of pending calls.

Every call completes exactly once: by a reply, by a timeout, or because the connection closes. Both
sides can make calls. The connecting side uses odd call ids and the accepting side uses even ones,
so the id shows whether an incoming message is a reply or a request.
"""

import heapq
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from dynamo_ray.wire.errors import Failure

OnReply = Callable[[int, list[Any]], None]
OnFailure = Callable[[Failure], None]
Callbacks = tuple[OnReply, OnFailure]

# The bits of a Ray call's id that count a client's calls. The others tell clients apart.
RAY_CALL_BITS = 24
_STALE_MIN = 64


class Channel(Protocol):
    @property
    def connected(self) -> bool:
        return True

    @property
    def has_pings(self) -> bool:
        """Whether `listen` can find the member silent."""
        return False

    def call(
        self,
        kind: int,
        fields: Sequence[Any],
        on_reply: OnReply,
        on_failure: OnFailure,
        timeout_s: float | None = None,
    ) -> int:
        """Send a request, and return its call id.

        Either `on_reply` or `on_failure` is called, exactly once. If the request cannot be sent,
        `on_failure` is called immediately and the call id is 0.
        """
        raise NotImplementedError

    def listen(self) -> Callable[[], bool]:
        """Start a liveness check of the member at the other end of this channel.

        Returns a function that reports whether the member has sent any data since the check began.
        """
        return lambda: True

    def remote_expiry(self, timeout_ms: int) -> int:
        """Return the time `timeout_ms` from now, in ms on the remote member's monotonic clock."""
        raise NotImplementedError

    def set_address(self, address: tuple[str, int]) -> None:
        return

    def close(self) -> None:
        raise NotImplementedError


class PendingCalls:
    """The calls of one connection that are waiting for a reply, with their deadlines."""

    __slots__ = ("_deadlines", "last", "sent", "waiting")

    def __init__(self, last: int) -> None:
        self.last = last
        self.sent = last
        self.waiting: dict[int, Callbacks] = {}
        # A heap of (deadline, call id). Entries of completed calls are removed lazily.
        self._deadlines: list[tuple[float, int]] = []

    def limit(self, call: int, deadline: float) -> bool:
        """Set a call's deadline, and return whether it is now the earliest deadline."""
        deadlines = self._deadlines
        heapq.heappush(deadlines, (deadline, call))
        if len(deadlines) > 2 * len(self.waiting) + _STALE_MIN:
            deadlines[:] = [entry for entry in deadlines if entry[1] in self.waiting]
            heapq.heapify(deadlines)
        return deadlines[0][1] == call

    def expired(self, now: float) -> list[Callbacks]:
        ended = []
        while self._deadlines and self._deadlines[0][0] <= now:
            waiting = self.waiting.pop(heapq.heappop(self._deadlines)[1], None)
            if waiting:
                ended.append(waiting)
        return ended

    def next_deadline(self) -> float | None:
        while self._deadlines and self._deadlines[0][1] not in self.waiting:
            heapq.heappop(self._deadlines)
        return self._deadlines[0][0] if self._deadlines else None

    def take_all(self) -> list[tuple[Callbacks, Failure]]:
        """Remove all pending calls, and return each one's callbacks and the Failure to report."""
        ended = [
            (waiting, Failure.LOST if call <= self.sent else Failure.UNSENT)
            for call, waiting in self.waiting.items()
        ]
        self.waiting.clear()
        self._deadlines.clear()
        return ended
