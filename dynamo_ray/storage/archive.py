"""Reads and writes backups. A backup is one Arrow file per non-empty partition, plus a manifest.

    carts-20261018T093000Z/p00012.arrow        the ordinary keys of partition 12 and their states
    carts-20261018T093000Z/exact-p00012.arrow  the linearizable keys of partition 12, if it has any
    carts-20261018T093000Z/MANIFEST            the source cluster and the checksum of each file

The manifest is written last, so a backup without one is unfinished and is never used. Hints are not
backed up. Releases that predate linearizable keys ignore the `exact-` files.
"""

import logging
import re
import struct
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, fields
from operator import add, lt
from typing import Any, cast

from dynamo_ray.core.scan.listing import ExactColumns
from dynamo_ray.core.scan.partition_scan import Rows, lacking_writes
from dynamo_ray.core.versions.columns import Shape, rows_with
from dynamo_ray.core.versions.duplicate_puts import value_versions, visible_state
from dynamo_ray.core.versions.version import Kind, MalformedStateError, decode, decode_strict
from dynamo_ray.native.columns import are_canonical, partitions_of, shapes_of
from dynamo_ray.process.leftovers import is_leftover
from dynamo_ray.storage.checksummed import read_checksummed, write_checksummed
from dynamo_ray.storage.codec import Columns
from dynamo_ray.storage.disk import Folder
from dynamo_ray.storage.errors import (
    UNREADABLE,
    DamagedFileError,
    ForeignDirectoryError,
    NewerFormatError,
    ReadFailedError,
    StorageError,
)
from dynamo_ray.storage.snapshot import (
    FileChecksum,
    file_name,
    format_checksums,
    parse_checksums,
    read_verified_arrow,
    write_slices,
)

# Only a partial backup has format 2, so that no earlier release takes it for a whole one.
WHOLE_FORMAT, PARTIAL_FORMAT = 1, 2
FORMAT = PARTIAL_FORMAT
KIND = "dynamo_ray.backup"
MANIFEST = "MANIFEST"
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}-[0-9]{8}T[0-9]{6}Z(-[0-9]{1,4})?")
PARTITIONS_MAX = 1 << 16
EXACT = "exact-"
# An exact key's state in a backup: version number, remaining lifetime in ms, then the value.
EXACT_HEAD = struct.Struct(">QQ")
OWN_FILE = re.compile(rf"({EXACT})?p[0-9]{{5}}\.arrow|{MANIFEST}\.new")

# Called with the partition and the content of each sound file.
OnFile = Callable[[int, Columns | ExactColumns], None]
_log = logging.getLogger("dynamo_ray.backup")


@dataclass(frozen=True, slots=True)
class BackupCounts:
    keys: int = 0
    values: int = 0
    tombstones: int = 0


@dataclass(frozen=True, slots=True)
class Origin:
    cluster: str
    cluster_id: str
    n: int
    r: int
    w: int
    partitions: int
    created_ms: int
    version: str
    complete: list[str]
    missing: list[str]


@dataclass(frozen=True, slots=True)
class Backup:
    name: str
    origin: Origin
    counts: BackupCounts
    files: dict[int, FileChecksum] = field(repr=False)
    exact_files: dict[int, FileChecksum] = field(repr=False, default_factory=dict)
    exact_lost: list[int] = field(default_factory=list)
    """Partitions whose exact keys are not in the backup because the cluster had lost them."""
    exact_skipped: bool = False
    """True if linearizable keys were left out on request. Not recorded before release 0.7."""
    exact_watermark: int = 0
    """The highest version in the cluster's GC watermarks, or 0 if it was not recorded."""
    took_ms: int = 0
    """How long after `origin.created_ms` the last exact key was read, at most. 0 if unknown."""
    settings: dict[str, Any] = field(repr=False, default_factory=dict)
    """The cluster's settings by name, such as "limits.key_bytes". Empty up to release 0.7."""
    is_partial: bool = False
    """True if `origin.missing` may have had all copies of a write that was not strict."""
    revision: int = 0
    """How often the cluster's settings had changed, or 0 if that was not recorded."""

    @property
    def lacking(self) -> str:
        """What the backup may lack, as a sentence without its subject, or "" if it is whole."""
        gaps = [lacking_writes(self.origin.missing)] if self.is_partial else []
        if self.exact_lost:
            gaps.append(f"may lack exact keys of {len(self.exact_lost):,} of its partitions")
        return ", and ".join(gaps)

    @property
    def bytes(self) -> int:
        entries = [*self.files.values(), *self.exact_files.values()]
        return sum(entry.size for entry in entries)

    @property
    def exact_keys(self) -> int:
        return sum(entry.records for entry in self.exact_files.values())

    def path(self, partition: int) -> str:
        return f"{self.name}/{file_name(partition)}"

    def exact_path(self, partition: int) -> str:
        return f"{self.name}/{EXACT}{file_name(partition)}"


