"""Reads a snapshot whose manifest says when it began, and the older ones that do not."""

import shutil
from pathlib import Path

from dynamo_ray.storage import identity
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.frames import StoreId
from dynamo_ray.storage.snapshot import list_snapshots, read_manifest
from tests.storage.stores import held, looked_at

HERE = Path(__file__).parent


def test_dated_snapshot_is_loaded_with_its_date(tmp_path):
    found = looked_at(RealDisk(shutil.copytree(HERE / "dated_snapshot", tmp_path / "n1")))
    assert found.generation.began_ms == 1_800_000_000_000 and not found.damages
    assert held(found)[b"key 1"][1].endswith(b"value 1")


def test_older_snapshot_has_an_unknown_date():
    disk = RealDisk(min((HERE / "format1").rglob("snap-*")).parent, create=False)
    known = identity.load(disk)
    owner, number = StoreId(known.cluster_id, known.node_id), list_snapshots(disk)[-1]
    assert read_manifest(disk, owner, known.partitions, number).began_ms == 0
