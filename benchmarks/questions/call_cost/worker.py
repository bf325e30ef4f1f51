"""The process that measures one checkout, with a Ray of its own.

It answers each request from its parent with the result, or with `Missing` if Redis cannot start.
"""

import asyncio
import gc
import os
import sys
from multiprocessing.connection import Connection
from pathlib import Path

import uvloop

import dynamo_ray
from benchmarks.harness.ray_cluster import own_ray
from benchmarks.harness.workloads import SETTLE_S, Missing
from benchmarks.questions.call_cost.calls import CALLS
from benchmarks.questions.call_cost.loads import Turn, take_turn
from benchmarks.questions.call_cost.options import Variant
from benchmarks.questions.call_cost.sections import Case, Setup
from benchmarks.questions.call_cost.stores import ClusterStore, RedisStore, Store
from benchmarks.questions.call_cost.traffic import copies_sent
from benchmarks.questions.call_cost.walk import Ratios


class Worker:
    """Keeps the stores of the current section running, and measures cases on them."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._stores: dict[Setup | None, Store] = {}

    async def location(self) -> str:
        """Return the folder of the package that is measured."""
        return str(Path(dynamo_ray.__file__).parent)

    async def prepare(self, cases: list[Case]) -> None:
        """Run exactly the stores that the cases need, with their keys and faults."""
        needed = dict.fromkeys(map(_place_of, cases))
        for place in self._stores.keys() - needed.keys():
            await self._stores.pop(place).closing.aclose()
        new = [place for place in needed if place not in self._stores]
        for place in new:
            await self._start(place)
        for case in cases:
            store = self._stores[_place_of(case)]
            await store.fill(CALLS[case.call], store.client_for(case))
        for place in new:
            if place and place.down and isinstance(store := self._stores[place], ClusterStore):
                await store.take_down(place)
        gc.freeze()

    async def _start(self, place: Setup | None) -> None:
        if place is None:
            redis = RedisStore()
            await redis.start()
            self._stores[place] = redis
        else:
            cluster = self._stores[place] = ClusterStore()
            await cluster.start(place, self._folder)

    async def measure(self, case: Case, seconds: float) -> Turn:
        store = self._stores[_place_of(case)]
        turn = await take_turn(case, store.client_for(case), store.pids, seconds)
        await asyncio.sleep(SETTLE_S)
        return turn

    async def fast_shares(self, case: Case) -> list[float]:
        store = self._stores[case.setup]
        assert isinstance(store, ClusterStore)
        return await store.fast_shares(case)

    async def compare(self, setup: Setup, variant: Variant, load: str, rounds: int) -> Ratios:
        store = self._stores[setup]
        assert isinstance(store, ClusterStore)
        return await store.compare(variant, load, rounds)

    async def copies_sent(self, case: Case) -> float:
        store = self._stores[case.setup]
        return await copies_sent(case, store.client_for(case), store.pids)

    async def check(self) -> None:
        """Raise RuntimeError unless all clusters still have the nodes that they should have."""
        for place, store in self._stores.items():
            if place and isinstance(store, ClusterStore):
                store.check(place)


def _place_of(case: Case) -> Setup | None:
    """Return the cluster that a case runs on, or None for Redis."""
    return None if case.call.startswith("Redis") else case.setup


async def serve(parent: Connection, folder: Path) -> None:
    """Answer requests until the parent closes the connection."""
    worker = Worker(folder)
    try:
        while True:
            try:
                method, *arguments = await asyncio.to_thread(parent.recv)
            except EOFError, ConnectionError:
                return
            try:
                parent.send(await getattr(worker, method)(*arguments))
            except Missing as missing:
                parent.send(missing)
    finally:
        await worker.prepare([])


if __name__ == "__main__":
    os.environ.setdefault("RAY_worker_niceness", "0")  # like the client and Redis
    with own_ray() as data:
        uvloop.run(serve(Connection(int(sys.argv[1])), data))
