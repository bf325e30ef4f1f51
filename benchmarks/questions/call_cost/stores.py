"""Starts the clusters and the Redis that the cases need, and takes nodes down."""

import asyncio
import os
import random
import shutil
import signal
from contextlib import AsyncExitStack, suppress
from functools import cached_property
from pathlib import Path
from typing import Any

import ray

import dynamo_ray
from benchmarks.harness.processes import family
from benchmarks.harness.workloads import key_of
from benchmarks.peers.redis_servers import RedisHiredis
from benchmarks.questions.call_cost.calls import Awaited, Call
from benchmarks.questions.call_cost.options import CONNECT, SPANS, Variant
from benchmarks.questions.call_cost.sections import BLOCKING, THREADS, Case, Setup
from benchmarks.questions.call_cost.shares import fast_shares
from benchmarks.questions.call_cost.walk import Ratios, compare, tracer_provider
from dynamo_ray.actors import fleet

NOTICE_S = 2.0  # long enough for all members to suspect a node, with the default `suspect_s`
LOAD_BYTES = 100_000


class Store:
    """A running store. Leaving `closing` stops it."""

    def __init__(self) -> None:
        self.closing = AsyncExitStack()
        self.pids = [os.getpid()]  # the client's, and the servers'
        self._filled: set[bytes] = set()

    def client_for(self, case: Case) -> Any:
        raise NotImplementedError

    async def fill(self, call: Call, client: Any) -> None:
        """Write the keys that `call` uses, unless that has been done."""
        if call.prefix in self._filled or not call.value_bytes:
            return
        value, step = random.randbytes(call.value_bytes), LOAD_BYTES // call.value_bytes or 1
        keys = [key_of(call.prefix, number) for number in range(call.keys)]
        for at in range(0, len(keys), step):
            await client.put_many(dict.fromkeys(keys[at : at + step], value))
        self._filled.add(call.prefix)


class RedisStore(Store):
    """A Redis master with two replicas."""

    async def start(self) -> None:
        """Start the servers. Raises workloads.Missing if Redis or hiredis is not installed."""
        others = set(family())
        self._redis = RedisHiredis()
        await self._redis.start()
        self.closing.push_async_callback(self._redis.close)
        self.pids += set(family()) - others

    def client_for(self, case: Case) -> Any:
        return self._redis


class ClusterStore(Store):
    """A cluster of Ray actors, with a blocking and an asynchronous client."""

    async def start(self, setup: Setup, folder: Path) -> None:
        name = f"ratios-{setup.nodes}-{setup.fault or 'healthy'}"
        self.closing.callback(shutil.rmtree, folder / name, ignore_errors=True)
        self._cluster = self.closing.enter_context(
            dynamo_ray.start(
                name, nodes=setup.nodes, n=3, r=2, w=2, data_dir=folder / name, durability="written"
            )
        )
        self._blocking = self.closing.enter_context(self._cluster.connect())
        self._client = await self.closing.enter_async_context(
            await dynamo_ray.connect_async(
                address=self._cluster.addresses, token=self._cluster.token
            )
        )
        status = self._cluster.status()
        self.pids += [node.pid for node in status.nodes]
        self.pids += [one["pid"] for one in status.coordinators]
        self._up = list(self._cluster.addresses)

    @cached_property
    def _coordinating(self) -> dynamo_ray.Client:
        return self.closing.enter_context(self._cluster.connect(coordination="client"))

    async def fast_shares(self, case: Case) -> list[float]:
        shares = await fast_shares(case, self.client_for(case), self._up, self._cluster.token)
        return shares[1:] if case.coordinates else shares  # a client has no metrics

    def client_for(self, case: Case) -> Any:
        options: dict[str, Any] = {"strict": True} if case.strict else {}
        if case.coordinates:
            return Awaited(self._coordinating.with_options(**options))
        if case.load in (BLOCKING, THREADS):
            return Awaited(self._blocking.with_options(**options))
        return self._client.with_options(**options)

    async def compare(self, variant: Variant, load: str, rounds: int) -> Ratios:
        usual: Any = self._blocking if load == BLOCKING else self._client
        client, name = usual, self._cluster.name
        async with AsyncExitStack() as stack:
            if options := variant.given_at(CONNECT):
                if options.pop(SPANS, None):
                    stack.enter_context(tracer_provider())
                if load == BLOCKING:
                    client = stack.enter_context(dynamo_ray.connect(name, **options))
                else:
                    client = await dynamo_ray.connect_async(name, **options)
                    stack.push_async_callback(client.close)
            return await compare(variant, load, (client, usual), self.pids, rounds)

    async def take_down(self, setup: Setup) -> None:
        """Hang or kill the last nodes for good, and wait until the others have noticed."""
        actors = fleet.registry.members(self._cluster.name, fleet.NODE)
        for node in self._cluster.status().nodes[-setup.down :]:
            self._up.remove(node.address)
            if setup.fault == "hung":
                os.kill(node.pid, signal.SIGSTOP)
                self.closing.callback(_resume, node.pid)
            else:
                ray.kill(actors[node.name], no_restart=True)
        await asyncio.sleep(NOTICE_S)

    def check(self, setup: Setup) -> None:
        """Raise RuntimeError unless as many nodes are down as `setup` says."""
        down = [node.name for node in self._cluster.status().nodes if not node.pid]
        if len(down) != setup.down:
            raise RuntimeError(
                f"{len(down)} nodes do not answer instead of {setup.down}, so the figures are"
                " invalid; try again on a less busy machine"
            )


def _resume(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGCONT)