class BackupWriter:
    """Writes a new backup. Partitions may be written from any thread; call `finish` last."""

    def __init__(self, folder: Folder, name: str) -> None:
        """Create the directory `name` in `folder` for the new backup."""
        self.name = name
        self._folder = folder
        self._files: dict[int, FileChecksum] = {}
        self._exact_files: dict[int, FileChecksum] = {}
        self._counts: dict[int, Counter[str]] = {}
        folder.make_dir(name)
        folder.sync_dir("")

    def write(self, partition: int, pages: Iterable[Rows]) -> None:
        """Write a partition's ordinary keys, given in order as pages that are not empty."""
        counts = Counter[str]()
        path = f"{self.name}/{file_name(partition)}"
        entry = write_slices(self._folder, path, _counting(partition, pages, counts))
        if entry is not None:
            self._files[partition] = entry
            self._counts[partition] = counts

    def write_exact(self, partition: int, pages: Iterable[ExactColumns]) -> None:
        path = f"{self.name}/{EXACT}{file_name(partition)}"
        slices = (_encoded(partition, page) for page in pages if page.keys)
        entry = write_slices(self._folder, path, slices)
        if entry is not None:
            self._exact_files[partition] = entry

    def finish(
        self,
        origin: Origin,
        exact_lost: Sequence[int] = (),
        exact_skipped: bool = False,
        exact_watermark: int = 0,
        took_ms: int = 0,
        settings: Mapping[str, Any] | None = None,
        is_partial: bool = False,
        revision: int = 0,
    ) -> Backup:
        counts = BackupCounts(**sum(self._counts.values(), Counter[str]()))
        self._folder.sync_dir(self.name)
        content = {
            "format": PARTIAL_FORMAT if is_partial else WHOLE_FORMAT,
            "kind": KIND,
            "origin": asdict(origin),
            "counts": asdict(counts),
            "files": format_checksums(self._files),
        }
        if self._exact_files:
            content["exact_files"] = format_checksums(self._exact_files)
        if exact_lost:
            content["exact_lost"] = list(exact_lost)
        if exact_skipped:
            content["exact_skipped"] = True
        if settings:  # not in `origin`, where 0.7 refuses unknown fields
            content["settings"] = dict(settings)
        numbers = {"exact_watermark": exact_watermark, "took_ms": took_ms * bool(self._exact_files)}
        numbers["revision"] = revision
        content |= {name: number for name, number in numbers.items() if number}
        write_checksummed(self._folder, f"{self.name}/{MANIFEST}", content)
        files, exact_files = dict(self._files), dict(self._exact_files)
        exact = exact_files, [*exact_lost], exact_skipped, exact_watermark, numbers["took_ms"]
        rest = dict(settings or {}), is_partial, revision
        return Backup(self.name, origin, counts, files, *exact, *rest)


def unused_name(folder: Folder, cluster: str, stamp: str) -> str:
    existing, name = set(folder.names("")), f"{cluster}-{stamp}"
    others = (f"{name}-{i}" for i in range(2, len(existing) + 3))
    return name if name not in existing else next(one for one in others if one not in existing)


def backup_names(folder: Folder) -> list[str]:
    """Return the names of the backups in `folder`, including unfinished and damaged ones."""
    names = []
    for name in folder.names(""):
        try:
            if name != "lost+found" and is_backup(folder, name):
                names.append(name)
        except ReadFailedError as error:
            if NAME.fullmatch(name):
                raise
            _log.warning("%s is not listed, but may be a backup: %s", name, str(error))
    return names


