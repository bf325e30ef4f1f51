"""Tests of the membership record that a member publishes when its system clock has gone back."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.core.membership.membership import View
from dynamo_ray.server.coordinator.server import open_coordinator
from dynamo_ray.server.member_server import MemberServer
from tests.support.loopback import HOST, Loopback, run, until


def set_clock_back() -> None:
    process: Any = asyncio.get_running_loop()
    process.wall_offset_s -= 3600


async def published(cluster: Loopback, server: MemberServer) -> None:
    """Wait until all nodes have the current record of `server`."""
    views = cluster.nodes.values()
    await until(lambda: all(server.record in one.view.records.values() for one in views), 10)


@pytest.mark.parametrize("knows_old_record", [True, False])
def test_coordinator_that_restarts_with_an_earlier_clock_publishes_its_address(
    tmp_path: Path, knows_old_record: bool
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            await published(cluster, cluster.coordinators["c1"])
            await cluster.kill_coordinator("c1")
            set_clock_back()
            view = cluster.nodes["n1"].view if knows_old_record else cluster.view()
            server = await open_coordinator(cluster.config, cluster.secrets, "c1", HOST, view)
            cluster.coordinators["c1"] = server
            await published(cluster, server)

    run(scenario())


def test_node_that_restarts_with_an_empty_disk_and_an_earlier_clock_is_reached(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            await cluster.kill_node("n1")
            shutil.rmtree(tmp_path / "n1")
            set_clock_back()
            node = await cluster.start_node("n1", first_start=False)
            await published(cluster, node)
            await cluster.settled()
            incarnation = node.incarnation
            node.renew()
            await until(lambda: node.incarnation != incarnation)
            node.weigh(0.0)
            await published(cluster, node)

    run(scenario())


@pytest.mark.extended
def test_coordinator_that_still_runs_leaves_its_name_to_its_successor(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            await asyncio.sleep(2)
            old = cluster.coordinators["old"] = cluster.coordinators["c1"]
            record = old.record
            set_clock_back()
            new = await cluster.start_coordinator("c1")
            await asyncio.sleep(5)
            assert old.record == record and old.view.coordinators() == [new.record]

    run(scenario())


@pytest.mark.extended
def test_old_records_are_overridden_although_the_first_node_to_answer_lacks_them(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            await asyncio.sleep(4)
            await cluster.kill_coordinator("c1")
            for name in ("n1", "n2", "n3"):
                await cluster.kill_node(name)
            shutil.rmtree(tmp_path / "n1")
            set_clock_back()
            node = await cluster.start_node("n1", first_start=False)
            server = await open_coordinator(
                cluster.config, cluster.secrets, "c1", HOST, cluster.view()
            )
            cluster.coordinators["c1"] = server
            await asyncio.sleep(2)
            for name in ("n2", "n3"):
                await cluster.start_node(name, first_start=False)
            node.learn(cluster.nodes["n2"].view)  # as when Ray introduces the members
            await published(cluster, server)
            await published(cluster, node)

    run(scenario())


def test_two_coordinators_with_one_name_stop_overriding_each_other_during_an_outage(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=0) as cluster:
            for name in ("n2", "n3"):
                await cluster.kill_node(name)
            cluster.coordinators["old"] = await cluster.start_coordinator("c1")
            await asyncio.sleep(2)
            new = await cluster.start_coordinator("c1")
            await asyncio.sleep(2)
            record = new.record
            await asyncio.sleep(2)
            assert cluster.nodes["n1"].view.coordinators() == [record]

    run(scenario())


@pytest.mark.extended
def test_coordinator_overrides_the_different_old_records_of_several_nodes(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            await asyncio.sleep(4)
            await cluster.kill_node("n1")
            await cluster.kill_coordinator("c1")
            await cluster.start_coordinator("c1")
            await asyncio.sleep(4)
            nodes = View().with_records(cluster.nodes["n2"].view.nodes().values())
            await cluster.kill_all()
            set_clock_back()
            # It joins before any node is up, so it learns both old records only afterwards.
            server = await open_coordinator(cluster.config, cluster.secrets, "c1", HOST, nodes)
            cluster.coordinators["c1"] = server
            for name in ("n1", "n2", "n3"):
                await cluster.start_node(name, first_start=False)
                await asyncio.sleep(2)
            await published(cluster, server)

    run(scenario())
