"""Runs a coordinator in the client's process, and recreates it if no storage node is reachable.

A restart of the cluster can change all nodes' addresses at once, so no node is left to report the
new ones. Therefore, when no node is reachable, the cluster is looked up again by name and a new
coordinator is started. It takes over only if it reaches a node and the old one still does not. The
old coordinator then gets time to finish its requests.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from dynamo_ray.server.coordinator import CoordinatorServer
from dynamo_ray.server.embedded import EmbeddedChannel

POLL_S = 1.0
DRAIN_S = 5.0
_log = logging.getLogger("dynamo_ray.client")

ChannelFactory = Callable[[], Awaitable[EmbeddedChannel | None]]


class EmbeddedCoordinator(EmbeddedChannel):
    def __init__(self, first: EmbeddedChannel, anew: ChannelFactory) -> None:
        self._last = 0
        self._use(first)
        self._reopen = anew  # starts a new coordinator; returns None if the cluster is not found
        self._draining: CoordinatorServer | None = None
        self._closed = self._looking = False
        self._watching = asyncio.get_running_loop().create_task(self._watch())

    def close(self) -> None:
        """Close the embedded coordinator's connections, and stop checking that nodes answer."""
        self._closed = True
        super().close()
        self._close_draining()
        if not self._looking:
            self._watching.cancel()

    def _use(self, channel: EmbeddedChannel) -> None:
        self.connection, self._server = channel.connection, channel._server

    async def _watch(self) -> None:
        while not self._closed:
            await asyncio.sleep(POLL_S)
            if not _reaches_a_node(self._server):
                await self._move()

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
            if not self._closed and new.charter.cluster_id == old.charter.cluster_id:
                old.learn(new.view)
            found.close()
            return
        self._draining = old
        self.connection.connected = False
        self._use(found)
        await asyncio.sleep(DRAIN_S)
        self._close_draining()

    def _close_draining(self) -> None:
        if self._draining is not None:
            asyncio.get_running_loop().create_task(self._draining.close())
            self._draining = None


def _reaches_a_node(server: CoordinatorServer) -> bool:
    return any(peer.connected for peer in server.peers.values())
