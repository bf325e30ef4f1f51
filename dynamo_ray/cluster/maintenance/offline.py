"""Offline tools that inspect, verify and repair the data directories of stopped nodes.

Only `repair` changes files; `plan` is its dry run. None of the tools needs Ray. Each locks the
directory so that no node starts meanwhile.
"""

import os
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from dynamo_ray.cluster.directory import read_stored, remaining_founders
from dynamo_ray.core.membership.cluster_config import ClusterConfig, data_id
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.errors import BadRequestError, DataDirectoryError, DynamoError
from dynamo_ray.process.leftovers import is_leftover
from dynamo_ray.storage import identity as identities
from dynamo_ray.storage import registers
from dynamo_ray.storage.damage import NODE, Damage
from dynamo_ray.storage.disk import Disk, RealDisk, boot_id
from dynamo_ray.storage.dry_run import DryRunDisk
from dynamo_ray.storage.dry_run import FileChange as FileChange  # the CLI imports no storage
from dynamo_ray.storage.errors import DirectoryInUseError, DirectoryRefusedError, StorageError
from dynamo_ray.storage.examine import (
    DataCounts,
    Examination,
    SegmentInfo,
    count_data,
    examine,
    is_node_directory,
    missing_directory,
    options_for,
    quarantined_files,
    segment_infos,
    unknown_files,
)
from dynamo_ray.storage.frames import StoreId
from dynamo_ray.storage.markers import FOLDER as EXACT
from dynamo_ray.storage.markers import has_voted
from dynamo_ray.storage.ownership import LOCK, OpenOptions
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.repair import repair_store
from dynamo_ray.storage.snapshot import MANIFEST, directory
from dynamo_ray.storage.views import read_view


@dataclass(frozen=True, slots=True)
class NodeDir:
    folder: Path
    config: ClusterConfig | None = None
    member: Member | None = None

    @property
    def is_there(self) -> bool:
        return self.folder.is_dir()

    def names(self) -> dict[bytes, str]:
        members = self.config.members if self.config is not None else ()
        return {member.node: member.name for member in members}


@dataclass(frozen=True, slots=True)
class DirectoryCheck:
    place: NodeDir
    damages: list[Damage]
    notes: list[str] = field(default_factory=list)
    doubted: int = 0  # the number of partitions that may be incomplete
    torn_bytes: int = 0
    records: int = 0
    strangers: list[str] = field(default_factory=list)
    refused: str = ""  # why a node would refuse to start here

    @property
    def is_clean(self) -> bool:
        """Whether no damage was found. A torn write left by a crash does not count as damage."""
        return not self.damages

    @property
    def wants_repair(self) -> bool:
        return bool(self.damages or self.torn_bytes)


@dataclass(frozen=True, slots=True)
class DirectorySummary:
    place: NodeDir
    examined: Examination
    segments: list[SegmentInfo]
    counts: DataCounts
    quarantined: list[tuple[str, int]]
    snapshot_bytes: int
    snapshot_age_ms: int | None
    used_by: str  # describes the process that has locked the directory, if any
    exact: Recovery

    @property
    def damages(self) -> list[Damage]:
        return self.examined.damages + self.exact.damages

    @property
    def exact_keys(self) -> int:
        """The number of linearizable keys stored, including deleted ones."""
        return sum(len(of) - (registers.META_KEY in of) for of in self.exact.maps)

    @property
    def format(self) -> int:
        return self.examined.identity.format


def node_dirs(folder: Path) -> list[NodeDir]:
    """Return the node directories in `folder`, or just `folder` if it is a node directory itself.

    Raises BadRequestError if there are none, DataDirectoryError for an unreadable CLUSTER.json.
    """
    if not folder.is_dir():
        raise BadRequestError(
            f"{folder} is not a directory; give the data directory of a node or a cluster"
        )
    if _holds_node(folder):
        config = _config_in(folder.absolute().parent)
        return [_node_dir(folder, config)]
    config = _config_in(folder)
    names = {member.name for member in config.members} if config is not None else set()
    names |= {one.name for one in folder.iterdir() if one.is_dir() and _holds_node(one)}
    if not names:
        raise BadRequestError(
            f"{folder} holds no storage node's data; give the data directory of a node or a cluster"
        )
    return [_node_dir(folder / name, config) for name in sorted(names)]


def inspect(place: NodeDir) -> DirectorySummary:
    """Summarise a node's data directory. Raises DataDirectoryError if it cannot be opened."""
    used_by = ""
    with _opened(place) as disk:
        try:
            disk.share(LOCK)
        except DirectoryInUseError as error:
            used_by = str(error)
        opening = _opening(disk, NodeDir(place.folder))
        examined = examine(disk, opening)
        generation = examined.found.generation
        age, size = None, 0
        if generation is not None:
            size = sum(file.size for file in generation.files.values())
            path = f"{directory(generation.number)}/{MANIFEST}"
            age = max(0, opening.now_ms - disk.mtime_ms(path))
        return DirectorySummary(
            place,
            examined,
            segment_infos(disk, StoreId(opening.cluster_id, examined.identity.node_id).seed),
            count_data(examined.found, opening.now_ms),
            quarantined_files(disk),
            size,
            age,
            used_by,
            _examine_registers(disk, NodeDir(place.folder)),
        )


