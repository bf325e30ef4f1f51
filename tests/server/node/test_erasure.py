"""Searches the nodes' files for deleted, replaced and expired values (rule erased-values).

docs/operating/erasing.md promises that none is left after a day, or after `node snapshot`.
"""

import asyncio
import logging
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.core.autoscaling.checks import holds_nothing
from dynamo_ray.core.exact.gc import GarbageCollector
from dynamo_ray.core.exact.vote_transfer import VoteTransfer
from dynamo_ray.core.node.background import BackgroundWork
from dynamo_ray.core.node.erasure_steps import Step
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.server.node import snapshots
from dynamo_ray.storage import former_nodes
from dynamo_ray.storage.errors import WriteFailedError
from tests.server.joining import balanced, join
from tests.server.node.erasing import HOUR_S, files_with, pass_hours, snapshot_all
from tests.support.loopback import Gate, Loopback, run, until

pytestmark = pytest.mark.extended

SECRET, KEPT = b"ada@example.org lives at 12 Elm Street", b"a value that must stay"
USUAL = Settings(partitions=2)
RARE_SNAPSHOTS = replace(USUAL, times=Times(snapshot_s=1e9))
ALONE = replace(RARE_SNAPSHOTS, n=1, r=1, w=1)
both_kinds = pytest.mark.parametrize("kind", ["ordinary", "exact"])


async def keys_of(cluster: Loopback, kind: str) -> Any:
    client = await cluster.connect()
    return client.exact if kind == "exact" else client


async def stored(cluster: Loopback, kind: str, ttl_s: float | None = None) -> Any:
    """Put SECRET into a snapshot and a log of each owner, beside a large value that stays."""
    keys = await keys_of(cluster, kind)
    await keys.put("kept", KEPT * 20_000)
    await keys.put("user:1", SECRET, ttl_s=ttl_s)
    assert await snapshot_all(cluster) == {}
    await keys.put("user:2", SECRET * 100, ttl_s=ttl_s)
    await asyncio.sleep(1)
    found = " ".join(files_with(cluster.folder, SECRET))
    assert min(found.count("log-"), found.count("snap-")) >= cluster.config.settings.n
    return keys


async def end(keys: Any, how: str = "delete") -> None:
    for key in "user:1", "user:2":
        await (keys.delete(key) if how == "delete" else keys.put(key, b"anonymous"))


async def assert_erased(cluster: Loopback, kind: str) -> None:
    """Check the files, and that they still have the other value."""
    assert files_with(cluster.folder, SECRET) == []
    await cluster.kill_all()
    await cluster.start_all()
    assert (await (await keys_of(cluster, kind)).get("kept")).value == KEPT * 20_000


def listing(folder: Path) -> list[Path]:
    return sorted([*folder.rglob("snap-*"), *folder.rglob("log-*")])


# ---- after a day


@both_kinds
@pytest.mark.parametrize(
    ("how", "settings"),
    [
        ("delete", USUAL),
        ("delete", replace(RARE_SNAPSHOTS, durability="memory")),
        ("replace", RARE_SNAPSHOTS),
        ("expire", RARE_SNAPSHOTS),
    ],
)
def test_value_leaves_idle_nodes_within_a_day(tmp_path, caplog, kind, how, settings):
    caplog.set_level(logging.DEBUG)

    async def scenario() -> None:
        async with Loopback(tmp_path, 3, 1, settings) as cluster:
            keys = await stored(cluster, kind, 30 * HOUR_S if how == "expire" else None)
            if how == "expire":
                await pass_hours(30, 2 * HOUR_S)
                assert files_with(tmp_path, SECRET)
            else:
                await end(keys, how)
            await pass_hours(24, HOUR_S)
            await assert_erased(cluster, kind)

    run(scenario())
    assert "Elm Street" not in caplog.text and "user:" not in caplog.text


