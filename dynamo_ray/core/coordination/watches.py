"""Watches linearizable keys for changes on behalf of clients, by subscribing at the owners.

A client's watch stays valid while a majority of the key's owners keep their subscriptions. Every
committed change also reaches a majority, so at least one subscribed owner reports the change. One
owner that is down, or has an older or newer value, therefore does not end the watch.

All subscriptions at an owner count as ended if the owner is suspected or a poll of it fails. Ring
changes need no handling here: a node ends a partition's subscriptions when it stops owning it.
"""

from collections.abc import Iterable
from typing import NamedTuple

from dynamo_ray.core.membership.ring import Ring, partition_of
from dynamo_ray.core.messages.effects import Reply, ReplyTo
from dynamo_ray.core.messages.long_polls import Subscribers, Subscription
from dynamo_ray.core.messages.unions import PeerResult
from dynamo_ray.core.messages.watches import ClientPoll, Notices, Poll, Watch


class PollNode(NamedTuple):
    """Effect: poll a node for changes of watched keys, and pass the outcome to `on_polled`."""

    node: bytes
    poll: Poll


WatchEffect = Reply | PollNode


class CoordinatorWatches:
    def __init__(self, subscriber: bytes, ring: Ring) -> None:
        self.ring = ring
        self._subscriber = subscriber
        self._quorum = ring.copies // 2 + 1
        self._clients = Subscribers(self._begin, self._end)
        self._nodes: dict[bytes, Subscription[Poll]] = {}
        self._owners: dict[Watch, list[bytes]] = {}  # those that still have the watch
        self._suspected: frozenset[bytes] = frozenset()

    @property
    def count(self) -> int:
        return self._clients.count

    def on_ring(self, ring: Ring) -> None:
        """Use `ring` for the watches that begin from now on."""
        self.ring = ring

    def on_poll(
        self, to: ReplyTo, poll: ClientPoll, now: float, may_hold: bool
    ) -> list[WatchEffect]:
        self._clients.on_poll(to, poll, now, may_hold)
        return self._effects(now)

    def on_polled(
        self, node: bytes, poll: Poll, outcome: PeerResult, now: float
    ) -> list[WatchEffect]:
        subscription = self._nodes[node]
        if not subscription.is_open(poll.number):
            return []
        if not isinstance(outcome, Notices) or outcome.is_lost:
            self._on_ended(node, subscription.reset())
        else:
            self._on_ended(node, subscription.on_notices(poll.number, outcome))
        return self._effects(now)

    def on_suspected(self, suspected: frozenset[bytes], now: float) -> list[WatchEffect]:
        self._suspected = suspected
        for node in sorted(suspected.intersection(self._nodes)):
            self._on_ended(node, self._nodes[node].reset())
        return self._effects(now)

    @property
    def is_idle(self) -> bool:
        return self._clients.is_idle and not any(one.wants_poll for one in self._nodes.values())

    def on_tick(self, now: float) -> list[WatchEffect]:
        self._clients.on_tick(now)
        return self._effects(now)

    def on_stop(self, now: float) -> list[WatchEffect]:
        """Drop all subscriptions at shutdown, so that clients move to other coordinators."""
        self._clients.drop_all()
        return [*self._clients.take_replies(now)]

    def _begin(self, watch: Watch) -> None:
        assert watch not in self._owners
        owners = self.ring.owners(partition_of(watch[0], self.ring.partitions))
        self._owners[watch] = healthy = [one for one in owners if one not in self._suspected]
        for node in healthy:
            if node not in self._nodes:
                self._nodes[node] = Subscription(self._subscriber, Poll)
            self._nodes[node].add(watch)
        self._check(watch)

    def _end(self, watch: Watch) -> None:
        for node in self._owners.pop(watch):
            self._nodes[node].remove(watch)

    def _on_ended(self, node: bytes, watches: Iterable[Watch]) -> None:
        for watch in watches:
            self._owners[watch].remove(node)
            self._check(watch)

    def _check(self, watch: Watch) -> None:
        if len(self._owners[watch]) < self._quorum:
            self._clients.notify(watch)

    def _effects(self, now: float) -> list[WatchEffect]:
        out: list[WatchEffect] = [*self._clients.take_replies(now)]
        for node, subscription in self._nodes.items():
            while subscription.wants_poll:
                out.append(PollNode(node, subscription.next_poll()))
        return out
