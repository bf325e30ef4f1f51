"""Tests of a node's actor, run in this process without Ray."""

import asyncio
import math
from unittest.mock import Mock

import msgpack
import pytest
from cryptography.exceptions import InvalidTag

from dynamo_ray.actors import fleet, members
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.drained import record_id
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.messages.kinds import STATUS, STATUSED
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.core.release import OWN, PROTOCOL
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import OtherReleaseError, UnavailableError
from dynamo_ray.storage.errors import InUseElsewhereError
from dynamo_ray.storage.views import read_view
from tests.support.sealing import KEY, use_key

pytestmark = pytest.mark.extended

NODE = Member(b"1" * 8, "n1")


@pytest.fixture
def actor(monkeypatch, tmp_path):
    """A running node that `fleet` finds, and that does not save its view periodically."""
    config = ClusterConfig(bytes(16), "c", Settings(n=1, r=1, w=1, partitions=8), (NODE,))
    spec = {**fleet.ClusterInfo(config, View(), [bytes(32)]).member_spec(), "first_start": True}
    monkeypatch.setattr("gc.freeze", lambda: None)
    monkeypatch.setattr("gc.set_threshold", lambda *given: None)
    node = members.NodeActor(spec, fleet.cluster_info.row_of(NODE), str(tmp_path), "127.0.0.1")
    assert node.describe(30)["state"] == "up"
    node.hosted.call(setattr, node.hosted.server._views, "_next_save_s", math.inf)
    monkeypatch.setattr(fleet.registry, "find", lambda *name: Mock(weigh=Mock(remote=node.weigh)))
    monkeypatch.setattr("ray.get", lambda result, timeout: result)
    yield node
    node.stop()


def test_introduction_has_no_secret(actor):
    assert bytes(32) not in msgpack.packb(actor.introduce())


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


@pytest.mark.extended
@pytest.mark.parametrize("release", [(), ("0.99.0", PROTOCOL + 2)])
def test_ray_call_of_another_protocol_is_refused_with_both_releases(actor, release, monkeypatch):
    def ask(*release):
        request = msgpack.packb((7, STATUS))
        return msgpack.unpackb(KEY.open(actor.handle(KEY.seal(request), *release)))

    use_key(monkeypatch)
    assert ask(*OWN)[:2] == [7, STATUSED]
    call, kind, _, reason = ask(*release)
    assert (call, kind) == (7, Refused.KIND)
    assert OWN.version in reason and (release[0] if release else "0.11") in reason


def test_ray_call_that_is_not_sealed_is_not_served(actor, monkeypatch):
    use_key(monkeypatch)
    with pytest.raises(InvalidTag):
        actor.handle(msgpack.packb((7, STATUS, bytes(32))), *OWN)


@pytest.mark.parametrize("release", [None, ["0.99.0", PROTOCOL + 2]])
def test_member_of_a_cluster_with_another_protocol_touches_no_file(tmp_path, release):
    config = ClusterConfig(bytes(16), "c", Settings(n=1, r=1, w=1, partitions=8), (NODE,))
    spec = {**fleet.ClusterInfo(config, View(), [bytes(32)]).member_spec(), "first_start": True}
    del spec["release"]  # as in release 0.11
    spec |= {"release": release} if release else {}
    with pytest.raises(OtherReleaseError, match=OWN.version):
        members.NodeActor(spec, fleet.cluster_info.row_of(NODE), str(tmp_path / "n1"), "127.0.0.1")
    with pytest.raises(OtherReleaseError, match=OWN.version):
        members.CoordinatorActor(spec, "c1", "127.0.0.1")
    assert not (tmp_path / "n1").exists()
