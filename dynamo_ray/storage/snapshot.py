"""Reads and writes snapshots. A snapshot is one Arrow IPC file per partition, plus a manifest.

    snap-<16 hex>/p00012.arrow   the records of partition 12, readable by any Arrow library
    snap-<16 hex>/MANIFEST       the cluster and node ids, the last log position covered, and each
                                 file's length, checksum and record count

The manifest is written last, so a snapshot without one is unfinished and is never read. A damaged
file affects only its own partition.
"""

import re
import struct
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from hashlib import blake2b
from io import BytesIO
from itertools import accumulate, chain, islice
from operator import sub
from typing import Any, NamedTuple

import pyarrow as pa

from dynamo_ray.native import module, new_map
from dynamo_ray.storage.checksummed import read_checksummed, write_checksummed
from dynamo_ray.storage.codec import BINARY, SCHEMA, Columns, Record, checked_hints, columns_of
from dynamo_ray.storage.disk import Disk, Folder
from dynamo_ray.storage.errors import (
    DamagedFileError,
    MalformedBatchError,
    SnapshotFailedError,
    StorageError,
    SyncFailedError,
    WriteFailedError,
)
from dynamo_ray.storage.frames import StoreId

FORMAT = 1
MANIFEST = "MANIFEST"
DIRECTORY = re.compile(r"snap-([0-9a-f]{16})")
FILE = re.compile(r"p([0-9]{5})\.arrow")
BATCH_ROWS = 4096
BATCH_BYTES = 8 << 20
ARROW_MAGIC = b"ARROW1\0\0"
UINT32 = pa.uint32()


class SnapshotInfo(NamedTuple):
    """The description of a finished snapshot, as read from its manifest."""

    number: int
    position: int
    segment: int
    files: dict[int, FileChecksum]
    began_ms: int = 0  # the wall time, or 0 if it is unknown


class FileChecksum(NamedTuple):
    size: int
    checksum: str
    records: int


def directory(number: int) -> str:
    return f"snap-{number:016x}"


def file_path(number: int, partition: int) -> str:
    return f"{directory(number)}/{file_name(partition)}"


def list_snapshots(disk: Disk) -> list[int]:
    found = map(DIRECTORY.fullmatch, disk.names(""))
    return sorted(int(match[1], 16) for match in found if match)


@dataclass(eq=False)
class SnapshotWriter:
    """Writes a new snapshot. Call `write` for each partition, then `finish` or `abandon`.

    This may run in another thread while the node accepts writes. Every change in the snapshot must
    be logged before `finish` is called. I/O errors raise SnapshotFailedError.
    """

    _disk: Disk
    _owner: StoreId
    _partitions: int
    number: int
    position: int
    segment: int
    began_ms: int = 0
    is_aborted: bool = False
    is_finished: bool = False
    _files: dict[int, FileChecksum] = field(default_factory=dict)

    def begin(self) -> None:
        """Create the snapshot's directory."""
        with self._writing():
            self._disk.make_dir(directory(self.number))
            self._disk.sync_dir("")

    def write(self, partition: int, records: Iterable[Record]) -> None:
        """Write a partition's records to its snapshot file and fsync it, unless there are none."""
        self.write_columns(partition, _slices(records))

    def write_columns(self, partition: int, slices: Iterable[Columns]) -> None:
        assert 0 <= partition < self._partitions and partition not in self._files
        with self._writing():
            entry = write_slices(self._disk, file_path(self.number, partition), slices)
        if entry is not None:
            self._files[partition] = entry

    @property
    def checksums(self) -> list[FileChecksum]:
        return list(self._files.values())

    @property
    def info(self) -> SnapshotInfo:
        return SnapshotInfo(self.number, self.position, self.segment, self._files, self.began_ms)

    def finish(self) -> None:
        """Complete the snapshot by writing its manifest, then remove all other snapshots."""
        if self.is_aborted:
            raise SnapshotFailedError(
                f"the snapshot {self._disk.name}/{directory(self.number)} was abandoned because"
                " an append failed in the log while the snapshot was being written; check the"
                " disk's free space, then take another one"
            )
        with self._writing():
            self._disk.sync_dir(directory(self.number))
            write_checksummed(self._disk, f"{directory(self.number)}/{MANIFEST}", self._manifest())
        self.is_finished = True
        remove_others(self._disk, self.number)

    def abandon(self) -> None:
        self.is_aborted = True
        remove(self._disk, self.number)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            yield
        except (WriteFailedError, SyncFailedError) as error:
            raise SnapshotFailedError(
                f"the snapshot {self._disk.name}/{directory(self.number)} could not be written"
                f" ({error}); take another one"
            ) from error

    def _manifest(self) -> dict[str, Any]:
        return {
            "format": FORMAT,
            "cluster_id": self._owner.cluster_id.hex(),
            "node_id": self._owner.node_id.hex(),
            "generation": self.number,
            "position": self.position,
            "segment": self.segment,
            "began_ms": self.began_ms,
            "partitions": self._partitions,
            "files": format_checksums(self._files),
        }


