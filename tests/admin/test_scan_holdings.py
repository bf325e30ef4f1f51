"""Tests that a scan leaves out only nodes that hold nothing of a partition (rule whole-scans)."""

import asyncio
from pathlib import Path

import pytest

from dynamo_ray.admin.scan import open_reader
from dynamo_ray.core.tombstones.backed_up import NO_BACKUP
from dynamo_ray.server.node.server import NodeServer
from tests.admin.test_scan import ONE, all_of
from tests.admin.test_scan_moves import KEYS, before_question, forget, move, with_two_copies
from tests.support.loopback import Loopback, run


def spares(cluster: Loopback) -> list[NodeServer]:
    return [one for one in cluster.nodes.values() if not one.node.replica.owned]


def leave_only_at(cluster: Loopback, holder: NodeServer) -> None:
    """Move all keys to `holder`, which does not pass them on."""
    states = {}
    for one in cluster.nodes.values():
        states.update(one.node.replica.maps[0].items())
        forget(one)
    holder.node.background.target.on_tick = lambda *_: []
    holder.node.replica.maps[0].update(states)
    holder.node.replica._on_changed([0] * len(states), list(states))


@pytest.mark.extended
@pytest.mark.parametrize("event", ["none", "delivery", "no answer"])
def test_scan_finds_keys_that_only_a_stand_in_holds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=5, settings=ONE) as cluster:
            session, owners = await with_two_copies(cluster)
            holder, empty = spares(cluster)
            leave_only_at(cluster, holder)
            monkeypatch.setattr(empty, "_list", lambda *_: None)  # it would count as missing
            if event == "no answer":
                monkeypatch.setattr("dynamo_ray.admin.scan.nodes_to_ask", lambda _: [empty.me])

            async def deliver() -> None:
                leave_only_at(cluster, owners[0])

            before_question(monkeypatch, lambda _: event == "delivery", deliver)
            async with open_reader(session, cluster.credentials) as reader:
                assert list(await all_of(reader)) == KEYS and not reader.missing

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize("moves_back", [False, True])
def test_scan_finds_keys_at_a_node_that_has_owned_them_since_it_named_its_partitions(
    tmp_path: Path, moves_back: bool
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=5, settings=ONE) as cluster:
            session, (first, *_) = await with_two_copies(cluster)
            former, last = spares(cluster)
            async with open_reader(session, cluster.credentials) as reader:
                assert list(await all_of(reader)) == KEYS
                await move(cluster, first, former)
                await move(cluster, former, first if moves_back else last)
                leave_only_at(cluster, former)
                if moves_back:
                    await reader._nodes.learn([first.me])
                assert list(await all_of(reader)) == KEYS

    run(scenario())


def test_node_that_holds_nothing_still_records_a_backup(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=4, settings=ONE) as cluster:
            client, [spare] = await cluster.connect(), spares(cluster)
            record = spare.node.background.reaper.backed_up
            assert record.last_ms == NO_BACKUP
            async with open_reader(client.session, cluster.credentials, is_backup=True) as reader:
                await all_of(reader)
            assert record.last_ms > NO_BACKUP

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize("are_back, is_backup", [(True, False), (True, True), (False, True)])
def test_scan_waits_a_while_for_nodes_that_may_restart_as_a_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, are_back: bool, is_backup: bool
) -> None:
    monkeypatch.setattr("dynamo_ray.core.membership.rolling.group_limit", lambda ring: 2)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=5, settings=ONE) as cluster:
            session, _ = await with_two_copies(cluster)
            names = [one.record.name for one in spares(cluster)]
            for name in names:
                await cluster.kill_node(name)
            async with open_reader(session, cluster.credentials, is_backup) as reader:
                reading = asyncio.create_task(all_of(reader))
                await asyncio.sleep(3)
                for name in names * are_back:
                    await cluster.start_node(name, first_start=False)
                assert list(await asyncio.wait_for(reading, 29)) == KEYS
                assert reader.is_partial != are_back
                for name in names * are_back:  # it is now known to hold nothing
                    await cluster.kill_node(name)
                assert list(await asyncio.wait_for(all_of(reader), 1)) == KEYS
                assert reader.is_partial != are_back

    run(scenario())
