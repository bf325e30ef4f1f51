"""Client-side flow control: limit the requests in flight to a cluster, and queue the rest.

A user's `timeout_s` includes queueing time. The default time-out starts when the operation is sent.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from dynamo_ray.client.transport.batching import DefaultTimeout, IsAwaited, OnAnswer
from dynamo_ray.client.transport.channels import Channel, Channels
from dynamo_ray.client.transport.failover import Request
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.client.replies import (
    count_of,
    is_strict,
    overloaded_rows,
    refused,
    refused_reply,
    select_rows,
    with_retried,
)
from dynamo_ray.core.client.window import CongestionWindow
from dynamo_ray.core.messages.messages import BUSY, Code, Refused
from dynamo_ray.errors import OverloadedError
from dynamo_ray.wire.options import ignore

MAX_WAIT_S = 300.0
OVERLOAD_GRACE_S = 10.0
PAUSE_S = 0.05
MIN_TIMEOUT_S = 0.01
MIN_RETRY_S = 0.1
MAX_QUEUED_BYTES = 2_000_000_000  # bytes; a million small operations, with their tasks
NOT_SENT = "not sent: earlier requests from this client are still unanswered"

CONGESTED = BUSY | {Code.UNKNOWN}
ABANDONED = Refused(
    Code.OVERLOADED,
    "the operation was rejected because of overload, and was not retried because its caller had "
    "stopped waiting",
)


class FlowControl:
    # The default time-out is extended if recent replies were slow. With it, an operation can first
    # wait in the queue for up to MAX_WAIT_S, as long as the cluster answers other requests.
    def __init__(self, session: Session, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self.session = session
        self.channels: Channels | None = session.channels if isinstance(session, Session) else None
        self.loop = loop or asyncio.get_running_loop()
        self._window = CongestionWindow(self.usual_s / 4)
        self._held: deque[tuple[int, Callable[[], None]]] = deque()
        self._is_granting = self._is_waking = False
        self._answered_at = self.loop.time()
        self._busy_since: float | None = None
        self._waited_s = 0.0
        self.held = 0
        self.is_full = False
        self.calls = 0
        self._bursts = 0
        # Called with True when a request is sent, and with False when none is left in flight.
        self.on_busy: Callable[[bool], None] = ignore
        # When each put was first sent, by its id, while its call may repeat it in a new request.
        self.first_sent: dict[bytes, float] = {}
        self.single_sender: Any = None  # the most recently used fast-path sender

    @property
    def usual_s(self) -> float:
        return self.session.settings.times.timeout_s

    @property
    def _patience_s(self) -> float:
        usual_s, patience_s = self.usual_s, self._window.patience_s(self.loop.time())
        most_s = self.session.settings.times.timeout_max_s
        return usual_s if patience_s <= usual_s else max(usual_s, min(most_s, patience_s))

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
        self._answered_at = now = self.loop.time()
        for took_s in (quickest_s, slowest_s):
            self._window.on_answer(0, now - took_s, now)

    def left_s(self, since: float, timeout_s: float) -> float:
        if self._is_default(timeout_s):
            return self._patience_s
        return since + timeout_s - self.loop.time()

    def ends_at(self, since: float, timeout_s: float) -> float:
        if not self._is_default(timeout_s):
            return since + timeout_s
        patience_s = self._patience_s
        return min(max(since, self._answered_at) + patience_s, since + max(patience_s, MAX_WAIT_S))

    def since(self, begun: float, timeout_s: float) -> float:
        """Return the start time for the time-out of the next request in a multi-key call.

        A time-out set by the user counts from `begun`, the start of the call. The default time-out
        restarts whenever the cluster replies.
        """
        return max(begun, self._answered_at) if self._is_default(timeout_s) else begun

    def patience_s(self, timeout_s: float) -> float:
        """Return the maximum time that an operation may spend queued behind earlier ones."""
        return max(timeout_s, MAX_WAIT_S) if self._is_default(timeout_s) else timeout_s

    def overall_s(self, timeout_s: float) -> float | None:
        """Return the total time limit of a multi-request call such as `update`, or None for none.

        A `timeout_s` that the user chose covers the whole call, and is returned unchanged. The
        default time-out applies to each request separately, so it sets no total limit. A value
        equal to the cluster's default counts as the default, even if the user chose it.
        """
        return None if self._is_default(timeout_s) else timeout_s

    def _is_default(self, timeout_s: float) -> bool:
        return type(timeout_s) is DefaultTimeout or timeout_s == self.usual_s

    def current_s(self, timeout_s: float) -> float:
        """Return `timeout_s`, or the cluster's current default if it is a `DefaultTimeout`.

        That subclass of float marks a time-out that the user did not choose.
        """
        return self.usual_s if self._is_default(timeout_s) else timeout_s

    def began(self, weight: int, since: float) -> float:
        now = self.loop.time()
        self._waited_s = now - since
        self._window.on_sent(weight)
        self.on_busy(True)
        return now

    def ended(self, weight: int, sent_at: float, reply: Any) -> None:
        now = self.loop.time()
        if isinstance(reply, Refused):
            if reply.code == Code.OVERLOADED:
                self._on_busy(now)
        elif _is_answer(reply):
            self._answered_at, self._busy_since = now, None
        self._window.on_answer(weight, sent_at, now, _shows_congestion(reply))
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
            self._check_idle()

    def begin_burst(self) -> None:
        """Batch the client's operations until `end_burst`, instead of sending each one at once."""
        self._bursts += 1
        self.on_busy(True)

    def end_burst(self) -> None:
        self._bursts -= 1
        self._check_idle()

    @property
    def is_congested(self) -> bool:
        """True if requests wait for room in the congestion window."""
        return bool(self._held)

    @property
    def is_busy(self) -> bool:
        return bool(self._held or self._window.in_flight or self._bursts)

    def _check_idle(self) -> None:
        if not self.is_busy:
            self.on_busy(False)

    def _on_busy(self, now: float) -> None:
        # An overload rejection shows that the cluster is alive. Count it as a reply for up to
        # OVERLOAD_GRACE_S, so that queued operations do not time out.
        if self._busy_since is None:
            self._busy_since = now
        if now < self._busy_since + OVERLOAD_GRACE_S:
            self._answered_at = now