def remove(disk: Disk, number: int) -> None:
    """Delete a snapshot. Errors are ignored, because the next snapshot retries the deletion."""
    with suppress(StorageError):
        names = disk.names(directory(number))
        if MANIFEST in names:  # it goes first, or the rest would look like a damaged snapshot
            disk.remove(f"{directory(number)}/{MANIFEST}")
        for name in sorted({*names} - {MANIFEST}):
            with suppress(StorageError):  # another program's file must not keep ours here
                disk.remove(f"{directory(number)}/{name}")
        disk.remove(directory(number))


def remove_others(disk: Disk, number: int) -> None:
    with suppress(StorageError):  # an error here would make the caller abandon a finished snapshot
        for other in list_snapshots(disk):
            if other != number:
                remove(disk, other)


def read_manifest(disk: Disk, owner: StoreId, partitions: int, number: int) -> SnapshotInfo:
    """Read and validate the manifest of the snapshot with this number.

    Raises StorageError if the manifest is missing or corrupt, or was written by another node.
    """
    path = f"{directory(number)}/{MANIFEST}"
    content = read_checksummed(disk, path)
    try:
        stored = content["format"], content["cluster_id"], content["node_id"], content["partitions"]
        if stored != (ours := (FORMAT, owner.cluster_id.hex(), owner.node_id.hex(), partitions)):
            raise DamagedFileError(
                f"the snapshot manifest {path} does not belong to this node: its format, cluster"
                f" id, node id and partition count are {stored}, but this node's are {ours};"
                " check whether it was copied from another node"
            )
        files = parse_checksums(content["files"], partitions, path)
        if (named := content["generation"]) != number:
            raise DamagedFileError(
                f"the manifest {path} is misplaced or corrupt: it describes snapshot {named!r},"
                f" but is in the folder of snapshot {number}; check whether the folder was renamed"
            )
        position, segment = _count(content["position"], path), _count(content["segment"], path)
        return SnapshotInfo(
            number, position, segment, files, _count(content.get("began_ms", 0), path)
        )
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise DamagedFileError(
            f"the snapshot manifest {path} is corrupt: a field is missing or invalid ({error});"
            " check whether another program changed it"
        ) from error


def file_name(partition: int) -> str:
    return f"p{partition:05d}.arrow"


def format_checksums(files: dict[int, FileChecksum]) -> dict[str, list[Any]]:
    return {file_name(partition): list(entry) for partition, entry in sorted(files.items())}


def parse_checksums(
    listing: dict[str, Any], partitions: int, path: str = "the manifest"
) -> dict[int, FileChecksum]:
    """Parse a manifest's list of files into {partition: (size, checksum, record count)}.

    Raises DamagedFileError if the list is invalid. `path` names the manifest in that error.
    """
    files = {_partition(name, path): _parse_entry(path, *entry) for name, entry in listing.items()}
    if wrong := [partition for partition in files if partition >= partitions]:
        raise DamagedFileError(
            f"the manifest {path} is corrupt: it lists a file for partition {wrong[0]}, but the"
            f" last partition is {partitions - 1}; check whether another program changed it"
        )
    return files


