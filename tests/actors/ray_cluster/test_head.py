"""Tests of a cluster without named machines, in a Ray cluster that workers can join."""

import pytest

from dynamo_ray.actors import fleet
from dynamo_ray.actors.ray_cluster import head, placement
from dynamo_ray.cluster.starting import launch, preparing
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.membership.membership import MemberRecord, View
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.ray_adapter import ray_internals

ARGUMENTS = StartArguments({}, 3, (), ())


@pytest.fixture(autouse=True)
def nodes(monkeypatch):
    found = [
        {"Alive": True, "NodeManagerAddress": address, "Resources": resources, "Labels": {}}
        for address, resources in (("localhost", {placement.HEAD: 1}), ("worker", {}))
    ]
    monkeypatch.setattr("ray.nodes", lambda: found)
    monkeypatch.setattr("ray.is_initialized", lambda: True)
    monkeypatch.setattr(ray_internals, "started_ray", lambda: False)
    return found


def test_all_members_are_tied_to_the_head(monkeypatch):
    monkeypatch.setattr(fleet.creating, "create", lambda info, role, name, where, *args: where)
    info = fleet.ClusterInfo(ARGUMENTS.config("c"), View(), [])
    node = fleet.creating.create_node(info, info.config.members[0], "data")
    coordinator = fleet.creating.create_coordinator(
        info, "c1", fleet.cluster_info.known_machines(info)
    )
    assert node == coordinator == placement.scheduling.ON_HEAD


def test_members_leave_loopback_only_if_others_can_join(nodes, tmp_path, monkeypatch):
    assert launch.default_host(ARGUMENTS, tmp_path) == "localhost"
    with monkeypatch.context() as patch:
        patch.setattr(ray_internals, "started_ray", lambda: True)
        assert launch.default_host(ARGUMENTS, tmp_path) is None
    nodes[0]["NodeManagerAddress"] = "127.0.0.1"
    assert launch.default_host(ARGUMENTS, tmp_path) is None


def test_cluster_that_was_on_loopback_stays_there_and_says_so(tmp_path, monkeypatch, caplog):
    view = View().with_records([MemberRecord(b"1", 1, bytes(8), "node", "n1", "127.0.0.1", 1)])
    monkeypatch.setattr(preparing, "views_in", lambda _: view.to_rows())
    assert launch.default_host(ARGUMENTS, tmp_path) is None
    assert "--host localhost" in caplog.text


def test_cluster_restarts_among_workers_but_only_on_the_head(tmp_path, monkeypatch):
    preparing.create_or_read(tmp_path, "c", ARGUMENTS)
    assert not launch.with_machines(ARGUMENTS, tmp_path, None).machines
    monkeypatch.setattr(head, "bind_error", lambda *_: OSError())
    assert not launch.with_machines(ARGUMENTS, tmp_path, None).machines  # started through ray://
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1/IDENTITY").touch()
    with pytest.raises(SettingsError, match="whose head is here"):
        launch.with_machines(ARGUMENTS, tmp_path, None)
