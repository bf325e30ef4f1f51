"""Recover a storage node's directory as if it had been moved to another machine."""

import shutil
import tempfile
from pathlib import Path

from dynamo_ray.storage import identity as identities
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.ownership import OpenOptions
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.store import Store


def found_elsewhere(folder: Path) -> Recovery:
    """Recover a copy of the directory under a different boot id and return the result."""
    with tempfile.TemporaryDirectory() as temporary:
        copy = Path(temporary) / "n"
        shutil.copytree(folder, copy)
        disk = RealDisk(copy)
        identity = identities.load(disk)
        assert identity is not None
        node_fields = identity.cluster_id, identity.node_id, bytes(8), identity.name
        options = identity.partitions, identity.durability, "another boot", 0, False
        store = Store.open(disk, OpenOptions(*node_fields, *options))
        try:
            return store.recover()
        finally:
            disk.close()