def write_slices(disk: Folder, path: str, slices: Iterable[Columns]) -> FileChecksum | None:
    """Write non-empty batches of records to an Arrow file, and sync it.

    Returns the file's size, checksum and record count, or None if there were no batches.
    """
    source = iter(slices)
    first = next(source, None)
    if first is None:
        return None
    content = _ArrowFile(chain([first], source))
    disk.write(path, content.parts())
    disk.sync(path)
    return content.manifest_entry()


def read_verified_arrow(disk: Folder, path: str, partition: int, entry: FileChecksum) -> Columns:
    return parse_columns(read_verified_file(disk, path, entry), path, partition, entry)


def read_verified_file(disk: Folder, path: str, entry: FileChecksum) -> bytes:
    """Read a file. Raises StorageError unless its length and checksum match its manifest entry."""
    size, checksum, _ = entry
    if (found := disk.size(path)) != size:
        raise DamagedFileError(
            f"the length of {path} is {found} bytes, but its manifest says {size} bytes,"
            " so the file is corrupt; check the disk or object store that holds it"
        )
    content = disk.read(path)
    if _checksum(content).hexdigest() != checksum:
        raise DamagedFileError(
            f"the checksum of {path} does not match the one in its manifest, so the file is"
            " corrupt; check the disk or object store that holds it"
        )
    return content


def parse_columns(content: bytes, path: str, partition: int, entry: FileChecksum) -> Columns:
    """Decode the records in the content of a partition's Arrow file.

    Raises StorageError if the content is invalid, or does not match the manifest entry `entry`.
    """
    columns = read_arrow(content, path)
    if not 0 < entry.records == len(columns.keys) == columns.partitions.count(partition):
        raise DamagedFileError(
            f"{path} is corrupt: it should hold exactly {entry.records} records of partition"
            f" {partition} and no others; check whether another program wrote the file"
        )
    return columns


def parse_map(
    content: bytes, partition: int, records: int, path: str = "the file"
) -> dict[bytes, bytes] | None:
    """Decode a partition's Arrow file into a {key: state} dict, using the C extension for speed.

    `records` is the expected number of records. Returns None if the C extension cannot handle the
    file; use `parse_columns` then. Raises MalformedBatchError if the file is corrupt.
    """
    if module() is None:
        return None
    found = new_map()
    for batch in _batches(content, path):
        if not _fill(found, partition, batch):
            return None
    return found if 0 < len(found) == records else None


def stream_map(
    disk: Folder, path: str, partition: int, entry: FileChecksum, on_batch: Callable[[int], None]
) -> tuple[dict[bytes, bytes], dict[bytes, bytes]] | None:
    """Read a partition's file one batch at a time, and return its {key: state} and its hints.

    `on_batch` gets the size of each batch. Returns None if anything is wrong or unusual;
    `read_verified_file` and `parse_columns` then say what.
    """
    found, hinted, file = new_map(), dict[bytes, bytes](), _HashedFile(disk, path)
    with suppress(StorageError):
        if disk.size(path) != entry.size:
            return None
        for batch in _batches(file, path):
            if not _fill(found, partition, batch):
                partitions, keys, states, hints = _lists(batch, path)
                if None in states or partitions.count(partition) != len(keys):
                    return None
                found.update(zip(keys, states, strict=True))
                hinted.update(one for one in zip(keys, hints, strict=True) if one[1])
            on_batch(batch.nbytes)
        file.read(entry.size - file.tell())  # the footer
        if file.hash.hexdigest() == entry.checksum and 0 < len(found) == entry.records:
            return found, hinted
    return None


def _fill(found: dict[bytes, bytes], partition: int, batch: pa.RecordBatch) -> bool:
    """Add a batch to a table in C. False means that nothing was added."""
    partitions, keys, states, hints = batch.columns
    is_simple = hints.null_count == batch.num_rows and not states.null_count
    if (native := module()) is None or not is_simple or partitions.null_count or keys.null_count:
        return False
    buffers = [partitions.buffers()[1], *keys.buffers()[1:], *states.buffers()[1:]]
    has_buffers = all(buffer is not None for buffer in buffers)
    return has_buffers and native.fill(found, partition, batch.num_rows, *buffers)