def is_backup(folder: Folder, name: str) -> bool:
    """Return whether `name` is a backup in any state, rather than another folder or a file."""
    if is_finished(folder, name):
        return bool(NAME.fullmatch(name)) or _has_our_manifest(folder, name)
    # People delete an unfinished backup, so it must hold nothing else, such as a sound one.
    return bool(NAME.fullmatch(name)) and all(
        one == MANIFEST or one.startswith(".") or is_leftover(one) or OWN_FILE.fullmatch(one)
        for one in folder.names(name)
    )


def _has_our_manifest(folder: Folder, name: str) -> bool:
    try:
        return read_checksummed(folder, f"{name}/{MANIFEST}").get("kind") == KIND
    except UNREADABLE:
        raise
    except StorageError:  # it is damaged, or another program's
        return any(map(OWN_FILE.fullmatch, folder.names(name)))


def is_finished(folder: Folder, name: str) -> bool:
    return folder.exists(f"{name}/{MANIFEST}")


def read_backup(folder: Folder, name: str) -> Backup:
    """Read the manifest of the backup `name`, and return the description of the backup.

    Raises StorageError if the manifest is missing or corrupt, or has a newer format.
    """
    where, path = f"{folder.name}/{name}", f"{name}/{MANIFEST}"
    with _backup_advice(where):
        content = read_checksummed(folder, path)
    if content.get("kind") != KIND:
        raise ForeignDirectoryError(
            f"{where} is not a dynamo_ray backup: the field 'kind' in its {MANIFEST} is not"
            f" {KIND!r}; check the path"
        )
    written_in = content.get("format")
    if isinstance(written_in, int) and written_in > FORMAT:
        raise NewerFormatError(
            f"{where} was written in format {written_in}, but this release reads only up to format"
            f" {FORMAT}; upgrade dynamo_ray to use this backup"
        )
    try:
        origin, counts = Origin(**content["origin"]), BackupCounts(**content["counts"])
        is_known = written_in in (WHOLE_FORMAT, PARTIAL_FORMAT)
        if not is_known or not _has_valid_fields(origin) or not _has_valid_fields(counts):
            raise DamagedFileError(
                f"{where}/{MANIFEST} is damaged: its field 'format', 'origin' or 'counts' is"
                " invalid; use another backup"
            )
        with _backup_advice(where):
            files = parse_checksums(content["files"], origin.partitions, path)
            exact_files = parse_checksums(content.get("exact_files", {}), origin.partitions, path)
        lost = [int(partition) for partition in content.get("exact_lost", [])]
        skipped = bool(content.get("exact_skipped"))
        numbers = int(content.get("exact_watermark", 0)), int(content.get("took_ms", 0))
        settings = dict(content.get("settings", {}))
        exact = exact_files, lost, skipped, *numbers
        rest = settings, written_in == PARTIAL_FORMAT, int(content.get("revision", 0))
        return Backup(name, origin, counts, files, *exact, *rest)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise DamagedFileError(
            f"{where}/{MANIFEST} is damaged: a field is missing or invalid ({error});"
            " use another backup"
        ) from error


@contextmanager
def _backup_advice(where: str) -> Iterator[None]:
    try:
        yield
    except DamagedFileError as error:
        raise DamagedFileError(
            f"the backup {where} is damaged ({error}); use another backup"
        ) from error


def read_file(folder: Folder, backup: Backup, partition: int) -> Columns:
    """Read a partition's records from a backup. Raises StorageError if any record is invalid."""
    path = backup.path(partition)
    columns = _read(folder, path, backup, partition, backup.files[partition])
    if are_canonical(cast("list[bytes]", columns.states)):
        return columns
    for key, state in zip(columns.keys, columns.states, strict=True):
        try:
            decode_strict(state or b"")
        except MalformedStateError as error:
            raise DamagedFileError(
                f"the backup file {path} is damaged: the data stored for key {key!r} cannot be"
                f" decoded ({error}); take a new backup if you can"
            ) from error
    return columns


