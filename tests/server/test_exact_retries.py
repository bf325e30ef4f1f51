"""Tests that an operation on an exact key is applied once even if members fail meanwhile."""

import asyncio
from pathlib import Path

import pytest

import dynamo_ray
from dynamo_ray.core.settings import Settings, Times
from tests.client.exact.exact_owner import install
from tests.support.loopback import Loopback, run, until


@pytest.mark.extended
def test_linearizable_operation_is_retried_at_the_next_replica_if_the_first_hangs(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            registers = install(cluster)
            client = await cluster.connect(timeout_s=10)
            assert await client.exact.add("n") == 1
            hung = cluster.owners_of(b"n")[0]
            cluster.hang(hung)
            assert await client.exact.add("n") == 2
            assert [message.again for message in registers.asked] == [False, True]
            others, node = cluster.coordinators.values(), cluster.nodes[hung].me
            await until(lambda: all(node in one.detector.suspected for one in others))
            assert await client.exact.add("n") == 3
            assert registers.asked[-1].again is False, "the suspected owner should be skipped"

    run(scenario())


def test_linearizable_increment_is_applied_once_if_its_coordinator_is_killed(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            registers = install(cluster)
            client = await cluster.connect(timeout_s=10)
            registers.delay_s = 0.5
            adding = asyncio.ensure_future(client.exact.add("n"))
            await until(lambda: registers.asked)
            registers.delay_s = 0.0
            (busy,) = [n for n, one in cluster.coordinators.items() if one.status()["in_flight"]]
            await cluster.kill_coordinator(busy)
            assert await adding == 1
            first, second = registers.asked
            assert first.ids == second.ids and (first.again, second.again) == (False, True)
            assert (await client.exact.get("n")).value == b"1"

    run(scenario())


@pytest.mark.extended
def test_stopping_coordinator_finishes_linearizable_operations_in_flight(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, coordinators=1) as cluster:
            registers = install(cluster)
            client = await cluster.connect(timeout_s=10)
            registers.delay_s = 0.6
            adding = asyncio.ensure_future(client.exact.add("n"))
            await until(lambda: registers.asked)
            await cluster.end_coordinator("c1")
            assert await adding == 1
            assert len({one.ids[0] for one in registers.asked}) == 1

    run(scenario())


def test_linearizable_operations_fail_quickly_if_all_replicas_are_down(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            client = await cluster.connect()
            for name in tuple(cluster.nodes):
                await cluster.kill_node(name)
            for call in (client.exact.get("n"), client.exact.add("n")):
                with pytest.raises(dynamo_ray.UnavailableError) as caught:
                    await asyncio.wait_for(call, 5)
                assert (caught.value.required, caught.value.alive) == (2, 0)

    run(scenario())


def test_linearizable_write_succeeds_as_soon_as_the_replicas_are_connected(tmp_path: Path) -> None:
    async def scenario() -> None:
        settings = Settings(times=Times(tick_s=0.5))
        async with Loopback(tmp_path, nodes=3, settings=settings) as cluster:
            client = await cluster.connect()
            first, second, third = cluster.owners_of(b"key")
            await cluster.kill_node(second)
            await cluster.kill_node(third)
            await asyncio.sleep(1)
            await cluster.start_node(second, False)
            await cluster.settled()
            traces = []
            await client.with_options(trace=traces.append).exact.put("key", b"value")
            assert [step.node for step in traces[0].attempts[0].steps] == [first]

    run(scenario())