class _HashedFile:
    """A file for pyarrow to read from front to back. `hash` covers what was read."""

    closed = False

    def __init__(self, disk: Folder, path: str) -> None:
        self._disk, self._path, self._at = disk, path, 0
        self.hash = _checksum(b"")

    def read(self, size: int) -> bytes:
        content = self._disk.read(self._path, self._at, size)
        self._at += len(content)
        self.hash.update(content)
        return content

    def tell(self) -> int:
        return self._at

    def close(self) -> None:
        """Do nothing; pyarrow calls this."""


def read_arrow(content: bytes, path: str = "the file") -> Columns:
    """Parse the records in an uncompressed Arrow file. Raises MalformedBatchError if invalid."""
    columns: tuple[list[Any], ...] = [], [], [], []
    for batch in _batches(content, path):
        for column, values in zip(columns, _lists(batch, path), strict=True):
            column += values
    return Columns(*columns)


def _batches(content: bytes | _HashedFile, path: str) -> Iterator[pa.RecordBatch]:
    try:
        is_whole = isinstance(content, bytes)
        source = pa.BufferReader(content) if is_whole else pa.PythonFile(content, "r")
        if source.read(len(ARROW_MAGIC)) != ARROW_MAGIC:
            raise MalformedBatchError(
                f"{path} is not an Arrow file: it does not start with the magic bytes 'ARROW1';"
                " check whether another program wrote it"
            )
        # After its magic bytes, an Arrow file can be read as a stream, without its footer.
        messages = pa.ipc.MessageReader.open_stream(source)
        schema = pa.ipc.read_schema(messages.read_next_message())
        if not schema.equals(SCHEMA, check_metadata=True):
            raise MalformedBatchError(
                f"{path} does not have the Arrow schema of dynamo_ray's snapshots and backups;"
                " check whether another program wrote it"
            )
        for message in messages:
            if message.type != "record batch" or _is_compressed(message.metadata):
                raise MalformedBatchError(
                    f"{path} is invalid: snapshot and backup files may contain only uncompressed"
                    " Arrow record batches; check whether another program wrote it"
                )
            batch = pa.ipc.read_record_batch(message, SCHEMA)
            batch.validate(full=True)
            yield batch
    except (pa.ArrowException, OSError, StopIteration, struct.error) as error:
        raise MalformedBatchError(
            f"{path} is corrupt: it cannot be parsed as an Arrow IPC file ({error}); check whether"
            " another program wrote it"
        ) from error


def _lists(batch: pa.RecordBatch, path: str) -> Iterator[list[Any]]:
    partitions, keys, states, hints = batch.columns
    if partitions.null_count or keys.null_count:
        raise MalformedBatchError(
            f"{path} is corrupt: it has a record whose partition or key is null; check whether"
            " another program wrote the file"
        )
    yield from (_numbers(partitions, len(partitions)), _cells(keys), _cells(states))
    if hints.null_count == batch.num_rows:  # the usual case; this shortcut is ten times as fast
        yield [b""] * batch.num_rows
    else:
        yield checked_hints(hints.to_pylist(), path)


def _numbers(column: pa.Array, count: int) -> list[int]:
    """Return the first `count` numbers or offsets of a validated column."""
    return memoryview(column.buffers()[1] or b"")[: 4 * count].cast("I").tolist()


def _cells(column: pa.Array) -> list[bytes | None]:
    """Return the same as `to_pylist` for a validated binary column, several times as fast."""
    if column.null_count or not len(column):
        return list(column.to_pylist())
    offsets, content = _numbers(column, len(column) + 1), BytesIO(column.buffers()[2])
    content.seek(offsets[0])
    return list(map(content.read, map(sub, offsets[1:], offsets, strict=False)))