@both_kinds
def test_value_leaves_a_node_that_never_runs_for_long(tmp_path, kind):
    async def scenario() -> None:
        async with Loopback(tmp_path, 1, 1, ALONE) as cluster:
            await end(await stored(cluster, kind))
            for hour in range(24):
                await (cluster.kill_all() if hour % 2 else cluster.stop_all())
                await pass_hours(1, HOUR_S)
                await cluster.start_all()
                await asyncio.sleep(3)
                if hour == 5:  # a restart alone is no reason for a snapshot
                    assert any("snap-" in one for one in files_with(tmp_path, SECRET))
            await assert_erased(cluster, kind)

    run(scenario())


def test_nodes_erase_in_turn_and_only_after_a_change(tmp_path):
    async def scenario() -> None:
        async with Loopback(tmp_path, 3, 1, RARE_SNAPSHOTS) as cluster:
            await stored(cluster, "exact")
            await stored(cluster, "ordinary")
            assert await snapshot_all(cluster) == {}
            before = listing(tmp_path)
            await pass_hours(72, 4 * HOUR_S)
            assert listing(tmp_path) == before
            await end(await cluster.connect())
            left = []
            for _ in range(13 * 4):
                await pass_hours(1 / 4, HOUR_S / 4)
                found = files_with(tmp_path, SECRET)
                left.append(len({one[:2] for one in found if one[3:].startswith("snap-")}))
            assert sorted(set(left)) == [0, 1, 2, 3]

    run(scenario())


@both_kinds
def test_damaged_files_leave_the_quarantine_within_a_day_of_the_delete(tmp_path, kind):
    async def scenario() -> None:
        async with Loopback(tmp_path, 3, 1, RARE_SNAPSHOTS) as cluster:
            await end(await stored(cluster, kind))
            await pass_hours(10, HOUR_S)
            await damage(cluster, "n1")
            await pass_hours(14)
            await assert_erased(cluster, kind)

    run(scenario())


async def damage(cluster: Loopback, name: str) -> None:
    """Restart a node with a damaged snapshot, and with the copy of a segment that a crash left."""
    await cluster.kill_node(name)
    for path in map((cluster.folder / name).joinpath, files_with(cluster.folder / name, SECRET)):
        if path.suffix == ".arrow":
            path.write_bytes(path.read_bytes() + b"x")
        else:
            path.with_name(f"{path.name}.new").write_bytes(path.read_bytes())
    await cluster.start_node(name)
    assert any("quarantine/snap" in one for one in files_with(cluster.folder, SECRET))


# ---- on command


@both_kinds
@pytest.mark.parametrize("how", ["delete", "replace", "expire"])
def test_command_erases_at_once(tmp_path, kind, how):
    async def scenario() -> None:
        async with Loopback(tmp_path, 3, 1, USUAL) as cluster:
            keys = await stored(cluster, kind, 20 if how == "expire" else None)
            await (asyncio.sleep(19.5) if how == "expire" else end(keys, how))
            assert await snapshot_all(cluster) == {}
            await assert_erased(cluster, kind)

    run(scenario())


@pytest.mark.parametrize("how", ["delete_key", "clear"])
def test_command_erases_the_items_of_a_large_shared_value(tmp_path, how):
    async def scenario() -> None:
        async with Loopback(tmp_path, 3, 1, USUAL) as cluster:
            addresses = (await cluster.connect()).shared_set("addresses")
            await addresses.update([SECRET.decode(), *map(str, range(5000))])
            assert files_with(tmp_path, SECRET)
            await getattr(addresses, how)()
            assert await snapshot_all(cluster) == {}
            assert files_with(tmp_path, SECRET) == []

    run(scenario())


@both_kinds
def test_command_fails_while_an_owner_is_down_and_erases_there_once_it_is_back(tmp_path, kind):
    async def scenario() -> None:
        async with Loopback(tmp_path, 4, 1, USUAL) as cluster:
            keys = await stored(cluster, kind)
            await cluster.kill_node(down := cluster.owners_of(b"user:1")[0])
            await asyncio.sleep(2)
            await keys.put("user:1", SECRET * 2)  # a stand-in gets this ordinary value
            await end(keys)
            assert await snapshot_all(cluster) == {down: "it is not running"}
            assert {one[:2] for one in files_with(tmp_path, SECRET)} == {down}
            await cluster.start_all()
            assert await snapshot_all(cluster) == {}
            await assert_erased(cluster, kind)

    run(scenario())


