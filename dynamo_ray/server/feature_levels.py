"""Tracks the feature levels of other members, to decide when a server may use new features.

Nodes of old releases do not publish their level in the view, so the server infers it from their
status, which it requests. The decisions are made in core/membership/levels.py.
"""

from __future__ import annotations

import json
import sys
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from dynamo_ray.core.exact.cutoffs import Compactor
from dynamo_ray.core.membership.levels import Level, Levels, published_level
from dynamo_ray.core.membership.membership import MemberRecord
from dynamo_ray.core.messages.kinds import STATUS, STATUSED
from dynamo_ray.core.replica.replica import DELTA_THRESHOLD
from dynamo_ray.server.member import Member
from dynamo_ray.wire.errors import Failure

if TYPE_CHECKING:
    from dynamo_ray.server.node.server import NodeServer

STATUS_TIMEOUT_S = 2.0


class FeatureNegotiation:
    def __init__(self, server: Member) -> None:
        self._server = server
        self._levels = Levels()
        self._requested: set[bytes] = set()

    def is_missing(self, level: Level) -> bool:
        """True if at least one node is known not to support this level."""
        return bool(self._levels.members_below(level, self._server.view))

    def all_support(self, level: Level) -> bool:
        """True if every member, including coordinators, announces support of this level."""
        records = self._server.view.records.values()
        return all(published_level(record) >= level for record in records if record.host)

    def nodes_support(self, level: Level) -> bool:
        """True if every node of the ring is known to support this level."""
        nodes = [member.node for member in self._server.ring.members]
        return self._levels.all_support(level, self._server.view, nodes)

    def on_tick(self) -> None:
        for record in self._levels.without_level(self._server.view):
            peer = self._server.peers.get(record.member)
            if peer is not None and peer.connected and record.member not in self._requested:
                self._requested.add(record.member)
                on_reply = partial(self._on_status, record)
                peer.call(
                    STATUS,
                    (),
                    on_reply,
                    partial(self._on_failure, record),
                    timeout_s=STATUS_TIMEOUT_S,
                )

    def _on_status(self, record: MemberRecord, kind: int, fields: list[Any]) -> None:
        self._requested.discard(record.member)
        if kind == STATUSED:
            with suppress(ValueError, TypeError, IndexError):
                self._levels.on_status(record, json.loads(fields[0]))

    def _on_failure(self, record: MemberRecord, failure: Failure) -> None:
        self._requested.discard(record.member)


class NodeFeatureNegotiation(FeatureNegotiation):
    """Keeps new features off on a storage node while an upgrade can still be rolled back.

    During that time the node writes only formats that the old release can read, and does not vote
    on exact keys.
    """

    # The old release does not know of votes, and would lose them when it moves a slot.

    def __init__(self, server: NodeServer) -> None:
        super().__init__(server)
        self._node = server
        self._is_gated = server.storage.is_held_back
        self._is_saving = False
        if self._is_gated:
            server.node.replica.delta_threshold = sys.maxsize  # so that no delta is logged

    def on_tick(self) -> None:
        """Enable the new features once all nodes run a release that supports them."""
        if not self._is_gated:
            self._enable_compactions()
            return
        super().on_tick()
        if self.nodes_support(Level.EXACT):
            self._is_gated = False
            self._node.spawn(self._begin())

    async def _begin(self) -> None:
        is_saved = await self._node.run_on_writer(self._node.storage.begin_level, Level.EXACT)
        if is_saved:
            self._node.node.replica.delta_threshold = DELTA_THRESHOLD
            self._node.start_voting()
        self._is_gated = not is_saved

    def _enable_compactions(self) -> None:
        # The level is recorded only on first need, because it rules out a downgrade.
        exact = self._node.node.exact
        if exact is None or not exact.compactor.is_wanted or self._is_saving:
            return
        if self.nodes_support(Level.CUTOFFS) and self.all_support(Level.CUTOFFS):
            self._is_saving = True
            self._node.spawn(self._save_level(exact.compactor))

    async def _save_level(self, compactor: Compactor) -> None:
        save = self._node.storage.begin_level
        compactor.is_enabled = await self._node.run_on_writer(save, Level.CUTOFFS)
        self._is_saving = False