def verify(place: NodeDir) -> DirectoryCheck:
    """Report any damage in a node's directory. Raises DataDirectoryError if it is locked."""
    if not place.is_there:
        return DirectoryCheck(place, [missing_directory(str(place.folder))])
    try:
        with _opened(place) as disk:
            disk.share(LOCK)
            try:
                examined = examine(disk, _opening(disk, place))
            except DirectoryRefusedError as error:
                damage = Damage(str(place.folder), 0, 0, str(error), NODE)
                return DirectoryCheck(place, [damage], refused=str(error))
            found, exact = examined.found, _examine_registers(disk, place)
            owned = _owned(place, examined.identity)
            return DirectoryCheck(
                place,
                found.damages + exact.damages,
                found.notes + exact.notes,
                len(owned & (found.doubted | exact.doubted)),
                found.torn_bytes + exact.torn_bytes,
                found.records + exact.records,
                unknown_files(disk),
            )
    except OSError as error:
        raise DataDirectoryError(
            f"the node directory {place.folder} cannot be read ({error.strerror}); check its"
            " permissions and the disk"
        ) from error


def plan(place: NodeDir) -> list[FileChange]:
    """Return the file changes that a repair of this node directory would make.

    Raises DataDirectoryError if the directory is missing, in use or beyond repair.
    """
    if not place.is_there:
        raise DataDirectoryError(
            f"the node directory {place.folder} is missing and cannot be repaired; replace the"
            " node with `dynamo-ray node replace`"
        )
    with _opened(place) as disk:
        disk.share(LOCK)
        opening, changes = _opening(disk, place), list[FileChange]()
        if _is_damaged(examine(disk, opening).found):
            dry_run = DryRunDisk(disk)
            repair_store(dry_run, opening, bytes(8))
            changes += dry_run.changes
        if _is_damaged(_examine_registers(disk, place)):
            if (folder := registers.open_exact_dir(disk)) is None:
                return [*changes, FileChange("make", EXACT)]
            dry_run, below = DryRunDisk(folder), f"{EXACT}/"
            _repair_registers(dry_run, disk, opening, bytes(8))
            changes += (
                act._replace(path=below + act.path, to=act.to and below + act.to)
                for act in dry_run.changes
            )
        return changes


def repair(place: NodeDir) -> DirectoryCheck:
    """Repair the damaged files in a node's directory, then verify it and return the result."""
    with _opened(place) as disk:
        disk.lock(LOCK)
        opening = _opening(disk, place)
        is_damaged = _is_damaged(examine(disk, opening).found)
        if _is_damaged(_examine_registers(disk, place)):
            _repair_registers(RealDisk(place.folder / EXACT), disk, opening, os.urandom(8))
        if is_damaged:
            disk.close()  # a store locks its directory itself
            repair_store(disk, opening, os.urandom(8))
    return verify(place)


def _repair_registers(
    folder: Disk, home: Disk, opening: OpenOptions, incarnation_id: bytes
) -> None:
    with registers.recovery_advice(folder):
        exact = registers.exact_options(home, opening)
        repair_store(folder, exact, incarnation_id, registers.validator_for(opening.partitions))


def _owned(place: NodeDir, identity: identities.Identity) -> frozenset[int]:
    """Return a stopped node's partitions, according to the membership view saved on its disk."""
    config = _config_in(place.folder.absolute().parent)
    if config is None:
        return frozenset(range(identity.partitions))
    return placed(config, read_view(place.folder) or View()).owned(identity.node_id)


def _is_damaged(found: Recovery) -> bool:
    return bool(found.damages or found.torn_bytes)


def _examine_registers(home: RealDisk, place: NodeDir) -> Recovery:
    folder = registers.open_exact_dir(home)
    if folder is None or all(map(is_leftover, folder.names(""))):
        return Recovery([], damages=[registers.LOST] if has_voted(home) else [])
    opening = registers.exact_options(home, _opening(home, place))
    try:
        with closing(folder), registers.recovery_advice(folder):
            found = examine(folder, opening, registers.validator_for(opening.partitions)).found
    except DirectoryRefusedError as error:
        return Recovery([], damages=[Damage(EXACT, 0, 0, str(error), NODE)])
    found.damages = [one._replace(path=f"{EXACT}/{one.path}") for one in found.damages]
    found.notes = [f"exact keys: {note}" for note in found.notes]
    return found


@contextmanager
def _opened(place: NodeDir) -> Iterator[RealDisk]:
    try:
        with closing(RealDisk(place.folder, create=False)) as disk:
            yield disk
    except DirectoryRefusedError as error:
        raise DataDirectoryError(str(error)) from error
    except StorageError as error:
        raise DynamoError(str(error)) from error


def _opening(disk: RealDisk, place: NodeDir) -> OpenOptions:
    identity = identities.load(disk)
    if identity is None:
        raise DirectoryRefusedError(
            f"the node directory {disk.name} has no identity file ({identities.PATH}); move the"
            " directory aside, and replace the node with `dynamo-ray node replace`"
        )
    opening = options_for(identity, boot_id(), time.time_ns() // 1_000_000)
    config, member = place.config, place.member
    if config is None or member is None:
        return opening
    return replace(
        opening,
        cluster_id=data_id(config.cluster_id),
        node_id=member.node,
        partitions=config.settings.partitions,
    )


def _config_in(folder: Path) -> ClusterConfig | None:
    stored = read_stored(folder)
    return None if stored is None else stored.config


def _node_dir(folder: Path, config: ClusterConfig | None) -> NodeDir:
    members = [] if config is None else remaining_founders(folder.absolute().parent, config)
    member = next((one for one in members if one.name == folder.absolute().name), None)
    return NodeDir(folder, config if member is not None else None, member)


def _holds_node(folder: Path) -> bool:
    try:
        disk = RealDisk(folder, create=False)
    except StorageError:
        return False
    with closing(disk):
        return is_node_directory(disk)
