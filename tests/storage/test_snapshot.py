"""Tests that snapshots are standard Arrow files, and that a damaged snapshot is never trusted."""

import shutil
from contextlib import suppress
from pathlib import Path

import pyarrow as pa
import pytest

from dynamo_ray.native import module
from dynamo_ray.storage import snapshot as snapshots
from dynamo_ray.storage.checksummed import decode_checksummed, encode_checksummed, write_checksummed
from dynamo_ray.storage.codec import SCHEMA, Columns, Record, columns_of
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.errors import (
    AppendFailedError,
    DamagedFileError,
    MalformedBatchError,
    ReadFailedError,
    SnapshotFailedError,
    WriteFailedError,
)
from dynamo_ray.storage.snapshot import (
    MANIFEST,
    directory,
    file_path,
    list_snapshots,
    parse_map,
    read_arrow,
    read_manifest,
    read_verified_arrow,
)
from dynamo_ray.storage.store import Store
from tests.storage.disks import NAMES_LEFT, MemoryDisk, Stopped
from tests.storage.stores import (
    OWNER,
    PARTITIONS,
    RANDOM8,
    held,
    looked_at,
    record,
    recovered,
    replayed,
    started,
)

RECORDS = [record(n) for n in range(30)] + [Record(3, b"copy", b"state", b"node-abc")]
TRUTH = replayed(RECORDS)


def take_snapshot(store: Store, records: list[Record] = RECORDS) -> None:
    """Write a complete snapshot of `records` and delete the log segments that it covers."""
    new_snapshot = store.begin_snapshot()
    for partition in range(PARTITIONS):
        new_snapshot.write(partition, [one for one in records if one.partition == partition])
    new_snapshot.finish()
    store.cut_log()


def with_snapshot() -> MemoryDisk:
    """Return a disk with RECORDS in a snapshot and only one later record in the log."""
    disk = MemoryDisk()
    store = started(disk)
    store.append(RECORDS)
    take_snapshot(store)
    store.append([record(99)])
    store.cut_log()
    return disk.killed()


def arrow_file(batches: list[pa.RecordBatch], schema: pa.Schema = SCHEMA, **options: str) -> bytes:
    sink = pa.BufferOutputStream()
    with pa.ipc.new_file(sink, schema, options=pa.ipc.IpcWriteOptions(**options)) as writer:
        for batch in batches:
            writer.write_batch(batch)
    content: bytes = sink.getvalue().to_pybytes()
    return content


# ---- contents


def test_snapshot_file_can_be_read_with_pyarrow(tmp_path: Path) -> None:
    store = started(RealDisk(tmp_path))
    store.append(RECORDS)
    take_snapshot(store)
    table = pa.ipc.open_file(tmp_path / directory(1) / "p00003.arrow").read_all()
    assert table.schema.equals(SCHEMA, check_metadata=True)
    rows = {row["key"]: row for row in table.to_pylist()}
    assert rows[b"copy"] == {
        "partition": 3,
        "key": b"copy",
        "state": b"state",
        "hints": b"node-abc",
    }
    assert rows[b"key 3"]["hints"] is None and len(rows) == 5
    store.close()


def test_snapshot_replaces_the_log() -> None:
    disk = with_snapshot()
    assert list_snapshots(disk) == [1] and [n for n in disk.names("") if n[:3] == "log"] == [
        "log-0000000000000002.dynr"
    ]
    found = looked_at(disk)
    assert held(found) == {**TRUTH, **replayed([record(99)])}
    assert found.hints == {b"copy": b"node-abc"} and found.complete and found.frames == 1


def test_snapshot_manifest_lists_its_files() -> None:
    disk = with_snapshot()
    content = decode_checksummed(disk.read(f"{directory(1)}/{MANIFEST}"))
    assert content["position"] == 1 and content["format"] == 1 and content["segment"] == 1
    assert set(content["files"]) == {f"p{p:05d}.arrow" for p in range(PARTITIONS)}
    size, _, records = content["files"]["p00003.arrow"]
    assert size == disk.size(file_path(1, 3)) and records == 5


def test_a_partition_without_records_has_no_file() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(1)])
    take_snapshot(store, [record(1)])
    assert disk.names(directory(1)) == [MANIFEST, "p00001.arrow"]
    assert held(looked_at(disk.killed())) == replayed([record(1)])


