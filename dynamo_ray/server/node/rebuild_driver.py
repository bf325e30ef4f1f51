"""Refills a node's possibly incomplete partitions from other replicas (core/repair/rebuild.py)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.messages import Merged
from dynamo_ray.core.messages.repair import Copied
from dynamo_ray.core.repair.rebuild import (
    MergeLocally,
    Rebuild,
    RebuildEffect,
    RecordComplete,
    RequestCopy,
)
from dynamo_ray.server.member import Member
from dynamo_ray.server.member_requests import decoding
from dynamo_ray.server.node.log_driver import LogDriver
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.keys import PEER


class RebuildDriver:
    role = PEER

    def __init__(self, member: Member, log: LogDriver, submit: Callable[[Any, Any], None]) -> None:
        self._member, self._log, self._submit = member, log, submit
        self._machine = Rebuild(member.me, member.ring, member.settings.w)
        self._timeout_s = member.settings.times.peer_s

    def on_tick(self, unreachable: frozenset[bytes], now: float) -> None:
        node, replica = self._log.node, self._log.node.replica
        if replica.in_doubt:
            self._perform(
                self._machine.on_tick(
                    node.to_rebuild, replica.owned, unreachable, now, node.was_quiet
                )
            )

    def on_ring(self, ring: Ring) -> None:
        self._machine.on_ring(ring)

    def reply(self, call: int, kind: int, fields: Sequence[Any]) -> None:
        """Handle the local node's reply to a request to store keys fetched from another replica.

        `call` is the number of the partition being rebuilt.
        """
        # The driver poses as a Connection when it submits a page, so the reply arrives here.
        self._perform(self._machine.on_merged(call, kind == Merged.KIND))

    def _perform(self, out: list[RebuildEffect]) -> None:
        # `out` can grow during the loop, because a request to an unconnected node fails at once.
        for effect in out:
            if isinstance(effect, RequestCopy):
                peer = self._member.peers.get(effect.node)
                if peer is None or peer.connection is None:
                    out += self._machine.on_failure(effect.node, effect.message)
                else:
                    self._request(effect, peer.connection)
            elif isinstance(effect, MergeLocally):
                self._submit((self, effect.partition), effect.message)
            else:
                self._member.spawn(self._record_complete(effect))

    def _request(self, effect: RequestCopy, connection: Connection) -> None:
        node, request = effect.node, effect.message

        def on_end(page: Any) -> None:
            if isinstance(page, Copied):
                self._perform(self._machine.on_page(node, request, page))
            else:
                self._perform(self._machine.on_failure(node, request))

        fields = (*to_fields(request), effect.epoch)
        connection.call(request.KIND, fields, decoding(on_end), on_end, self._timeout_s)

    async def _record_complete(self, effect: RecordComplete) -> None:
        try:
            await self._log.clear_doubt(effect.partitions)
        finally:
            self._machine.on_recorded()
