"""A persistent connection to one address, which reconnects with jittered exponential backoff.

While connected, the other side is pinged regularly. If no data arrives for several pings in a row,
the connection is closed and reopened, because TCP can stay stalled long after a network fault.

A member's pings are sent in C while they bring no news (native/loop/heartbeats.h).
"""

import asyncio
import logging
import math
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass
from random import Random
from typing import Any

from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.membership.detector import MAX_SKIPPED_PINGS, PASSIVE_INTERVALS
from dynamo_ray.process import runtime
from dynamo_ray.wire import rekeying
from dynamo_ray.wire.calls import Channel, OnFailure, OnReply
from dynamo_ray.wire.connections import Connection, Handler
from dynamo_ray.wire.errors import (
    TOO_MANY,
    BusyError,
    Failure,
    RefusalCode,
    RefusedError,
    UnreachableError,
    WireError,
)
from dynamo_ray.wire.event_loop import InlineTimer
from dynamo_ray.wire.flush_scheduler import scheduler_for
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.handshake_queue import AttemptLimit
from dynamo_ray.wire.keys import PEER, Credentials
from dynamo_ray.wire.options import DEFAULTS, Options, ignore
from dynamo_ray.wire.send_queue import CLOSED_HERE
from dynamo_ray.wire.tick_alignment import until_next_tick

_log = logging.getLogger("dynamo_ray.wire")
Address = tuple[str, int]
# The time of our ping (None for one of theirs), the time at which it was heard, and their clock.
Heard = tuple[float | None, float, int]
MIN_MISSED_PINGS = 3  # tolerate at least this many missed pings, however long the interval
MAX_HANDSHAKE_S = 30.0  # the upper limit of the handshake timeout, which doubles on overload
PAUSE_S = 1.0  # outlasts the usual shutdown of a loop, and delays no more than a client's backoff
MAX_CLIENT_ATTEMPTS = 32  # of one event loop, at one address
CROWD_FACTOR = 4  # for the backoff of a client that was turned away
HURRIED_S = 0.1  # the pause between attempts while a caller has no other connection


@dataclass(frozen=True)
class Hooks:
    on_up: Callable[[Connection], None] = ignore
    on_down: Callable[[str], None] = ignore
    on_heard: Callable[[float], None] = ignore
    handler: Handler = ignore
    can_wait: Callable[[], bool] | None = None  # whether `on_heard` may come a second late


NO_HOOKS = Hooks()
JITTER = 0.5, 1.0  # spreads the reconnections of many peers


