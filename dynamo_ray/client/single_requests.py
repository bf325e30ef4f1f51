"""The client's fast path: send a single operation from C when nothing else is in flight."""

from __future__ import annotations

from functools import partial
from typing import Any

from dynamo_ray import runtime
from dynamo_ray.client.channels import Channel
from dynamo_ray.client.operations import OperationKind
from dynamo_ray.client.requesting import HEDGE_S, LATE_REPLY_S
from dynamo_ray.client.session import Session
from dynamo_ray.client.traffic import FlowControl
from dynamo_ray.native import module
from dynamo_ray.wire.connections import Connection

POLL_S = HEDGE_S / 4
MIN_TIMEOUT_S = 4 * HEDGE_S  # operations with a shorter time-out take the slow path


class SingleRequests:
    """Turns a session's fast path on and off, and chooses the connection that it uses."""

    def __init__(self, traffic: FlowControl, puts: OperationKind, gets: OperationKind) -> None:
        self.courier: Any = None
        self._traffic = traffic
        self._kinds = gets, puts
        self._channels: dict[Connection, Channel] = {}  # for connections that have a courier
        self._compiled: Any = getattr(module(), "Courier", None)
        session = traffic.session
        if self._compiled is not None and isinstance(session, Session):
            traffic.on_busy = self._on_busy
            session.on_lost = self._on_lost

    def _on_busy(self, is_busy: bool) -> None:
        if self.courier is not None:
            self.courier.is_open = False
        self.courier = None if is_busy else self._choose_courier()

    def _choose_courier(self) -> Any:
        channel = self._traffic.session.channels.first()
        connection = getattr(channel, "connection", None)  # a channel through Ray has none
        if connection is None:
            return None
        courier: Any = connection.interceptor or self._create_courier(connection, channel)
        usual_s = self._traffic.usual_s
        courier.usual_s = usual_s
        courier.patience_s = self._traffic.left_s(0.0, usual_s)
        courier.least_s = MIN_TIMEOUT_S
        courier.is_open = True
        self._traffic.courier = courier
        return courier

    def _create_courier(self, connection: Connection, channel: Any) -> Any:
        loop = self._traffic.loop
        self._channels[connection] = channel
        courier = self._compiled(
            connection,
            loop,
            runtime.monotonic,
            partial(self._begin, connection, channel),
            partial(self._hand_over, connection),
        )
        connection.interceptor = courier
        return courier

    def _begin(self, connection: Connection, channel: Channel) -> None:
        # Mark the channel as busy, so that it stays open even if its coordinator leaves.
        self._traffic.session.channels.begun(channel, 1)
        self._schedule_poll(connection, channel)

    def _schedule_poll(self, connection: Connection, channel: Channel) -> None:
        self._traffic.loop.call_later(POLL_S, self._poll, connection, channel)

    def _poll(self, connection: Connection, channel: Channel) -> None:
        courier: Any = connection.interceptor
        count, *latencies = courier.paces()
        if count:
            self._traffic.on_latencies(*latencies)
        if courier.is_waiting and courier.sent_at + HEDGE_S <= runtime.monotonic():
            self._hand_over(connection)
        courier.is_used = bool(count or courier.is_waiting)
        if courier.is_used:
            self._schedule_poll(connection, channel)
        else:
            self._traffic.session.channels.ended(channel, 1)
        if courier is self.courier and not courier.is_waiting:
            self._traffic.session.channels.rotate()
            # Choose again, to rotate among coordinators. If this courier is idle and its time-out
            # was extended, that time-out will be stale by the next operation: use the slow path.
            self._on_busy(not courier.is_used and courier.patience_s > courier.usual_s)

    def _on_lost(self) -> None:
        for connection in [one for one in self._channels if not one.connected]:
            self._hand_over(connection)
            del self._channels[connection]

    def _hand_over(self, connection: Connection) -> None:
        courier: Any = connection.interceptor
        pending = courier.left()
        if pending is None:
            return
        channel = self._channels[connection]
        is_put, row, options, future, call, sent_at = pending
        request = self._kinds[is_put].resume(channel, row, options, future, sent_at)
        left_s = max(0.0, self._traffic.left_s(sent_at, options.timeout_s))
        connection.await_call(
            call,
            partial(request.on_reply, channel),
            partial(request.on_failure, channel),
            left_s + LATE_REPLY_S,
        )
