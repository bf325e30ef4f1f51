"""Runs the client contract of tests/client on real Ray actors, over TCP and over Ray calls."""

from __future__ import annotations

import asyncio
import multiprocessing
import sys
from importlib import import_module
from typing import Any

import pytest
import ray

import dynamo_ray
from tests.client.contract import CLAUSES, Awaited, Clause, fresh
from tests.support.loopback import run_for_real

pytestmark = pytest.mark.ray


@pytest.mark.parametrize("door", [{"transport": "wire"}, {"transport": "ray"}], ids=["wire", "ray"])
@pytest.mark.parametrize("clause", CLAUSES, ids=lambda clause: clause.__name__)
def test_client_of_a_ray_cluster_passes_the_shared_api_contract(
    cluster: dynamo_ray.Cluster, door: dict[str, str], clause: Clause
) -> None:
    clients: list[dynamo_ray.Client] = []

    async def make(**options: Any) -> Any:
        client = await asyncio.to_thread(dynamo_ray.connect, cluster.name, **door, **options)
        clients.append(client)
        return Awaited(client)

    try:
        run_for_real(clause(make), 30)
    finally:
        for client in clients:
            client.close(0)


def test_embedded_and_remote_coordinators_see_each_others_writes(
    cluster: dynamo_ray.Cluster,
) -> None:
    key = fresh()
    with cluster.connect(coordination="client") as client, cluster.connect() as other:
        done = client.put(key, b"x")
        assert other.get(key).context == done.context
        client.put(key, b"y", done.context)
        assert other.get(key).value == b"y"


def test_async_client_connects_by_name(cluster: dynamo_ray.Cluster) -> None:
    async def work() -> None:
        key = fresh()
        for door in ("wire", "ray"):
            async with await dynamo_ray.connect_async(cluster.name, transport=door) as client:
                await client.put(key, door.encode())
                assert (await client.get(key)).value == door.encode()

    run_for_real(work(), 30)


def test_process_forked_from_a_ray_task_can_import_the_library_and_connect_by_cluster_name(
    cluster: dynamo_ray.Cluster,
) -> None:
    @ray.remote(num_cpus=0, max_calls=1)
    def task(name: str, key: Any) -> int:
        def work() -> None:
            for loaded in [one for one in sys.modules if one.startswith("dynamo_ray")]:
                del sys.modules[loaded]  # an earlier task may have run in this worker
            import_module(
                "dynamo_ray.process.forks"
            )._has_lost_ray_threads = bool  # as without /proc
            import_module("dynamo_ray").connect(name).put(key, b"forked")

        child = multiprocessing.get_context("fork").Process(target=work)
        child.start()
        child.join(60)
        child.kill()
        return child.exitcode

    key = fresh()
    assert ray.get(task.remote(cluster.name, key), timeout=120) == 0
    with cluster.connect() as client:
        assert client.get(key).value == b"forked"


@pytest.mark.parametrize("transport", ["wire", "ray"])
def test_async_client_is_an_actors_argument_and_connects_without_a_warning(
    cluster: dynamo_ray.Cluster, transport: str, tmp_path
) -> None:
    @ray.remote(num_cpus=0)
    class Counter:
        def __init__(self, client):
            self.client = client

        async def count(self, key):
            import logging.handlers

            logging.getLogger("ray").addHandler(seen := logging.handlers.BufferingHandler(1000))
            sums = await asyncio.gather(*(self.client.exact.add(key) for _ in range(3)))
            warnings = [one.getMessage() for one in seen.buffer if one.levelno >= logging.WARNING]
            return sorted(sums), [text for text in warnings if "blocking" in text]

    # The lookup must ask Ray, which it does not if it finds a profile.
    home = {"env_vars": {"DYNAMO_RAY_HOME": str(tmp_path)}}
    client = dynamo_ray.async_client(cluster.name, transport=transport, timeout_s=10)
    counter = Counter.options(runtime_env=home).remote(client)
    try:
        assert ray.get(counter.count.remote(fresh()), timeout=120) == ([1, 2, 3], [])
    finally:
        ray.kill(counter)


@pytest.mark.parametrize("what", ["key", "lock"])
def test_ray_cancel_ends_a_task_that_waits(cluster: dynamo_ray.Cluster, what: str) -> None:
    @ray.remote(num_cpus=0)
    def wait(exact, began, key):
        exact.put(began, b"")
        if what == "key":
            exact.wait(f"{key} is never written", after=0, timeout_s=200)
        else:
            with exact.lock(key, wait_s=200):
                pass

    began, key = fresh(), fresh()
    with cluster.connect(timeout_s=10) as client, client.exact.lock(key, ttl_s=600):
        task = wait.remote(client.exact, began, key)
        client.exact.wait(began, after=0, timeout_s=100)
        assert not ray.wait([task], timeout=1)[0]
        ray.cancel(task)
        with pytest.raises(ray.exceptions.TaskCancelledError):
            ray.get(task, timeout=60)
