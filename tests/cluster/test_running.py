"""Tests of detecting running clusters, and of choosing one when no name is given."""

import os
import socket
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

import dynamo_ray
from dynamo_ray.actors.ray_cluster import local_ray
from dynamo_ray.admin.status import NodeStatus
from dynamo_ray.cluster.connecting import connect_args
from dynamo_ray.cluster.finding import running
from dynamo_ray.cluster.finding.running import has_exited, only_cluster, running_clusters
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.profiles.files import Profile, save_profile
from dynamo_ray.storage.disk import RealDisk
from tests.cluster.start_arguments import identity_of

SAID = StartArguments({}, None, (), ())


@pytest.fixture(autouse=True)
def at_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "home"))
    monkeypatch.delenv("DYNAMO_RAY_CLUSTER", raising=False)
    monkeypatch.setattr(running, "is_connected", lambda: False)
    return tmp_path / "home"


@pytest.fixture
def open_address() -> Iterator[str]:
    """The address of a listening socket."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield f"127.0.0.1:{listening.getsockname()[1]}"


def closed_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        return f"127.0.0.1:{listening.getsockname()[1]}"


def test_default_cluster_is_the_running_one_even_if_a_dead_cluster_left_its_connection_file(
    open_address: str,
) -> None:
    """A stale profile, left by a program that exited without `stop`, is ignored."""
    save_profile(Profile("ended", "", [closed_address()], "drc1.x"))
    save_profile(Profile("carts", "", [closed_address(), open_address], "drc1.x"))
    assert running_clusters() == ["carts"] and only_cluster() == "carts"
    assert connect_args(None, None, None, None, "server", "wire", {}).name == "carts"


def test_connect_without_name_lists_several_running_clusters(
    open_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("one", "two"):
        save_profile(Profile(name, "", [open_address], "drc1.x"))
    with pytest.raises(dynamo_ray.BadRequestError, match=r"several clusters are running .one, "):
        dynamo_ray.connect()
    monkeypatch.setenv("DYNAMO_RAY_CLUSTER", "two")
    assert connect_args(None, None, None, None, "server", "wire", {}).name == "two"


def test_connect_error_suggests_starting_a_stopped_cluster_if_none_is_running(
    at_home: Path,
) -> None:
    with pytest.raises(dynamo_ray.ClusterNotFoundError, match="no cluster is known here"):
        dynamo_ray.connect()
    create_or_read(at_home / "data" / "carts", "carts", SAID)
    with pytest.raises(dynamo_ray.ClusterNotFoundError, match="with `dynamo-ray start carts`"):
        dynamo_ray.connect()


def test_cluster_counts_as_running_while_node_locks_its_directory(tmp_path: Path) -> None:
    """A cluster with no reachable member still counts as running while Ray restarts its members."""
    identity_of(tmp_path / "data", "n1")
    profile = Profile("carts", "", [closed_address()], "drc1.x", str(tmp_path / "data"))
    assert has_exited(profile)
    disk = RealDisk(tmp_path / "data" / "n1")
    disk.lock("LOCK")
    assert not has_exited(profile)
    disk.close()
    assert has_exited(profile)


def test_remote_cluster_is_never_assumed_to_have_exited() -> None:
    """An unreachable remote cluster may still run, because its members may have new ports."""
    assert not has_exited(Profile("far", "", ["192.0.2.1:7400"], "drc1.x"))
    assert not has_exited(Profile("far", "", [closed_address()], "drc1.x", "", "192.0.2.1:6379"))
    assert has_exited(
        Profile("near", "", [closed_address()], "drc1.x", "", "[::ffff:127.0.0.1]:6379")
    )


def test_default_cluster_is_the_one_in_the_ray_instance_that_the_process_is_connected_to(
    monkeypatch: pytest.MonkeyPatch, open_address: str
) -> None:
    from dynamo_ray.actors import fleet

    save_profile(Profile("elsewhere", "", [open_address], "drc1.x"))
    monkeypatch.setattr(running, "is_connected", lambda: True)
    monkeypatch.setattr(fleet.registry, "clusters", lambda: ["carts"])
    assert only_cluster() == "carts"


@pytest.mark.parametrize("is_local", [True, False])
def test_kill_node_sends_no_signal_to_a_process_that_is_not_the_node(
    monkeypatch: pytest.MonkeyPatch, is_local: bool
) -> None:
    node, killed = NodeStatus("n1", "up", address="127.0.0.1:7000", pid=4242), []
    monkeypatch.setattr(running, "is_local", lambda host: is_local)
    monkeypatch.setattr(
        local_ray, "command_of", lambda pid: b"vim" if is_local else b"ray::NodeActor"
    )
    monkeypatch.setattr(os, "kill", lambda *args: killed.append(args))
    cluster = SimpleNamespace(name="carts", status=lambda: SimpleNamespace(nodes=[node]))
    with pytest.raises(dynamo_ray.BadRequestError, match="does not run on this machine"):
        dynamo_ray.Cluster.kill_node(cluster, "n1")
    assert killed == []


@pytest.mark.skipif(not os.path.isdir("/proc"), reason="needs /proc")
def test_another_node_with_the_same_pid_is_not_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_ray, "command_of", lambda pid: b"ray::NodeActor")
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        assert not running.kill_error(NodeStatus("n1", "up", address=address, pid=os.getpid()))
        assert running.kill_error(NodeStatus("n1", "up", address=address, pid=os.getppid()))
