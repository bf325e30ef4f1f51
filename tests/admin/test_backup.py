"""Tests of backup and restore. A restore merges, so it keeps newer writes and deletes."""

import asyncio
import os
import shutil
from pathlib import Path
from typing import Any

import pytest
from pyarrow import fs

from dynamo_ray.admin import backup as backups
from dynamo_ray.admin.backup import listing, opened, verify
from dynamo_ray.admin.restore_report import DryRunCounts, RestoreResult
from dynamo_ray.admin.scan import Reader
from dynamo_ray.client.results import CONCURRENT
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.repair import RestoreMerge
from dynamo_ray.core.node.command_queue import CommandQueue
from dynamo_ray.core.settings import Settings, settings_from
from dynamo_ray.core.versions.version import decode
from dynamo_ray.errors import BackupError, BackupNotFoundError, BackupRefusedError, UnavailableError
from dynamo_ray.process import runtime
from dynamo_ray.server.node.requests import check_envelope
from dynamo_ray.storage import archive
from dynamo_ray.storage.checksummed import decode_checksummed
from dynamo_ray.storage.locations import RemoteFolder
from tests.admin.backups import SMALL, back_up, ignore, restored, rewrite_manifest
from tests.support.loopback import Loopback, run


def a_file(where: Path) -> Path:
    return sorted(where.glob("p*.arrow"))[0]


@pytest.mark.extended
def test_backup_manifest_records_contents_and_origin(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path / "a", settings=SMALL) as cluster:
            client = await cluster.connect()
            await client.put_many({f"k{i}": b"v" * 100 for i in range(500)}, w=3)
            await client.put("k0", b"other", context=CONCURRENT, w=3)
            await client.delete("k1", w=3)
            where = await back_up(cluster, tmp_path / "backups")
            folder, info = opened(str(where))
            assert (info.counts.keys, info.counts.values, info.counts.tombstones) == (500, 500, 1)
            assert info.bytes == sum(file.stat().st_size for file in where.glob("*.arrow"))
            origin = info.origin
            assert (origin.cluster, origin.version) == ("loopback", "1.2.3")
            assert origin.cluster_id == cluster.config.cluster_id.hex()
            assert (origin.n, origin.r, origin.w, origin.partitions) == (3, 2, 2, 8)
            assert origin.complete == ["n1", "n2", "n3", "n4", "n5"] and not origin.missing
            assert abs(origin.created_ms / 1000 - runtime.wall_s()) < 60
            assert verify(folder, info, ignore) == {}
            [listed] = listing(str(tmp_path / "backups"))
            assert (listed.name, listed.state, listed.backup) == (where.name, "whole", info)
            again = await back_up(cluster, tmp_path / "backups")
            assert again.name != where.name and len(listing(str(tmp_path / "backups"))) == 2

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize(("nodes", "partitions"), [(3, 8), (7, 32), (4, 2)])
def test_backup_is_restored_into_cluster_of_another_size(
    tmp_path: Path, nodes: int, partitions: int
) -> None:
    async def scenario() -> None:
        values = {f"k{i}": b"v%d" % i for i in range(300)}
        async with Loopback(tmp_path / "a", settings=SMALL) as cluster:
            client = await cluster.connect()
            await client.put_many(values, w=3)
            await client.put("twice", b"one", w=3)
            await client.put("twice", b"two", context=CONCURRENT, w=3)
            await client.put("gone", b"x", w=3)
            await client.delete("gone", w=3)
            where = await back_up(cluster, tmp_path / "backups")
        settings = Settings(partitions=partitions)
        async with Loopback(tmp_path / "b", nodes=nodes, settings=settings) as cluster:
            compared = await restored(cluster, where, dry_run=True)
            assert compared.comparison == DryRunCounts(new=302)
            assert not any(server.node.replica.maps[0] for server in cluster.nodes.values())
            assert await restored(cluster, where) == RestoreResult(302, [])
            client = await cluster.connect()
            found = await client.get_many([*values, "twice", "gone"], strict=True)
            assert {key: found[key].value for key in values} == values
            assert set(found["twice"].values) == {b"one", b"two"} and not found["gone"].found
            for key in values:
                owners = set(cluster.owners_of(key.encode()))
                states = cluster.states_of(key.encode())
                assert {name for name, state in states.items() if state is not None} == owners
            compared = await restored(cluster, where, dry_run=True)
            assert compared.comparison == DryRunCounts(covered=302)
            for key, value in values.items():  # new puts replace the restored versions
                await client.put(key, value + b"+")
            found = await client.get_many(list(values), strict=True)
            assert {key: found[key].value for key in values} == {
                key: value + b"+" for key, value in values.items()
            }

    run(scenario())


