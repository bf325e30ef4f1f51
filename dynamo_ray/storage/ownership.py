"""Checks whether a node may open a data directory, and inspects directories without opening them.

A directory belongs permanently to the node named in its IDENTITY file, and is locked by one process
at a time. Another node, or a release too old to read it, gets an error before any data is changed.
"""

from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.storage import identity as identities
from dynamo_ray.storage import quarantine
from dynamo_ray.storage.checksummed import read_checksummed, write_checksummed
from dynamo_ray.storage.codec import decode_payload
from dynamo_ray.storage.disk import LOCK as LOCK
from dynamo_ray.storage.disk import Disk, RealDisk
from dynamo_ray.storage.errors import (
    DamagedFileError,
    DamagedIdentityError,
    ForeignDirectoryError,
    MissingFileError,
    NewerFormatError,
    ReadFailedError,
    StorageError,
    UnsafePathError,
)
from dynamo_ray.storage.frames import (
    CLOSED,
    LOG_FORMAT,
    SEGMENT_BYTES,
    Frame,
    Gap,
    StoreId,
    newer_format,
    scan,
)
from dynamo_ray.storage.identity import Identity
from dynamo_ray.storage.log import LogEnd, list_segments, segment_path
from dynamo_ray.storage.markers import FOLDER as EXACT
from dynamo_ray.storage.markers import REACHED, mark_voted
from dynamo_ray.storage.snapshot import FORMAT as SNAPSHOT_FORMAT
from dynamo_ray.storage.snapshot import MANIFEST, directory, list_snapshots


@dataclass(frozen=True, slots=True)
class OpenOptions:
    """The arguments for opening a node's data directory."""

    cluster_id: bytes
    node_id: bytes | None  # None accepts the id that is stored in the directory
    fresh_id: bytes  # the id to use if `node_id` is None and the directory is empty
    name: str
    partitions: int
    durability: str
    boot_id: str
    now_ms: int
    # True if the node has never run. A node that has run before and finds its directory empty
    # assumes that its disk was lost, and doubts all partitions.
    first_start: bool


def check_ownership(folder: Path, cluster_id: bytes, node_id: bytes, partitions: int) -> None:
    """Raise DirectoryRefusedError if the directory belongs to another node or a newer release."""
    if not folder.is_dir():
        return
    with closing(RealDisk(folder)) as disk:
        identity = identities.load(disk)
        if identity is not None:
            options = OpenOptions(
                cluster_id, node_id, b"", folder.name, partitions, "", "", 0, False
            )
            check(disk, options, identity)


def has_records(folder: Path) -> bool:
    """Return whether a node's directory has a key or hint, a snapshot or a quarantined file.

    Exact keys count too, and so does whatever cannot be read.
    """
    try:
        return any(_store_has_records(one) for one in (folder, folder / EXACT))
    except StorageError, OSError:
        return True


def _store_has_records(folder: Path) -> bool:
    if not folder.is_dir():
        return folder.is_symlink() or folder.exists()  # such as a link to an unmounted disk
    with closing(RealDisk(folder, create=False)) as disk:
        return bool(list_snapshots(disk) or quarantine.names_in(disk)) or log_has_records(disk)


def log_has_records(disk: Disk) -> bool:
    numbers, identity = list_segments(disk), identities.load(disk)
    if identity is None:
        return bool(numbers)
    seed = StoreId(identity.cluster_id, identity.node_id).seed
    return any(
        _may_hold_keys(piece, identity.partitions)
        for number in numbers
        for piece in scan(disk.read(segment_path(number)), seed, number)
    )


def _may_hold_keys(piece: Frame | Gap, partitions: int) -> bool:
    if isinstance(piece, Gap):
        return True
    if piece.kind == CLOSED:
        return False
    # A new node logs the metadata of its partitions before it has any exact key.
    columns = decode_payload(piece.payload, partitions)
    return columns is None or any(key != META_KEY for key in columns.keys)


def is_in_use(folder: Path) -> bool:
    if not folder.is_dir():
        return False
    with closing(RealDisk(folder, create=False)) as disk, suppress(StorageError):
        disk.share(LOCK)
        return False
    return True


def init_directory(disk: Disk, options: OpenOptions) -> Identity:
    """Initialise a new data directory by writing its IDENTITY file, and return the identity.

    Raises DamagedIdentityError if the directory already contains a log or snapshots.
    """
    if list_segments(disk) or list_snapshots(disk):
        raise DamagedIdentityError(
            f"the data directory {disk.name} holds a log or snapshots but no {identities.PATH}"
            " file; move the directory aside and replace the node with `dynamo-ray node replace`"
        )
    identity = Identity(
        cluster_id=options.cluster_id,
        node_id=options.node_id or options.fresh_id,
        name=options.name,
        partitions=options.partitions,
        created_ms=options.now_ms,
        doubted=frozenset() if options.first_start else frozenset(range(options.partitions)),
    )
    write_checksummed(disk, REACHED, LogEnd(0)._asdict())
    if not options.first_start:
        mark_voted(disk)  # first, because once IDENTITY exists the disk no longer looks lost
    identities.save(disk, identity)
    return identity


def check(disk: Disk, options: OpenOptions, identity: Identity) -> None:
    """Raise DirectoryRefusedError unless the directory is this node's and in a supported format."""
    if identity.cluster_id != options.cluster_id:
        raise ForeignDirectoryError(
            f"{disk.name} belongs to cluster {identity.cluster_id.hex()}, not to"
            f" {options.cluster_id.hex()}; give the node a directory of its own"
        )
    if options.node_id not in (None, identity.node_id):
        raise ForeignDirectoryError(
            f"{disk.name} belongs to node {identity.name!r} ({identity.node_id.hex()}), not to"
            f" {options.name!r}; give each node a directory of its own"
        )
    if identity.partitions != options.partitions:
        raise ForeignDirectoryError(
            f"{disk.name} was created with {identity.partitions} partitions, but the node is set to"
            f" {options.partitions}; start the node with the cluster's original settings"
        )
    for number in list_segments(disk):
        with suppress(MissingFileError, ReadFailedError, UnsafePathError):
            header = disk.read(segment_path(number), 0, SEGMENT_BYTES)
            _refuse_newer(disk, segment_path(number), newer_format(header), LOG_FORMAT)
    for number in list_snapshots(disk):
        with suppress(MissingFileError, ReadFailedError, UnsafePathError, DamagedFileError):
            path = f"{directory(number)}/{MANIFEST}"
            _refuse_newer(disk, path, read_checksummed(disk, path).get("format"), SNAPSHOT_FORMAT)


def _refuse_newer(disk: Disk, path: str, stored: object, known: int) -> None:
    if isinstance(stored, int) and stored > known:
        raise NewerFormatError(
            f"{disk.name}/{path} was written in format {stored}, but this release reads only up to"
            f" format {known}; start the node with a newer release of dynamo_ray"
        )
