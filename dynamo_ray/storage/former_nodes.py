"""Finds the directories that removed and replaced nodes have left with values in them.

Nothing deletes those: a node that did not hand over its data may have the only copy of a write.
"""

from collections.abc import Container
from contextlib import closing, suppress
from pathlib import Path

from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.storage import identity as identities
from dynamo_ray.storage import quarantine
from dynamo_ray.storage.disk import Disk, RealDisk
from dynamo_ray.storage.errors import StorageError
from dynamo_ray.storage.markers import FOLDER as EXACT
from dynamo_ray.storage.ownership import log_has_records
from dynamo_ray.storage.snapshot import MANIFEST, directory, list_snapshots, read_arrow

METADATA_BYTES = 16 << 10  # a longer file of a snapshot has keys


def with_values(data_dir: Path, removed: Container[bytes]) -> list[Path]:
    """Return the directories in `data_dir` of the `removed` node ids that may hold values."""
    folders = sorted(one for one in data_dir.iterdir() if _node_of(one) in removed)
    return [one for one in folders if _may_hold_values(one) or _may_hold_values(one / EXACT)]


def _node_of(folder: Path) -> bytes:
    with suppress(StorageError, OSError):
        if (folder / identities.PATH).is_file():
            with closing(RealDisk(folder, create=False)) as disk:
                if (identity := identities.load(disk)) is not None:
                    return identity.node_id
    return b""


def _may_hold_values(folder: Path) -> bool:
    try:
        if not folder.exists():
            return False
        with closing(RealDisk(folder, create=False)) as disk:
            return quarantine.has_files(disk) or _snapshots_have_keys(disk) or log_has_records(disk)
    except StorageError, OSError:
        return True


def _snapshots_have_keys(disk: Disk) -> bool:
    folders = map(directory, list_snapshots(disk))
    paths = (f"{one}/{name}" for one in folders for name in disk.names(one) if name != MANIFEST)
    return any(
        disk.size(path) > METADATA_BYTES or {*read_arrow(disk.read(path)).keys} != {META_KEY}
        for path in paths
    )
