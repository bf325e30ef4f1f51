"""The client's fast path for key-aware routing: uses a coordinator near each key's replicas.

Operations are pipelined rather than batched, because batches split over many coordinators would be
too small to pay off. Batching starts only when a coordinator's pipeline is full, or for a key that
several callers are reading. A batch asks for each key once, so its callers share a read, and it
leaves after all of them have begun (rule fresh-reads).
"""

from collections.abc import Callable
from math import inf
from typing import Any

from dynamo_ray.client.arguments import Row
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.client.transport.channels import Channel, item_for
from dynamo_ray.client.transport.flow_control import FlowControl
from dynamo_ray.native import module
from dynamo_ray.process import runtime

FULL_S = 0.1  # how long a coordinator's operations are batched after its pipeline was full
MAX_VALUE_BYTES = 16 * 1024  # larger values need the slow path's flow control


class KeyedSenders:
    """Sends single operations through the C extension to a coordinator near each key's data."""

    def __init__(self, traffic: FlowControl, open_sender: Callable[[Channel | None], Any]) -> None:
        self._traffic = traffic
        self._open_sender = open_sender
        self._capacity: int = getattr(module(), "MAX_PIPELINED", 0)
        self._batched_until: dict[Channel | None, float] = {}
        self._hot_get: Row = ()  # the last get that the C code has left to a batch
        # The channels that blocking callers found not lent, each with a key that it serves.
        self._missed: dict[Channel | None, bytes] = {}

    def submit(self, row: Row, options: BatchOptions, is_exact: bool = False) -> Any:
        """Send one operation through the C extension. Return its future, or None if not sent."""
        if self._traffic.bursts and row == self._hot_get:
            return None  # callers that have shared a read share their next one too
        channels = self._traffic.channels
        channel: Any = item_for(channels.table, row[0])
        if (
            channel is None
            or channel.connection is None
            or channel in channels.coordinators.avoided
        ):
            channel = channels.first_for(row[0])
        if self._traffic.is_congested or (self._batched_until and self._is_batching(channel)):
            return None
        sender = channel and channel.connection and channel.connection.interceptor
        if not (sender and sender.is_open and sender.is_used and sender.is_pipelined):
            if (sender := self._open_sender(channel)) is None:
                return None
        if is_exact and len(row) > 1 and (sender.waiting or self._traffic.is_busy):
            return None  # concurrent exact writes should share their Paxos rounds
        if sender.waiting >= self._capacity:
            self._batched_until[channel] = runtime.monotonic() + FULL_S
        elif sender.waiting and len(row) > 1 and len(row[1] or b"") > MAX_VALUE_BYTES:
            return None
        if (future := sender.submit(row, options, is_exact)) is None and len(row) == 1:
            self._hot_get = row
        return future

    def _is_batching(self, channel: Channel | None) -> bool:
        now, until = runtime.monotonic(), self._batched_until
        if until[oldest := next(iter(until))] < now:
            del until[oldest]
        return now <= until.get(channel, -inf)

    def lent_for(self, key: bytes) -> Any:
        """Return the sender with which a synchronous call can reach `key`'s coordinator directly.

        The sender bypasses the event loop, so it must have borrowed the loop's socket. If it has
        not, return None and remember `key`, so that the loop knows which socket to lend next.
        """
        channel = self._traffic.session.channels.for_key(key)
        sender = _sender_of(channel)
        if sender is not None and sender.has_socket and sender.is_open:
            return sender
        self._missed[channel] = key
        return None

    def to_lend(self) -> list[Any]:
        """Choose coordinator connections for blocking calls to use, bypassing the event loop.

        Picks the connections that such calls have needed but could not get. Returns the C objects
        that send on them, except where the coordinator is unhealthy or not connected.
        """
        channels = self._traffic.session.channels
        missed, self._missed = self._missed, {}
        senders = [
            self._open_sender(channel)
            for channel, key in missed.copy().items()  # another thread may still add to it
            if channel is channels.first_for(key)
        ]
        return [sender for sender in senders if sender is not None]


def _sender_of(channel: Channel | None) -> Any:
    connection = getattr(channel, "connection", None)
    return None if connection is None else connection.interceptor
