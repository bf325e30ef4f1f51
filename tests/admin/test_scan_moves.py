"""Tests of scans, backups, repairs and restores while slots move between nodes.

The keys are stored at only W nodes. A reader that overlooks one of them and cannot reach the other
misses the key.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.admin import backup as backups
from dynamo_ray.admin.backup import create, opened
from dynamo_ray.admin.repair import RepairResult, repair
from dynamo_ray.admin.restore import ClusterInternals, restore
from dynamo_ray.admin.scan import Reader, open_reader, scan
from dynamo_ray.admin.verify import _Comparison, verify
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.membership.membership import View, merge_views
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.messages.kinds import COPY, SCAN
from dynamo_ray.core.messages.repair import Compare, CompareSubtrees, Enumerate
from dynamo_ray.core.replica import pages
from dynamo_ray.core.scan.partition_scan import RequestPage
from dynamo_ray.errors import UnavailableError
from dynamo_ray.server.node.server import NodeServer
from tests.admin.test_scan import ONE, all_of
from tests.server.joining import join, start
from tests.support.loopback import Loopback, run, until

KEYS = [b"k%02d" % i for i in range(40)]
Move = Callable[[], Awaitable[None]]


def forget(server: NodeServer) -> None:
    """Delete all keys from the node, as if it had missed writes that W other nodes acknowledged."""
    held = server.node.replica.maps[0]
    keys = list(held)
    held.clear()
    server.node.replica._on_changed([0] * len(keys), keys)


def compare_only_on_demand(server: NodeServer) -> None:
    """Keep a missing copy missing, which the owners would repair right after a move."""
    server.node.background.rounds._due = lambda node: None


async def with_two_copies(cluster: Loopback) -> tuple[Session, list[NodeServer]]:
    """Return a session and the three owners of the only partition, of which the third is empty.

    The session's background refresh of its view is turned off.
    """
    client = await cluster.connect()
    await client.put_many(dict.fromkeys(KEYS, b"v"), w=3)
    await cluster.compared()
    owners = [cluster.nodes[name] for name in cluster.owners_of(b"k")]
    for node in cluster.nodes.values():
        compare_only_on_demand(node)
    forget(owners[2])
    refreshing = client.session._refreshing
    assert refreshing is not None
    refreshing.cancel()
    return client.session, owners


async def newcomer(cluster: Loopback, name: str) -> NodeServer:
    """Start a new node and wait until all members are connected to it."""
    new = await join(cluster, name)
    compare_only_on_demand(new)
    others = [*cluster.nodes.values(), *cluster.coordinators.values()]
    await until(lambda: all(new.me in one.peers for one in others if one is not new))
    await cluster.settled()
    return new


async def move(cluster: Loopback, source: NodeServer, target: NodeServer) -> None:
    """Move the source's slot, and wait until all nodes know and the source has deleted its data."""
    slot = source.ring.slots.index(source.me)
    source.learn(source.placement.with_transfer_requests([(slot, target.me)], os.urandom(8)))
    others = list(cluster.nodes.values())
    await until(lambda: all(one.ring.slots[slot] == target.me for one in others), 20)
    await until(lambda: not source.node.replica.maps[0], 20)


def before_question(
    monkeypatch: pytest.MonkeyPatch, is_it: Callable[[RequestPage], bool], act: Move
) -> list[int]:
    """Run `act` once, before the first page request that matches `is_it`.

    Return a list that becomes non-empty when `act` is called.
    """
    read_page, done = Reader._page, list[int]()

    async def page(
        reader: Reader, kind: int, partition: int, ask: RequestPage, prefix: bytes
    ) -> Any:
        if not done and is_it(ask):
            done.append(1)
            await act()
        return await read_page(reader, kind, partition, ask, prefix)

    monkeypatch.setattr(Reader, "_page", page)
    return done


@pytest.mark.extended
def test_partition_reader_finds_keys_that_moved_to_new_nodes_after_the_reader_was_created(
    tmp_path: Path,
) -> None:
    """Both copies move to new nodes that the reader does not know yet."""

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=ONE) as cluster:
            session, (first, second, _) = await with_two_copies(cluster)
            async with open_reader(session, cluster.credentials) as reader:
                await move(cluster, first, await newcomer(cluster, "n4"))
                await move(cluster, second, await newcomer(cluster, "n5"))
                assert (await all_of(reader)).keys() == set(KEYS)
                assert [one.name for one in reader.members] == ["n1", "n2", "n3", "n4", "n5"]
            found = [key async for page in scan(session, cluster.credentials) for key in page]
            assert found == KEYS

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize("kind", [COPY, SCAN])
@pytest.mark.parametrize("is_new", [False, True])
def test_partition_read_is_complete_if_a_replica_is_transferred_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: int, is_new: bool
) -> None:
    """The slot moves between two pages, and the node with the other copy then dies."""
    monkeypatch.setattr(pages, "COPY_KEYS", 7)
    monkeypatch.setattr(pages, "SCAN_KEYS", 7)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=4, settings=ONE) as cluster:
            session, (first, second, third) = await with_two_copies(cluster)
            owners = {first.me, second.me, third.me}
            [spare] = [one for one in cluster.nodes.values() if one.me not in owners]

            async def act() -> None:
                target = await newcomer(cluster, "n5") if is_new else spare
                await move(cluster, first, target)
                await cluster.kill_node(cluster.owners_of(b"k")[1])

            done = before_question(monkeypatch, lambda ask: bool(ask.after and ask.epoch), act)
            async with open_reader(session, cluster.credentials) as reader:
                found = []
                async for rows in reader._read(kind, 0):
                    found += rows.keys
                assert found == KEYS and done
                assert reader.missing == {second.me}

    run(scenario())


