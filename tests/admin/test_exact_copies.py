"""Tests of listing, comparing, backing up and restoring exact keys on real nodes."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.admin import restore as restoring
from dynamo_ray.admin import restore_exact
from dynamo_ray.admin.backup import create, listing, opened, verify
from dynamo_ray.admin.exact import Values, scan_exact
from dynamo_ray.admin.node_connections import NodeConnections, is_epoch_mismatch, message_in
from dynamo_ray.admin.restore import ClusterInternals, restore
from dynamo_ray.admin.restore_report import DryRunCounts, ExactRestoreResult
from dynamo_ray.admin.scan import Reader
from dynamo_ray.admin.votes import compare, votes_on
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.core.exact_repair.repairer import Repairer
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.messages.kinds import LIST
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.repair import Copied
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import BackupRefusedError, UnavailableError
from dynamo_ray.storage.checksummed import decode_checksummed, encode_checksummed
from tests.admin.exact_backups import back_up, ignore, restored
from tests.server.joining import balanced, join
from tests.support.loopback import Loopback, run, until

SMALL = Settings(partitions=4)
KEYS = {f"k{i}": b"v%d" % i for i in range(200)}


async def filled(cluster: Loopback) -> AsyncClient:
    client = await cluster.connect(timeout_s=20)
    await client.exact.put_many(KEYS)
    await client.exact.put("lease", b"mine", ttl_s=1000)
    await client.exact.put("gone", b"x")
    await client.exact.delete("gone")
    return client


async def scanned(cluster: Loopback, client: AsyncClient) -> list[bytes]:
    pages = scan_exact(client.session, cluster.credentials)
    return [key async for page in pages for key in page]


def test_scan_lists_each_linearizable_key_once_while_a_minority_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dynamo_ray.core.node.exact_pages.PAGE_KEYS", 7)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SMALL) as cluster:
            client = await filled(cluster)
            every = sorted(key.encode() for key in [*KEYS, "lease"])
            assert sorted(await scanned(cluster, client)) == every
            await cluster.kill_node("n1")
            await client.exact.put("late", b"v")
            assert sorted(await scanned(cluster, client)) == sorted([*every, b"late"])
            await cluster.kill_node("n2")
            with pytest.raises(UnavailableError) as caught:
                await scanned(cluster, client)
            assert (caught.value.required, caught.value.alive) == (2, 1)

    run(scenario())


@pytest.mark.extended
def test_scan_misses_no_linearizable_key_while_partitions_move(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each key is at only two of its three owners, and one of those gives its slot away."""
    monkeypatch.setattr("dynamo_ray.core.node.exact_pages.PAGE_KEYS", 7)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=4, settings=SMALL) as cluster:
            client = await cluster.connect(timeout_s=20)
            await cluster.kill_node("n4")
            await client.exact.put_many(KEYS)
            await cluster.start_node("n4", first_start=False)
            await cluster.settled()
            every = {key.encode() for key in KEYS}
            for name in ("n5", "n6"):
                await join(cluster, name)
                moving = asyncio.ensure_future(balanced(cluster))
                while not moving.done():
                    found = await scanned(cluster, client)
                    assert len(found) == len(every) and set(found) == every
                await moving

    run(scenario())


@pytest.mark.extended
def test_linearizable_keys_are_restored_into_a_cluster_of_another_size(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=3, settings=SMALL) as cluster:
            client = await filled(cluster)
            await client.put("ordinary", b"o")
            where = await back_up(cluster, client, tmp_path / "backups")
            before = await client.exact.get("k0")
        async with Loopback(tmp_path / "b", nodes=4, settings=Settings(partitions=8)) as cluster:
            compared = await restored(cluster, where, dry_run=True)
            assert compared == ExactRestoreResult(201, 0, DryRunCounts(new=201))
            assert await restored(cluster, where) == ExactRestoreResult(201, 201)
            assert await restored(cluster, where) == ExactRestoreResult(201, 0)
            client = await cluster.connect(timeout_s=20)
            found = await client.exact.get_many([*KEYS, "lease", "gone"])
            assert {key: found[key].value for key in KEYS} == KEYS
            assert found["k0"].version > before.version, "a version number was reused"
            assert 0 < (found["lease"].left_s or 0) <= 1000 and not found["gone"].found
            assert (await client.get("ordinary")).value == b"o"

    run(scenario())