def test_command_fails_while_a_stand_in_keeps_a_hint(tmp_path, monkeypatch):
    async def scenario() -> None:
        async with Loopback(tmp_path, 4, 1, USUAL) as cluster:
            client = await cluster.connect()
            monkeypatch.setattr(BackgroundWork, "deliver_hints", lambda *_: [])
            await cluster.kill_node(cluster.owners_of(b"user:1")[0])
            await asyncio.sleep(2)
            await client.put("user:1", SECRET, w=3)
            await cluster.start_all()
            await client.delete("user:1")
            assert [*(await snapshot_all(cluster, 10)).values()] == [
                "it still holds copies for other nodes"
            ]
            assert files_with(tmp_path, SECRET)
            monkeypatch.undo()
            assert await snapshot_all(cluster) == {}
            assert files_with(tmp_path, SECRET) == []

    run(scenario())


def test_command_fails_while_an_expired_exact_value_awaits_its_removal(tmp_path, monkeypatch):
    async def scenario() -> None:
        async with Loopback(tmp_path, 1, 1, ALONE) as cluster:
            await stored(cluster, "exact", ttl_s=20)
            monkeypatch.setattr(GarbageCollector, "_step", lambda *_: [])
            await asyncio.sleep(25)
            assert "expired exact values" in (await snapshot_all(cluster, 10))["n1"]
            monkeypatch.undo()
            assert await snapshot_all(cluster) == {}
            await assert_erased(cluster, "exact")

    run(scenario())


@both_kinds
def test_command_erases_at_an_owner_that_does_not_know_of_a_missed_delete(tmp_path, kind):
    async def scenario() -> None:
        async with Loopback(tmp_path, 3, 1, USUAL) as cluster:
            keys, node = await stored(cluster, kind), cluster.nodes["n2"].node
            await cluster.compared()
            maps = node.exact.registers.maps if kind == "exact" else node.replica.maps
            before = [(of, key, of[key]) for of in maps for key in of if key.startswith(b"user")]
            await end(keys)
            await asyncio.sleep(1)
            for of, key, state in before:
                of[key] = state
            if kind == "exact":
                node.exact.registers.put([(maps.index(of), key, of[key]) for of, key, _ in before])
            for partition in range(USUAL.partitions):
                node.replica.forest.restart(partition)
            assert await snapshot_all(cluster) == {}
            assert files_with(tmp_path, SECRET) == []

    run(scenario())


@both_kinds
def test_command_does_not_count_a_snapshot_from_before_the_delete(tmp_path, monkeypatch, kind):
    gate = Gate()
    monkeypatch.setattr(snapshots.SnapshotTask, "_pause", lambda task: gate.wait())

    async def scenario() -> None:
        async with Loopback(tmp_path, 1, 1, replace(ALONE, partitions=1)) as cluster:
            keys, node = await stored(cluster, kind), cluster.nodes["n1"]
            gate.clear()
            registers = node._registers
            _ = registers.snapshots.take(registers.log) if kind == "exact" else node.snapshot()
            await asyncio.sleep(1)
            await end(keys)
            if kind == "exact":  # the ordinary keys come first, and have nothing to wait for
                assert not any(node.node.replica.maps)
            command = asyncio.ensure_future(snapshot_all(cluster))
            await asyncio.sleep(2)
            gate.set()
            assert await command == {}
            await assert_erased(cluster, kind)

    run(scenario())


@both_kinds
@pytest.mark.parametrize("stuck", ["log-", "snap-"])
def test_command_fails_if_an_old_file_cannot_be_deleted(tmp_path, monkeypatch, kind, stuck):
    async def scenario() -> None:
        async with Loopback(tmp_path, 1, 1, ALONE) as cluster:
            await end(await stored(cluster, kind))
            node = cluster.nodes["n1"]
            disk = (node._registers.log if kind == "exact" else node.storage).disk
            remove = disk.remove

            def refuse(path: str) -> None:
                if path.startswith(stuck):
                    raise WriteFailedError(path, 0, "Permission denied")
                remove(path)

            monkeypatch.setattr(disk, "remove", refuse)
            assert stuck in (await snapshot_all(cluster))["n1"]
            monkeypatch.undo()
            assert await snapshot_all(cluster) == {}
            await assert_erased(cluster, kind)

    run(scenario())


