"""Tracks the feature levels of other members, to decide when a server may use new features.

A feature level says which features a release supports. Old releases do not gossip their level, so
it is inferred from a status request. The decisions are made in core/membership/levels.py.
"""

import json
from contextlib import suppress
from functools import partial
from typing import Any

from dynamo_ray.core.membership.levels import Level, Levels, published_level
from dynamo_ray.core.membership.membership import MemberRecord
from dynamo_ray.core.messages.kinds import STATUS, STATUSED
from dynamo_ray.server.member_server import MemberServer
from dynamo_ray.wire.errors import Failure

STATUS_TIMEOUT_S = 2.0


class FeatureNegotiation:
    def __init__(self, server: MemberServer) -> None:
        self._server = server
        self._levels = Levels()
        self._requested: set[bytes] = set()

    def is_missing(self, level: Level) -> bool:
        """True if some node is known to run a release that is too old for this feature level."""
        return bool(self._levels.members_below(level, self._server.view))

    def all_support(self, level: Level) -> bool:
        """True if all nodes and coordinators announce that they support this feature level."""
        records = self._server.view.records.values()
        return all(published_level(record) >= level for record in records if record.host)

    def announced_by_nodes(self, level: Level) -> bool:
        """True if all storage nodes that have ever started announce this feature level."""
        return all(published_level(one) >= level for one in self._server.view.nodes().values())

    def nodes_support(self, level: Level) -> bool:
        """True if every storage node in the ring is known to support this feature level."""
        nodes = [member.node for member in self._server.ring.members]
        return self._levels.all_support(level, self._server.view, nodes)

    @property
    def is_idle(self) -> bool:
        return not self._levels.without_level(self._server.view)

    def on_tick(self) -> None:
        for record in self._levels.without_level(self._server.view):
            peer = self._server.peers.get(record.member)
            if peer is not None and peer.connected and record.member not in self._requested:
                self._requested.add(record.member)
                on_reply = partial(self._on_status, record)
                on_failure = partial(self._on_failure, record)
                peer.call(STATUS, (), on_reply, on_failure, timeout_s=STATUS_TIMEOUT_S)

    def _on_status(self, record: MemberRecord, kind: int, fields: list[Any]) -> None:
        self._requested.discard(record.member)
        if kind == STATUSED:
            with suppress(ValueError, TypeError, IndexError):
                self._levels.on_status(record, json.loads(fields[0]))

    def _on_failure(self, record: MemberRecord, failure: Failure) -> None:
        self._requested.discard(record.member)
