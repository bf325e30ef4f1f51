"""Tests that maliciously crafted files are refused, in limited memory and without following links.

Most of the files have valid checksums, which anyone with write access can compute. The node must
still start, and verification must name each bad file.
"""

import os
import struct
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from hashlib import blake2b
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from dynamo_ray.storage import recovery
from dynamo_ray.storage import snapshot as snapshots
from dynamo_ray.storage.checksummed import decode_checksummed, encode_checksummed
from dynamo_ray.storage.codec import SCHEMA, Record, columns_of
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.errors import (
    DamagedFileError,
    DamagedIdentityError,
    DirectoryRefusedError,
    MalformedBatchError,
    NewerFormatError,
    ReadFailedError,
    StorageError,
)
from dynamo_ray.storage.examine import examine
from dynamo_ray.storage.log import segment_path
from dynamo_ray.storage.repair import repair_store
from dynamo_ray.storage.snapshot import MANIFEST, directory, file_path, read_arrow, read_manifest
from dynamo_ray.storage.store import Store
from tests.storage.disks import MemoryDisk
from tests.storage.stores import (
    OWNER,
    PARTITIONS,
    RANDOM8,
    held,
    looked_at,
    opening,
    started,
    written_by_a_node,
)

RECORDS = [written_by_a_node(n) for n in range(10)]
MANIFEST_PATH = f"{directory(1)}/{MANIFEST}"
TERABYTE = 1 << 40


def fill(disk: Any, cluster_id: bytes = OWNER.cluster_id) -> None:
    """Write a data directory with a snapshot and one later log record, and close it cleanly."""
    store = started(disk, cluster_id=cluster_id)
    store.append(RECORDS)
    new_snapshot = store.begin_snapshot()
    for partition in range(PARTITIONS):
        new_snapshot.write(partition, [one for one in RECORDS if one.partition == partition])
    new_snapshot.finish()
    store.append([written_by_a_node(20)])
    store.cut_log()
    store.close()


@pytest.fixture
def node(tmp_path: Path) -> Path:
    fill(RealDisk(tmp_path / "node"))
    return tmp_path / "node"


@pytest.fixture
def outside(tmp_path: Path) -> Iterator[Path]:
    """Return a copy of the disk as it would be after a process kill, which loses no data."""
    folder = tmp_path / "outside"
    folder.mkdir()
    (folder / "file").write_bytes(b"mine")
    yield folder
    assert [one.name for one in folder.iterdir()] == ["file"]
    assert (folder / "file").read_bytes() == b"mine"


@contextmanager
def assert_memory_below(most: int = 32 << 20) -> Iterator[None]:
    tracemalloc.start()
    arrow = pa.total_allocated_bytes()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < most
        assert pa.total_allocated_bytes() - arrow < most
    finally:
        tracemalloc.stop()


def manifest_with(disk: MemoryDisk, **changes: Any) -> MemoryDisk:
    """Return a copy of the disk whose manifest has changed fields and a valid checksum."""
    other = disk.killed()
    content = decode_checksummed(disk.read(MANIFEST_PATH))
    other.write(MANIFEST_PATH, [encode_checksummed({**content, **changes})])
    return other


def partition_with(disk: MemoryDisk, content: bytes, records: int) -> MemoryDisk:
    """Return a copy of the disk with `content` as partition 0's file and a matching manifest."""
    checksum = blake2b(content, digest_size=16).hexdigest()
    files = decode_checksummed(disk.read(MANIFEST_PATH))["files"]
    files = {**files, "p00000.arrow": [len(content), checksum, records]}
    other = manifest_with(disk, files=files)
    other.write(file_path(1, 0), [content])
    return other


@pytest.fixture(scope="module")
def memory() -> MemoryDisk:
    disk = MemoryDisk()
    fill(disk)
    return disk.killed()


# ---- sparse files, links, pipes and folders


@pytest.mark.parametrize("name", ["log", "partition", "manifest", "IDENTITY", "REACHED"])
def test_sparse_file_of_a_terabyte_is_treated_as_damaged(node: Path, name: str) -> None:
    paths = {
        "log": max(path.name for path in node.glob("log-*")),
        "partition": file_path(1, 0),
        "manifest": MANIFEST_PATH,
    }
    path = paths.get(name, name)
    os.truncate(node / path, TERABYTE)
    with assert_memory_below():
        if name == "IDENTITY":
            with pytest.raises(DamagedIdentityError, match=name):
                examine(RealDisk(node, create=False), opening())
        else:
            damages = examine(RealDisk(node, create=False), opening()).damages
            assert any(one.path == path for one in damages)
            assert looked_at(RealDisk(node)).doubted
    allocated = sum(one.stat().st_blocks for one in node.rglob("*")) * 512
    assert allocated < 1 << 20, "the sparse file must not be copied to the quarantine"