@dataclass(slots=True, eq=False)
class TrackedRequest:
    """A request under flow control. Keys rejected for overload are retried until the time-out."""

    traffic: FlowControl
    message: Any
    weight: int  # the estimated size in bytes
    timeout_s: float
    since: float  # when it was submitted
    on_answer: OnAnswer
    awaits: IsAwaited
    _sent_at: float = 0.0
    _backoff: Backoff | None = None  # created for the first retry
    _busy: Refused | None = None
    _partial: Any = None  # results so far; those of `_rows` are still pending
    _rows: Sequence[int] = ()

    def send(self) -> None:
        traffic = self.traffic
        self._sent_at = traffic.began(self.weight, self.since)
        left_s = max(MIN_TIMEOUT_S, traffic.left_s(self.since, self.timeout_s))
        traffic.session.ask(self.message, left_s, self._on_reply, self._awaits_sent)

    def resume(self, channel: Channel) -> Request:
        """Add flow control and failover to a request that the C extension sent on `channel`."""
        traffic = self.traffic
        now = traffic.began(self.weight, self.since)
        self._sent_at = sent_at = self.since
        left_s = max(MIN_TIMEOUT_S, traffic.left_s(now, self.timeout_s) - (now - sent_at))
        request = traffic.session, self.message, left_s, self._on_reply, self.awaits
        return Request(*request, sent_to=channel, waited_s=now - sent_at)

    def _awaits_sent(self, at: int) -> bool:
        """Return whether a caller waits for row `at` of `message`, which retries may narrow."""
        return self.awaits(self._rows[at] if self._rows else at)

    def _on_reply(self, reply: Any) -> None:
        self.traffic.ended(self.weight, self._sent_at, reply)
        if isinstance(reply, Refused):
            self._on_refused(reply)
        elif reply.failures or self._partial is not None:
            self._on_failures(reply)
        else:
            self.on_answer(reply, True)

    def _on_refused(self, reply: Refused) -> None:
        if reply.code in BUSY:
            if self._busy is None or reply.code == Code.OVERLOADED:
                self._busy = reply
            if self._schedule_retry():
                return
            reply = self._busy  # overload is a more useful error than a time-out
        if self._partial is not None:
            reply = refused(self._partial, self._rows, reply)
        self.on_answer(reply, True)

    def _on_failures(self, reply: Any) -> None:
        if self._partial is not None:
            reply = with_retried(self._partial, self._rows, reply, is_strict(self.message))
        # Abandoned rows count as overloaded too, but are no longer part of the message.
        sent, overloaded = self._rows or range(len(self.message.keys)), set(overloaded_rows(reply))
        rows = [at for at, row in enumerate(sent) if row in overloaded]
        is_retrying = bool(rows) and self._schedule_retry()
        if is_retrying:
            self._partial = reply
            self._narrow(sent, rows)
        self.on_answer(reply, not is_retrying)

    def _narrow(self, sent: Sequence[int], rows: list[int]) -> None:
        self.weight = self.weight * len(rows) // len(self.message.keys)
        self.message, self._rows = select_rows(self.message, rows), [sent[at] for at in rows]

    def _send_again(self) -> None:
        # A cancelled put must not be resent, because it could overwrite a later write.
        sent = self._rows or range(len(self.message.keys))
        rows = [at for at, row in enumerate(sent) if self.awaits(row)]
        if len(rows) < len(sent):
            if self._partial is None:
                self._partial = refused_reply(self.message, ABANDONED)
            if not rows:
                self.on_answer(self._partial, True)
                return
            self._narrow(sent, rows)
        self.send()

    def _schedule_retry(self) -> bool:
        """Schedule a retry after overload. Return False instead if the retry would time out."""
        # A retry that times out would turn a definite rejection into an unknown outcome. Assume
        # that its reply takes as long as the previous one.
        traffic = self.traffic
        now = traffic.loop.time()
        self._backoff = self._backoff or Backoff(PAUSE_S, self.timeout_s / 8)
        again_at, took_s = now + self._backoff.next_s(), now - self._sent_at
        if again_at + took_s >= traffic.ends_at(self.since, self.timeout_s):
            return False
        traffic.loop.call_at(again_at, self._send_again)
        return True


def _is_answer(reply: Any) -> bool:
    if not reply.failures:
        return True
    indefinite = [f for f in reply.failures if f.code in CONGESTED]
    return len(indefinite) < count_of(reply)


def _shows_congestion(reply: Any) -> bool:
    if isinstance(reply, Refused):
        return reply.code in CONGESTED
    return bool(reply.failures) and any(failure.code in CONGESTED for failure in reply.failures)