@pytest.mark.extended
def test_restore_of_old_backup_keeps_newer_writes_and_deletes(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path / "a", settings=SMALL) as cluster:
            client = await cluster.connect()
            await client.put_many({"same": b"1", "newer": b"1", "deleted": b"1"}, w=3)
            where = await back_up(cluster, tmp_path / "backups")
            await client.put("newer", b"2", w=3)
            await client.delete("deleted", w=3)
            await client.put("later", b"1", w=3)
            compared = await restored(cluster, where, dry_run=True)
            assert compared.comparison == DryRunCounts(covered=3)
            await restored(cluster, where)
            found = await client.get_many(["same", "newer", "deleted", "later"], strict=True)
            assert found["same"].values == (b"1",) and found["newer"].values == (b"2",)
            assert not found["deleted"].found and found["later"].values == (b"1",)

    run(scenario())


@pytest.mark.extended
def test_restore_dry_run_counts_keys_by_how_backup_and_cluster_differ(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path / "a", settings=SMALL) as cluster:
            client = await cluster.connect()
            await client.put_many({"old": b"1", "both": b"1"}, w=3)
            first = await back_up(cluster, tmp_path / "backups")
            await client.put("old", b"2", w=3)
            second = await back_up(cluster, tmp_path / "backups")
        async with Loopback(tmp_path / "b", settings=SMALL) as cluster:
            client = await cluster.connect()
            await restored(cluster, first)
            await client.put("both", b"here", context=CONCURRENT, w=3)
            other = await cluster.connect()
            await other.put("new here", b"x", w=3)
            compared = await restored(cluster, second, dry_run=True, overwrite=True)
            assert compared.comparison == DryRunCounts(newer_in_backup=1, covered=1)
        async with Loopback(tmp_path / "c", settings=SMALL) as cluster:
            client = await cluster.connect()
            await client.put("both", b"there", w=3)
            compared = await restored(cluster, second, dry_run=True, only_missing=True)
            assert compared.comparison == DryRunCounts(new=1, concurrent=1)

    run(scenario())


@pytest.mark.extended
def test_put_gets_an_unused_version_id_after_a_lost_key_is_restored_from_backup(
    tmp_path: Path,
) -> None:
    """A put after a restore must not reuse a dot that the node minted before it lost the key.

    The backup brings back an early version. If the node continued counting from that version,
    another owner that still has the later dots would discard the new write as already seen.
    """

    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=3, settings=SMALL) as cluster:
            client = await cluster.connect()
            await client.put("k", b"1", w=3)
            where = await back_up(cluster, tmp_path / "backups")
            for value in (b"2", b"3", b"4"):
                await client.put("k", value, w=3)
            await cluster.compared()  # otherwise anti-entropy restores the deleted key
            state = next(iter(cluster.states_of(b"k").values()))
            [version] = decode(state or b"").versions
            minter = next(s for s in cluster.nodes.values() if version.dot.writer.startswith(s.me))
            replica = minter.node.replica
            del replica.maps[partition_of(b"k", 8)][b"k"]  # as if the key was reaped or moved away
            replica.dots.forget(b"k")
            await restored(cluster, where)
            held = decode(replica.maps[partition_of(b"k", 8)][b"k"])
            assert [v.payload for v in held.versions] == [b"1"], "old value not restored"
            await client.put("k", b"after", w=3)
            found = await client.get("k", r=3, strict=True)
            assert b"after" in found.values
            await client.put("k", b"last", context=found.context, w=3)
            assert (await client.get("k", r=3, strict=True)).values == (b"last",)

    run(scenario())


