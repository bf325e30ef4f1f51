"""An application's AsyncClient outlives its tests."""

import asyncio
from contextlib import ExitStack

import pytest

from dynamo_ray import ClosedError, ClusterNotFoundError, async_client, connect_async
from dynamo_ray.testing import InProcessCluster
from dynamo_ray.testing.isolation import isolate_until


async def listed(keys):
    return [key async for key in keys]


async def locked(client):
    async with client.exact.lock("job", wait_s=0):
        pass


FIRST_CALLS = [
    lambda client: client.get("a"),
    lambda client: client.put_many({"a": b"1"}),
    lambda client: client.update("a", lambda _: b"1"),
    lambda client: client.exact.wait("n", after=0, timeout_s=30),
    lambda client: listed(client.keys()),
    lambda client: listed(client.exact.keys()),
    lambda client: client.shared_set("s").add("a"),
    lambda client: client.exact.first_seen(["a"]),
    locked,
]


@pytest.mark.extended
def test_client_from_before_the_first_test_moves_with_its_copies():
    async def story():
        client, *others = [await connect_async("shop") for _ in range(len(FIRST_CALLS) + 1)]
        traces = []
        exact, traced = client.exact, client.with_options(trace=traces.append)
        for turn in 1, 2:
            with pytest.raises(ClusterNotFoundError, match="wider scope"):
                await client.get("a")
            with InProcessCluster():
                assert await exact.add("n") == 1
                assert not (await traced.get("a")).found and len(traces) == turn
                for call, other in zip(FIRST_CALLS, others, strict=True):
                    await call(other)
        for one in client, *others:
            await one.close()
        with pytest.raises(ClosedError):
            await traced.get("a")
        if tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            assert not (await asyncio.wait(tasks, timeout=30))[1]

    with ExitStack() as stack:
        isolate_until(stack)
        asyncio.run(story())


@pytest.mark.extended
def test_staleness_goes_by_the_settings_of_the_present_cluster():
    async def story():
        with InProcessCluster():
            client = await connect_async("shop")
        with InProcessCluster(w=3):
            async with client:
                assert (await client.staleness(0.5)).w == 3

    asyncio.run(story())


@pytest.mark.extended
def test_client_from_import_time_serves_each_test_in_its_own_loop_and_nothing_afterwards():
    client = async_client("shop")
    for _ in range(2):
        with InProcessCluster():
            assert asyncio.run(client.exact.add("n")) == 1
    with pytest.raises(ClusterNotFoundError, match="test"):
        asyncio.run(client.get("a"))