@pytest.mark.extended
def test_ids_recorded_for_deduplication_are_still_duplicates_after_backup_and_restore(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=3, settings=SMALL) as cluster:
            client = await cluster.connect()
            for key in "ab":
                await client.exact.first_seen([key])
            where = await back_up(cluster, client, tmp_path / "backups")
            await client.exact.first_seen(["c"])
            await restored(cluster, where)
            assert await client.exact.first_seen([*"abcd"]) == [False, False, False, True]
        async with Loopback(tmp_path / "b", nodes=4, settings=SMALL) as cluster:
            await restored(cluster, where)
            client = await cluster.connect()
            assert await client.exact.first_seen([*"abc"]) == [False, False, True]

    run(scenario())


@pytest.mark.extended
def test_restore_does_not_overwrite_linearizable_keys_that_changed_after_the_backup(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=3, settings=SMALL) as cluster:
            client = await filled(cluster)
            where = await back_up(cluster, client, tmp_path / "backups")
            await client.exact.put("k0", b"newer")
            await client.exact.delete("k1")
            compared = await restored(cluster, where, dry_run=True)
            assert compared == ExactRestoreResult(201, 0, DryRunCounts(new=1, covered=200))
            assert await restored(cluster, where) == ExactRestoreResult(201, 0)
            assert (await client.exact.get("k0")).value == b"newer"
            assert not (await client.exact.get("k1")).found

    run(scenario())


def test_backup_without_a_majority_works_only_if_it_skips_linearizable_keys(tmp_path: Path) -> None:
    """With W=3, a single node has all ordinary keys, but exact keys still need a majority."""

    async def scenario() -> None:
        settings = Settings(partitions=4, w=3)
        async with Loopback(tmp_path / "a", nodes=3, settings=settings) as cluster:
            client = await filled(cluster)
            await client.put("ordinary", b"o")
            for name in ("n1", "n2"):
                await cluster.kill_node(name)
            session, to = client.session, str(tmp_path / "backups")
            with pytest.raises(UnavailableError, match="listed their exact keys"):
                await create(session, cluster.credentials, to, "1", ignore)
            backup = await create(session, cluster.credentials, to, "1", ignore, exact=False)
            assert (backup.counts.keys, backup.exact_keys) == (1, 0)

    run(scenario())