@pytest.mark.extended
def test_restore_needs_w_owners_and_names_nodes_that_missed_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dynamo_ray.admin.restore.RETRY_FOR_S", 0.1)

    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=3, settings=SMALL) as cluster:
            client = await cluster.connect()
            await client.put_many({f"k{i}": b"v" for i in range(50)}, w=3)
            where = await back_up(cluster, tmp_path / "backups")
        async with Loopback(tmp_path / "b", nodes=3, settings=SMALL) as cluster:
            await cluster.kill_node("n2")
            assert await restored(cluster, where) == RestoreResult(50, ["n2"])
            await cluster.kill_node("n3")
            with pytest.raises(UnavailableError, match="cannot tell whether the cluster has keys"):
                await restored(cluster, where)
        async with Loopback(tmp_path / "c", nodes=3, settings=SMALL) as cluster:
            await (await cluster.connect()).put("k", b"v", w=3)
            where = await back_up(cluster, tmp_path / "backups")
            for name in "n2", "n3":
                await cluster.kill_node(name)
            with pytest.raises(UnavailableError, match="n2, n3 failed") as caught:
                await restored(cluster, where)
            assert (caught.value.required, caught.value.alive) == (2, 1)
            assert "nothing was applied" not in str(caught.value)
            assert str(caught.value).count("the keys restored so far are kept") == 1
            with pytest.raises(UnavailableError):
                await restored(cluster, where, dry_run=True)

    run(scenario())


def test_restore_stays_within_a_small_frame_limit(tmp_path: Path) -> None:
    limits = {"value_bytes": 4096, "sibling_bytes": 8192, "batch_bytes": 8192, "frame_bytes": 16384}
    settings = settings_from({"partitions": 1, "limits": limits})

    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=3, settings=settings) as cluster:
            client = await cluster.connect()
            for i in range(10):
                await client.put(f"k{i}", b"v" * 3000, w=3)
            where = await back_up(cluster, tmp_path / "backups")
            assert await restored(cluster, where) == RestoreResult(10, [])

    run(scenario())


@pytest.mark.extended
def test_restore_retries_only_temporary_refusals(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=3, settings=SMALL) as cluster:
            client = await cluster.connect()
            await client.put("k", b"v", w=3)
            where = await back_up(cluster, tmp_path / "backups")
            refusals = [Refused(code, "not now") for code in (Code.OVERLOADED, Code.NOT_READY)]
            to_n1 = cluster.nodes["n1"].listener

            def judge(connection: Any, kind: int, fields: list[Any]) -> Refused | None:
                now = kind == RestoreMerge.KIND and connection in to_n1.connections and refusals
                return refusals.pop() if now else check_envelope(connection, kind, fields)

            monkeypatch.setattr("dynamo_ray.server.node.server.check_envelope", judge)
            assert await restored(cluster, where) == RestoreResult(1, []) and not refusals
            refusals.append(Refused(Code.OTHER_EPOCH, "another ring"))
            assert await restored(cluster, where) == RestoreResult(1, []) and not refusals
            refusals.append(Refused(Code.FORBIDDEN, "never"))
            assert await restored(cluster, where) == RestoreResult(1, ["n1"])

    run(scenario())


