"""An authenticated connection that carries calls, replies, one-way messages and pings."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextvars import Context
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Protocol

from dynamo_ray.process import runtime
from dynamo_ray.wire.calls import OnFailure, OnReply
from dynamo_ray.wire.errors import CallError, Failure, FrameError
from dynamo_ray.wire.frames import PING, FrameReader, InOrder, pack
from dynamo_ray.wire.handshake import ClientInfo, Welcome
from dynamo_ray.wire.lending import LendableConnection
from dynamo_ray.wire.options import Options, ignore
from dynamo_ray.wire.send_queue import CLOSED_HERE, CLOSED_THERE

if TYPE_CHECKING:
    from dynamo_ray.core.coordination.activity import ClientName
    from dynamo_ray.native._compiled import InlineConnection

_LINGER_S = 1.0  # how long a closing connection may take to send its queued data
# The other side's clock runs at least at this rate, relative to this one's. A kept reading loses
# the rest at each ping, which must stay well below the few ms that a node has to begin a mint.
MIN_RATE = 0.999
MAX_GAIN_S = 0.2  # bounds the error of a clock reading if the other machine was suspended

# Called with (connection, call id, kind, fields). The call id is 0 for a one-way message.
Handler = Callable[["Connection", int, int, list[Any]], None]


class FrameInterceptor(Protocol):
    """A hook through which the fast path handles incoming messages before Python decodes them.

    An interceptor may define a `bind` method to get messages directly from the event loop's C code.
    """

    @property
    def in_order(self) -> InOrder: ...

    def begin(self, size: int) -> bool:
        """Prepare the fast path for `size` received bytes. Return False to leave them to Python."""

    def take_frames(self, chunk: bytes) -> int:
        """Handle frames from the start of `chunk`, and return the number of bytes consumed."""

    def take(self, payload: memoryview) -> bool:
        """Handle one encoded message and return True, or return False to decline it."""

    def end(self, connection: Connection) -> None:
        """Finish one socket read: send the replies to the messages that the fast path handled."""


class Connection(LendableConnection):
    """An authenticated connection, created by connect() or serve() and bound to one event loop."""

    def __init__(
        self,
        remote: Welcome | ClientInfo,
        role: str,
        handler: Handler,
        *,
        options: Options,
        on_close: Callable[[Connection, str], None] = ignore,
        clock: Callable[[], float] | None = None,
    ) -> None:
        self._clock = clock = clock or runtime.monotonic
        super().__init__(remote, options, clock())
        self.role = role
        self.login = remote.login
        self.welcome = remote if isinstance(remote, Welcome) else None  # None on the server's side
        self.client_name: ClientName | None = None  # as the other side has named itself
        self.round_trip_s: float | None = None
        self.fault: FrameError | None = None  # set if it was closed because of invalid input
        self.late_replies = 0
        self.callback_faults = 0
        self.on_close = on_close
        self.on_pinged: Callable[[Connection], None] = ignore  # called when the other side pings
        # This side's own connection to the same node, if `on_pinged` lets that one ping less.
        self.delegator: Callable[[], Connection | None] = lambda: None
        # Flags that go with each answer to a ping: this side's, and the other side's latest.
        self.own_condition: Callable[[], int] = int
        self.condition: int | None = None
        self.inline: InlineConnection | None = None  # set if the event loop can serve it in C
        self._interceptor: FrameInterceptor | None = None
        self._parity = 0 if self._accepting else 1
        self._long_polls: set[int] = set()
        self._pings: dict[int, tuple[float, Callable[[float], None]]] = {}
        self._handler = handler
        # With at most this many bytes queued, `open_calls` does not consider the connection busy.
        self._busy_bytes = min(options.high_water_bytes, options.max_out_bytes // 16)
        self._unhandled: list[list[Any]] = []  # messages received but deferred by that pause
        self._timer: asyncio.TimerHandle | None = None
        self._linger: asyncio.TimerHandle | None = None

    @property
    def connected(self) -> bool:
        return self.closed_by is None

    @property
    def interceptor(self) -> FrameInterceptor | None:
        return self._interceptor

    @interceptor.setter
    def interceptor(self, interceptor: FrameInterceptor | None) -> None:
        self._interceptor = interceptor
        if self.inline is not None:
            self.inline.bind(None, None, -1)
            if interceptor is not None and hasattr(interceptor, "bind"):
                interceptor.bind(self.inline)

    @property
    def address(self) -> object:
        return self._transport.get_extra_info("peername")

    @property
    def own_host(self) -> str:
        """The address of this side of the connection, without the port, or "" if unknown."""
        return str((self._transport.get_extra_info("sockname") or [""])[0])

    @property
    def in_flight(self) -> int:
        return len(self._waiting)

    @property
    def is_idle(self) -> bool:
        """Whether nothing waits to be sent, and only long polls are still waiting for a reply."""
        if self._pings or self._out or self._paused:
            return False
        return not self._waiting or self._waiting.keys() <= self._long_polls

    def call(
        self,
        kind: int,
        fields: Sequence[Any],
        on_reply: OnReply,
        on_failure: OnFailure,
        timeout_s: float | None = None,
    ) -> int:
        calls = self._calls
        if self._give_back is not None:
            self.reclaim()
        if self.closed_by is not None:
            return _refused(on_failure, Failure.UNSENT)
        if len(self._waiting) >= self._max_in_flight:
            return _refused(on_failure, Failure.OVERLOADED)
        call = calls.last + 2
        frame = pack((call, kind, *fields))
        size = len(frame)
        if size > self._max_frame or self._paused or self._out_bytes + size > self._max_out_bytes:
            refusal = self._refusal(size)
            if refusal is not None:
                return _refused(on_failure, refusal)
        calls.last = call
        self._waiting[call] = (on_reply, on_failure)
        if timeout_s is not None and calls.limit(call, self._clock() + timeout_s):
            self._set_timer(timeout_s)
        self._queue(frame)
        return call

    def mark_long_poll(self, call: int) -> None:
        """Mark a call as a long poll, so that the connection counts as idle while it is pending."""
        self._long_polls = {call, *filter(self._waiting.__contains__, self._long_polls)}

    def send(self, kind: int, fields: Sequence[Any]) -> Failure | None:
        """Send a one-way message. Return None if it was queued, or else the reason why not."""
        self.reclaim()
        if self.closed_by is not None:
            return Failure.UNSENT
        frame = pack((0, kind, *fields))
        refusal = self._refusal(len(frame))
        if refusal is None:
            self._queue(frame)
        return refusal

    def open_calls(self) -> tuple[int, int] | None:
        """Check that C code may send requests; return (last request id, peer's time in ms).

        C code uses these to number new requests, and to express their deadlines in the peer's
        clock. Returns None if the connection is closed, or has too many pending requests or unsent
        bytes.
        """
        is_busy = self._paused or self._out_bytes > self._busy_bytes
        if self.closed_by is not None or is_busy or len(self._waiting) >= self._max_in_flight:
            return None
        clock_ms = self.remote_ms + int((self._clock() - self.heard_at) * 1000)
        return self._calls.last, clock_ms

    def open_now(self) -> tuple[int, int] | None:
        """Return (last used request id, peer's time in ms), to encode requests for `send_now`.

        Number the requests from that id plus 1, and express their deadlines in the peer's time.
        Returns None if the connection is closed, or if a request would have to be queued.
        """
        if self._give_back is not None:
            self.reclaim()
        return None if self._flusher.receiving or self._out else self.open_calls()

    def await_call(
        self, call: int, on_reply: OnReply, on_failure: OnFailure, timeout_s: float
    ) -> None:
        """Register callbacks and a timeout for a call that `send_now` has already sent."""
        calls = self._calls
        if self.closed_by is not None:
            on_failure(Failure.LOST if call <= calls.sent else Failure.UNSENT)
            return
        self._waiting[call] = (on_reply, on_failure)
        if calls.limit(call, self._clock() + timeout_s):
            self._set_timer(timeout_s)

    @property
    def last_call(self) -> int:
        return self._calls.last

    def limit_calls(self, after: int, timeout_s: float) -> None:
        """Set a timeout on the pending calls with ids above `after`, which the C fast path sent."""
        for call in takewhile(after.__lt__, reversed(self._waiting)):
            if self._calls.limit(call, self._clock() + timeout_s):
                self._set_timer(timeout_s)

    def set_clock_reading(self, remote_ms: int, at: float, pinged_at: float | None = None) -> None:
        """Take the other side's time, which has arrived `at`, perhaps in answer to a ping."""
        if pinged_at is not None:
            self.round_trip_s = at - pinged_at
            # If this side read the answer late, the new reading would make all deadlines early by
            # as much. So the previous one stands, as far as the round trip allows it to be right.
            gain_ms = self.remote_ms + int((at - self.heard_at) * 1000 * MIN_RATE) - remote_ms
            if 0 < gain_ms <= 1000 * min(self.round_trip_s, MAX_GAIN_S):
                remote_ms += gain_ms
        self.remote_ms, self.heard_at = remote_ms, at

    def lend_answers(self) -> tuple[int, InlineConnection | None] | None:
        """Return the terms on which C code may answer pings, or None while Python must do it."""
        if self.on_pinged is ignore:
            return self.own_condition(), None
        other = self.delegator()
        return (self.own_condition(), other.inline) if other and other.inline else None

    @property
    def awaits_pong(self) -> bool:
        return bool(self._pings)

    @property
    def pinged_at(self) -> float | None:
        """The monotonic time of the ping that is still unanswered, if any."""
        return min((sent_at for sent_at, _ in self._pings.values()), default=None)

    def await_pong(self, call: int, sent_at: float, on_pong: Callable[[float], None]) -> None:
        self._pings[call] = sent_at, on_pong

    def ping(self, on_pong: Callable[[float], None] = ignore) -> bool:
        """Send a ping, and call `on_pong` with the local monotonic time when the reply arrives.

        Returns False without sending if the connection is closed or a ping is still unanswered.
        """
        self.reclaim()
        if self.closed_by is not None or self._pings:
            return False
        calls = self._calls
        calls.last += 2
        self.await_pong(calls.last, self._clock(), on_pong)
        self._queue_first(pack((calls.last, PING, self._now_ms())))
        return True

    async def request(
        self, kind: int, fields: Sequence[Any], timeout_s: float | None = None
    ) -> tuple[int, list[Any]]:
        """Send a request and return its reply as (kind, fields). Raises CallError if none comes."""
        result: asyncio.Future[tuple[int, list[Any]]] = asyncio.get_running_loop().create_future()

        def on_reply(kind: int, fields: list[Any]) -> None:
            if not result.done():
                result.set_result((kind, fields))

        def on_failure(failure: Failure) -> None:
            if not result.done():
                result.set_exception(CallError(failure))

        self.call(kind, fields, on_reply, on_failure, timeout_s)
        return await result

    def remote_expiry(self, timeout_ms: int) -> int:
        """Return the time `timeout_ms` from now, in ms on the other side's monotonic clock.

        This is an estimate from the time that the other side last reported. It ignores network
        delay, so it tends to be slightly early.
        """
        # The result is late only if the other machine was suspended after it reported its time.
        return self.remote_ms + int((self._clock() - self.heard_at) * 1000) + timeout_ms

    def close(self, reason: str = CLOSED_HERE) -> None:
        """Fail all pending calls and close the connection."""
        self.reclaim()
        if self.closed_by is None:
            self._paused = False  # the transport buffers what it cannot send yet
            if self._unwritten:
                self._transport.write(self._unwritten)
            self._write = self._transport.write
            self.flush()
            self._end(reason)
            self._transport.close()
            self._linger = self._loop.call_later(_LINGER_S, self._transport.abort)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if (open_inline := getattr(self._loop, "open_inline", None)) is not None:
            self.inline = open_inline(self, transport)
            self.interceptor = self._interceptor  # binds it to the inline connection
        if (plain := transport.get_extra_info("socket")) is not None:
            self._fd = plain.fileno()
        elif self.inline is not None:
            self._fd = -1  # the inline connection of a simulated connection needs no socket

    def data_received(self, chunk: bytes) -> None:
        flusher = self._flusher
        flusher.receiving = True
        self.chunks += 1
        self.arrived_at = self._clock()
        try:
            # The fast path goes on after each message that it declines. Otherwise a late member,
            # whose chunks are long, would serve most requests in Python, and so stay late.
            while True:
                interceptor = self._interceptor
                if interceptor is None or self._reading_paused or not interceptor.begin(len(chunk)):
                    self._handle_messages(self._reader.feed(chunk))
                    break
                try:
                    messages = self._intercept(interceptor, chunk)
                finally:
                    interceptor.end(self)
                if not messages:
                    break
                self._handle_messages(messages)
                if self.closed_by is not None or not self._reader.has_more:
                    break
                chunk = self._reader.rest()
        except FrameError as error:
            self.fault = error
            self.abort(f"invalid data received: {error}")
        finally:
            flusher.receiving = False
            flusher.flush()

    def receive_again(self, frame: bytes) -> None:
        """Handle a frame that the interceptor has taken, and put off until now."""
        stream, self._reader = self._reader, FrameReader()  # the stream may be within a frame
        try:
            self.data_received(frame)
        finally:
            self._reader = stream

    def connection_lost(self, error: Exception | None) -> None:
        if self._linger is not None:
            self._linger.cancel()  # asyncio's transport cannot be aborted once it has closed
        self._end(CLOSED_THERE if error is None else f"connection lost: {error}")

    def _intercept(self, interceptor: FrameInterceptor, chunk: bytes) -> list[list[Any]]:
        if self._reader.at_boundary:
            taken = interceptor.take_frames(chunk)
            if taken == len(chunk):
                return []
            chunk = chunk[taken:]
        return self._reader.feed(chunk, take=interceptor.take, in_order=interceptor.in_order)

    def _handle_messages(self, messages: list[list[Any]]) -> None:
        handler, parity, take = self._handler, self._parity, self._waiting.pop
        if self._unhandled:
            self._unhandled += messages
            return
        for at, message in enumerate(messages):
            if self._reading_paused:
                self._unhandled = messages[at:]
                break
            call, kind, *fields = message
            try:
                if call and call & 1 == parity:
                    waiting = take(call, None)
                    if waiting is not None:
                        waiting[0](kind, fields)
                    else:
                        self._on_pong(call, fields)
                elif kind == PING:
                    self._on_ping(call, fields)
                else:
                    handler(self, call, kind, fields)
            except Exception as error:
                self._report(error)
            if self.closed_by is not None:
                break

    def _on_ping(self, call: int, fields: list[Any]) -> None:
        has_time = self._take_clock_reading(fields)
        if call:
            condition = filter(None, [self.own_condition()])
            self._queue_first(pack((call, PING, self._now_ms(), *condition)))
        if has_time:
            self.on_pinged(self)

    def _on_pong(self, call: int, fields: list[Any]) -> None:
        ping = self._pings.pop(call, None)
        if ping is None:
            self.late_replies += 1
            return
        sent_at, on_pong = ping
        if self._take_clock_reading(fields, sent_at):
            self.condition = fields[1] if len(fields) > 1 and type(fields[1]) is int else 0
            on_pong(self.heard_at)

    def _take_clock_reading(self, fields: list[Any], pinged_at: float | None = None) -> bool:
        if not fields or type(fields[0]) is not int:
            return False
        self.set_clock_reading(fields[0], self._clock(), pinged_at)
        return True

    def _resume_reading(self) -> None:
        if not self._reading_paused or self._paused or self.closed_by is not None:
            return
        self._reading_paused = False
        unhandled, self._unhandled = self._unhandled, []
        self._handle_messages(unhandled)
        if not self._reading_paused:
            self._transport.resume_reading()

    def _now_ms(self) -> int:
        return int(self._clock() * 1000)

    def _set_timer(self, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        # A timer, even a cancelled one, would keep the caller's context variables alive.
        self._timer = self._loop.call_later(delay_s, self._expire_calls, context=Context())

    def _expire_calls(self) -> None:
        self._timer = None
        for _, on_failure in self._calls.expired(self._clock()):
            self._fail(on_failure, Failure.TIMED_OUT)
        following = self._calls.next_deadline()
        if following is not None and self._timer is None:
            self._set_timer(max(0.001, following - self._clock()))

    def _end(self, reason: str) -> None:
        self.reclaim()
        if self.closed_by is not None:
            return
        self.closed_by = reason
        if self.inline is not None:
            self._loop.close_inline(self.inline, self._fd)  # type: ignore[attr-defined]
        self._out, self._out_bytes = [], 0
        self._pings.clear()
        for timer in (self._timer, self._stall):
            if timer is not None:
                timer.cancel()
        for (_, on_failure), failure in self._calls.take_all():
            self._fail(on_failure, failure)
        try:
            self.on_close(self, reason)
        except Exception as error:
            self._report(error)

    def _fail(self, on_failure: OnFailure, failure: Failure) -> None:
        try:
            on_failure(failure)
        except Exception as error:
            self._report(error)

    def _report(self, error: Exception) -> None:
        self.callback_faults += 1
        message = "unhandled exception in a connection's callback"
        self._loop.call_exception_handler(
            {"message": message, "exception": error, "protocol": self}
        )


def _refused(on_failure: OnFailure, failure: Failure) -> int:
    on_failure(failure)
    return 0
