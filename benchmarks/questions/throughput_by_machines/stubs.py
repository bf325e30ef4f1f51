"""Stubs of all members of a cluster but one, so that 1,000 nodes fit into one process.

Towards the real member, a stub does what an idle member does: it connects, pings, compares views,
and asks who has connected. Stubs share one view, answer no other request, and cost no time.
"""

import json
from random import Random
from typing import Any

from benchmarks.questions.throughput_by_machines.shape import SECRET
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.detector import beat_s
from dynamo_ray.core.membership.membership import MemberRecord, View, merge_views
from dynamo_ray.core.messages.kinds import DIGESTS, NEWS, STATUS, STATUSED
from dynamo_ray.process import runtime
from dynamo_ray.server.gossip_driver import GossipDriver
from dynamo_ray.server.member_server import RETRY_S
from dynamo_ray.server.node.incoming_connections import IncomingConnections
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.handshake import Identity
from dynamo_ray.wire.keys import peer_credentials
from dynamo_ray.wire.listener import ListenerConfig, serve
from dynamo_ray.wire.options import Options, ignore
from dynamo_ray.wire.peers import Hooks, Peer


class SharedView:
    def __init__(self, view: View) -> None:
        self.view = view
        self.gossip = GossipDriver(view, {}, list, Random(0), self.learn, ignore)

    def learn(self, view: View) -> None:
        self.view = merge_views(self.view, view)
        self.gossip.on_view(self.view)


class Stub:
    def __init__(self, config: ClusterConfig, record: MemberRecord, shared: SharedView) -> None:
        self.record = record
        self.peers: dict[bytes, Peer] = {}
        self.lost_connections = 0
        self._config, self._gossip = config, shared.gossip
        self._incoming = IncomingConnections(record.member, self.peers)
        heartbeat_s = config.settings.times.heartbeat_s
        self._options = Options(interval_s=heartbeat_s, missed_pings=20, backoff_max_s=RETRY_S)

    async def listen(self) -> None:
        record = self.record
        identity = Identity(self._config.cluster_id, record.member, record.incarnation)
        door = ListenerConfig(identity, [SECRET], self._incoming.on_open)
        await serve(record.host, record.port, self._on_call, config=door, options=self._options)

    async def follow(self, node: MemberRecord) -> None:
        """Keep a connection to `node`, and try again while it is down."""
        config = self._config
        self.peers[node.member] = peer = Peer(
            (node.host, node.port),
            peer_credentials(SECRET, config.cluster_id),
            rng=runtime.rng(),
            hooks=Hooks(on_up=self._on_up, on_down=self._on_down, handler=self._on_call),
            options=self._options,
        )
        peer.ping_every(beat_s(config.settings.times, len(config.members) - 1))
        peer.start()

    def _on_up(self, connection: Connection) -> None:
        connection.call(DIGESTS, (self._gossip.digests,), ignore, ignore)

    def _on_down(self, reason: str) -> None:
        self.lost_connections += 1

    def _on_call(self, connection: Connection, call: int, kind: int, fields: list[Any]) -> None:
        if kind == STATUS:
            status = {"role": self.record.role, "address": f"{self.record.host}:{self.record.port}"}
            connection.reply(call, STATUSED, (json.dumps(status),))
        elif kind in (DIGESTS, NEWS):
            self._gossip.handle(connection, call, kind, fields)