@both_kinds
def test_command_empties_the_quarantine_only_once_the_data_is_rebuilt(tmp_path, kind):
    async def scenario() -> None:
        async with Loopback(tmp_path, 3, 1, USUAL) as cluster:
            await end(await stored(cluster, kind))
            await cluster.kill_node("n3")
            await damage(cluster, "n1")
            await asyncio.sleep(30)
            assert "only copy" in (await cluster.nodes["n1"].erasure.run(Step.FILES, 10))["problem"]
            await cluster.start_all()
            assert await snapshot_all(cluster) == {}
            await assert_erased(cluster, kind)

    run(scenario())


def test_quarantine_of_the_only_copy_is_kept_and_makes_the_command_fail(tmp_path):
    async def scenario() -> None:
        async with Loopback(tmp_path, 1, 1, ALONE) as cluster:
            await stored(cluster, "ordinary")
            await damage(cluster, "n1")
            await pass_hours(48, 2 * HOUR_S)
            assert "n1/quarantine may have the only copy" in (await snapshot_all(cluster))["n1"]
            assert any("quarantine/snap" in one for one in files_with(tmp_path, SECRET))

    run(scenario())


# ---- nodes that give partitions away


@both_kinds
@pytest.mark.parametrize("settings", [RARE_SNAPSHOTS, ALONE], ids=["3 copies", "1 copy"])
def test_drained_node_has_no_value_on_disk_once_it_may_be_removed(tmp_path, kind, settings):
    async def scenario() -> None:
        async with Loopback(tmp_path, settings.n, 1, settings) as cluster:
            keys, node = await stored(cluster, kind), cluster.nodes["n1"]
            assert former_nodes.with_values(tmp_path, {node.me}) == [tmp_path / "n1"]
            await join(cluster, "new")
            node.weigh(0.0)
            await asyncio.sleep(1)
            moving = asyncio.ensure_future(balanced(cluster))
            await until(lambda: holds_nothing(node.summary()))
            await moving
            await cluster.kill_node("n1")
            assert files_with(tmp_path / "n1", SECRET) == files_with(tmp_path / "n1", KEPT) == []
            assert former_nodes.with_values(tmp_path, {node.me}) == []
            assert (await keys.get("user:2")).value == SECRET * 100

    run(scenario())


@pytest.mark.parametrize("settings", [RARE_SNAPSHOTS, ALONE], ids=["3 copies", "1 copy"])
def test_exact_keys_of_an_abandoned_transfer_are_erased(tmp_path, monkeypatch, settings):
    async def scenario() -> None:
        async with Loopback(tmp_path, settings.n, 1, settings) as cluster:
            keys, target = await stored(cluster, "exact"), await join(cluster, "new")
            await asyncio.sleep(1)
            with monkeypatch.context() as patch:  # each transfer fails after its first page
                patch.setattr(VoteTransfer, "on_page_reply", lambda *_: False)
                with pytest.raises(TimeoutError):
                    await balanced(cluster, 10)
                await asyncio.sleep(100)
                registers = target.node.exact.registers.maps
                assert any(len(of) > 1 for of in registers), "kept while the move is requested"
                target.weigh(0.0)
                await join(cluster, "other")
                await asyncio.sleep(1)
                placement = target.placement
                moves = dict.fromkeys(placement.under_way, cluster.nodes["other"].me)
                target.learn(placement.with_transfer_requests(moves.items(), b"\xff" * 14))
                await asyncio.sleep(2)
                if settings.n == 1:  # they are the only copy if the owner never returns
                    await cluster.kill_node("n1")
                    await asyncio.sleep(100)
                    assert any(len(of) > 1 for of in registers)
                    await cluster.start_all()
            await balanced(cluster)
            await end(keys)
            assert await snapshot_all(cluster) == {}
            assert files_with(tmp_path, SECRET) == []
            assert (await keys.get("kept")).value == KEPT * 20_000

    run(scenario())
