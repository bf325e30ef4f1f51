"""Client-side flow control: limit the requests in flight to a cluster, and queue the rest."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

from dynamo_ray.client.transport.session import Session
from dynamo_ray.client.transport.shared_timer import SharedTimer
from dynamo_ray.core.client.replies import count_of
from dynamo_ray.core.client.timeouts import DefaultTimeout, Timeouts
from dynamo_ray.core.messages.messages import BUSY, Code, Refused
from dynamo_ray.errors import OverloadedError
from dynamo_ray.wire.options import ignore

MIN_RETRY_S = 0.1
MAX_QUEUED_BYTES = 2_000_000_000  # bytes; a million small operations, with their tasks
NOT_SENT = "not sent: earlier requests from this client are still unanswered"

CONGESTED = BUSY | {Code.UNKNOWN}


class FlowControl:
    """A session's requests in flight, and those that wait for room in its congestion window."""

    def __init__(self, session: Session, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self.session, self.channels = session, session.channels
        self.loop = loop or asyncio.get_running_loop()
        self.timer = SharedTimer(self.loop)
        self.timeouts = Timeouts(session, self.loop.time())
        self._window = self.timeouts.window
        self._held: deque[tuple[int, Callable[[], None]]] = deque()  # (weight, on_room), in order
        self._is_granting = self._is_waking = (
            False  # `ended` serves `_held`; it is the first's turn
        )
        self._waited_s = 0.0  # how long the last request was queued
        self.held = 0  # the bytes of the queued operations
        self.is_full = False
        self.calls = 0  # multi-key calls in progress
        self.bursts = 0  # answered batches whose callers are about to run
        # Called with True when a request is sent, and with False when none is left in flight.
        self.on_busy: Callable[[bool], None] = ignore
        self.single_sender: Any = None  # the most recently used fast-path sender

    @property
    def usual_s(self) -> float:
        return DefaultTimeout(self.session.settings.times.timeout_s)

    @property
    def share(self) -> int:
        return self._window.share

    @property
    def retry_after_s(self) -> float:
        """The seconds to wait before a retry after overload, estimated from recent queueing."""
        return max(MIN_RETRY_S, round(self._waited_s, 1))

    def hold(self, size: int) -> None:
        self.held += size
        self.is_full = self.held > MAX_QUEUED_BYTES

    def full(self) -> OverloadedError:
        text = f"this process has queued {self.held / 1e6:,.0f} MB of operations; await some first"
        return OverloadedError(self.retry_after_s, text)

    def unsent(self, since: float) -> Refused:
        self._waited_s = max(self._waited_s, self.loop.time() - since)
        return Refused(Code.OVERLOADED, NOT_SENT)

    def has_room(self, weight: int, on_room: Callable[[], None]) -> bool:
        """Return whether a request of about `weight` bytes fits in the congestion window now.

        If not, `on_room` is called once there is capacity. Callers are served in FIFO order.
        """
        is_waking, self._is_waking = self._is_waking, False
        if (is_waking or not self._held) and self._window.has_room(weight):
            return True
        (self._held.appendleft if is_waking else self._held.append)((weight, on_room))
        return False

    def on_latencies(self, quickest_s: float, slowest_s: float) -> None:
        """Update the congestion window with the min and max latency of fast-path requests."""
        self.timeouts.on_answer(now := self.loop.time())
        for took_s in (quickest_s, slowest_s):
            self._window.on_answer(0, now - took_s, now)

    def ends_at(self, since: float, timeout_s: float) -> float:
        return self.timeouts.ends_at(since, timeout_s, self.loop.time())

    def current_s(self, timeout_s: float) -> float:
        """Return `timeout_s`, or the cluster's current default if it is a `DefaultTimeout`."""
        return self.usual_s if type(timeout_s) is DefaultTimeout else timeout_s

    def began(self, weight: int, waited_s: float) -> None:
        self._waited_s = waited_s
        self._window.on_sent(weight)
        self.on_busy(True)

    def ended(self, weight: int, sent_at: float, reply: Any) -> None:
        """Take a request out of the window, and leave `check_idle` to the caller.

        A `reply` of None counts as a success.
        """
        now, congested = self.loop.time(), 0
        if isinstance(reply, Refused):
            congested = reply.code in CONGESTED
        else:
            if reply is not None and reply.failures:
                congested = sum(failure.code in CONGESTED for failure in reply.failures)
            if not congested or congested < count_of(reply):
                self.timeouts.on_answer(now)
        self._window.on_answer(weight, sent_at, now, congested > 0)
        if not self._is_granting:  # guard against re-entry: a request may be answered at once
            self._is_granting = True
            try:
                while self._held and self._window.has_room(self._held[0][0]):
                    _, on_room = self._held.popleft()
                    self._is_waking = True
                    on_room()
                    self._is_waking = False
            finally:
                self._is_granting = self._is_waking = False

    def begin_burst(self) -> None:
        """Batch the client's operations until `end_burst`, instead of sending each one at once."""
        self.bursts += 1
        self.on_busy(True)

    def end_burst(self) -> None:
        self.bursts -= 1
        self.check_idle()

    @property
    def is_congested(self) -> bool:
        """True if requests wait for room in the congestion window."""
        return bool(self._held)

    @property
    def is_busy(self) -> bool:
        return bool(self._held or self._window.in_flight or self.bursts)

    def check_idle(self) -> None:
        """Open the fast path if nothing is in flight."""
        if not self.is_busy:
            self.on_busy(False)
