"""Tests of commands on a machine that shares its home with the one that runs the cluster."""

import errno
import shutil
from unittest.mock import Mock

import pytest

import dynamo_ray
from dynamo_ray.cluster import deleting
from dynamo_ray.cluster.finding import running
from dynamo_ray.process import leases
from dynamo_ray.profiles import locks
from dynamo_ray.profiles.files import NODES, Profile, save_profile
from tests.cluster.start_arguments import identity_of
from tests.support.other_machine import other_machine  # noqa: F401


@pytest.fixture(params=["shared data", "local data"])
def carts(request, at_home, tmp_path, far, monkeypatch):
    """A function that returns the content of the home folder, while `far` runs `carts`."""
    monkeypatch.setattr(running, "is_connected", lambda: False)
    if request.param == "shared data":
        identity_of(folder := at_home / "data" / "carts", "n1")
        far.hold(folder / "n1")
    else:
        folder = tmp_path / "only there"
        far.hold(at_home / NODES / "carts" / "n1")
    ray = {"started_here": True, "temp_dir": str(tmp_path / "ray"), "pids": []}
    save_profile(Profile("carts", "", [], "", str(folder), "127.0.0.1:1", ray))
    return lambda: {
        one: one.read_bytes() for one in at_home.rglob("*") if one.is_file() and one.stat().st_size
    }


@pytest.mark.extended
def test_commands_name_the_machine_and_change_nothing(dr, carts):
    before = carts()
    for line in (
        "stop --yes",
        "start carts",
        "start carts --exist-ok --dry-run",
        "status",
        "get k",
        "node add --yes",
        "delete-cluster carts --yes",
    ):
        done = dr(*line.split())
        assert done.code and "runs on machine far" in done.err, line
    assert b"on machine far" in dr("clusters").out
    for call in (
        dynamo_ray.connect,
        dynamo_ray.attach,
        dynamo_ray.start,
        dynamo_ray.delete_cluster,
    ):
        with pytest.raises(dynamo_ray.DynamoError, match="runs on machine far"):
            call("carts")
    assert carts() == before


def test_stop_does_not_take_a_silent_machine_for_a_stopped_one(dr, carts, far):
    before, far.is_running = carts(), False
    done = dr("stop", "carts", "--yes")
    assert done.code and "ran on machine far" in done.err and carts() == before


def test_start_on_another_machine_keeps_out_a_second_one(at_home, far):
    path = locks._lock_path("carts")
    far.hold(path.parent, path.name)
    with pytest.raises(dynamo_ray.ClusterExistsError, match="right now on machine far"):
        with locks.starting("carts", "carts"):
            pass
    far.is_running = False
    with locks.starting("carts", "carts"):
        pass
    assert not [*path.parent.iterdir()]


def test_cluster_of_a_killed_job_is_deleted_where_open_files_keep_a_name(at_home, far, monkeypatch):
    def rmtree(path):
        if locks.is_locked(path):
            raise OSError(errno.ENOTEMPTY, "Directory not empty")
        shutil.rmtree(path)

    monkeypatch.setattr(deleting, "shutil", Mock(rmtree=rmtree))
    identity_of(folder := at_home / "data" / "carts", "n1")
    far.hold(folder / "n1")
    far.is_running = False
    dynamo_ray.delete_cluster("carts")
    assert not folder.exists()


def test_node_with_its_data_elsewhere_holds_a_lease_in_the_home_folder(at_home):
    from dynamo_ray.actors.pods.node import show_in_home

    at_home.mkdir(exist_ok=True)
    seen, shown = [], at_home / NODES / "carts" / "n1"
    stopping = Mock(wait=lambda: seen.extend(leases.holders(shown)))
    show_in_home("carts", at_home.parent / "local" / "n1", stopping)
    assert seen and not leases.holders(shown)


def test_dry_run_warns_of_a_network_file_system(dr, at_home, monkeypatch):
    monkeypatch.setattr("dynamo_ray.server.ray_worker.mount_of", lambda _: Mock(kind="nfs4"))
    assert "network file system (nfs4)" in dr("start", "new", "--dry-run").err