@pytest.mark.extended
def test_backup_and_restore_wait_for_pauses_but_clients_do_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(CommandQueue, "pause_s", lambda *_: 0.5)

    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=3, settings=SMALL) as cluster:
            client = await cluster.connect()
            await client.put_many({f"k{i}": b"v" for i in range(100)}, w=3)
            began_s = runtime.monotonic()
            where = await back_up(cluster, tmp_path / "backups")
            assert runtime.monotonic() - began_s > 0.5 * SMALL.partitions
            restoring = asyncio.create_task(restored(cluster, where))
            await asyncio.sleep(0.75 * SMALL.partitions)
            await asyncio.wait_for(client.put("new", b"v", w=3), 0.1)
            assert not restoring.done() and await restoring == RestoreResult(100, [])

    run(scenario())


@pytest.mark.extended
def test_backup_tolerates_one_dead_node_but_stays_unfinished_with_two(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path / "a", settings=SMALL) as cluster:
            client = await cluster.connect()
            await client.put("k", b"v", w=3)
            await cluster.kill_node("n1")
            where = await back_up(cluster, tmp_path / "backups")
            assert opened(str(where))[1].origin.missing == ["n1"]
            await cluster.kill_node("n2")
            with pytest.raises(UnavailableError, match="1 of 3 owners"):
                await back_up(cluster, tmp_path / "backups")
            states = [one.state for one in listing(str(tmp_path / "backups"))]
            assert sorted(states) == ["unfinished", "whole"]

    run(scenario())