def test_recovery_stops_reading_an_oversized_log_segment_at_the_size_limit(
    node: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    last = max(node.glob("log-*"))
    size = last.stat().st_size
    monkeypatch.setattr(recovery, "READ_BYTES_MAX", size)
    with last.open("ab") as file:
        file.write(b"x" * 1000)
    found = looked_at(RealDisk(node))
    assert found.suspect and written_by_a_node(20).key in held(found)
    assert any("too long" in note for note in found.notes)
    assert last.stat().st_size == size + 1000, "the segment must not be truncated"


def test_reading_all_of_a_huge_sparse_file_fails_but_reading_a_range_works(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path / "node")
    disk.write("hollow", [b"x"])
    os.truncate(tmp_path / "node" / "hollow", TERABYTE)
    with (
        assert_memory_below(),
        pytest.raises(ReadFailedError, match=r"hollow .*length is 1,099,511,627,776"),
    ):
        disk.read("hollow")
    assert disk.read("hollow", 0, 10) == b"x" + bytes(9), "reading a part must still work"
    with assert_memory_below(1 << 20):
        disk.write("short", [b"abc"])
        assert disk.read("short", 1, TERABYTE) == b"bc"


LINKS = ["log", "partition", "manifest", "snapshot", "quarantine", "REACHED", "VIEW"]


def place_of(node: Path, name: str) -> Path:
    return {
        "log": max(node.glob("log-*")),
        "partition": node / file_path(1, 0),
        "manifest": node / MANIFEST_PATH,
        "snapshot": node / directory(1),
    }.get(name, node / name)


@pytest.mark.parametrize("kind", ["link", "pipe", "folder"])
@pytest.mark.parametrize("name", LINKS)
def test_symlink_fifo_or_directory_in_place_of_a_data_file_is_reported_as_damage(
    node: Path, outside: Path, name: str, kind: str
) -> None:
    path = place_of(node, name)
    if path.exists():
        path.rename(node.parent / "moved away")
    make: dict[str, Callable[[], None]] = {
        "link": lambda: path.symlink_to(
            outside if name in ("snapshot", "quarantine") else outside / "file"
        ),
        "pipe": lambda: os.mkfifo(path),
        "folder": path.mkdir,
    }
    make[kind]()
    is_harmless = (name, kind) in {("quarantine", "folder"), ("snapshot", "folder")}
    disk = RealDisk(node, create=False)
    damages = examine(disk, opening()).damages
    disk.close()
    if name not in ("quarantine", "snapshot"):
        relative = str(path.relative_to(node))
        assert any(one.path == relative for one in damages), damages
    if name == "quarantine" and not is_harmless:
        (node / file_path(1, 0)).write_bytes(b"damaged")
        with pytest.raises(StorageError, match="quarantine"):
            repair_store(RealDisk(node), opening(), RANDOM8)
        assert (node / file_path(1, 0)).read_bytes() == b"damaged"
        return
    repair_store(RealDisk(node), opening(), RANDOM8)
    assert examine(RealDisk(node, create=False), opening()).damages == []


@pytest.mark.parametrize("name", ["IDENTITY", "LOCK"])
def test_symlink_in_place_of_the_identity_or_lock_file_is_refused(
    node: Path, outside: Path, name: str
) -> None:
    (node / name).unlink()
    (node / name).symlink_to(outside / "file")
    with pytest.raises(StorageError, match=name):
        Store.open(RealDisk(node), opening())


# ---- invalid IDENTITY and MANIFEST files with valid checksums


@pytest.mark.parametrize(
    "changes",
    [
        {"partitions": 0},
        {"partitions": -1},
        {"partitions": 10**12},
        {"doubted": [8]},
        {"doubted": [-1]},
        {"node_id": "00"},
        {"cluster_id": ""},
        {"cluster_id": "00" * 40},
        {"incarnation": "00"},
        {"created_ms": -1},
        {"created_ms": 10**30},
        {"durability": "some"},
    ],
)
def test_node_identity_file_with_an_out_of_range_field_is_refused_as_damaged(
    memory: MemoryDisk, changes: dict[str, Any]
) -> None:
    disk = memory.killed()
    disk.write(
        "IDENTITY", [encode_checksummed({**decode_checksummed(disk.read("IDENTITY")), **changes})]
    )
    with assert_memory_below(), pytest.raises(DamagedIdentityError, match="IDENTITY is damaged"):
        Store.open(disk, opening())


@pytest.mark.parametrize(
    "changes",
    [
        {"position": -1},
        {"position": 1 << 70},
        {"position": True},
        {"position": "3"},
        {"segment": -1},
        {"segment": 1 << 64},
        {"files": {"../../outside/file": [4, "", 1]}},
        {"files": {"/etc/passwd": [4, "", 1]}},
        {"files": {"p00001.arrow/../../IDENTITY": [4, "", 1]}},
        {"files": {"p00001.arrow\n": [4, "", 1]}},
        {"files": {f"p{n:05d}.arrow": [4, "", 1] for n in range(500)}},
        {"files": {"p00001.arrow": [-4, "", 1]}},
        {"files": {"p00001.arrow": [4, "", 1 << 64]}},
        {"files": {"p00001.arrow": [4, "", 1, 1]}},
        {"files": {"p00001.arrow": [[[]], {}, None]}},
    ],
)
def test_manifest_with_an_invalid_value_is_reported_as_damaged(
    memory: MemoryDisk, changes: dict[str, Any]
) -> None:
    disk = manifest_with(memory, **changes)
    with assert_memory_below():
        with pytest.raises(DamagedFileError):
            read_manifest(disk, OWNER, PARTITIONS, 1)
        found = looked_at(disk)
    assert found.suspect and MANIFEST_PATH in [one.path for one in found.damages]
    assert all(
        path.startswith(("quarantine/", "log-")) or "/" not in path or path in memory.now
        for path in disk.contents()
    )


def test_manifest_in_newer_format_is_refused_and_left_unchanged(memory: MemoryDisk) -> None:
    disk = manifest_with(memory, format=2)
    before = disk.contents()
    with pytest.raises(NewerFormatError, match=r"MANIFEST was written in format 2"):
        Store.open(disk, opening())
    assert disk.contents() == before


def test_a_snapshot_of_another_cluster_is_not_read(memory: MemoryDisk) -> None:
    foreign = MemoryDisk()
    fill(foreign, cluster_id=b"D" * 16)
    disk = memory.killed()
    disk.make_dir(directory(7))
    for name in foreign.names(directory(1)):
        disk.write(f"{directory(7)}/{name}", [foreign.read(f"{directory(1)}/{name}")])
    found = looked_at(disk)
    assert held(found) == held(looked_at(memory.killed())) and found.complete
    assert [one.path for one in found.damages] == [f"{directory(7)}/{MANIFEST}"]
    with pytest.raises(DirectoryRefusedError, match="belongs to cluster"):
        Store.open(foreign, opening())


# ---- invalid Arrow files with valid checksums


def as_file(table: pa.Table, **options: Any) -> bytes:
    sink = pa.BufferOutputStream()
    settings = pa.ipc.IpcWriteOptions(**options)
    with pa.ipc.new_file(sink, table.schema, options=settings) as writer:
        writer.write_table(table)
    content: bytes = sink.getvalue().to_pybytes()
    return content


def rows_as_arrow() -> pa.Table:
    return pa.Table.from_batches(
        [snapshots._batch(columns_of([one for one in RECORDS if one.partition == 0]))]
    )


def deep(levels: int) -> pa.DataType:
    kind = pa.binary()
    for _ in range(levels):
        kind = pa.list_(kind)
    return kind


INVALID_FILES: dict[str, Callable[[], bytes]] = {
    "empty": lambda: b"",
    "cut": lambda: as_file(rows_as_arrow())[:300],
    "dictionaries": lambda: as_file(pa.table({"key": pa.array([b"a", b"a"]).dictionary_encode()})),
    "nested": lambda: as_file(pa.table({"key": pa.array([None], deep(40))})),
    "huge metadata": lambda: as_file(
        rows_as_arrow().replace_schema_metadata({"dynamo_ray.format": "1", "more": "x" * 10**7})
    ),
    "many columns": lambda: as_file(pa.table({f"c{n}": pa.array([1]) for n in range(500)})),
    "compressed": lambda: as_file(
        pa.Table.from_arrays(
            [
                pa.array([0], pa.uint32()),
                *[pa.array([bytes(100 << 20)], pa.binary())] * 1,
                *[pa.array([b""], pa.binary())] * 2,
            ],
            schema=SCHEMA,
        ),
        compression="zstd",
    ),
    "hints of odd length": lambda: as_file(
        pa.Table.from_batches([snapshots._batch(columns_of([Record(0, b"k", b"s", b"odd")]))])
    ),
    "of another partition": lambda: as_file(
        pa.Table.from_batches([snapshots._batch(columns_of([Record(3, b"k", b"s", b"")]))])
    ),
}


@pytest.mark.parametrize("what", INVALID_FILES)
def test_invalid_arrow_file_quarantines_only_its_partition(memory: MemoryDisk, what: str) -> None:
    disk = partition_with(memory, INVALID_FILES[what](), 1)
    with assert_memory_below(64 << 20):
        found = looked_at(disk)
    assert found.quarantined == {0} and not found.suspect
    assert [one.path for one in found.damages] == [file_path(1, 0)]


@pytest.mark.extended
def test_forged_arrow_lengths_cause_no_large_allocation() -> None:
    content = as_file(rows_as_arrow())
    with assert_memory_below():
        for at in range(8, len(content) - 8, 4):
            for value in (-1, -(2**63), 2**31, 2**40, 2**62):
                forged = bytearray(content)
                struct.pack_into("<q", forged, at, value)
                try:
                    read_arrow(bytes(forged))
                except MalformedBatchError:
                    continue


def test_log_segment_with_snapshot_content_is_reported_as_damaged(node: Path) -> None:
    last = max(node.glob("log-*"))
    last.write_bytes((node / file_path(1, 0)).read_bytes())
    found = looked_at(RealDisk(node))
    assert found.suspect and segment_path(2) in [one.path for one in found.damages]
