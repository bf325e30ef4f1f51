"""Finds out which storage node opened each incoming connection, by asking for its address.

Pings that arrive on the connection then prove that this peer is alive, which saves pinging it back.
Asking is necessary because the handshake does not identify the peer.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from dynamo_ray.core.membership.detector import is_pinger
from dynamo_ray.core.membership.membership import NODE_ROLE
from dynamo_ray.core.messages.kinds import STATUS, STATUS_ADDRESS, STATUSED
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.options import ignore
from dynamo_ray.wire.peers import Peer


class IncomingConnections:
    def __init__(self, me: bytes, peers: Mapping[bytes, Peer]) -> None:
        self._me = me
        self._peers = peers
        self._unknown: dict[str, Connection] = {}  # by address, until the view contains the node
        self._nodes: dict[str, bytes] = {}  # by address

    def on_open(self, connection: Connection) -> None:
        def on_reply(kind: int, fields: list[Any]) -> None:
            address = _node_at(fields) if kind == STATUSED else ""
            if address:
                self._unknown[address] = connection
                self._match(address)

        connection.call(STATUS, (STATUS_ADDRESS,), on_reply, ignore)

    def on_view(self) -> None:
        self._nodes = {}
        for address in tuple(self._unknown):
            self._match(address)

    def _match(self, address: str) -> None:
        if not self._nodes:
            self._nodes = {"{}:{}".format(*one.address): node for node, one in self._peers.items()}
        node = self._nodes.get(address, b"")
        if node in self._peers:
            connection = self._unknown.pop(address)
            if not is_pinger(self._me, node):
                self._peers[node].delegate_pings(connection)


def _node_at(fields: list[Any]) -> str:
    with suppress(ValueError, TypeError, LookupError):
        status = json.loads(fields[0])
        if status["role"] == NODE_ROLE:
            return str(status["address"])
    return ""
