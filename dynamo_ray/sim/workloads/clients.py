"""Simulated client processes, which use the real client and record each operation and its result.

Each process runs one operation at a time. If the outcome of a write is unknown, the process may
retry it with the same put id, as `Client.update` does. A successful retry makes the outcome ok.
After a failed retry the outcome stays unknown, because the first attempt may have been applied.
The retry of a write without a context has the context and the ticket that its first attempt read.
"""

import asyncio
from collections.abc import Sequence
from contextlib import closing
from typing import Any

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.results import Written
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.client.timeouts import DefaultTimeout
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.errors import (
    ClusterNotFoundError,
    DynamoError,
    OperationTimeoutError,
)
from dynamo_ray.server.coordinator.embedded import EmbeddedChannel, embedded_channel
from dynamo_ray.server.coordinator.embedded_restarts import EmbeddedCoordinator
from dynamo_ray.sim.checkers.history import FAILED, OK, UNKNOWN, Read, Write
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.virtual.times import SECOND
from dynamo_ray.sim.virtual.world import Process
from dynamo_ray.wire.keys import client_credentials, client_token

CONNECT_S = 1.0
RETRY_S = 0.1


class Worker:
    def __init__(self, cluster: SimCluster, name: str) -> None:
        self.cluster, self.name = cluster, name
        self.history = cluster.history
        plan, world = cluster.plan, cluster.world
        self.world = world
        self.rng = world.stream(name)
        self.think_s = plan.think_us / SECOND
        self.timeout_s = plan.timeout_ms / 1000
        self.repeats = plan.repeats
        self.is_embedded = False
        """True if this client coordinates its own requests, as with `coordination="client"`."""
        self.process: Process = cluster.network.join(world.process(name, name))
        self.process.monotonic_offset_s, self.process.wall_offset_s = cluster.draw_clocks()
        self.client: AsyncClient
        self.task: asyncio.Task[None] | None = None

    @property
    def is_busy(self) -> bool:
        return self.task is not None and not self.task.done()

    def error(self) -> BaseException | None:
        return None if self.task is None or self.is_busy else self.task.exception()

    def start(self, work: Any) -> None:
        self.task = self.world.start(self.process, self._run(work))

    async def _run(self, work: Any) -> None:
        with closing(work):  # the process may be killed before `work` is awaited
            await self.connect()
            await work

    async def connect(self) -> None:
        while True:
            session = await self._session()
            try:
                await session.open(CONNECT_S)
                break
            except ClusterNotFoundError:
                await asyncio.sleep(RETRY_S)
        self.client = AsyncClient(session)

    async def _session(self) -> Session:
        cluster = self.cluster
        if self.is_embedded:

            async def start() -> EmbeddedChannel:
                return await embedded_channel(cluster.config, [cluster.secret], cluster.view())

            channel = EmbeddedCoordinator(await start(), start)
            cluster.embedded_channels.append(channel)
            return Session([], None, {"here": channel})
        addresses = [(one.host, one.port) for one in cluster.view().records.values() if one.host]
        return Session(addresses, client_credentials(client_token(cluster.secret)))

    @property
    def now_us(self) -> int:
        return self.cluster.now_us

    @property
    def wall_ms(self) -> int:
        return int(self.process.wall_s() * 1000)

    async def think(self) -> None:
        await asyncio.sleep(self.rng.random() * 2 * self.think_s)

    async def wait_until(self, at_us: int) -> None:
        await asyncio.sleep(max(0, at_us - self.now_us) / SECOND)

    async def put(self, writes: Sequence[Write]) -> None:
        first = writes[0]
        for write in writes:
            write.invoked = self.now_us
            self.history.add_write(write)
        options = BatchOptions(
            DefaultTimeout(self.timeout_s), RequestOptions(first.w, first.strict)
        )
        while writes:
            results = await self._send_writes(writes, options)
            for write, result in zip(writes, results, strict=True):
                self.end_write(write, result)
            writes = [write for write in writes if write.outcome == UNKNOWN]
            if writes and writes[0].attempts > self.repeats:
                break
            options = options.again()
            for write in writes:
                write.attempts += 1

    async def _send_writes(self, writes: Sequence[Write], options: BatchOptions) -> list[Any]:
        rows = [
            (one.key, one.value, one.sent_context, one.put_id + one.ticket, one.ttl_ms)
            for one in writes
        ]
        if len(rows) > 1:
            columns = tuple(zip(*rows, strict=True))
            results = await self.client._shared.puts.many(columns, options)
            return [Written(one) if isinstance(one, bytes) else one for one in results]
        try:
            return [await self.client._write(rows[0], options)]
        except DynamoError as error:
            return [error]

    def end_write(self, write: Write, result: Written | DynamoError) -> None:
        write.ended = self.now_us
        write.error = repr(result) if isinstance(result, DynamoError) else ""
        if not isinstance(result, DynamoError):
            write.outcome, write.token = OK, result.context
            write.degraded = result.degraded
            if write.attempts > 1 and write.read is not None:
                write.degraded |= write.read.degraded
            self.cluster.on_acknowledged(write)
        elif isinstance(result, OperationTimeoutError) and result.maybe_applied:
            write.outcome = UNKNOWN
        elif write.outcome != UNKNOWN:
            write.outcome = FAILED

    async def get(self, reads: Sequence[Read]) -> None:
        first = reads[0]
        for read in reads:
            read.invoked = self.now_us
            self.history.reads.append(read)
        client = self.client.with_options(r=first.r, strict=first.strict)
        try:
            if len(reads) > 1:
                keys = [read.key for read in reads]
                found = await client.get_many(keys, timeout_s=self.timeout_s)
            else:
                found = {first.key: await client.get(first.key, timeout_s=self.timeout_s)}
        except DynamoError as error:
            found = getattr(error, "results", {})
        for read in reads:
            read.ended, read.outcome = self.now_us, FAILED
            if (one := found.get(read.key)) is not None:
                read.outcome, read.state, read.degraded = OK, one._state, one.degraded
                read.token, read.values = one.context, one.values
