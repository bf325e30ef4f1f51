"""Tests of a node's actor, run in this process without Ray."""

import asyncio
import math
from unittest.mock import Mock

import pytest

from dynamo_ray.actors import fleet, members
from dynamo_ray.actors.hosting import own_actor
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.drained import record_id
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import UnavailableError
from dynamo_ray.storage.errors import InUseElsewhereError
from dynamo_ray.storage.views import read_view

pytestmark = pytest.mark.extended

NODE = Member(b"1" * 8, "n1")


@pytest.fixture
def actor(monkeypatch, tmp_path):
    """A running node that `fleet` finds, and that does not save its view periodically."""
    config = ClusterConfig(bytes(16), "c", Settings(n=1, r=1, w=1, partitions=8), (NODE,))
    spec = {**fleet.ClusterInfo(config, View(), [bytes(32)]).member_spec(), "first_start": True}
    monkeypatch.setattr(own_actor, "was_restarted_by_ray", lambda: False)  # it would start Ray
    monkeypatch.setattr("gc.freeze", lambda: None)
    monkeypatch.setattr("gc.set_threshold", lambda *given: None)
    node = members.NodeActor(spec, fleet.cluster_info.row_of(NODE), str(tmp_path), "127.0.0.1")
    assert node.describe(30)["state"] == "up"
    node.hosted.call(setattr, node.hosted.server._views, "_next_save_s", math.inf)
    monkeypatch.setattr(fleet.registry, "find", lambda *name: Mock(weigh=Mock(remote=node.weigh)))
    monkeypatch.setattr("ray.get", lambda result, timeout: result)
    yield node
    node.stop()


def test_weight_for_an_earlier_record_is_ignored(actor) -> None:
    seen = record_id(actor.hosted.server.record)
    for weight in (0.5, 0.0):
        fleet.node_calls.set_weight("c", "n1", weight, seen)
        assert actor.describe()["weight"] == 0.5


def test_weight_is_on_disk_when_it_is_acknowledged(actor, tmp_path) -> None:
    fleet.node_calls.set_weight("c", "n1", 0.5)
    assert (read_view(tmp_path) or View()).nodes() == actor.hosted.server.view.nodes()
    assert actor.describe()["weight"] == 0.5


def test_weight_that_cannot_be_saved_is_not_acknowledged(actor, monkeypatch) -> None:
    monkeypatch.setattr(actor.hosted.server.storage, "persist_view", lambda view: False)
    with pytest.raises(UnavailableError, match="could not save"):
        fleet.node_calls.set_weight("c", "n1", 0.5)


@pytest.mark.parametrize(
    ("is_restart", "machine", "sibling"),
    [(True, "", "failed"), (False, "", "failed"), (True, "m1", "failed"), (True, "", "up")],
)
def test_cluster_on_one_machine_ends_once_another_has_taken_over_its_directory(
    is_restart, machine, sibling, monkeypatch, tmp_path
):
    member = Member(b"1" * 8, "n1", machine=machine)
    config = ClusterConfig(bytes(16), "c", Settings(n=1, r=1, w=1, partitions=8), (member,))
    spec = fleet.ClusterInfo(config, View(), []).member_spec() | {
        "life": {"is_restart": is_restart}
    }
    monkeypatch.setattr(members.NodeActor, "_open", Mock(side_effect=InUseElsewhereError("there")))
    monkeypatch.setattr(fleet.registry, "members", Mock())
    monkeypatch.setattr(fleet.polling, "describe", lambda *_: {"n2": {"state": sibling}})
    monkeypatch.setattr(fleet.stopping, "end_all", Mock())
    monkeypatch.setattr(fleet.stopping, "end_own_actor", Mock())
    node = members.NodeActor(spec, fleet.cluster_info.row_of(member), str(tmp_path), "127.0.0.1")
    assert node.describe(30)["state"] == "failed"
    node.hosted.call(
        lambda: [one.cancel() for one in asyncio.all_tasks() - {asyncio.current_task()}]
    )
    node.stop()
    assert fleet.stopping.end_all.called == (is_restart and not machine and sibling != "up")