def test_an_interrupted_backup_ends_at_once_and_is_unfinished(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Cancelling a backup also releases its writer threads, which wait for pages from the loop."""
    read_page = Reader._page

    async def slowly(reader: Reader, *args: Any) -> Any:
        await asyncio.sleep(0.2)
        return await read_page(reader, *args)

    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=3, settings=SMALL) as cluster:
            client = await cluster.connect()
            await client.put_many({f"k{i}": b"v" for i in range(50)}, w=3)
            monkeypatch.setattr(Reader, "_page", slowly)
            task = asyncio.create_task(back_up(cluster, tmp_path / "backups"))
            await asyncio.sleep(0.3)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert [one.state for one in listing(str(tmp_path / "backups"))] == ["unfinished"]

    began = runtime.monotonic()
    run(scenario())
    assert runtime.monotonic() - began < 10


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("made")

    async def scenario() -> Path:
        async with Loopback(folder / "a", nodes=3, settings=SMALL) as cluster:
            client = await cluster.connect()
            await client.put_many({f"k{i}": b"v" * 50 for i in range(100)}, w=3)
            return await back_up(cluster, folder / "backups")

    return run(scenario())


@pytest.fixture
def copy(source: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(source, tmp_path / "backups" / source.name))


def test_damaged_backup_file_is_named_and_nothing_is_restored(copy: Path, tmp_path: Path) -> None:
    file = sorted(copy.glob("p*.arrow"))[-1]
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.write_bytes(content)
    path = f"{copy.name}/{file.name}"
    assert verify(*opened(str(copy)), ignore).keys() == {path}

    async def scenario() -> None:
        async with Loopback(tmp_path / "b", nodes=3, settings=SMALL) as cluster:
            with pytest.raises(BackupRefusedError, match=file.name) as caught:
                await restored(cluster, copy)
            assert caught.value.damaged.keys() == {path}
            assert not any(any(s.node.replica.maps) for s in cluster.nodes.values())

    run(scenario())


def test_missing_backup_file_is_damage_but_a_linked_one_is_not(copy: Path, source: Path) -> None:
    first, second = sorted(copy.glob("p*.arrow"))[:2]
    first.unlink()
    first.symlink_to(a_file(source))  # same content, but outside the backup
    second.unlink()
    damaged = verify(*opened(str(copy)), ignore)
    assert damaged.keys() == {f"{copy.name}/{second.name}"}


def test_backup_in_newer_format_is_refused(copy: Path) -> None:
    rewrite_manifest(copy, format=3, tomorrow={})
    with pytest.raises(BackupRefusedError, match=r"format 3, but .* up to format 2"):
        opened(str(copy))
    [listed] = listing(str(copy.parent))
    assert listed.state == "newer format" and "format 2" in listed.problem


@pytest.mark.parametrize("name", ["../p00001.arrow", "/p00001.arrow", "p1.arrow", "x/p00001.arrow"])
def test_manifest_with_invalid_file_name_is_refused(copy: Path, name: str) -> None:
    content = decode_checksummed((copy / "MANIFEST").read_bytes())
    some = next(iter(content["files"].values()))
    rewrite_manifest(copy, files={**content["files"], name: some})
    with pytest.raises(BackupRefusedError):
        opened(str(copy))


@pytest.mark.parametrize(
    "changes",
    [
        {"kind": "something else"},
        {"format": 0},
        {"format": "1"},
        {"files": {"p00001.arrow": [-1.5, "x", 1]}},
        {"files": {"p00008.arrow": [1, "x", 1]}},
        {"files": []},
        {"counts": {"keys": "1"}},
        {"counts": {"keys": 1, "values": 1, "tombstones": -1}},
        {"origin": {}},
    ],
)
def test_manifest_with_invalid_field_is_refused(copy: Path, changes: dict[str, Any]) -> None:
    rewrite_manifest(copy, **changes)
    with pytest.raises(BackupRefusedError):
        opened(str(copy))
    assert [one.state for one in listing(str(copy.parent))] == ["damaged"]


def test_a_changed_manifest_is_refused(copy: Path) -> None:
    text = (copy / "MANIFEST").read_text()
    (copy / "MANIFEST").write_text(text.replace('"n": 3', '"n": 4'))
    with pytest.raises(BackupRefusedError, match="checksum"):
        opened(str(copy))


def test_an_unfinished_backup_is_never_used(copy: Path) -> None:
    (copy / "MANIFEST").unlink()
    with pytest.raises(BackupRefusedError, match="never finished"):
        opened(str(copy))


@pytest.mark.extended
def test_path_without_backup_is_reported_as_not_found(copy: Path, tmp_path: Path) -> None:
    for where in (
        tmp_path / "nowhere" / copy.name,
        copy.parent / "other-20260101T000000Z",
        copy / "x",
    ):
        with pytest.raises(BackupNotFoundError):
            opened(str(where))
    with pytest.raises(BackupNotFoundError):
        listing(str(tmp_path / "nowhere"))
    assert not (tmp_path / "nowhere").exists()
    with pytest.raises(BackupError, match="cannot hold backups"):
        listing("nothing://at/all")


@pytest.mark.extended
@pytest.mark.parametrize("name", ["old", "März (2)?", ".hidden", "-x", "other-20260101T000000Z"])
@pytest.mark.parametrize("make", [shutil.copytree, os.symlink])
def test_a_backup_may_have_any_name_or_be_a_link(
    source: Path, tmp_path: Path, monkeypatch: Any, name: str, make: Any
) -> None:
    make(source, where := tmp_path / name)
    assert [one[:2] for one in listing(str(tmp_path))] == [(name, "whole")]
    monkeypatch.chdir(where)
    assert [one[:2] for one in listing(".")] == [(".", "whole")]
    for path in str(where), f"{where}/", where.as_uri(), ".":
        folder, found = opened(path)
        assert found.counts.keys and verify(folder, found, ignore) == {}


def test_a_link_may_change_after_its_backup_was_opened(source: Path, tmp_path: Path) -> None:
    (latest := tmp_path / "latest").symlink_to(source)
    found = opened(str(latest))
    latest.unlink()
    assert verify(*found, ignore) == {}


def test_listing_has_only_backups_and_the_newest_last(source: Path, tmp_path: Path) -> None:
    newest, outer = "loopback-29990101T000000Z", "outer-20260101T000000Z"
    for name in "zzz", newest, "broken", f"{outer}/inner":
        shutil.copytree(source, tmp_path / name)
    (tmp_path / "project").mkdir()
    for file in "notes", "project/MANIFEST", "broken/MANIFEST":
        (tmp_path / file).write_text("x")
    (tmp_path / "loop").symlink_to("loop")
    (tmp_path / "dangling").symlink_to("nowhere")
    (tmp_path / "latest").symlink_to(newest)
    found = [one[:2] for one in listing(str(tmp_path))]
    assert found == [("broken", "damaged"), ("zzz", "whole"), (newest, "whole")]
    with pytest.raises(BackupNotFoundError, match="backup list"):
        opened(str(tmp_path / outer))
    (tmp_path / "loopback-29990102T000000Z").symlink_to("unmounted")
    with pytest.raises(BackupError, match="link to nothing"):
        listing(str(tmp_path))


@pytest.mark.parametrize("change", ["key", "order", "state", "hint"])
def test_backup_with_an_invalid_record_is_reported_as_damaged_despite_a_valid_checksum(
    copy: Path, change: str
) -> None:
    """Verification rejects a misplaced key, unsorted keys, an invalid state and a hint."""
    from dynamo_ray.storage.codec import Record, columns_of
    from dynamo_ray.storage.locations import open_location
    from dynamo_ray.storage.snapshot import write_slices

    folder, backup = opened(str(copy))
    partition = min(backup.files)
    columns = archive.read_file(folder, backup, partition)
    records = [Record(*row) for row in zip(*columns, strict=True)]
    first = records[0]
    if change == "key":
        elsewhere = next(k for i in range(99) if partition_of(k := b"e%d" % i, 8) != partition)
        records = sorted([*records[1:], first._replace(key=elsewhere)], key=lambda r: r.key)
    elif change == "order":
        records.reverse()
    elif change == "state":
        records[0] = first._replace(state=(first.state or b"") + b"\0")
    else:
        records[0] = first._replace(hints=bytes(8))
    written = write_slices(
        open_location(str(copy.parent)), backup.path(partition), [columns_of(records)]
    )
    assert written is not None
    files = {f"p{p:05d}.arrow": list(s) for p, s in {**backup.files, partition: written}.items()}
    rewrite_manifest(copy, files=files)
    assert verify(*opened(str(copy)), ignore).keys() == {backup.path(partition)}


def test_backup_to_unwritable_place_raises_backup_error(source: Path, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("x")

    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=3, settings=SMALL) as cluster:
            with pytest.raises(BackupError):
                await back_up(cluster, tmp_path / "file")

    run(scenario())


@pytest.mark.parametrize("is_remote", [False, True])
def test_backups_that_begin_at_the_same_time_get_different_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_remote: bool
) -> None:
    place = tmp_path / "backups"
    if is_remote:
        folder = RemoteFolder(fs.LocalFileSystem(), str(place), "remote")
        monkeypatch.setattr(backups, "open_location", lambda *given, **more: folder)

    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=3, settings=SMALL) as cluster:
            await (await cluster.connect()).put("k", b"v", w=3)
            writer, rival = backups.BackupWriter, []

            def overtaken(folder: Any, name: str) -> Any:
                monkeypatch.setattr(backups, "BackupWriter", writer)
                rival.append(runtime.call_in_loop(back_up(cluster, place), loop))
                return writer(folder, name)

            loop = asyncio.get_running_loop()
            monkeypatch.setattr(backups.time, "gmtime", lambda _, now=backups.time.gmtime(): now)
            monkeypatch.setattr(backups, "BackupWriter", overtaken)
            assert [await back_up(cluster, place)] != rival
            assert [one.state for one in listing(str(place))] == ["whole", "whole"]

    run(scenario())


@pytest.mark.extended
def test_backup_goes_around_a_node_whose_disk_is_stalled(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path / "a", nodes=3, settings=Settings(partitions=32)) as cluster:
            async with cluster.nodes["n2"]._backups._saving:  # no page leaves before a save
                began = runtime.monotonic()
                where = await back_up(cluster, tmp_path / "backups")
            assert runtime.monotonic() - began < 15
            assert opened(str(where))[1].origin.missing == ["n2"]

    run(scenario())