def read_exact_file(folder: Folder, backup: Backup, partition: int) -> ExactColumns:
    """Read a partition's linearizable keys from a backup. Raises StorageError if one is invalid."""
    path = backup.exact_path(partition)
    columns = _read(folder, path, backup, partition, backup.exact_files[partition])
    states, size = cast("list[bytes]", columns.states), EXACT_HEAD.size
    heads = b"".join([state[:size] if len(state) >= size else bytes(size) for state in states])
    numbers = struct.unpack(f">{2 * len(states)}Q", heads)
    versions, left_ms = numbers[::2], numbers[1::2]
    if 0 in versions:
        raise DamagedFileError(
            f"the backup file {path} is damaged: the exact key {columns.keys[versions.index(0)]!r}"
            " has no version number; take a new backup if you can"
        )
    return ExactColumns(columns.keys, [state[size:] for state in states], versions, left_ms)


def _encoded(partition: int, page: ExactColumns) -> Columns:
    heads = map(EXACT_HEAD.pack, page.versions, page.left_ms, strict=False)
    return Columns(
        [partition] * len(page.keys), page.keys, [*map(add, heads, page.values, strict=False)], ()
    )


def _read(
    folder: Folder, path: str, backup: Backup, partition: int, entry: FileChecksum
) -> Columns:
    columns = read_verified_arrow(folder, path, partition, entry)
    if any(columns.hints) or None in columns.states:
        raise DamagedFileError(
            f"the backup file {path} is damaged: one of its records has no data, or has a hint,"
            " which is not allowed in a backup; take a new backup if you can"
        )
    if not all(map(lt, columns.keys, columns.keys[1:], strict=False)):
        raise DamagedFileError(
            f"the backup file {path} is damaged: its keys are out of order or repeated; take a new"
            " backup if you can"
        )
    places = partitions_of(columns.keys, backup.origin.partitions)
    if others := set(places) - {partition}:
        key = columns.keys[places.index(min(others))]
        raise DamagedFileError(
            f"the backup file {path} is damaged: it is for partition {partition}, but contains"
            f" the key {key!r} of another partition; take a new backup if you can"
        )
    return columns


def verify(
    folder: Folder, backup: Backup, on_file: OnFile | None = None
) -> Iterator[tuple[str, FileChecksum, str]]:
    """Check each file of a backup, and yield (path, manifest entry, damage or "").

    Raises one of UNREADABLE if a file cannot be read.
    """
    for files, path_of, read in (
        (backup.files, backup.path, read_file),
        (backup.exact_files, backup.exact_path, read_exact_file),
    ):
        for partition, entry in sorted(files.items()):
            problem = ""
            try:
                found = read(folder, backup, partition)
                if on_file:
                    on_file(partition, found)
            except UNREADABLE:
                raise
            except StorageError as error:
                problem = str(error)
            yield path_of(partition), entry, problem


def _counting(partition: int, pages: Iterable[Rows], counts: Counter[str]) -> Iterator[Columns]:
    for page in pages:
        shapes = shapes_of(page.states)
        live, dead = shapes.count(Shape.LIVE), shapes.count(Shape.DEAD)
        counts.update(keys=len(shapes), values=live, tombstones=dead)
        for row in rows_with(Shape.HARD, shapes):
            # A put that was minted twice counts as readers see it: once, or not at all if hidden.
            state = page.states[row]
            deletes = {x.put_id for x in decode(state).versions if x.kind != Kind.VALUE}
            values = value_versions(visible_state(state, now_ms=0))
            counts.update(values=len(values), tombstones=len(deletes))
        yield Columns([partition] * len(shapes), page.keys, page.states, ())


def _has_valid_fields(stored: Origin | BackupCounts) -> bool:
    for one in fields(stored):
        value: Any = getattr(stored, one.name)
        if one.type is int:
            good = type(value) is int and value >= 0
        elif one.type is str:
            good = type(value) is str
        else:
            good = type(value) is list and all(type(name) is str for name in value)
        if not good:
            return False
    return isinstance(stored, BackupCounts) or 0 < stored.partitions <= PARTITIONS_MAX