def test_a_large_partition_is_written_in_bounded_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "BATCH_ROWS", 7)
    monkeypatch.setattr(snapshots, "BATCH_BYTES", 1000)
    disk = MemoryDisk()
    store = started(disk)
    new_snapshot = store.begin_snapshot()
    records = [record(8 * n, size=10 * n) for n in range(50)]
    new_snapshot.write(0, iter(records))
    new_snapshot.finish()
    content = disk.read(file_path(1, 0))
    assert pa.ipc.open_file(content).num_record_batches > 8
    assert read_arrow(content) == Columns(*map(list, columns_of(records)))


@pytest.mark.extended
@pytest.mark.parametrize("names", NAMES_LEFT)
def test_log_is_deleted_only_after_its_snapshot_is_durable(names: str) -> None:
    for stop in range(1, 40):
        disk = MemoryDisk()
        store = started(disk, segment_bytes=500, durability="synced")
        for n in range(5):
            store.append([record(n)])
        store.sync()
        disk.stop_at = stop
        with suppress(Stopped):
            take_snapshot(store, [record(n) for n in range(5)])
        left = disk.unplugged(names, "synced")
        found = looked_at(left, boot_id="boot 2", durability="synced")
        assert held(found) == replayed(record(n) for n in range(5)), stop
        assert found.complete, found.notes


def test_a_second_snapshot_replaces_the_first_once_it_is_durable() -> None:
    disk = with_snapshot()
    store = started(disk)
    new_snapshot = store.begin_snapshot()
    for n in range(PARTITIONS):
        new_snapshot.write(n, [one for one in [*RECORDS, record(99)] if one.partition == n])
    assert list_snapshots(disk) == [1, 2]
    assert held(looked_at(disk.killed())) == {**TRUTH, **replayed([record(99)])}
    new_snapshot.finish()
    assert list_snapshots(disk) == [2]
    found = looked_at(disk.killed())
    assert held(found) == {**TRUTH, **replayed([record(99)])} and found.frames == 0


