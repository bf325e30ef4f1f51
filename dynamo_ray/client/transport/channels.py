"""A client's channels to the coordinators, and load balancing between them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from itertools import islice
from math import inf
from typing import Any, Protocol, cast

from dynamo_ray.client.transport.shared_timer import SharedTimer
from dynamo_ray.core.client.hedging import Hedging, leave_after_s
from dynamo_ray.core.client.key_routing import routing_table
from dynamo_ray.core.client.locality import Choice, Locality, are_spread
from dynamo_ray.core.membership.membership import MemberRecord, View
from dynamo_ray.core.membership.pool import serving, try_order
from dynamo_ray.core.membership.ring import Ring, partition_of
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.process import runtime
from dynamo_ray.wire.calls import Channel as Channel
from dynamo_ray.wire.calls import OnFailure as OnFailure
from dynamo_ray.wire.calls import OnReply as OnReply
from dynamo_ray.wire.peers import Peer

# The time between pings to coordinators on several machines, each of which may have thousands of
# clients. A request that is late sends a ping of its own.
SPREAD_PING_S = 2.0
SILENT_S = 0.5  # a coordinator that has been unhealthy this long is exchanged for another
REACH_S = 1.0  # how long to wait for a connection to one particular coordinator

IsAlive = Callable[[], bool]


async def call_channel(
    channel: Channel, kind: int, fields: Sequence[Any], timeout_s: float
) -> list[Any] | None:
    """Send a request and return the fields of the reply, or None if it was refused or lost."""
    ended: asyncio.Future[list[Any] | None] = asyncio.get_running_loop().create_future()

    def end(answer: list[Any] | None) -> None:
        if not ended.done():
            ended.set_result(answer)

    channel.call(
        kind,
        fields,
        lambda kind, answer: end(None if kind == Refused.KIND else answer),
        lambda failure: end(None),
        timeout_s,
    )
    return await ended


class LocalCoordinator(Protocol):
    def ask(self, message: Any, timeout_s: float, answer: Callable[[Any], None]) -> None: ...


OpenChannel = Callable[[MemberRecord], Channel]


class Channels:
    """A client's connections (channels) to coordinators, and the order in which to try them.

    By default, the client connects to all coordinators. If the cluster spans machines and `ring()`
    supplies the hash ring, it connects only to those that core/client/locality.py chooses.
    """

    def __init__(
        self,
        first: dict[str, Channel],
        opens: OpenChannel | None,
        turn: int,
        ring: Callable[[], Ring | None] | None = None,
    ) -> None:
        self.is_spread = False
        self._open = dict(first)
        self._names = {channel: name for name, channel in first.items()}
        self._opens = opens
        self._turn = turn
        self._ring = ring
        self._outstanding: dict[Channel, int] = dict.fromkeys(self._open.values(), 0)
        self._unhealthy: dict[Channel, IsAlive] = {}
        self._unhealthy_since: dict[str, float] = {}
        self._hedging = Hedging[Channel]()
        self.timer = SharedTimer(self._hedging.earliest_ping_s)
        self._avoided: frozenset[Channel] = frozenset()  # unhealthy or slow
        self._view: View | None = None
        self._records: dict[str, MemberRecord] = {}
        self._locality = Locality(b"%d" % turn)
        self._near: list[Channel] = list(first.values())
        self._far: list[Channel] = []
        self._table: list[str] = []  # a coordinator for each partition, while routing by key
        self._table_zone: str | None = None
        only = next(iter(first.values())) if len(first) == 1 and opens is None else None
        # The only coordinator, if it runs in this process.
        self.here: LocalCoordinator | None = (
            cast(LocalCoordinator, only) if hasattr(only, "ask") else None
        )

    def __len__(self) -> int:
        return len(self._open)

    def values(self) -> list[Channel]:
        return list(self._open.values())

    def named(self) -> dict[str, Channel]:
        return self._open

    # ---- which channels are open

    def all_names(self) -> list[str]:
        """Return the names of all coordinators, also of those without an open channel."""
        return list(self._records or self._open)

    def follow(self, view: View) -> None:
        if self._opens is None:
            return
        if view is not self._view:
            self._view, self._table_zone = view, None
            self._records = {record.name: record for record in serving(view)}
            self.is_spread = self._ring is not None and are_spread(self._records.values())
            self._locality.on_view(view)
        self.update()

    def update(self) -> None:
        """Choose which coordinators to use, open channels to them, and close the other channels."""
        if self._opens is None or self._view is None:
            return
        near, far, extra = self._choose() if self.is_spread else Choice([*self._records], [], [])
        before, self._open = self._open, {}
        for name in dict.fromkeys([*near, *far, *extra]):
            self._open[name] = channel = before.pop(name, None) or self._opens(self._records[name])
            self._outstanding.setdefault(channel, 0)
        self._names = {channel: name for name, channel in self._open.items()}
        self._near, self._far = ([self._open[name] for name in names] for names in (near, far))
        self._update_table()
        # These steps come last, because a closed connection makes its requests choose again.
        for channel, name in self._names.items():
            channel.set_address((self._records[name].host, self._records[name].port))
            if self.is_spread and isinstance(channel, Peer):
                channel.ping_every(SPREAD_PING_S)
        self._hedging.forget(before.values())
        for channel in before.values():
            self._unhealthy.pop(channel, None)
            self._close_if_idle(channel)

    def _choose(self) -> Choice:
        now, locality = runtime.monotonic(), self._locality
        for name, channel in self._open.items():
            is_silent = channel in self._unhealthy and not self._unhealthy[channel]()
            is_silent = is_silent and self._unhealthy_since[name] + SILENT_S <= now
            if is_silent or getattr(channel, "problem", None) is not None:
                locality.on_unreachable(name, now)
        choice = locality.choose(now)
        connected = [name for name, one in self._open.items() if one.connected]
        if set(choice.near).isdisjoint(connected):  # keep a working channel until a new one is up
            working = [name for name in connected if name in self._records]
            choice.far.extend(name for name in working[:1] if name not in choice.far)
        return choice

    def _update_table(self) -> None:
        zone = self._locality.zone
        if not (self._ring and self.is_spread and self._locality.is_busy(runtime.monotonic())):
            self._table, self._table_zone = [], None
        elif zone != self._table_zone:
            ring, own = self._ring(), [one for one in self._records.values() if one.zone == zone]
            self._table, self._table_zone = routing_table(ring, own) if ring else [], zone

    def on_connected(self, name: str, own_host: str) -> None:
        self._locality.on_connected(name, own_host)
        if self.is_spread:
            self.update()

    def on_heard(self, name: str, at: float) -> None:
        channel = self._open.get(name)
        if isinstance(channel, Peer) and (took_s := channel.round_trip_s) is not None:
            self._hedging.on_ping(channel, took_s, at)
            if self.is_spread and self._locality.on_round_trip(name, took_s):
                self.update()

    def on_operations(self, count: int) -> None:
        """Count operations, to decide whether the client is busy enough to route them by key."""
        if self.is_spread and self._locality.on_operations(count, runtime.monotonic()):
            self.update()

    async def reach(self, name: str) -> Channel | None:
        """Return a channel to the coordinator `name`, opened temporarily if necessary, or None."""
        if self.is_spread:
            self._locality.on_needed(name, runtime.monotonic())
            if name not in self._open:
                self.update()
            peer = self._open.get(name)
            if isinstance(peer, Peer) and not peer.connected and peer.problem is None:
                if not await peer.wait_connected(REACH_S):
                    self._locality.on_unreachable(name, runtime.monotonic())
        return self._open.get(name)

    def faults_of(self, name: str) -> tuple[bool, bool]:
        """Return (is unreachable, is unhealthy) for the coordinator called `name`."""
        channel = self._open.get(name)
        if channel is not None and (channel.connected or not self.is_spread):
            return not channel.connected, channel in self._unhealthy
        return self._locality.is_avoided(name) or bool(getattr(channel, "problem", None)), False

    # ---- when a request is late

    def ping_after_s(self, channel: Channel, size: int = 0) -> float:
        return self._hedging.ping_after_s(channel, size)

    def hedge_after_s(self, channel: Channel) -> float:
        return self._hedging.hedge_after_s(channel, sum(self._outstanding.values()))

    def overdue_s(self, channel: Channel, request: Any, timeout_s: float) -> float:
        if not isinstance(channel, Peer):  # without pings, it could stay avoided for good
            return inf
        return self._hedging.overdue_s(channel, request, timeout_s, sum(self._outstanding.values()))

    def leave_after_s(self, channel: Channel, request: Any, timeout_s: float) -> float:
        return leave_after_s(request, timeout_s) if isinstance(channel, Peer) else inf

    def on_answers(self, channel: Channel, count: int, quickest_s: float, slowest_s: float) -> None:
        """Record `count` answers to small requests, and the range of their latencies."""
        self._hedging.on_answers(channel, count, quickest_s, slowest_s, runtime.monotonic())

    def on_latency(self, channel: Channel, request: Any, took_s: float) -> None:
        self._hedging.on_answer(channel, request, took_s, runtime.monotonic())

    def listen_to_others(self, late: Channel) -> IsAlive:
        """Ping other coordinators. The function returned is true if one answers or none exists."""
        by_load = self._by_load(self._near, self._turn) + self._far
        healthy = (one for one in by_load if one.connected and one not in self._unhealthy)
        others = [one.listen() for one in self._hedging.to_compare(late, healthy)]
        return lambda: not others or any(is_alive() for is_alive in others)

    def try_hedge(self, late: Channel, keys: int) -> bool:
        """Return whether a request may also go to another coordinator, and count it if so."""
        self._update_avoided()
        healthy = [one for one in self._names if one.connected and one not in self._unhealthy]
        now = runtime.monotonic()
        return late in self._names and self._hedging.try_hedge(late, healthy, now, keys)

    def _others(self, channel: Channel) -> list[Channel]:
        """Return the other healthy channels, first those least likely to share a cut with it."""
        self._update_avoided()
        healthy = (one for one in self._names if one.connected and one not in self._unhealthy)
        is_far = channel in self._far
        return sorted(
            (one for one in healthy if one is not channel),
            key=lambda one: (one in self._avoided, (one in self._far) == is_far),
        )

    @property
    def stays(self) -> bool:
        """Whether `try_leave` would be in vain, because no coordinator has done better of late."""
        return self._hedging.stays(runtime.monotonic())

    @property
    def takes_degraded_reads(self) -> bool:
        return self._hedging.takes_degraded_reads(runtime.monotonic())

    def on_lacking_owners(self, channel: Channel, is_retry: bool, is_usual: bool) -> list[Channel]:
        """Note a degraded or unavailable key. Return the channels that are worth asking for it."""
        if not is_usual:  # a larger quorum can fail at a coordinator that is good for other calls
            return self._others(channel)
        self.try_leave(channel)
        others = self._others(channel)
        if is_retry or not others:
            self._hedging.on_none_better(runtime.monotonic())
        return [] if self.takes_degraded_reads else others

    def try_leave(self, channel: Channel) -> bool:
        """Avoid a coordinator that seems cut off from nodes. Return False if none is better."""
        if not self._hedging.try_leave(channel, self._others(channel), runtime.monotonic()):
            return False
        self._avoided |= {channel}
        return True

    def _update_avoided(self) -> None:
        if self._avoided:
            self._unhealthy = {c: alive for c, alive in self._unhealthy.items() if not alive()}
            self._avoided = self._hedging.slow(runtime.monotonic()).union(self._unhealthy)

    # ---- which channel a request takes

    @property
    def routes_by_key(self) -> bool:
        return bool(self._table)

    def for_key(self, key: bytes) -> Channel | None:
        """Return the channel to a coordinator on a machine that stores `key`. Thread-safe.

        Returns None if that channel is not open, or if the client does not route requests by key.
        """
        table = self._table
        return self._open.get(table[partition_of(key, len(table))]) if table else None

    def first_for(self, key: bytes) -> Channel | None:
        """Return a channel to a healthy coordinator, preferably on a machine that stores `key`.

        Returns None if none is found, or if the client is not currently routing requests by key.
        """
        best = self.for_key(key)
        if best is not None and (best in self._avoided or not best.connected):
            best = self.ordered((key,))[0]
        return None if best in self._unhealthy else best

    def first(self) -> Channel | None:
        """Pick a connection to a lightly loaded coordinator, for the client's fast path.

        Returns None if all are unhealthy or slow, which leaves the choice to the slow path.
        """
        self._update_avoided()
        for tier in self._near, self._far:
            if channels := [one for one in tier if one.connected and one not in self._avoided]:
                return self._by_load(channels, self._turn + 1)[0]
        return None

    def rotate(self) -> None:
        self._turn += 1

    def ordered(self, keys: Sequence[bytes] = ()) -> list[Channel]:
        """Return the coordinators' channels in failover order: healthy, slow, unhealthy, lost."""
        self._turn += 1
        self._update_avoided()
        near, far, avoided = self._near, self._far, self._avoided
        if not avoided and all([channel.connected for channel in near + far]):
            ordered = self._by_load(near, self._turn) + far
        else:
            ranked: dict[tuple[bool, ...], list[Channel]] = {}
            for channel in dict.fromkeys([*near, *far, *self._spare_channels()]):
                faults = not channel.connected, channel in self._unhealthy, channel in avoided
                ranked.setdefault((*faults, channel not in near), []).append(channel)
            ranks = [ranked[rank] for rank in sorted(ranked)]
            ordered = [one for rank in ranks for one in self._by_load(rank, self._turn)]
        best = self.for_key(keys[0]) if self._table and keys else None
        if best is None or not best.connected or best in avoided:
            return ordered
        if len(keys) > 1 and self.for_key(keys[-1]) is not best:  # a multi-key call is not split
            return ordered
        return [best, *[one for one in ordered if one is not best]]

    def _spare_channels(self) -> list[Channel]:
        """Return up to two healthy, connected channels to fail over to.

        Channels to the client's default coordinators come before those opened for routing by key.
        """
        healthy = (one for one in self._names if one.connected and one not in self._avoided)
        return list(islice(healthy, 2))  # the usual channels come first in `_names`

    def _by_load(self, channels: list[Channel], turn: int) -> list[Channel]:
        outstanding = self._outstanding
        order = try_order([outstanding[channel] for channel in channels], turn)
        return [channels[index] for index in order]

    def begun(self, channel: Channel, work: int) -> None:
        self._outstanding[channel] = self._outstanding.get(channel, 0) + work

    def ended(self, channel: Channel, work: int) -> None:
        self._outstanding[channel] -= work
        if channel not in self._names:
            self._close_if_idle(channel)

    def is_unhealthy(self, channel: Channel) -> bool:
        return channel in self._unhealthy

    def deprioritize(self, channel: Channel, until: IsAlive) -> None:
        """Make requests try this coordinator last, until the callback `until` returns True."""
        if channel in self._names:
            now = runtime.monotonic()
            if channel not in self._unhealthy:
                self._unhealthy_since[self._names[channel]] = now
            self._unhealthy[channel] = until
            self._avoided |= {channel}
            if self.is_spread and self._unhealthy_since[self._names[channel]] + SILENT_S <= now:
                asyncio.get_running_loop().call_soon(self.update)

    def close(self) -> None:
        self._opens = None
        for channel in tuple(self._outstanding):
            channel.close()

    def _close_if_idle(self, channel: Channel) -> None:
        if not self._outstanding.get(channel):
            self._outstanding.pop(channel, None)
            channel.close()
