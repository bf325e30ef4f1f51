"""Tests that the lease of a node that was killed on a network file system is understood.

The commit "Keep a node's directory to one machine with a lease" wrote the files.
"""

import shutil
from contextlib import closing
from pathlib import Path

from dynamo_ray.core.leases import EXPIRY_S
from dynamo_ray.process import leases
from dynamo_ray.storage.disk import RealDisk
from tests.support.other_machine import other_machine  # noqa: F401


def test_stored_lease_is_respected_until_it_expires(tmp_path, far):
    node = shutil.copytree(Path(__file__).parent / "leased", tmp_path / "n1")
    assert [one.host for one in leases.holders(node)] == ["compute-7"]
    with closing(RealDisk(node)) as disk:
        disk.lock("LOCK")
    assert far.now_s >= EXPIRY_S and not leases.holders(node)
