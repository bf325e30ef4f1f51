"""The ordinary and the exact keys of a cluster on Ray, as stores for schedule.py."""

import os
import signal
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import ray

import dynamo_ray
from benchmarks.harness.retries import until
from benchmarks.harness.schedule import RECOVER_S
from dynamo_ray.actors import fleet
from dynamo_ray.actors.ray_cluster import log_filter

PROBES = 100
FORGET_S = 15.0


class Dynamo:
    """A cluster and its blocking client, with default settings. No call is repeated."""

    errors: tuple[type[Exception], ...] = (dynamo_ray.DynamoError,)
    has_siblings = True

    def __init__(self, cluster: dynamo_ray.Cluster, client: dynamo_ray.Client) -> None:
        self._cluster, self._client = cluster, client
        self._victim = cluster.status().nodes[-1]
        self._actor = fleet.registry.members(cluster.name, fleet.NODE)[self._victim.name]

    def get(self, key: bytes) -> bytes:
        found = self._client.get(key)
        assert found.values, "a get has found no value"
        return found.context

    def put(self, key: bytes, value: bytes, context: bytes) -> None:
        self._client.put(key, value, context)

    def put_many(self, values: Mapping[bytes, bytes]) -> None:
        self._client.put_many(values)

    def get_many(self, keys: Sequence[bytes]) -> Any:
        return self._client.get_many(keys)

    def values_of(self, keys: Sequence[bytes]) -> list[Sequence[bytes | None]]:
        found = self.get_many(keys)
        return [found[key].values for key in keys]

    def kill(self, role: str) -> None:
        """Kill a storage node, which is the only `role`, and keep Ray from restarting it."""
        log_filter.expect_members([self._victim.pid])
        os.kill(self._victim.pid, signal.SIGKILL)
        ray.kill(self._actor, no_restart=True)

    def pid_of(self, role: str) -> int:
        """Return the process of a "node", or of the "coordinator" that the client uses most."""
        if role == "node":
            return self._victim.pid
        before = self._requests()
        for number in range(PROBES):
            self._client.get(f"probe {number}")
        after = self._requests()
        return max(after, key=lambda pid: after[pid] - before[pid])

    def node_pids(self) -> list[int]:
        return [node.pid for node in self._cluster.status().nodes]

    def _requests(self) -> dict[int, int]:
        return {one["pid"]: one["requests"] for one in self._cluster.status().coordinators}

    def wait_until_healthy(self) -> None:
        until(lambda: self._cluster.status().healthy, "the cluster to be healthy", RECOVER_S)
        # An avoided node would not feel the next fault. Without traffic it may stay avoided.
        with suppress(TimeoutError):
            until(self._avoids_nobody, "the coordinators to use all nodes", FORGET_S)

    def _avoids_nobody(self) -> bool:
        return not any(one.get("slow") for one in self._cluster.status().coordinators)

    def count_dead(self) -> int:
        return sum(not node.pid for node in self._cluster.status().nodes)


class ExactKeys(Dynamo):
    """A cluster whose exact keys are read, and written unconditionally."""

    has_siblings = False

    def get(self, key: bytes) -> bytes:
        assert self._client.exact.get(key).value, "a get has found no value"
        return b""

    def put(self, key: bytes, value: bytes, context: bytes) -> None:
        self._client.exact.put(key, value)

    def put_many(self, values: Mapping[bytes, bytes]) -> None:
        self._client.exact.put_many(values)

    def values_of(self, keys: Sequence[bytes]) -> list[Sequence[bytes | None]]:
        found = self._client.exact.get_many(keys)
        return [(found[key].value,) for key in keys]
