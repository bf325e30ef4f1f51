"""Tests of `delete-cluster`, which requires confirmation and refuses a running cluster."""

from pathlib import Path

import pytest

from dynamo_ray.storage.disk import RealDisk
from tests.cli.conftest import Command
from tests.cluster.start_arguments import identity_of


@pytest.fixture
def carts(at_home: Path) -> Path:
    identity_of(at_home / "data" / "carts", "n1")
    return at_home / "data" / "carts"


def test_delete_cluster_shows_plan_and_requires_confirmation(dr: Command, carts: Path) -> None:
    done = dr("delete-cluster", "carts", "--dry-run")
    assert done.code == 0 and "delete cluster carts for good: " in done.err
    assert f"kB in {carts}" in done.err
    done = dr("delete-cluster", "carts")
    assert done.code == 2 and "--yes" in done.err and carts.exists()
    assert dr("delete-cluster", "carts", "--yes", "--json").json["data_dir"] == str(carts)
    assert not carts.exists()
    done = dr("delete-cluster", "carts", "--yes")
    assert done.code == 7 and "no cluster 'carts'" in done.err


def test_delete_cluster_refuses_running_or_unnamed_cluster(dr: Command, carts: Path) -> None:
    disk = RealDisk(carts / "n1")
    disk.lock("LOCK")
    done = dr("delete-cluster", "carts", "--yes")
    assert done.code == 8 and "dynamo-ray stop carts" in done.err
    disk.close()
    assert dr("delete-cluster", "--yes").code == 2
    assert dr("delete-cluster", "", "--yes").code == 2
    assert (carts / "n1").exists()
