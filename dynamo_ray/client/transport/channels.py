"""A client's channels to the coordinators, and load balancing between them."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Protocol, cast

from dynamo_ray.core.client.coordinators import Coordinators
from dynamo_ray.core.client.key_routing import routing_table
from dynamo_ray.core.client.locality import Choice, Locality, are_spread
from dynamo_ray.core.membership.membership import MemberRecord, View
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.core.membership.ring import Ring, partition_of
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.native import module
from dynamo_ray.process import runtime
from dynamo_ray.wire.calls import Channel as Channel
from dynamo_ray.wire.calls import OnReply as OnReply
from dynamo_ray.wire.peers import Peer

# The time between pings to coordinators on several machines, each of which may have thousands of
# clients. A request that is late sends a ping of its own.
SPREAD_PING_S = 2.0
EXCHANGE_S = 0.5  # a coordinator that has been unhealthy this long is exchanged for another
REACH_S = 1.0  # how long to wait for a connection to one particular coordinator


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


def _item_for(table: list[Channel | None], key: bytes) -> Channel | None:
    return table[partition_of(key, len(table))] if table else None


item_for: Callable[..., Channel | None] = getattr(module(), "item_for", _item_for)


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
        self._ring = ring
        self.coordinators: Coordinators[Channel] = Coordinators(turn)
        self.coordinators.use(first.values())
        self._view: View | None = None
        self._records: dict[str, MemberRecord] = {}
        self._forwarded: dict[str, Channel] = {}  # by address, while no advertised one works
        self._locality = Locality(b"%d" % turn)
        self._table: list[str] = []  # a coordinator for each partition, while routing by key
        self.table: list[Channel | None] = []  # their channels, as far as those are open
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

    @property
    def can_open(self) -> bool:
        return self._opens is not None

    def all_names(self) -> list[str]:
        """Return the names of all coordinators, also of those without an open channel."""
        return list(self._forwarded or self._records or self._open)

    @property
    def forwarded(self) -> list[str]:
        """The addresses that lead to a coordinator, and are used in place of advertised ones."""
        return list(self._forwarded)

    @property
    def is_direct(self) -> bool:
        """Whether a coordinator is connected at the address that it advertises."""
        return any(one.connected for name, one in self._open.items() if name in self._records)

    def forward_through(self, address: str, channel: Channel) -> None:
        """Use `channel` until an advertised address works. It is closed then."""
        replaced, self._forwarded[address] = self._open.pop(address, None), channel
        self.update()
        if replaced is not None:
            self._close_if_idle(replaced)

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
        if self.is_direct:
            self._forwarded = {}
        elif self._forwarded:
            near, far = [*self._forwarded], [*near, *far]
        open_before, before, self._open = self._open, dict(self._open), {}
        for name in dict.fromkeys([*near, *far, *extra]):
            channel = before.pop(name, None) or self._forwarded.get(name)
            self._open[name] = channel or self._opens(self._records[name])
        self._names = {channel: name for name, channel in self._open.items()}
        self.coordinators.use(*([self._open[name] for name in some] for some in (near, far, extra)))
        names_before = self._table
        self._update_table()
        if self._table is not names_before or self._open != open_before:
            self.table = list(map(self._open.get, self._table))
        # These steps come last, because a closed connection makes its requests choose again.
        for channel, name in self._names.items():
            if (record := self._records.get(name)) is not None:
                channel.set_address((record.host, record.port))
            if self.is_spread and isinstance(channel, Peer):
                channel.ping_every(SPREAD_PING_S)
        for channel in before.values():
            self._close_if_idle(channel)

    @property
    def has_one_to_exchange(self) -> bool:
        avoided = self.coordinators.avoided
        return self.is_spread and any(self.is_unhealthy(one, EXCHANGE_S) for one in avoided)

    def _choose(self) -> Choice:
        now, locality = runtime.monotonic(), self._locality
        for name, channel in self._open.items():
            if self.is_unhealthy(channel, EXCHANGE_S) or getattr(channel, "problem", None):
                locality.on_unreachable(name, now)
        choice = locality.choose(now)
        connected = [name for name, one in self._open.items() if one.connected]
        if set(choice.near).isdisjoint(connected):  # keep a working channel until a new one is up
            working = [name for name in connected if name in self._records]
            choice.far.extend(name for name in working[:1] if name not in choice.far)
        return choice

    def _update_table(self) -> None:
        zone = self._locality.zone
        may_route = self.is_spread and not self._forwarded
        if not (self._ring and may_route and self._locality.is_busy(runtime.monotonic())):
            self._table, self._table_zone = [], None
        elif zone != self._table_zone:
            ring, own = self._ring(), [one for one in self._records.values() if one.zone == zone]
            self._table, self._table_zone = routing_table(ring, own) if ring else [], zone

    def on_connected(self, name: str, own_host: str) -> None:
        self._locality.on_connected(name, own_host)
        if self.is_spread or self._forwarded:
            self.update()

    def on_heard(self, name: str, at: float) -> None:
        channel = self._open.get(name)
        if isinstance(channel, Peer) and (took_s := channel.round_trip_s) is not None:
            self.coordinators.on_heard(channel, self.now() - (runtime.monotonic() - at))
            self.coordinators.lateness.on_round_trip(channel, took_s)
            is_located = self.is_spread and name in self._records
            if is_located and self._locality.on_round_trip(name, took_s):
                self.update()

    def on_operations(self, count: int) -> None:
        """Count operations, to decide whether the client is busy enough to route them by key."""
        if self.is_spread and self._locality.on_operations(count, runtime.monotonic()):
            self.update()

    async def reach(self, name: str) -> Channel | None:
        """Return a channel to the coordinator `name`, opened temporarily if necessary, or None."""
        if self.is_spread and name not in self._forwarded:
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
            return not channel.connected, self.is_unhealthy(channel)
        return self._locality.is_avoided(name) or bool(getattr(channel, "problem", None)), False

    # ---- which channel a request takes

    @property
    def routes_by_key(self) -> bool:
        return bool(self.table)

    def for_key(self, key: bytes) -> Channel | None:
        """Return the channel to a coordinator on a machine that stores `key`. Thread-safe.

        Returns None if that channel is not open, or if the client does not route requests by key.
        """
        return item_for(self.table, key)

    def first_for(self, key: bytes) -> Channel | None:
        """Return a channel to a healthy coordinator, preferably on a machine that stores `key`.

        Returns None if none is found, or if the client is not currently routing requests by key.
        """
        best = self.for_key(key)
        if best is None or (best.connected and best not in self.coordinators.avoided):
            return best
        best = next(iter(self.ordered((key,))), None)
        return None if best is None or self.is_unhealthy(best) else best

    def ordered(self, keys: Sequence[bytes] = ()) -> list[Channel]:
        """Return the channels in failover order, if possible one near `keys` first."""
        ordered = self.coordinators.ordered(self.now())
        best = self.for_key(keys[0]) if self.table and keys else None
        if best is None or not best.connected or best in self.coordinators.avoided:
            return ordered
        if len(keys) > 1 and self.for_key(keys[-1]) is not best:  # a multi-key call is not split
            return ordered
        return [best, *[one for one in ordered if one is not best]]

    def begun(self, channel: Channel, work: int) -> None:
        load = self.coordinators.load
        load[channel] = load.get(channel, 0) + work

    def ended(self, channel: Channel, work: int) -> None:
        self.coordinators.load[channel] -= work
        if channel not in self._names:
            self._close_if_idle(channel)

    def is_unhealthy(self, channel: Channel, for_s: float = 0.0) -> bool:
        return self.coordinators.is_unhealthy(channel, self.now(), for_s)

    @staticmethod
    def now() -> float:
        """Return the time on the clock that `coordinators` uses."""
        return asyncio.get_running_loop().time()

    def close(self) -> None:
        self._opens = None
        self.coordinators.use(())  # so that calls give up at once
        for channel in tuple(self.coordinators.load):
            channel.close()

    def _close_if_idle(self, channel: Channel) -> None:
        if not self.coordinators.load.get(channel):
            self.coordinators.load.pop(channel, None)
            channel.close()
