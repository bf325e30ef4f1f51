"""The client's fast path: the C extension sends an operation unbatched if no other is in flight.

Asynchronous callers get a future. Blocking callers (direct.py) borrow a connection from the event
loop, and send and receive in their own threads. If the client routes operations by key, concurrent
operations take the fast path too (keyed_senders.py).
"""

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import Any

from dynamo_ray.client.arguments import Row
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.client.transport.channels import Channel
from dynamo_ray.client.transport.flow_control import FlowControl
from dynamo_ray.client.transport.keyed_senders import KeyedSenders
from dynamo_ray.client.transport.operations import OperationKind, PutOperations
from dynamo_ray.core.client.attempts import MAX_PATIENCE_S, MIN_PATIENCE_S
from dynamo_ray.core.messages.exact import ClientExact, Operate
from dynamo_ray.core.messages.messages import ClientClocks, ClientGet, ClientPut
from dynamo_ray.core.settings import Settings
from dynamo_ray.native import module
from dynamo_ray.process import runtime
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.event_loop import InlineLoop

POLL_S = MIN_PATIENCE_S  # so a request with the shortest time-out is found in time
MIN_CHECK_S = 0.001  # uvloop rounds shorter waits down to none
# Many concurrent exact writes are more efficient in batches. So if too many threads wanted to send
# one at the same time, the connection is not lent again for this long.
CONTENDED_S = 0.1
UNUSED_S = 0.5  # stop lending if no caller has used the socket for this long


