"""Runs the gossip protocol of core/membership/gossip.py over the network."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import Any

from dynamo_ray.core.membership.gossip import FAN_OUT, BucketEntries, Digests, Gossip, unknown_rows
from dynamo_ray.core.membership.membership import View, merge_views, view_from
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.kinds import DIGESTS, HEARD, KNOWN, NEWS
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.wire.calls import OnReply
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.errors import Failure
from dynamo_ray.wire.keys import PEER
from dynamo_ray.wire.peers import Peer

EVERY_S = 1.0
TIMEOUT_S = 5.0
BATCH_S = 0.03  # new owners are applied at most this often: each new ring takes milliseconds
MAX_DIRECT_PUSHES = 256  # limits the stall of a node that announces new owners
MAX_FIRST_EXCHANGES = 8  # in flight, with nodes that have just been connected
UNREADABLE = Refused(
    Code.BAD_REQUEST, "the gossip message does not contain a valid membership view"
)
MEMBERS_ONLY = Refused(
    Code.FORBIDDEN, "only cluster members may exchange membership views, not clients"
)

_log = logging.getLogger("dynamo_ray.server")


class GossipDriver:
    """Exchanges this server's membership view with other cluster members by gossip."""

    def __init__(
        self,
        view: View,
        peers: dict[bytes, Peer],
        incoming: Callable[[], Sequence[Connection]],
        rng: Random,
        learn: Callable[[View], None],
        on_gossip_done: Callable[[bytes, View | None], None],
    ) -> None:
        self._machine = Gossip(view)
        self._view = view
        self._peers = peers
        self._incoming = incoming
        self._rng = rng
        self._learn = learn
        self._on_gossip_done = on_gossip_done
        self._next_s = 0.0
        self._queued: dict[bytes, None] = {}  # connected nodes that await their first exchange
        self._exchanging: set[bytes] = set()
        self._batch = View()  # pushed entries that have not been applied yet
        self._batch_timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    def close(self) -> None:
        self._is_closed = True

    @property
    def digests(self) -> bytes:
        return self._machine.digests.digests

    def on_connected(self, node: bytes) -> None:
        """Queue a gossip exchange with a newly connected node. Only a few run at a time."""
        # If a starting member asked all nodes at once, each would send it the same missing entries.
        self._queued[node] = None
        self._exchange_queued()

    def try_again(self, nodes: Iterable[bytes]) -> None:
        """Queue an exchange with each of `nodes` that is connected and has none in flight."""
        for node in sorted(set(nodes) - self._exchanging):
            self.on_connected(node)

    def _exchange_queued(self) -> None:
        while self._queued and len(self._exchanging) < MAX_FIRST_EXCHANGES:
            node = next(iter(self._queued))
            del self._queued[node]
            if node in self._peers and self._peers[node].connected:
                self._exchanging.add(node)
                self.exchange(node)

    def _on_exchanged(self, node: bytes, view: View | None) -> None:
        self._exchanging.discard(node)
        self._on_gossip_done(node, view)
        self._exchange_queued()

    def on_view(self, view: View) -> None:
        self._view = view
        self._machine.on_view(view)

    def on_tick(self, now_s: float) -> None:
        if now_s >= self._next_s:
            self._next_s = now_s + EVERY_S
            for node in self._random_peers(1):
                self.exchange(node)

    def spread(self, widely: bool = False) -> None:
        """Gossip new membership entries to a few random members, or to many if `widely`."""
        news = self._machine.take_news()
        if news is not None:
            rows, incoming = news.view.to_rows(), self._incoming()
            for node in self._random_peers(FAN_OUT):
                self._peers[node].send(NEWS, (rows,))
            # Every member connects to every node, so a node's incoming connections reach them all.
            count = min(MAX_DIRECT_PUSHES if widely else FAN_OUT, len(incoming))
            for one in self._rng.sample(incoming, count):
                one.send(NEWS, (rows,))

    def _on_push(self, view: View) -> None:
        self._batch = merge_views(self._batch, view)
        if self._batch_timer is None:
            self._on_batch_due()
        elif view.records or view.removals:  # changes of members are rare and urgent
            self._apply_batch()

    def _on_batch_due(self) -> None:
        before, self._batch_timer = self._view, None
        self._apply_batch()
        if self._view is not before:
            self._batch_timer = asyncio.get_running_loop().call_later(BATCH_S, self._on_batch_due)

    def _apply_batch(self) -> None:
        batch, self._batch = self._batch, View()
        if batch != self._batch and not self._is_closed:
            self._learn(batch)

    def exchange(self, node: bytes) -> None:
        self._apply_batch()
        shown = self._view

        def on_failure(*_: Failure) -> None:
            self._on_exchanged(node, None)

        def call(kind: int, body: Any, on_reply: OnReply) -> None:
            if (peer := self._peers.get(node)) is None:
                on_failure()
            else:
                peer.call(kind, (body,), on_reply, on_failure, timeout_s=TIMEOUT_S)

        def on_entries(kind: int, fields: list[Any]) -> None:
            known = _parse_entries(fields) if kind == KNOWN else None
            if known is None:
                return on_failure()
            if known.buckets:
                self._learn(known.view)
            missing = self._machine.on_entries(known)
            if missing is None:
                self._on_exchanged(node, shown)
            else:
                call(NEWS, missing.view.to_rows(), on_heard)

        def on_heard(kind: int, fields: list[Any]) -> None:
            self._on_exchanged(node, shown if kind == HEARD else None)

        call(DIGESTS, self.digests, on_entries)

    def handle(self, connection: Any, call: int, kind: int, fields: list[Any]) -> None:
        if connection.role != PEER:
            connection.reply(call, Refused.KIND, to_fields(MEMBERS_ONLY))
        elif kind == NEWS:
            view = _view(fields[0], self._view, self._batch) if len(fields) == 1 else None
            if view is None:
                connection.reply(call, Refused.KIND, to_fields(UNREADABLE))
            elif call:  # the caller takes the reply as proof that the entries are in force
                self._apply_batch()
                self._learn(view)
                connection.reply(call, HEARD, ())
            else:
                self._on_push(view)
        else:
            self._apply_batch()
            shown = fields[0] if len(fields) == 1 and type(fields[0]) is bytes else b""
            known = self._machine.on_digests(Digests(shown))
            connection.reply(call, KNOWN, (known.buckets, known.view.to_rows()))

    def _random_peers(self, count: int) -> list[bytes]:
        up = [node for node, peer in self._peers.items() if peer.connected]
        return self._rng.sample(up, min(count, len(up)))


def _parse_entries(fields: list[Any]) -> BucketEntries | None:
    if len(fields) != 2 or type(fields[0]) is not bytes:
        return None
    view = _view(fields[1])
    return None if view is None else BucketEntries(fields[0], view)


def _view(rows: Any, *known: View) -> View | None:
    """Parse `rows`, a membership view received by gossip. Return None if it is malformed.

    To save work, ownership and transfer entries that are already in a `known` view are left out.
    """
    try:
        for view in known:
            rows = unknown_rows(view, rows)
        return view_from(rows)
    except (ValueError, TypeError) as error:
        _log.warning("ignoring a malformed membership view from another member: %s", error)
        return None
