"""Runs a coordinator in the client's process, and recreates it when it is out of date.

A cluster restart can change all nodes' addresses at once, so gossip cannot deliver the new ones.
When no node is reachable, the client therefore looks up the cluster by name and starts a second
coordinator. The new coordinator takes over if it reaches a node and the old one still cannot.
The old one then gets time to finish its requests.

The coordinator is also recreated once all connected nodes report new cluster settings. It
follows a change of the secret in place.
"""

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from dynamo_ray.core.client.token_refusal import TokenRefusal
from dynamo_ray.core.membership.cluster_config import ClusterConfig, config_from
from dynamo_ray.core.membership.protocols import agree_on_other_config
from dynamo_ray.core.messages.kinds import VIEW
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator.embedded import EmbeddedChannel, embedded_channel
from dynamo_ray.server.coordinator.server import CoordinatorServer
from dynamo_ray.wire.errors import RefusedError
from dynamo_ray.wire.keys import rotation_ids
from dynamo_ray.wire.lasting_task import LastingTask
from dynamo_ray.wire.options import ignore
from dynamo_ray.wire.peers import Peer

POLL_S = 1.0
DRAIN_S = 5.0
SECRETS_S = 4.0  # how often a node is asked whether the secret is changing
_log = logging.getLogger("dynamo_ray.client")

ChannelFactory = Callable[[], Awaitable[EmbeddedChannel | None]]
FindSecrets = Callable[[], Awaitable[list[bytes]]]


class EmbeddedCoordinator(EmbeddedChannel):
    def __init__(
        self, first: EmbeddedChannel, anew: ChannelFactory, find_secrets: FindSecrets | None = None
    ) -> None:
        self._find_secrets, self._secrets_at = find_secrets, 0.0
        self._digest, self._token_ids = b"", rotation_ids(first._server.secrets)
        self._last = 0
        self._refusal = TokenRefusal()
        self._use(first)
        self._reopen = anew  # starts a new coordinator; returns None if the cluster is not found
        self._draining: CoordinatorServer | None = None
        self._closed = self._looking = False
        self._on_view: Callable[[list[Any]], None] = ignore
        self._new_config: ClusterConfig | None = None
        self._watching = LastingTask(lambda: asyncio.create_task(self._watch()))

    @property
    def has_given_up(self) -> bool:
        return self._refusal.is_final(["secret"])

    def close(self) -> None:
        """Close the embedded coordinator's connections, and stop checking that nodes answer."""
        self._closed = True
        super().close()
        self._close_draining()
        if not self._looking:
            self._watching.cancel()

    def follow_settings(self, on_view: Callable[[list[Any]], None]) -> None:
        """Register a callback that gets the membership view and config after a settings change."""
        self._on_view = on_view

    def node_channels(self) -> list[Peer]:
        """Return the connections to the nodes that are not suspected."""
        suspected = self._server.detector.suspected
        return [peer for node, peer in self._server.peers.items() if node not in suspected]

    def _use(self, channel: EmbeddedChannel) -> None:
        self.connection, self._server = channel.connection, channel._server

    async def _watch(self) -> None:
        self._close_draining()  # if this task was cancelled during a switch
        while not self._closed:
            await runtime.sleep(POLL_S)
            config, self._new_config = self._new_config, None
            is_cut_off, now_s = not _reaches_a_node(self._server), runtime.monotonic()
            refusals = (isinstance(one.problem, RefusedError) for one in self.node_peers())
            self._refusal.on_check(is_cut_off and any(refusals), now_s)
            if is_cut_off:
                await self._move()
                self._refusal.on_looked_up("secret", now_s)
            elif config is not None and config != self._server.config:
                await self._adopt(config)
            else:
                self._ask_for_new_config()
                await self._follow_secrets()

    async def _follow_secrets(self) -> None:
        server, wanted = self._server, self._token_ids
        if runtime.monotonic() >= self._secrets_at:
            self._secrets_at = runtime.monotonic() + SECRETS_S
            peer = runtime.rng().choice([one for one in server.peers.values() if one.connected])
            peer.call(VIEW, (self._digest, True), self._on_token_ids, ignore, SECRETS_S)
        own = rotation_ids(server.secrets)
        if wanted == own:
            return
        if wanted and {*wanted} <= {*own}:
            server.set_secrets([server.secrets[own.index(one)] for one in wanted])
        elif self._find_secrets is not None:
            try:
                if secrets := await self._find_secrets():
                    server.set_secrets(secrets)
            except Exception as error:
                _log.debug("the cluster's new secret could not be looked up: %s", error)

    def _on_token_ids(self, kind: int, fields: list[Any]) -> None:
        if len(fields) > 2:  # the reply is empty if nothing has changed
            self._digest, self._token_ids = fields[2], fields[3] if len(fields) > 3 else []

    def _ask_for_new_config(self) -> None:
        server = self._server
        nodes = server.connected_nodes()
        if agree_on_other_config(nodes, server.config.revision):
            peer = server.peers[nodes[0].member]
            peer.call(VIEW, (), self._on_config, ignore, timeout_s=server.settings.times.peer_s)

    def _on_config(self, kind: int, fields: list[Any]) -> None:
        with suppress(ValueError, TypeError, IndexError):  # a newer release's unknown settings
            self._new_config = config_from(json.loads(fields[1]))

    async def _adopt(self, config: ClusterConfig) -> None:
        old, self._looking = self._server, True
        try:
            found = await embedded_channel(config, old.secrets, old.view)
        finally:
            self._looking = False
        if self._closed or not _reaches_a_node(found._server):
            found.close()
        else:
            await self._switch(found)

    async def _move(self) -> None:
        self._looking = True
        try:
            found = await self._reopen()
        except Exception as error:
            _log.debug("the cluster could not be looked up: %s", error)
            return
        finally:
            self._looking = False
        if found is None:
            return
        old, new = self._server, found._server
        # A lookup during an outage can return old addresses or none, and the next one may be late.
        if self._closed or _reaches_a_node(old) or not _reaches_a_node(new):
            if not self._closed and new.config.cluster_id == old.config.cluster_id:
                old.learn(new.view)
            found.close()
            return
        await self._switch(found)

    async def _switch(self, found: EmbeddedChannel) -> None:
        self._draining = old = self._server
        self.connection.connected = False
        self._use(found)
        if self._server.config != old.config:
            self.call(VIEW, (), lambda _, fields: self._on_view(fields), ignore)
        await runtime.sleep(DRAIN_S)
        while old.in_flight and self._server.config != old.config:
            await runtime.sleep(POLL_S)  # every request ends by its deadline
        self._close_draining()

    def _close_draining(self) -> None:
        if self._draining is not None:
            asyncio.get_running_loop().create_task(self._draining.close())
            self._draining = None


def _reaches_a_node(server: CoordinatorServer) -> bool:
    return any(peer.connected for peer in server.peers.values())