def test_snapshot_stays_finished_if_the_old_ones_cannot_be_listed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A caller abandons a snapshot whose `finish` fails, but the log would still be deleted."""

    def names(path: str) -> list[str]:
        raise ReadFailedError(path, "Too many open files")

    disk = with_snapshot()
    store = started(disk)
    new_snapshot = store.begin_snapshot()
    for n in range(PARTITIONS):
        new_snapshot.write(n, [one for one in [*RECORDS, record(99)] if one.partition == n])
    try:
        with monkeypatch.context() as patch:
            patch.setattr(disk, "names", names)
            new_snapshot.finish()
    except ReadFailedError:
        new_snapshot.abandon()
    store.release_log()
    assert held(looked_at(disk.killed())) == {**TRUTH, **replayed([record(99)])}


# ---- snapshots that cannot be finished


def test_full_disk_aborts_the_snapshot_but_not_the_log() -> None:
    disk = with_snapshot()
    store = started(disk)
    new_snapshot = store.begin_snapshot()
    disk.room = 100
    with pytest.raises(SnapshotFailedError, match="take another one"):
        new_snapshot.write(0, RECORDS)
    disk.room = None
    new_snapshot.abandon()
    assert list_snapshots(disk) == [1]
    store.append([record(50)])
    take_snapshot(store, [*RECORDS, record(99), record(50)])
    assert held(looked_at(disk.killed())) == {**TRUTH, **replayed([record(99), record(50)])}


def test_failed_fsync_of_a_snapshot_aborts_only_the_snapshot() -> None:
    disk = with_snapshot()
    store = started(disk)
    new_snapshot = store.begin_snapshot()
    disk.refuses_to_sync = True
    for step in (lambda: new_snapshot.write(0, RECORDS), new_snapshot.finish):
        with pytest.raises(SnapshotFailedError):
            step()
    disk.refuses_to_sync = False
    store.append([record(50)])
    assert held(looked_at(disk.killed())) == {**TRUTH, **replayed([record(99), record(50)])}


def test_failed_log_append_aborts_the_snapshot_in_progress() -> None:
    # Memory is updated before the log, so the snapshot may contain a write that was rolled back
    # (rule persist-first).
    disk = with_snapshot()
    store = started(disk)
    store.append([record(50)])
    new_snapshot = store.begin_snapshot()
    new_snapshot.write(1, [record(1)])
    disk.room = 0
    with pytest.raises(AppendFailedError):
        store.append([record(51)])
    disk.room = None
    with pytest.raises(SnapshotFailedError, match="an append failed"):
        new_snapshot.finish()
    assert held(looked_at(disk.killed())) == {**TRUTH, **replayed([record(99), record(50)])}


def test_running_snapshot_is_aborted_if_a_log_append_fails_on_a_store_not_yet_writable() -> None:
    disk = with_snapshot()
    disk.room = 0
    store, _ = recovered(disk)
    with pytest.raises(WriteFailedError):
        store.new_incarnation(2_000, RANDOM8)
    disk.room = None
    new_snapshot = store.begin_snapshot()
    new_snapshot.write(1, [record(1)])
    with pytest.raises(AppendFailedError):
        store.append([record(1)])
    with pytest.raises(SnapshotFailedError, match="an append failed"):
        new_snapshot.finish()


def test_starting_a_snapshot_fsyncs_the_log() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append(RECORDS)
    assert store.begin_snapshot().position == 1
    assert held(looked_at(disk.unplugged("synced", "synced"), boot_id="boot 2")) == TRUTH


def test_second_snapshot_voids_an_unfinished_first_one() -> None:
    store = started(MemoryDisk())
    first = store.begin_snapshot()
    second = store.begin_snapshot()
    assert second.number == first.number + 1
    with pytest.raises(SnapshotFailedError):
        first.finish()
    second.finish()


def test_unfinished_snapshot_is_removed_by_the_next_start() -> None:
    """An unfinished snapshot could take up the space that the next snapshot needs to begin."""
    disk = with_snapshot()
    store = started(disk)
    store.begin_snapshot().write(0, RECORDS)
    disk = disk.killed()
    store, found = recovered(disk)
    assert any("unfinished" in note for note in found.notes) and found.complete
    assert list_snapshots(disk) == [1]
    store.new_incarnation(5, b"5" * 8)
    take_snapshot(store, [*RECORDS, record(99)])
    assert list_snapshots(disk) == [2]


def test_unfinished_snapshot_is_kept_if_the_directory_is_damaged() -> None:
    """The snapshot may hold the only copy of the missing data, which an operator can inspect."""
    disk = with_snapshot()
    disk.remove(f"{directory(1)}/{MANIFEST}")
    assert looked_at(disk).suspect
    assert list_snapshots(disk) == [1]


# ---- damage


@pytest.mark.extended
@pytest.mark.parametrize("mask", [0x01, 0xFF])
def test_changed_byte_of_a_partition_file_quarantines_its_partition(mask: int) -> None:
    disk = with_snapshot()
    path = file_path(1, 3)
    content = disk.read(path)
    others = {key: what for key, what in held(looked_at(disk.killed())).items() if what[0] != 3}
    for at in range(0, len(content), 5):
        changed = bytearray(content)
        changed[at] ^= mask
        damaged = disk.killed()
        damaged.write(path, [bytes(changed)])
        found = looked_at(damaged)
        # The later log is still replayed, but the damaged file's records are missing.
        assert held(found) == {**others, **replayed([record(99)])}
        assert found.quarantined == found.doubted == {3} and not found.suspect
    quarantined_file = damaged.read(f"quarantine/{path.replace('/', '-')}")
    assert quarantined_file == bytes(changed), "the damaged file must be kept in the quarantine"


@pytest.mark.extended
def test_manifest_with_any_changed_byte_is_not_used() -> None:
    disk = with_snapshot()
    path = f"{directory(1)}/{MANIFEST}"
    content = disk.read(path)
    for at in range(len(content)):
        changed = bytearray(content)
        changed[at] ^= 0x01
        damaged = disk.killed()
        damaged.write(path, [bytes(changed)])
        found = looked_at(damaged)
        assert held(found) == replayed([record(99)])
        assert found.suspect and found.notes, "the start of the log must be reported as missing"


def test_damaged_manifest_loses_no_data_if_the_log_is_complete() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append(RECORDS)
    new_snapshot = store.begin_snapshot()
    new_snapshot.write(0, RECORDS[:1])
    new_snapshot.finish()
    disk.write(f"{directory(1)}/{MANIFEST}", [b"?"])
    found = looked_at(disk.killed())
    assert held(found) == TRUTH and found.complete


def test_missing_resized_or_swapped_snapshot_file_is_quarantined() -> None:
    for change in ("missing", "longer", "shorter", "swapped", "directory"):
        disk = with_snapshot()
        path = file_path(1, 3)
        content = disk.read(path)
        disk.remove(path)
        if change == "longer":
            disk.write(path, [content, b"\0"])
        elif change == "shorter":
            disk.write(path, [content[:-1]])
        elif change == "swapped":
            disk.write(path, [disk.read(file_path(1, 4))])
        elif change == "directory":
            disk.make_dir(path)
        found = looked_at(disk)
        assert found.quarantined == {3} and not found.suspect, change


def test_recovery_ignores_a_snapshot_file_that_is_not_listed_in_the_manifest() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(1)])
    take_snapshot(store, [record(1)])
    disk.write(file_path(1, 2), [disk.read(file_path(1, 1))])
    assert held(looked_at(disk.killed())) == replayed([record(1)])


@pytest.mark.parametrize(
    "name",
    [
        "../p00001.arrow",
        "/etc/passwd",
        "p00001.arrow/../../IDENTITY",
        "p1.arrow",
        "p00001.arrow\n",
        "p99999.arrow",
        "",
    ],
)
def test_manifest_with_an_invalid_file_name_is_refused(tmp_path: Path, name: str) -> None:
    disk = RealDisk(tmp_path)
    store = started(disk)
    store.append(RECORDS)
    take_snapshot(store)
    store.append([record(99)])
    store.cut_log()
    content = decode_checksummed(disk.read(f"{directory(1)}/{MANIFEST}"))
    content["files"][name] = content["files"]["p00001.arrow"]
    write_checksummed(disk, f"{directory(1)}/{MANIFEST}", content)
    with pytest.raises(DamagedFileError):
        read_manifest(disk, OWNER, PARTITIONS, 1)
    disk.close()
    assert looked_at(RealDisk(tmp_path)).suspect


def test_links_instead_of_files_are_not_followed(tmp_path: Path) -> None:
    node, outside = tmp_path / "node", tmp_path / "outside"
    disk = RealDisk(node)
    store = started(disk)
    store.append(RECORDS)
    take_snapshot(store)
    store.close()
    store = started(RealDisk(node))
    store.cut_log()
    store.close()
    (node / directory(1)).rename(outside)
    (node / directory(1)).symlink_to(outside)
    before = sorted(outside.iterdir())
    assert looked_at(RealDisk(node)).suspect
    assert sorted(outside.iterdir()) == before
    shutil.rmtree(node / "quarantine", ignore_errors=True)
    outside.rename(node / directory(1))
    secret = node / directory(1) / "p00003.arrow"
    secret.rename(tmp_path / "secret")
    secret.symlink_to(tmp_path / "secret")
    assert looked_at(RealDisk(node)).quarantined == {3}


@pytest.mark.parametrize(
    "change",
    [
        {"format": 0},
        {"cluster_id": "00" * 16},
        {"node_id": "00" * 8},
        {"partitions": 16},
        {"generation": 7},
        {"files": []},
        {"files": {"p00001.arrow": [1, 2]}},
        {"files": {"p00001.arrow": 7}},
        {"position": "far"},
        {"position": None},
    ],
)
def test_manifest_with_invalid_fields_is_refused(change: dict[str, object]) -> None:
    disk = with_snapshot()
    path = f"{directory(1)}/{MANIFEST}"
    disk.write(path, [encode_checksummed({**_content(disk.read(path)), **change})])
    with pytest.raises(DamagedFileError):
        read_manifest(disk, OWNER, PARTITIONS, 1)
    assert looked_at(disk).suspect


def test_snapshot_file_must_match_the_sizes_in_the_manifest() -> None:
    disk = with_snapshot()
    path = f"{directory(1)}/{MANIFEST}"
    content = _content(disk.read(path))
    content["files"]["p00003.arrow"][0] = 1 << 50
    disk.write(path, [encode_checksummed(content)])
    generation = read_manifest(disk, OWNER, PARTITIONS, 1)
    with pytest.raises(DamagedFileError, match="the length of"):
        read_verified_arrow(disk, file_path(1, 3), 3, generation.files[3])
    content["files"]["p00004.arrow"][2] += 1
    disk.write(path, [encode_checksummed(content)])
    with pytest.raises(DamagedFileError, match="should hold exactly"):
        files = read_manifest(disk, OWNER, PARTITIONS, 1).files
        read_verified_arrow(disk, file_path(1, 4), 4, files[4])


def _content(stored: bytes) -> dict[str, object]:
    return decode_checksummed(stored)


# ---- Arrow files from other writers


def test_c_snapshot_parser_rejects_a_file_with_the_wrong_partition_or_row_count() -> None:
    rows = [one for one in RECORDS if one.partition == RECORDS[0].partition and not one.hints]
    content = arrow_file([snapshots._batch(columns_of(rows))])
    whole = {one.key: one.state for one in rows}
    if module() is not None:
        assert parse_map(content, rows[0].partition, len(rows)) == whole
    assert parse_map(content, rows[0].partition, len(rows) + 1) is None
    assert parse_map(content, rows[0].partition + 1, len(rows)) is None
    assert parse_map(arrow_file([]), 0, 0) is None, "a snapshot file is never empty"


def test_only_uncompressed_files_with_the_snapshot_schema_are_read() -> None:
    batch = snapshots._batch(columns_of(RECORDS))
    assert len(read_arrow(arrow_file([batch, batch])).keys) == 2 * len(RECORDS)
    renamed = batch.rename_columns(["partition", "key", "value", "hints"])
    bare = pa.RecordBatch.from_arrays(batch.columns, names=SCHEMA.names)
    words = pa.array([b"a", b"a"]).dictionary_encode()
    coded = pa.RecordBatch.from_arrays([words], names=["key"])
    for content in (
        arrow_file([renamed], renamed.schema),
        arrow_file([bare], bare.schema),
        arrow_file([coded], coded.schema),
        arrow_file([batch], compression="zstd"),
        arrow_file([batch], compression="lz4"),
        b"",
        b"ARROW1\0\0",
        b"PAR1" * 100,
    ):
        with pytest.raises(MalformedBatchError):
            read_arrow(content)


def test_null_key_or_partition_is_refused() -> None:
    batch = snapshots._batch(columns_of(RECORDS[:1]))
    none, missing = pa.array([None], pa.binary()), pa.array([None], pa.uint32())
    partition, key, state, hints = batch.columns
    for columns in ([partition, none, state, hints], [missing, key, state, hints]):
        with pytest.raises(MalformedBatchError):
            read_arrow(arrow_file([pa.RecordBatch.from_arrays(columns, schema=SCHEMA)]))


@pytest.mark.extended
def test_compressed_snapshot_file_is_refused_before_it_is_decompressed() -> None:
    zeros = pa.array([bytes(1 << 20)] * 64, pa.binary())
    batch = pa.RecordBatch.from_arrays(
        [pa.array(range(64), pa.uint32()), zeros, zeros, zeros], schema=SCHEMA
    )
    content = arrow_file([batch], compression="zstd")
    assert len(content) < 100_000
    before = pa.total_allocated_bytes()
    with pytest.raises(MalformedBatchError, match="compressed"):
        read_arrow(content)
    assert pa.total_allocated_bytes() - before < 1 << 20


def test_changed_byte_of_an_arrow_file_never_crashes_the_reader() -> None:
    content = arrow_file([snapshots._batch(columns_of(RECORDS[:5]))])
    for at in range(len(content)):
        for mask in (0x01, 0x80):
            changed = bytearray(content)
            changed[at] ^= mask
            try:
                read_arrow(bytes(changed))
            except MalformedBatchError:
                continue


def test_interrupted_snapshot_is_not_used() -> None:
    disk = with_snapshot()
    store = started(disk)
    new_snapshot = store.begin_snapshot()
    disk.stop_at = 1
    with pytest.raises(Stopped):
        new_snapshot.write(0, RECORDS)
    assert held(looked_at(disk.killed())) == {**TRUTH, **replayed([record(99)])}
