"""The kinds of client that must each keep the contract in contract.py."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport.session import Session
from dynamo_ray.cluster.connecting import async_client, connect, connect_async
from dynamo_ray.core.settings import settings_from
from dynamo_ray.server.coordinator.embedded import embedded_channel
from tests.client.contract import LIMITS, Awaited
from tests.support.loopback import Threaded

SETTINGS = settings_from({"limits": LIMITS})


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Threaded]:
    with Threaded(tmp_path_factory.mktemp("contract"), settings=SETTINGS) as threaded:
        yield threaded


class Made:
    """A factory for one kind of client that can close all clients it has created."""

    def __init__(self, cluster: Threaded) -> None:
        self.cluster = cluster
        self.clients: list[Any] = []

    async def __call__(self, **options: Any) -> Any:
        client = await self.make(**options)
        self.clients.append(client)
        return client

    async def make(self, **options: Any) -> Any:
        raise NotImplementedError

    async def close(self) -> None:
        for client in self.clients:
            await client.close(0)


class ByAsyncClient(Made):
    async def make(self, **options: Any) -> Any:
        where = {"address": self.cluster.address, "token": self.cluster.cluster.token}
        return await connect_async(**where, **options)


class ByLazyClient(Made):
    async def make(self, **options: Any) -> Any:
        where = {"address": self.cluster.address, "token": self.cluster.cluster.token}
        return async_client(**where, **options)


class ByClient(Made):
    async def make(self, **options: Any) -> Any:
        where = {"address": self.cluster.address, "token": self.cluster.cluster.token}
        return Awaited(await asyncio.to_thread(connect, **where, **options))


class ByItself(Made):
    """A factory for clients that run their own coordinator in-process (Dynamo §6.4)."""

    async def make(self, **options: Any) -> Any:
        loopback = self.cluster.cluster
        channel = await embedded_channel(loopback.config, loopback.secrets, loopback.view())
        session = Session([], None, {"here": channel})
        await session.open(5.0)
        return AsyncClient(session).with_options(**options)
