"""Inspects and validates a node's data directory offline."""

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field

from dynamo_ray.core.leases import holders_among
from dynamo_ray.core.membership.ring import partitions_of
from dynamo_ray.core.replica.hints import owners_in
from dynamo_ray.core.versions.deltas import state_in
from dynamo_ray.core.versions.duplicate_puts import has_siblings
from dynamo_ray.core.versions.version import Kind, decode, is_canonical, is_expired
from dynamo_ray.storage import identity as identities
from dynamo_ray.storage import quarantine
from dynamo_ray.storage.checksummed import strip_checksum
from dynamo_ray.storage.codec import Columns
from dynamo_ray.storage.damage import NODE, NOTHING, Damage, InvalidRecord, Validator
from dynamo_ray.storage.disk import Disk, size_or_zero
from dynamo_ray.storage.dry_run import DryRunDisk, FileChange
from dynamo_ray.storage.errors import MissingFileError, StorageError
from dynamo_ray.storage.frames import Frame, scan
from dynamo_ray.storage.identity import Identity
from dynamo_ray.storage.log import list_segments, segment_path
from dynamo_ray.storage.markers import EARLIER, ENDED, REACHED, SEGMENT_NAME, UNSYNCED, VOTED
from dynamo_ray.storage.markers import FOLDER as EXACT
from dynamo_ray.storage.old_copies.backed_up import PATH as BACKUPS
from dynamo_ray.storage.old_copies.bookmarks import PATH as BOOKMARKS
from dynamo_ray.storage.ownership import LOCK, OpenOptions
from dynamo_ray.storage.puts import PATH as PUTS
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.recovery import READ_BYTES_MAX
from dynamo_ray.storage.snapshot import DIRECTORY
from dynamo_ray.storage.store import Store
from dynamo_ray.storage.views import BYTES_MAX as VIEW_BYTES_MAX
from dynamo_ray.storage.views import PATH as VIEW

KEY_BYTES_MAX = 65_535
MARKERS = {EARLIER, ENDED, REACHED, UNSYNCED, VOTED}
KNOWN_NAMES = {identities.PATH, LOCK, VIEW, PUTS, BACKUPS, BOOKMARKS, *MARKERS}
KNOWN_NAMES |= {EXACT, quarantine.FOLDER}
TEMP_SUFFIXES = (".new", ".aside")


@dataclass(frozen=True, slots=True)
class Examination:
    identity: Identity
    found: Recovery
    changes: list[FileChange]

    @property
    def damages(self) -> list[Damage]:
        return self.found.damages


@dataclass(frozen=True, slots=True)
class SegmentInfo:
    """A summary of a log segment file."""

    number: int
    size: int
    frames: int
    first: int
    last: int


@dataclass(slots=True)
class DataCounts:
    """Statistics about the data that a node stores."""

    keys: int = 0
    values: int = 0
    tombstones: int = 0
    siblings: int = 0
    expired: int = 0
    size: int = 0
    hints: Counter[bytes] = field(default_factory=Counter)


def is_node_directory(disk: Disk) -> bool:
    names = disk.names("")
    return identities.PATH in names or any(map(_is_log_or_snapshot, names))


def _is_log_or_snapshot(name: str) -> bool:
    return bool(SEGMENT_NAME.fullmatch(name) or DIRECTORY.fullmatch(name))


def options_for(identity: Identity, boot_id: str, now_ms: int) -> OpenOptions:
    return OpenOptions(
        identity.cluster_id,
        identity.node_id,
        b"",
        identity.name,
        identity.partitions,
        identity.durability,
        boot_id,
        now_ms,
        False,
    )


def examine(disk: Disk, options: OpenOptions, validator: Validator | None = None) -> Examination:
    """Check every record in a node's data directory without changing it, and return the findings.

    `validator` replaces the default record check. Raises DirectoryRefusedError if a node could
    not start with this directory.
    """
    dry_run = DryRunDisk(disk)
    store = Store.open(dry_run, options)
    found = store.recover(validator=validator or validator_for(options.partitions))
    found.damages += view_damages(disk)
    return Examination(store.identity, found, dry_run.changes)


def validator_for(partitions: int) -> Validator:
    """Return a validator that takes a batch of stored records and yields the invalid ones."""

    def validator(columns: Columns) -> Iterator[InvalidRecord]:
        expected = partitions_of(columns.keys, partitions)
        for row, (partition, key, state, _) in enumerate(zip(*columns, strict=True)):
            if partition != expected[row]:
                yield InvalidRecord(
                    row, "whose keys belong to other partitions", (partition, expected[row])
                )
            elif not 0 < len(key) <= KEY_BYTES_MAX:
                yield InvalidRecord(row, "whose keys are empty or too long", (partition,))
            elif state is not None and not is_canonical(state_in(state)):
                yield InvalidRecord(row, "whose states are not canonically encoded", (partition,))

    return validator


def segment_infos(disk: Disk, seed: int) -> list[SegmentInfo]:
    return [_segment(disk, seed, number) for number in list_segments(disk)]


def count_data(found: Recovery, now_ms: int) -> DataCounts:
    counts = DataCounts()
    for states in found.maps:
        counts.keys += len(states)
        for key, state in states.items():
            counts.size += len(key) + len(state)
            kinds = Counter[int]()
            for version in decode(state).versions:
                counts.expired += is_expired(version, now_ms)
                kinds[version.kind] += 1
            counts.values += kinds[Kind.VALUE]
            counts.tombstones += kinds[Kind.TOMBSTONE]
            counts.siblings += kinds[Kind.VALUE] > 1 and has_siblings(state)
    for owners in found.hints.values():
        counts.hints.update(owners_in(owners))
    return counts


def quarantined_files(disk: Disk) -> list[tuple[str, int]]:
    names = quarantine.names_in(disk)
    return [(name, size_or_zero(disk, quarantine.path_for(name))) for name in names]


def unknown_files(disk: Disk) -> list[str]:
    """Return the names of unrecognised files in a data directory. Nodes never touch them."""
    others = [name for name in disk.names("") if not _is_log_or_snapshot(name)]
    known = KNOWN_NAMES | {one.file_name() for one in holders_among(others)}
    return [name for name in others if name not in known and not name.endswith(TEMP_SUFFIXES)]


def missing_directory(name: str) -> Damage:
    text = "the data directory is missing, so the node would start without any data"
    return Damage(name, 0, 0, text, NODE)


def view_damages(disk: Disk) -> Iterator[Damage]:
    try:
        strip_checksum(disk.read(VIEW, 0, VIEW_BYTES_MAX), VIEW)
    except MissingFileError:
        return
    except StorageError as error:
        yield Damage(VIEW, 0, 0, f"{VIEW} is damaged and would not be used ({error})", NOTHING)


def _segment(disk: Disk, seed: int, number: int) -> SegmentInfo:
    path, content = segment_path(number), b""
    with suppress(StorageError):
        content = disk.read(path, 0, READ_BYTES_MAX)
    positions = [
        piece.position for piece in scan(content, seed, number) if isinstance(piece, Frame)
    ]
    first, last = (positions[0], positions[-1]) if positions else (0, 0)
    return SegmentInfo(number, size_or_zero(disk, path), len(positions), first, last)
