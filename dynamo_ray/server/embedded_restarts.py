"""Runs a coordinator in the client's process, and recreates it if no storage node is reachable.

A restart of the cluster can change all nodes' addresses at once, so no node is left to report the
new ones. Therefore, when no node is reachable, the cluster is looked up again by name and a new
coordinator is started. The old coordinator gets time to finish its requests.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable
from typing import Any

from dynamo_ray.core.messages.kinds import STATUS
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
            if not self._reaches_a_node():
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
        if found is None or self._closed:
            if found is not None:
                found.close()
            return
        self._draining = self._server
        self.connection.connected = False
        self._use(found)
        await asyncio.sleep(DRAIN_S)
        self._close_draining()

    def _close_draining(self) -> None:
        if self._draining is not None:
            asyncio.get_running_loop().create_task(self._draining.close())
            self._draining = None

    def _reaches_a_node(self) -> bool:
        reply: list[Any] = []  # the coordinator answers STATUS before `call` returns
        self.call(STATUS, (), lambda kind, fields: reply.extend(fields), lambda failure: None)
        return bool(reply and json.loads(reply[0])["connected"])
