"""The contestants that keep their data in dict actors on Ray.

They guarantee less than dynamo_ray. A single dict actor loses its data when it dies, and three dict
actors have no versions or disk.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

import ray

from benchmarks.harness.workloads import VERBS

ACTOR = {"num_cpus": 0}


class RayContestant:
    """Base class for contestants that are called through Ray actor methods."""

    name = ""
    in_flight = 1
    verbs: Sequence[str] = VERBS
    door: Any
    actors: Sequence[Any] = ()

    async def answer(self, ref: Any) -> Any:
        """Return a Ray call's result, by the faster `ray.get` if only one call is in flight."""
        return ray.get(ref) if self.in_flight == 1 else await ref

    async def close(self) -> None:
        for actor in self.actors:
            ray.kill(actor)


class DictActor:
    def __init__(self) -> None:
        self._map: dict[bytes, bytes] = {}

    def put(self, key: bytes, value: bytes) -> None:
        self._map[key] = value

    def get(self, key: bytes) -> bytes | None:
        return self._map.get(key)

    def put_many(self, mapping: dict[bytes, bytes]) -> None:
        self._map.update(mapping)

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        return [self._map.get(key) for key in keys]


class DictCoordinator:
    """An async actor that sends each request to all dict actors and waits for all of them."""

    def __init__(self, replicas: list[Any]) -> None:
        self._replicas = replicas

    async def put(self, key: bytes, value: bytes) -> None:
        await _all([replica.put.remote(key, value) for replica in self._replicas])

    async def get(self, key: bytes) -> Any:
        return (await _all([replica.get.remote(key) for replica in self._replicas]))[0]

    async def put_many(self, mapping: dict[bytes, bytes]) -> None:
        await _all([replica.put_many.remote(mapping) for replica in self._replicas])

    async def get_many(self, keys: list[bytes]) -> Any:
        return (await _all([replica.get_many.remote(keys) for replica in self._replicas]))[0]


async def _all(refs: list[Any]) -> list[Any]:
    return await asyncio.gather(*refs)


class OneDictActor(RayContestant):
    """The contestant that keeps all data in a dict in a single Ray actor."""

    name = "one dict actor"

    async def start(self) -> None:
        self.door = ray.remote(DictActor).options(**ACTOR).remote()
        self.actors = [self.door]

    async def put(self, key: bytes, value: bytes) -> None:
        await self.answer(self.door.put.remote(key, value))

    async def get(self, key: bytes) -> bytes | None:
        found: bytes | None = await self.answer(self.door.get.remote(key))
        return found

    async def put_many(self, mapping: Mapping[bytes, bytes]) -> None:
        await self.answer(self.door.put_many.remote(mapping))

    async def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        found: list[bytes | None] = await self.answer(self.door.get_many.remote(keys))
        return found


class ThreeDictActors(OneDictActor):
    """The contestant that replicates to three dict actors through a coordinator actor."""

    name = "three dict actors"

    async def start(self) -> None:
        replicas = [ray.remote(DictActor).options(**ACTOR).remote() for _ in range(3)]
        self.door = ray.remote(DictCoordinator).options(**ACTOR).remote(replicas)
        self.actors = [self.door, *replicas]