def test_partition_read_includes_hints_at_a_node_that_just_joined(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new node holds one of the two copies and is missing from the reader's view."""

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=ONE) as cluster:
            client = await cluster.connect()
            refreshing = client.session._refreshing
            assert refreshing is not None
            refreshing.cancel()
            new = await newcomer(cluster, "n4")
            names = cluster.owners_of(b"k")
            await cluster.kill_node(names[2])
            await client.put_many(dict.fromkeys(KEYS, b"v"), w=3)
            await until(lambda: cluster.hints() == len(KEYS))
            monkeypatch.setattr(new.node.replica, "on_tick", lambda *_: [])
            await cluster.start_node(names[2], first_start=False)
            forget(cluster.nodes[names[0]])
            await cluster.kill_node(names[1])
            async with open_reader(client.session, cluster.credentials) as reader:
                assert (await all_of(reader)).keys() == set(KEYS)
            assert cluster.hints() == len(KEYS), "the copies should still be hinted"

    run(scenario())


@pytest.mark.extended
def test_backup_is_complete_if_a_partition_moves_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pages, "COPY_KEYS", 7)

    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=4, settings=ONE) as cluster:
            session, (first, second, _) = await with_two_copies(cluster)

            async def act() -> None:
                await move(cluster, first, await newcomer(cluster, "n5"))
                await move(cluster, second, await newcomer(cluster, "n6"))

            done = before_question(monkeypatch, lambda ask: ask.after >= b"k20", act)
            where, credentials = str(tmp_path / "backups"), cluster.credentials
            backup = await create(session, credentials, where, "1", lambda *_: None)
            assert done and backup.counts.keys == len(KEYS)
            folder, backup = opened(f"{where}/{backup.name}")
            assert backups.verify(folder, backup, lambda *_: None) == {}
            assert backup.origin.complete == ["n1", "n2", "n3", "n4", "n5", "n6"]

    run(scenario())


@pytest.mark.extended
def test_scan_reads_from_a_replacement_node_once_that_node_has_copied_all_data(
    tmp_path: Path,
) -> None:

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=4, settings=ONE) as cluster:
            session, (first, second, _) = await with_two_copies(cluster)
            names = cluster.owners_of(b"k")
            async with open_reader(session, cluster.credentials) as reader:
                await cluster.kill_node(names[0])
                replacement = Member(os.urandom(8), "n5")
                known = merge_views(second.view, View(removals={first.me: replacement.node}))
                new = await start(cluster, replacement, known)
                assert new.node.replica.in_doubt
                await until(lambda: not new.node.replica.in_doubt, 20)
                await cluster.kill_node(names[1])
                assert (await all_of(reader)).keys() == set(KEYS)
                assert reader.missing == {second.me}

    run(scenario())


@pytest.mark.extended
def test_replica_with_a_stale_view_of_the_ring_is_excluded_from_the_scan_quorum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dynamo_ray.core.scan.retries.TRIES", 3)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=4, settings=ONE) as cluster:
            session, (first, second, third) = await with_two_copies(cluster)
            before = second.ring
            await move(cluster, first, await newcomer(cluster, "n5"))
            second.node._ring = before
            async with open_reader(session, cluster.credentials) as reader:
                assert (await all_of(reader)).keys() == set(KEYS)
                assert reader.missing == {second.me}
                third.node._ring = before
                with pytest.raises(UnavailableError, match="1 of 3 owners"):
                    await all_of(reader)

    run(scenario())


@pytest.mark.extended
def test_replica_verification_compares_the_new_owners_after_a_partition_has_moved(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=4, settings=ONE) as cluster:
            session, (first, *_) = await with_two_copies(cluster)
            await move(cluster, first, await newcomer(cluster, "n5"))
            found = await verify(session, cluster.credentials)
            assert not found.unread and len(found.differences) == 1
            [difference] = found.differences
            assert difference.keys == len(KEYS) and difference.lacking["n5"] == 0
            assert difference.lacking[cluster.owners_of(b"k")[2]] == len(KEYS)

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize("step", [Compare, Enumerate])
def test_verify_reports_no_false_difference_if_a_partition_moves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: type
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=4, settings=ONE) as cluster:
            session, (first, second, third) = await with_two_copies(cluster)
            new = await newcomer(cluster, "n5")
            ask, done = _Comparison._ask, list[int]()

            async def patched_ask(comparison: _Comparison, node: bytes, message: Any) -> Any:
                if isinstance(message, step) and node == first.me and not done:
                    done.append(1)
                    await move(cluster, first, new)
                    third.node.replica.maps[0].update(second.node.replica.maps[0])
                    third.node.replica._on_changed([0] * len(KEYS), KEYS)
                return await ask(comparison, node, message)

            monkeypatch.setattr(_Comparison, "_ask", patched_ask)
            found = await verify(session, cluster.credentials)
            assert done and found.are_equal and not found.doubted

    run(scenario())