class SingleRequests:
    """Manages the fast path, on which the C extension sends operations without batching them."""

    def __init__(
        self,
        traffic: FlowControl,
        puts: PutOperations,
        gets: OperationKind,
        exact_gets: OperationKind,
        exact_writes: OperationKind,
    ) -> None:
        self.sender: Any = None
        self.wants_socket = False  # a blocking caller is likely to use a lent connection
        self._used_at = -math.inf
        self._traffic, self._coordinators = traffic, traffic.channels.coordinators
        self._here: object = traffic.channels.here
        self._kinds = {
            ClientGet.KIND: gets,
            ClientClocks.KIND: puts.clocks,
            ClientPut.KIND: puts,
            ClientExact.KIND: exact_gets,
            Operate.KIND: exact_writes,
        }
        self._channels: dict[Connection, Channel] = {}  # for connections that have a sender
        self._keyed = KeyedSenders(traffic, self._open_sender)
        self._polled: dict[Connection, Channel] = {}  # those whose sender is in use
        self._polls_at = math.inf  # when their latencies are collected next
        self._compiled: Any = getattr(module(), "Sender", None)
        if self._compiled is not None:
            traffic.on_busy = self._on_busy
            traffic.session.on_lost = self._on_lost

    @property
    def settings(self) -> Settings:
        return self._traffic.session.settings

    @property
    def puts(self) -> Any:
        return self._kinds[ClientPut.KIND]

    async def put_in_loop(self, row: Row, options: BatchOptions) -> Any:
        """Send a blocking caller's put, whose thread has lost the socket since the put's read."""
        return await self.puts.add(row, options, has_begun=True)

    def lend(self) -> None:
        """Lend idle sockets to the threads of blocking calls, which bypass the event loop."""
        sender = self.sender
        if sender is not None and self.wants_socket:
            for one in sender.to_lend() if sender is self._keyed else (sender,):
                self._lend(one)

    def _lend(self, sender: Any) -> None:
        loop = self._traffic.loop
        connection = sender.connection
        if not isinstance(connection, Connection):  # the coordinator is in this process
            if isinstance(loop, InlineLoop):
                loop.call_on_wait(partial(self._admit_callers, loop))
        elif connection.is_idle and connection.allows_threads and _is_free(sender):
            if (borrowed := connection.lend()) is not None and self._borrow(sender, borrowed):
                connection.suspend(partial(self._give_back, connection))

    def reclaim(self) -> None:
        """Take back the sockets that synchronous calls use directly to bypass the event loop.

        The loop then finishes any requests pending on them.
        """
        for connection in tuple(self._channels):
            connection.reclaim()

    def _admit_callers(self, loop: InlineLoop) -> Callable[[], None] | None:
        sender = self.sender
        if not self.wants_socket:
            loop.call_on_wait(None)
        elif sender is not None and _is_free(sender):
            connection = sender.connection
            inline = connection.admit_callers(loop)
            if inline is not None and self._borrow(sender, connection.lend(), inline):
                return partial(self._evict_caller, connection)
        return None

    def _evict_caller(self, connection: Any) -> None:
        unread, _ = self._give_back(connection)
        if unread:
            self._traffic.loop.call_soon(connection.data_received, unread)

    def _borrow(self, sender: Any, *terms: Any) -> bool:
        try:
            sender.borrow(*terms)
        except OSError:  # no file descriptor is left
            return False
        if not sender.is_used:
            sender.is_used = True
            self._begin(sender.connection, self._channels[sender.connection])
        return True

    def _give_back(self, connection: Connection) -> tuple[bytes, bool]:
        sender: Any = connection.interceptor
        reads, unread, is_closed = sender.give_back()
        now = runtime.monotonic()
        if reads:
            self._used_at = now
        self.wants_socket = now < self._used_at + UNUSED_S
        self._resume(connection)
        self._schedule()
        return unread, is_closed

    def _on_busy(self, is_busy: bool) -> None:
        channels = self._traffic.session.channels
        if self.sender is not None and self.sender is not self._keyed:
            self.sender.is_open = False
        if channels.routes_by_key:
            self.sender = self._keyed
            return
        first = None if is_busy else self._coordinators.first(self._traffic.loop.time())
        self.sender = first and self._open_sender(first)
        if self.sender is not None:
            self._traffic.single_sender = self.sender

    def _open_sender(self, channel: Channel | None) -> Any:
        """Return the C extension's request sender for `channel`, or None for a channel via Ray."""
        connection = getattr(channel, "connection", None)  # a channel through Ray has none
        if connection is None:
            return None
        sender: Any = connection.interceptor or self._create_sender(connection, channel)
        self._set_timeouts(sender, self._channels[connection])
        sender.is_open, sender.is_pipelined = True, self._traffic.session.channels.routes_by_key
        return sender

    def _set_timeouts(self, sender: Any, channel: Channel) -> None:
        coordinators, now = self._coordinators, self._traffic.loop.time()
        sender.late_s = coordinators.ping_after_s(channel)
        sender.life_s = self._traffic.session.settings.times.timeout_max_s
        sender.takes_degraded_gets = now < coordinators.settled_until
        sender.takes_degraded_puts = now < coordinators.stays_until
        sender.default_s = self._traffic.timeouts.default_s(now)

    def _create_sender(self, connection: Connection, channel: Any) -> Any:
        loop = self._traffic.loop
        self._channels[connection] = channel
        sender = self._compiled(
            connection,
            loop,
            runtime.monotonic,
            partial(self._begin, connection, channel),
            partial(self._fall_back, connection),
        )
        # A coordinator closes the connection if a frame exceeds its limit.
        sender.max_bytes = connection.max_frame_bytes // 2
        connection.interceptor = sender
        return sender

    def _begin(self, connection: Connection, channel: Channel) -> None:
        # Mark the channel as busy, so that it stays open even if its coordinator leaves.
        self._traffic.session.channels.begun(channel, 1)
        self._traffic.timeouts.on_wall_time(runtime.wall_s(), self._traffic.loop.time())
        if not self._polled:
            self._polls_at = self._traffic.loop.time() + POLL_S
        self._polled[connection] = channel
        self._schedule()

    def _late_times(self, now: float) -> dict[Connection, float]:
        """Return for each connection when the event loop may have to take over a request."""
        times = {}
        for connection, channel in self._polled.items():
            sender: Any = connection.interceptor
            # A blocking caller times its own request, and a local coordinator needs no pings.
            if sender.has_socket or channel is self._here:
                times[connection] = sender.sent_at + MAX_PATIENCE_S if sender.waiting else math.inf
            else:
                times[connection] = sender.late_at if sender.waiting else now + sender.late_s
        return times

    def _schedule(self) -> None:
        if self._polled:
            timer, now = self._traffic.timer, runtime.monotonic()
            wait_s = max(MIN_CHECK_S, min(self._late_times(now).values()) - now)
            timer.set(self, min(self._polls_at, timer.now() + wait_s))

    def on_wake(self, now: float) -> None:
        monotonic_s = runtime.monotonic()  # the senders' clock
        for connection, late_at in self._late_times(monotonic_s).items():
            if late_at <= monotonic_s:
                self._fall_back(connection)
        if now >= self._polls_at:
            self._polls_at = now + POLL_S
            self._poll(now)
        self._schedule()

    def _poll(self, now: float) -> None:
        self._traffic.timeouts.on_wall_time(runtime.wall_s(), now)
        for connection, channel in tuple(self._polled.items()):
            self._poll_sender(connection, channel, now)
        for connection, channel in self._polled.items():  # only now, so the estimate is made once
            self._set_timeouts(connection.interceptor, channel)
        sender = self.sender
        if sender is not None and sender is not self._keyed and not sender.waiting:
            self._coordinators.turn += 1
            # Choose again, to rotate among coordinators. If all senders are idle and the time-out
            # was extended, that time-out will be stale by the next operation: use the slow path.
            self._on_busy(not self._polled and sender.default_s > self._traffic.usual_s)

    def _poll_sender(self, connection: Connection, channel: Channel, now: float) -> None:
        session = self._traffic.session
        sender: Any = connection.interceptor
        count, quickest_s, slowest_s = sender.latencies()
        if count:
            self._traffic.on_latencies(quickest_s, slowest_s)
            self._coordinators.budget.requests += count
            self._coordinators.on_answers(channel, count, quickest_s, slowest_s, now)
            session.channels.on_operations(count)
        sender.is_used = bool(count or sender.waiting or sender.has_socket)
        if not sender.is_used:
            del self._polled[connection]
            session.channels.ended(channel, 1)

    def _on_lost(self) -> None:
        for connection in [one for one in self._channels if not one.connected]:
            self._fall_back(connection)
            self._channels.pop(connection, None)  # the retry may have found more lost connections

    def _fall_back(self, connection: Connection) -> None:
        sender: Any = connection.interceptor
        if sender.has_socket:
            connection.reclaim()
        else:
            self._resume(connection)

    def _resume(self, connection: Connection) -> None:
        sender: Any = connection.interceptor
        if not sender.waiting:
            return
        channel = self._channels[connection]
        # Detach all first, because a retry may close connections, which calls this method again.
        for pending in list(iter(sender.detach, None)):
            self._resume_one(connection, channel, pending)

    def _resume_one(self, connection: Connection, channel: Channel, pending: Any) -> None:
        kind, row, options, waiter, call, sent_at = pending
        age_s = runtime.monotonic() - sent_at
        sent_at = self._traffic.loop.time() - age_s  # the two clocks may differ
        future = waiter if isinstance(waiter, asyncio.Future) else waiter()
        request = self._kinds[kind].request_for(row, options, future, sent_at)
        connection.await_call(call, *request.resume(channel))


def _is_free(sender: Any) -> bool:
    is_in_use = sender.has_socket or sender.waiting
    return not is_in_use and runtime.monotonic() >= sender.contended_at + CONTENDED_S