@pytest.mark.extended
def test_backup_does_not_take_silent_nodes_for_nodes_without_linearizable_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The nodes stall after the backup has read their ordinary keys."""
    list_exact = Reader.exact

    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=3, settings=Settings(partitions=1)) as cluster:
            client = await filled(cluster)

            def stalled(reader: Reader, partition: int, may_wait: bool) -> object:
                for name in cluster.nodes:
                    cluster.hang(name)
                return list_exact(reader, partition, may_wait)

            monkeypatch.setattr(Reader, "exact", stalled)
            with pytest.raises(UnavailableError, match="0 of 3 owners listed their exact keys"):
                await back_up(cluster, client, tmp_path / "backups")

    run(scenario())


def test_backup_without_a_majority_records_that_it_may_lack_exact_keys(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        settings = Settings(partitions=4, w=3)
        async with Loopback(tmp_path / "a", nodes=3, settings=settings) as cluster:
            client = await cluster.connect()
            await client.put("ordinary", b"o")
            for name in ("n1", "n2"):
                await cluster.kill_node(name)
            _, backup = opened(str(await back_up(cluster, client, tmp_path / "backups")))
            assert (backup.counts.keys, backup.exact_keys, backup.exact_lost) == (
                1,
                0,
                [0, 1, 2, 3],
            )

    run(scenario())


@pytest.mark.extended
def test_backup_after_losing_two_of_three_disks_lists_partitions_with_lost_paxos_state(
    tmp_path: Path,
) -> None:
    """Losing two of three disks does not prevent a backup of a cluster without exact keys."""

    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=3, settings=SMALL) as cluster:
            client = await cluster.connect(timeout_s=20)
            await client.put("ordinary", b"o", w=3)
            for name in ("n2", "n3"):
                await cluster.kill_node(name)
                shutil.rmtree(tmp_path / "a" / name)
            for name in ("n2", "n3"):
                await cluster.start_node(name, first_start=False)
            await cluster.settled()
            await until(
                lambda: not any(node.status()["doubted"] for node in cluster.nodes.values())
            )
            where = await back_up(cluster, client, tmp_path / "backups")
            _, backup = opened(str(where))
            assert (backup.counts.keys, backup.exact_lost) == (1, [0, 1, 2, 3])

    run(scenario())


@pytest.mark.extended
def test_verify_names_a_damaged_backup_file_of_linearizable_keys(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=3, settings=SMALL) as cluster:
            where = await back_up(cluster, await filled(cluster), tmp_path / "backups")
        file = sorted(where.glob("exact-*.arrow"))[-1]
        content = bytearray(file.read_bytes())
        content[-100] ^= 1
        file.write_bytes(content)
        assert list(verify(*opened(str(where)), ignore)) == [f"{where.name}/{file.name}"]
        async with Loopback(tmp_path / "b", nodes=3, settings=SMALL) as cluster:
            with pytest.raises(BackupRefusedError, match=file.name):
                await restored(cluster, where)
            assert await scanned(cluster, await cluster.connect()) == []

    run(scenario())


def test_backup_has_no_extra_files_or_manifest_fields_if_there_are_no_linearizable_keys(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=3, settings=SMALL) as cluster:
            client = await cluster.connect()
            await client.put("ordinary", b"o")
            where = await back_up(cluster, client, tmp_path / "backups")
            content = decode_checksummed((where / "MANIFEST").read_bytes())
            assert set(content) == {"format", "kind", "origin", "counts", "files", "settings"}
            assert {file.name for file in where.iterdir()} == {"MANIFEST", *content["files"]}
            assert await restored(cluster, where) is None

    run(scenario())


def test_backup_with_linearizable_keys_is_readable_by_earlier_releases(tmp_path: Path) -> None:

    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=3, settings=SMALL) as cluster:
            client = await filled(cluster)
            await client.put("ordinary", b"o")
            where = await back_up(cluster, client, tmp_path / "backups")
        content = decode_checksummed((where / "MANIFEST").read_bytes())
        assert content["format"] == 1
        assert set(content["counts"]) == {"keys", "values", "tombstones"}
        assert all(name.startswith("p") for name in content["files"])
        del content["exact_files"]
        (where / "MANIFEST").write_bytes(encode_checksummed(content))
        [listed] = listing(str(tmp_path / "backups"))
        assert listed.state == "whole" and listed.backup is not None
        assert listed.backup.counts.keys == 1 and verify(*opened(str(where)), ignore) == {}

    run(scenario())


def test_inspecting_a_linearizable_key_shows_the_version_each_replica_accepted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Repairer, "_next_steps", lambda _: None)  # so that n3 stays behind

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SMALL) as cluster:
            client = await filled(cluster)
            session, credentials = client.session, cluster.credentials
            found = await compare(session, credentials)
            assert (found.keys, found.split, found.is_whole) == (201, 0, True)
            await cluster.kill_node("n3")
            for key in ("k0", "k0\0", "k0\xff"):  # the last byte affects the page's start
                written = await client.exact.put(key, b"again")
                _, votes = await votes_on(session, credentials, key.encode())
                by_node = {vote.name: (vote.version, vote.votes, vote.latest) for vote in votes}
                assert by_node["n1"] == by_node["n2"] == (written.version, True, True)
                assert by_node["n3"] == (None, False, False)
            found = await compare(session, credentials)
            assert found.lacking == {partition: ["n3"] for partition in range(4)}
            await cluster.start_node("n3", first_start=False)
            await cluster.settled()
            _, votes = await votes_on(session, credentials, b"k0")
            (behind,) = [vote for vote in votes if vote.name == "n3"]
            assert (behind.version, behind.votes, behind.latest) == (1, True, False)

    run(scenario())


@pytest.mark.extended
def test_node_that_lost_its_paxos_state_is_reported_as_not_voting(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SMALL) as cluster:
            client = await filled(cluster)
            session, credentials = client.session, cluster.credentials
            await until((tmp_path / "n3" / "VOTED").exists)
            await cluster.kill_node("n2")
            await cluster.kill_node("n3")
            shutil.rmtree(tmp_path / "n3" / "exact")
            await cluster.start_node("n3", first_start=False)
            _, votes = await votes_on(session, credentials, b"k0")
            assert {vote.name: vote.votes for vote in votes} == {
                "n1": True,
                "n2": False,
                "n3": False,
            }
            found = await compare(session, credentials)
            assert found.short == [0, 1, 2, 3] and not found.is_whole
            status = cluster.nodes["n3"].status
            assert status()["exact"]["without_votes"] == 4
            await cluster.start_node("n2", first_start=False)
            await until(lambda: not status()["exact"]["without_votes"])
            assert (await compare(session, credentials)).short == []
            _, votes = await votes_on(session, credentials, b"k0")
            assert all(vote.votes for vote in votes)

    run(scenario())


def test_node_refuses_to_list_linearizable_keys_for_a_caller_with_a_different_ring(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SMALL) as cluster:
            nodes = NodeConnections(placed(cluster.config, cluster.view()), cluster.credentials)
            (node,) = [one.node for one in nodes.ring.members if one.name == "n1"]
            await nodes.discover()
            epoch = nodes.ring.epoch_of(0)
            assert isinstance(message_in(await nodes.ask(node, LIST, (0, b"", epoch))), Copied)
            assert is_epoch_mismatch(message_in(await nodes.ask(node, LIST, (0, b"", b"other"))))
            for wrong in ((4, b""), (0,), (0, "k"), (0, b"", 7)):
                refused = message_in(await nodes.ask(node, LIST, wrong))
                assert isinstance(refused, Refused) and refused.code == Code.BAD_REQUEST
            nodes.close()

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize(
    ("mode", "fault"),
    [
        ("merge", ""),
        ("overwrite", ""),
        ("only_missing", ""),
        ("merge", "floor"),
        ("merge", "listing"),
    ],
)
def test_restore_of_many_absent_keys_respects_the_writes_before_and_after_its_listing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str, fault: str
) -> None:
    get, read, raise_floors = Values.get, set(), restoring.raise_floors

    def no_listing(*arguments):
        raise UnavailableError(2, 1)

    write, settings = Values._write, Settings(partitions=1)
    lock = b"host:12:dynamo-ray-lock-0123abcd0123abcd"

    async def scenario() -> None:
        async with Loopback(tmp_path / "old", nodes=3, settings=SMALL) as cluster:
            client = await filled(cluster)
            await client.exact.put("k1", b"v1")  # a higher version than the lock will have
            where = await back_up(cluster, client, tmp_path / "backups")
        async with Loopback(tmp_path / "new", nodes=3, settings=settings) as cluster:
            exact = (await cluster.connect(timeout_s=20)).exact

            async def after_a_lock(*arguments):  # by then, a merge has found the cluster unused
                await exact.put("k1", lock, ttl_s=1000)
                return [*await raise_floors(*arguments), *["n1"] * (fault == "floor")]

            async def late_write(self: Values, rows: Any) -> set[bytes]:
                if len(rows) > 100:
                    await exact.put("k2", b"new")
                return await write(self, rows)

            monkeypatch.setattr(Values, "_write", late_write)
            monkeypatch.setattr(
                Values, "get", lambda self, keys: read.update(keys) or get(self, keys)
            )
            monkeypatch.setattr(restoring, "raise_floors", after_a_lock)
            if fault == "listing":
                monkeypatch.setattr(restore_exact, "pages_of", no_listing)
            inside = ClusterInternals(cluster.config, cluster.view(), cluster.secrets)
            options = {} if mode == "merge" else {mode: True}
            done = (await restore(inside, *opened(str(where)), ignore, **options)).exact
            kept = {"k1": lock} | ({} if mode == "overwrite" else {"k2": b"new"})
            found = await exact.get_many(KEYS)
            assert {key: one.value for key, one in found.items()} == KEYS | kept
            assert (done.keys, done.locks, done.counts.restored) == (201, 1, 199)
            if fault:
                assert len(read) == 201
            else:
                assert len(read) < 10 and done.counts.keep_newer + done.counts.overwritten == 1

    run(scenario())
