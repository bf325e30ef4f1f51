"""The contestants that run dynamo_ray on Ray.

Three storage nodes and one coordinator run as Ray actors, the same topology as in the baselines.
The durability is `written` unless a variant's name says otherwise.
"""

import asyncio
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, nullcontext
from pathlib import Path

import dynamo_ray
from benchmarks.harness import workloads
from benchmarks.harness.certificates import encryption
from benchmarks.harness.client_contestant import Served
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport.session import Session
from dynamo_ray.cluster.connecting import parse_address
from dynamo_ray.cluster.handle import Cluster
from dynamo_ray.wire.keys import client_credentials


class Store(Served):
    """The benchmark contestant that runs a dynamo_ray cluster on Ray actors."""

    in_flight = 1
    verbs: Sequence[str] = workloads.VERBS

    def __init__(
        self,
        name: str,
        durability: str = "written",
        coordination: str = "server",
        nodes: int = 3,
        coordinators: int = 1,
        is_encrypted: bool = False,
    ) -> None:
        self.name = name
        self._durability = durability
        self._coordination = coordination
        self._nodes = nodes
        self._coordinators = coordinators
        self._encryption = encryption if is_encrypted else nullcontext
        self._held = ExitStack()
        self._folder = ""
        self._cluster: Cluster | None = None

    async def start(self) -> None:
        """Start a cluster in a temporary directory, and connect a client."""
        self._folder = tempfile.mkdtemp(prefix="drb", dir="/tmp")
        name = "bench-" + "".join(c if c.isalnum() else "-" for c in self.name).strip("-")
        self._cluster = await asyncio.to_thread(
            dynamo_ray.start,
            name,
            nodes=self._nodes,
            coordinators=self._coordinators,
            durability=self._durability,
            data_dir=Path(self._folder) / "data",
            encrypt=self._held.enter_context(self._encryption()),
        )
        if self._coordination == "client":
            self._client = await dynamo_ray.connect_async(name, coordination="client")
        else:
            cluster = self._cluster
            self._client = await dynamo_ray.connect_async(
                address=cluster.addresses, token=cluster.token
            )

    async def connect(self) -> AsyncClient:
        """Return a new client with its own connections, instead of the process's shared ones."""
        assert self._cluster is not None
        credentials = client_credentials(self._cluster.token)
        session = Session(list(map(parse_address, self._cluster.addresses)), credentials)
        await session.open(5.0)
        return AsyncClient(session)

    async def close(self) -> None:
        """Stop the cluster and delete its data."""
        if self._client is not None:
            await self._client.close()
        if self._cluster is not None:
            await asyncio.to_thread(self._cluster.stop)
        self._held.close()
        shutil.rmtree(self._folder, ignore_errors=True)


class BlockingStore(Store):
    """A Store that uses the blocking client for single requests made one at a time."""

    async def start(self) -> None:
        await super().start()
        assert self._cluster is not None
        self._blocking = self._held.enter_context(
            dynamo_ray.connect(self._cluster.name, coordination=self._coordination)
        )

    async def put(self, key: bytes, value: bytes) -> object:
        if self.in_flight == 1:
            return self._blocking.put(key, value)
        return await self.client.put(key, value)

    async def get(self, key: bytes) -> bytes | None:
        if self.in_flight == 1:
            return self._blocking.get(key).value
        return (await self.client.get(key)).value