async def repaired(cluster: Loopback, session: Session, act: Move) -> RepairResult:
    """Run a full repair and return its result. `act` starts at the first progress report."""
    done = []

    def moved(left: int, total: int, keys: int) -> None:
        if not done:
            done.append(asyncio.ensure_future(act()))

    found = await repair(session, cluster.credentials, moved=moved)
    await done[0]
    return found


@pytest.mark.extended
def test_repair_compares_the_new_owners_after_a_partition_transfer(tmp_path: Path) -> None:
    """The owner that should lead the comparison gives its slot away before it starts."""

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=4, settings=ONE) as cluster:
            session, (first, second, third) = await with_two_copies(cluster)
            forget(second)
            new = await newcomer(cluster, "n5")
            first.node.background.rounds.next = lambda: None  # never starts a comparison
            found = await repaired(cluster, session, lambda: move(cluster, first, new))
            assert found.is_whole and [node.name for node in found.nodes][-1] == "n5"
            assert len({len(one.node.replica.maps[0]) for one in (new, second, third)}) == 1

    run(scenario())


@pytest.mark.extended
def test_verify_gives_replicas_longer_to_converge_during_a_partition_transfer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A partition refuses writes during a transfer, so its copies may differ for longer."""
    monkeypatch.setattr("dynamo_ray.admin.verify.SETTLE_S", 0.2)

    async def scenario(is_on_its_way: bool) -> bool:
        async with Loopback(tmp_path / str(is_on_its_way), nodes=4, settings=ONE) as cluster:
            session, (first, second, third) = await with_two_copies(cluster)
            if is_on_its_way:
                [spare] = cluster.nodes.keys() - set(cluster.owners_of(b"k"))
                target = cluster.nodes[spare].me
                for one in cluster.nodes.values():
                    one.node.background.source.on_tick = lambda *_: []  # stall the transfer
                view = first.placement.with_transfer_requests([(0, target)], os.urandom(8))
                first.learn(view)

            def arrive() -> None:
                third.node.replica.maps[0].update(second.node.replica.maps[0])
                third.node.replica._on_changed([0] * len(KEYS), KEYS)

            asyncio.get_running_loop().call_later(0.7, arrive)
            return (await verify(session, cluster.credentials)).are_equal

    assert run(scenario(True)) and not run(scenario(False))


def test_verify_names_a_node_that_stops_answering_midway(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=ONE) as cluster:
            session, (_, _, third) = await with_two_copies(cluster)
            ask = _Comparison._ask

            async def patched_ask(comparison: _Comparison, node: bytes, message: Any) -> Any:
                is_lost = isinstance(message, CompareSubtrees) and node == third.me
                return None if is_lost else await ask(comparison, node, message)

            monkeypatch.setattr(_Comparison, "_ask", patched_ask)
            found = await verify(session, cluster.credentials)
            name = cluster.owners_of(b"k")[2]
            assert not found.are_equal and found.unread == {0: [name]}

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize("dry_run", [False, True])
def test_restore_uses_the_current_owners(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, dry_run: bool
) -> None:
    """Two slots have moved since the restore's view was taken, and the third owner is down."""
    monkeypatch.setattr("dynamo_ray.admin.restore.RETRY_FOR_S", 0.5)

    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=4, settings=ONE) as cluster:
            session, (first, second, _) = await with_two_copies(cluster)
            where, view = str(tmp_path / "backups"), cluster.view()
            backup = await create(session, cluster.credentials, where, "1", lambda *_: None)
            new = await newcomer(cluster, "n5")
            await move(cluster, first, new)
            [spare] = cluster.nodes.keys() - {*cluster.owners_of(b"k"), "n5"}
            await move(cluster, second, cluster.nodes[spare])
            await cluster.kill_node(cluster.owners_of(b"k")[2])
            for one in (new, cluster.nodes[spare]):
                forget(one)
            inside = ClusterInternals(cluster.config, view, cluster.secrets)
            archived = opened(f"{where}/{backup.name}")
            done = await restore(inside, *archived, lambda *_: None, dry_run)
            name = cluster.owners_of(b"k")[2]
            assert done.keys == len(KEYS) and done.behind == [name]
            if dry_run:
                assert done.comparison is not None and done.comparison.new == len(KEYS)
            else:
                for one in (new, cluster.nodes[spare]):
                    assert sorted(one.node.replica.maps[0]) == KEYS

    run(scenario())