class _ArrowFile:
    """Encodes records as an Arrow file in chunks, without holding the whole file in memory."""

    def __init__(self, source: Iterator[Columns]) -> None:
        self.records = 0
        self.size = 0
        self.closed = False
        self._source = source
        self._parts: list[bytes | pa.Buffer] = []
        self._hash = _checksum(b"")

    def write(self, part: bytes | pa.Buffer) -> None:
        self._parts.append(part)

    def flush(self) -> None:
        """Do nothing; pyarrow calls this."""

    def parts(self) -> Iterator[bytes]:
        with pa.ipc.new_file(self, SCHEMA) as writer:
            for columns in self._source:
                self.records += len(columns.keys)
                writer.write_batch(_batch(columns))
                yield self._drain()
        yield self._drain()

    def manifest_entry(self) -> FileChecksum:
        return FileChecksum(self.size, self._hash.hexdigest(), self.records)

    def _drain(self) -> bytes:
        part = b"".join(self._parts)
        self._parts.clear()
        self._hash.update(part)
        self.size += len(part)
        return part


def _slices(records: Iterable[Record]) -> Iterator[Columns]:
    source = iter(records)
    while rows := _next_batch(source):
        yield columns_of(rows)


def _next_batch(source: Iterator[Record]) -> list[Record]:
    rows: list[Record] = []
    size = 0
    for record in islice(source, BATCH_ROWS):
        rows.append(record)
        size += len(record.key) + len(record.state or b"")
        if size >= BATCH_BYTES:
            break
    return rows


def _batch(columns: Columns) -> pa.RecordBatch:
    partitions, keys, states, hints = columns
    arrays = [
        pa.Array.from_buffers(UINT32, len(keys), [None, pa.py_buffer(array("I", partitions))]),
        _binary(keys),
        _binary(states),
        _binary([one or None for one in hints]) if any(hints) else pa.nulls(len(keys), BINARY),
    ]
    return pa.RecordBatch.from_arrays(arrays, schema=SCHEMA)


def _binary(cells: Sequence[Any]) -> pa.Array:
    if not all(cells):
        return pa.array(cells, BINARY)  # its first call is slow, because it imports pandas
    offsets = struct.pack(f"{len(cells) + 1}i", 0, *accumulate(map(len, cells)))
    buffers = [None, pa.py_buffer(offsets), pa.py_buffer(b"".join(cells))]
    return pa.Array.from_buffers(BINARY, len(cells), buffers)


def _is_compressed(metadata: pa.Buffer) -> bool:
    """Return whether an Arrow record batch is compressed, judging by its metadata alone.

    Check this before pyarrow reads the batch, because a small batch can decompress to gigabytes.
    """
    table = memoryview(metadata)
    message = struct.unpack_from("<I", table, 0)[0]
    header_at = message + _field(table, message, 2)
    header = header_at + int(struct.unpack_from("<I", table, header_at)[0])
    return _field(table, header, 3) != 0


def _field(table: memoryview, start: int, number: int) -> int:
    """Return a field's offset in the FlatBuffers table at byte `start`, or 0 if it is absent."""
    fields = start - struct.unpack_from("<i", table, start)[0]
    size: int = struct.unpack_from("<H", table, fields)[0]
    place = 4 + 2 * number
    return int(struct.unpack_from("<H", table, fields + place)[0]) if place < size else 0


def _partition(name: str, path: str) -> int:
    match = FILE.fullmatch(name)
    if match is None:
        raise DamagedFileError(
            f"the manifest {path} is corrupt: it lists the file {name!r}, but file names must look"
            " like 'p00012.arrow'; check whether another program changed the manifest"
        )
    return int(match[1])


def _parse_entry(path: str, size: Any, checksum: Any, records: Any) -> FileChecksum:
    if type(checksum) is not str:
        raise DamagedFileError(
            f"the manifest {path} is corrupt: a file's checksum must be a string, but is"
            f" {checksum!r}; check whether another program changed the manifest"
        )
    return FileChecksum(_count(size, path), checksum, _count(records, path))


def _count(stored: Any, path: str) -> int:
    if type(stored) is not int or not 0 <= stored < 1 << 63:
        raise DamagedFileError(
            f"the manifest {path} is corrupt: a size or count must be a non-negative 64-bit"
            f" integer, but is {stored!r}; check whether another program changed the manifest"
        )
    return stored


def _checksum(content: bytes) -> Any:
    return blake2b(content, digest_size=16)