class Peer(Channel):
    """A connection that reconnects automatically. It is bound to the event loop that starts it."""

    def __init__(
        self,
        address: Address,
        credentials: Credentials,
        *,
        rng: Random,
        hooks: Hooks = NO_HOOKS,
        options: Options = DEFAULTS,
        server_id: bytes | None = None,
    ) -> None:
        """Create an unconnected Peer. If `server_id` is given, only that member is accepted."""
        self.address = address
        self.credentials = credentials  # may be replaced; an open connection then follows
        self.connection: Connection | None = None
        self.problem: WireError | None = None  # why the last attempt failed
        self.is_waiting = False  # the address accepts connections, but no handshake has ended
        self.queue: AttemptLimit | None = None  # while its first attempt waits for its turn
        self._hooks = hooks
        self._options = options
        self._server_id = server_id
        self._interval_s, self._phase_s = options.interval_s, 0.0
        self._max_missed = options.missed_pings
        self._backoff = Backoff(options.backoff_first_s, options.backoff_max_s, rng, JITTER)
        self._patience_s = options.handshake_s
        self.closed = False
        self._paused_until = -math.inf  # in the loop's time
        self._hurried_at: float | None = None  # to when `hurry` may advance the next attempt
        self._attempt: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | InlineTimer | None = None  # for an attempt or a ping
        self._missed = 0
        self._arrived = 0
        self._is_pinged, self._skipped_pings = False, 0
        self._up_event = asyncio.Event()

    @property
    def connected(self) -> bool:
        return self.connection is not None

    @property
    def has_pings(self) -> bool:
        return True

    @property
    def round_trip_s(self) -> float | None:
        return None if self.connection is None else self.connection.round_trip_s

    def ping_every(self, interval_s: float, phase: float = 0.0) -> None:
        """Set the time between pings, and the share of it by which they are shifted."""
        options = self._options
        self._interval_s, self._phase_s = interval_s, phase * interval_s
        most = round(options.missed_pings * options.interval_s / interval_s)
        self._max_missed = max(most, min(MIN_MISSED_PINGS, options.missed_pings))

    def delegate_pings(self, incoming: Connection) -> None:
        """Treat the peer's pings on `incoming` as proof that it is alive, and ping it less."""
        incoming.on_pinged = self._on_pinged
        incoming.delegator = lambda: self.connection

    def start(self) -> None:
        if not self.closed and not self._is_active():
            self._loop = asyncio.get_running_loop()
            self._begin()

    def pause(self) -> None:
        """Cancel an attempt to connect, and retry only after PAUSE_S. A connection stays open."""
        # asyncio.run cancels all tasks once, and then runs the loop a little longer. An attempt
        # that a timer starts in that time would be destroyed unfinished, and logged as an error.
        if self._is_active():
            self._paused_until = self._loop.time() + PAUSE_S
            if self.connection is None:
                self._stop(CLOSED_HERE)
                self._retry_later()

    def hurry(self) -> None:
        """Shorten the present backoff to HURRIED_S, unless the server was busy or has refused."""
        if (at := self._hurried_at) is not None:
            self._cancel_timer()
            self._timer = self._loop.call_later(max(0.0, at - self._loop.time()), self._begin)

    def call(
        self,
        kind: int,
        fields: Sequence[Any],
        on_reply: OnReply,
        on_failure: OnFailure,
        timeout_s: float | None = None,
    ) -> int:
        connection = self.connection
        if connection is not None:
            return connection.call(kind, fields, on_reply, on_failure, timeout_s)
        self.start()
        on_failure(Failure.UNSENT)
        return 0

    def send(self, kind: int, fields: Sequence[Any]) -> Failure | None:
        if self.connection is not None:
            return self.connection.send(kind, fields)
        self.start()
        return Failure.UNSENT

    def set_address(self, address: Address) -> None:
        if address == self.address or self.closed:
            return
        self.address = address
        under_way = self._is_active()
        self._stop("the member moved to another address")
        self._backoff.reset()
        if under_way:
            self.start()

    def listen(self) -> Callable[[], bool]:
        """Ping the peer. Return a function that tells whether it has sent data since the ping."""
        # A lost connection counts as an answer, because its pending calls fail by themselves.
        connection = self.connection
        if connection is None:
            return lambda: True
        before = connection.chunks
        connection.ping(self._hooks.on_heard)
        return lambda: connection.chunks != before or connection is not self.connection

    def remote_expiry(self, timeout_ms: int) -> int:
        """Return the time `timeout_ms` from now, in ms on the remote member's monotonic clock."""
        return 0 if self.connection is None else self.connection.remote_expiry(timeout_ms)

    async def wait_connected(self, timeout_s: float) -> bool:
        self.start()
        try:
            await asyncio.wait_for(self._up_event.wait(), timeout_s)
        except TimeoutError:
            return False
        return True

    def close(self) -> None:
        self.closed = True
        self._stop(CLOSED_HERE)

    def _is_active(self) -> bool:
        return self.connection is not None or self._attempt is not None or self._timer is not None

    def _begin(self) -> None:
        self._timer = self._hurried_at = None
        self._attempt = self._loop.create_task(self._connect())

    async def _connect(self) -> None:
        host, port = self.address
        try:
            async with self._turn():
                self.queue = None
                connection = await connect(
                    host,
                    port,
                    self.credentials,
                    handler=self._hooks.handler,
                    options=self._options,
                    patience_s=self._patience_s,
                    server_id=self._server_id,
                    on_reached=self._on_reached,
                )
        except WireError as error:
            self.is_waiting = isinstance(error, BusyError)
            if self.is_waiting:  # allow more time, so the next try is not wasted too
                self._patience_s = min(MAX_HANDSHAKE_S, 2 * self._patience_s)
            self._warn_of(error)
            self._attempt, self.problem = None, error
            self._retry_later()
        else:
            self._attempt, self.problem, self.is_waiting = None, None, False
            self._up(connection)

    def _turn(self) -> AbstractAsyncContextManager[object]:
        """Limit the attempts of a loop's clients, of which a crowd would otherwise all time out."""
        if self.credentials.role == PEER:
            return nullcontext()
        by_address = scheduler_for(self._loop).client_attempts
        attempts = by_address.setdefault(self.address, AttemptLimit(MAX_CLIENT_ATTEMPTS))
        self.queue = attempts if attempts.is_full and self.problem is None else None
        return attempts

    def _on_reached(self) -> None:
        self.is_waiting = True

    def _warn_of(self, error: WireError) -> None:
        is_repeat = str(error) == str(self.problem)
        codes = RefusalCode.CERTIFICATE, RefusalCode.OTHER_PROTOCOL  # only an operator can help
        if isinstance(error, RefusedError) and error.code in codes:
            if self.credentials.role == PEER and not is_repeat:
                _log.warning("%s", error)

    def _retry_later(self) -> None:
        now = self._loop.time()
        wait_s = max(self._backoff.next_s(), self._paused_until - now)
        if self.credentials.role != PEER and TOO_MANY in str(self.problem):
            wait_s *= CROWD_FACTOR
        self._timer = self._loop.call_later(wait_s, self._begin)
        is_gone = self.problem is None or type(self.problem) is UnreachableError
        if is_gone and wait_s > HURRIED_S:
            self._hurried_at = max(now + HURRIED_S, self._paused_until)

    def _up(self, connection: Connection) -> None:
        if not connection.connected:  # it was closed right after the handshake
            self._retry_later()
            return
        connection.on_close = self._on_close
        self.connection = connection
        self._up_at = self._loop.time()
        self._patience_s = self._options.handshake_s
        self._missed = 0
        self._up_event.set()
        self._heartbeat()
        self._hooks.on_up(connection)

    def _on_close(self, connection: Connection, reason: str) -> None:
        if connection is self.connection:
            if self._loop.time() - self._up_at > self._options.backoff_max_s:
                # Only a lasting connection resets the backoff, to avoid flooding a failing server.
                self._backoff.reset()
            self._forget()
            self._retry_later()
            self._hooks.on_down(reason)

    def _stop(self, reason: str) -> None:
        if self._attempt is not None:
            self._attempt.cancel()
            self._attempt = None
        connection = self.connection
        self._forget()
        if connection is not None:
            connection.on_close = ignore
            connection.close(reason)
            self._hooks.on_down(reason)

    def _forget(self) -> None:
        self.connection = None
        self._up_event.clear()
        self._cancel_timer()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = self._hurried_at = None

    def _heartbeat(self) -> None:
        connection = self.connection
        if connection is None:
            return
        if connection.login.key != self.credentials.key:
            rekeying.request(connection, self.credentials.key)
        can_skip = self._can_skip_ping(connection)
        interval_s = self._interval_s * (PASSIVE_INTERVALS if can_skip else 1)
        due_s = until_next_tick(interval_s, self._phase_s)
        self._timer = self._call_heartbeat(connection, due_s)
        arrived, self._arrived = connection.chunks != self._arrived, connection.chunks
        if connection.arrived_at > connection.heard_at:  # data that was not an answer to a ping
            self._hooks.on_heard(connection.arrived_at)
        if can_skip or connection.ping(self._hooks.on_heard) or arrived:
            self._missed = 0
            return
        # Count missed pings instead of timing them, so that a suspension of this process is not
        # blamed on the other side.
        self._missed += 1  # a ping is in flight, and nothing has arrived since the last one
        if self._missed >= self._max_missed:
            connection.abort(f"no response for {self._missed} ping intervals")

    def _call_heartbeat(self, connection: Connection, after_s: float) -> Any:
        loop: Any = self._loop
        if (inline := connection.inline) is None or self._hooks.can_wait is None:
            return loop.call_later(after_s, self._heartbeat)
        inline.pinger, due = self, runtime.monotonic() + after_s
        return loop.call_unless_postponed(due, inline.beat, self._heartbeat)

    def lend_pings(self) -> tuple[float, float, int, bool, bool, int] | None:
        """Return the terms on which C code may ping, or None while Python must do it."""
        connection, can_wait = self.connection, self._hooks.can_wait
        if connection is None or connection.condition is None or connection.awaits_pong:
            return None
        if self._missed or connection.login.key != self.credentials.key:
            return None
        if can_wait is None or not can_wait():
            return None
        schedule, skips = (self._interval_s, self._phase_s), (self._is_pinged, self._skipped_pings)
        return *schedule, connection.condition, connection.is_idle, *skips

    def take_back_pings(
        self, heard: list[Heard], call: int, sent_at: float, is_pinged: int, skipped: int
    ) -> None:
        """Act on what the C code has `heard`, and await the answer to its ping `call`, unless 0."""
        connection, on_heard = self.connection, self._hooks.on_heard
        assert connection is not None
        self._is_pinged, self._skipped_pings = bool(is_pinged), skipped
        if call:
            connection.await_pong(call, sent_at, on_heard)
        for pinged_at, heard_at, remote_ms in heard:
            connection.set_clock_reading(remote_ms, heard_at, pinged_at)
            on_heard(heard_at)

    def _on_pinged(self, incoming: Connection) -> None:
        # A side pings only after its last ping was answered, so this shows that both ways work.
        self._is_pinged, connection = True, self.connection
        if connection is None:
            return
        if connection.is_idle:
            connection.set_clock_reading(incoming.remote_ms, incoming.heard_at)
            self._hooks.on_heard(incoming.heard_at)
        else:
            connection.ping(self._hooks.on_heard)

    def _can_skip_ping(self, connection: Connection) -> bool:
        self._skipped_pings += 1
        can_skip = (
            self._is_pinged and self._skipped_pings <= MAX_SKIPPED_PINGS and connection.is_idle
        )
        self._is_pinged = False
        if not can_skip:
            self._skipped_pings = 0
        return can_skip
