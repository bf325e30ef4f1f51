"""Tests that a node which Ray restarts with an empty disk finds the cluster by itself."""

import json
import os
import shutil
import signal
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

import dynamo_ray
from dynamo_ray.actors import fleet, members
from dynamo_ray.actors.hosting import own_actor, rejoining
from dynamo_ray.actors.keeper.roster import Life
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.settings import Settings
from dynamo_ray.profiles.files import Profile, save_profile
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.views import save_view


@pytest.mark.ray
@pytest.mark.parametrize("nodes", [3, 1])
def test_node_with_a_lost_disk_rejoins_without_a_command(
    ray_here: str, tmp_path: Path, nodes: int
) -> None:
    name = f"wiped{nodes}"
    with (
        dynamo_ray.start(name, nodes=nodes, coordinators=1, data_dir=tmp_path / name) as cluster,
        cluster.connect() as client,
    ):
        client.put("key", b"value", w=nodes)
        before = cluster.status().nodes[0]
        os.kill(before.pid, signal.SIGSTOP)
        shutil.rmtree(tmp_path / name / before.name)
        os.kill(before.pid, signal.SIGKILL)

        deadline = time.monotonic() + 90
        while True:
            node = cluster.status().nodes[0]
            is_back = node.state == "up" and node.pid != before.pid
            if is_back and (nodes == 1 or (node.keys, node.doubted) == (1, 0)):
                break
            assert time.monotonic() < deadline, node
            time.sleep(0.2)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("has_disk", "names", "answers", "outcome"),
    [
        (True, ["n1", "n2"], {"n2": True}, "OSError: []"),
        (False, ["n1", "n2"], {"n2": True}, "OSError: [0.0]"),
        (False, ["n1", "n2"], {}, "waits for a running member"),
        (False, ["n1", "n2", "c1"], {"c1": True}, "OSError: [0.0]"),
        (False, ["n1", "n2", "n3"], {"n2": False}, "waits for a running member"),
        (False, ["n1", "n2", "n3", "c1"], {"n2": False, "n3": False}, "OSError: []"),
        (False, ["n1"], {}, "OSError: []"),
    ],
)
def test_restarted_node_asks_the_others_for_its_weight_only_if_its_disk_is_empty(
    monkeypatch, tmp_path: Path, has_disk: bool, names: list[str], answers: dict, outcome: str
) -> None:
    """`answers` says for each member that answers whether its view is current."""
    nodes = Member(b"1" * 8, "n1"), Member(b"2" * 8, "n2")
    config = ClusterConfig(bytes(16), "c", Settings(n=1, r=1, w=1, partitions=8), nodes)
    record = MemberRecord(bytes(14), 1, nodes[0].node, NODE_ROLE, "n1", "127.0.0.1", 7, weight=0)
    drained, asked = View().with_records([record]), []

    def find(cluster, role, name):
        asked.append(name)
        is_current = answers.get(name)
        answer = {"view": (drained if is_current else View()).to_rows(), "is_current": is_current}
        return Mock(**{"introduce.remote.return_value": answer})

    def replies(calls, timeout_s):
        return {key: call for key, call in calls.items() if call["is_current"] is not None}

    async def open_node(config, secrets, member, data_dir, host, view, is_new, *more):
        assert not is_new, "an empty disk must count as lost data"
        raise OSError([one.weight for one in view.nodes().values()])

    if has_disk:
        save_view(RealDisk(tmp_path), drained)
    monkeypatch.setattr("dynamo_ray.server.node.server.open_node", open_node)
    monkeypatch.setattr(own_actor, "life_of", lambda _: Life(is_restart=True))
    monkeypatch.setattr(rejoining, "replies", replies)
    monkeypatch.setattr(
        fleet.registry, "member_names", lambda _, role: [n for n in names if n[0] == role[0]]
    )
    monkeypatch.setattr(fleet.registry, "find", find)
    spec = {**fleet.ClusterInfo(config, View(), [bytes(32)]).member_spec(), "first_start": True}
    actor = members.NodeActor(spec, fleet.cluster_info.row_of(nodes[0]), str(tmp_path), "127.0.0.1")
    problem = actor.describe(30)["problem"]
    actor.hosted.close()
    assert outcome in problem and {*asked} == (set() if has_disk else {*names} - {"n1"})


@pytest.mark.extended
@pytest.mark.parametrize("known", [None, View()])
def test_restarted_coordinator_does_not_offer_its_first_view_as_current(monkeypatch, known) -> None:
    config = ClusterConfig(bytes(16), "c", Settings(n=1, r=1, w=1), (Member(b"1" * 8, "n1"),))
    monkeypatch.setattr(own_actor, "life_of", lambda _: Life(is_restart=True))
    monkeypatch.setattr(rejoining, "current_view", lambda cluster: known)
    spec = fleet.ClusterInfo(config, View(), [bytes(32)]).member_spec()
    actor = members.CoordinatorActor(spec, "c1", "127.0.0.1")
    try:
        assert actor.describe(30)["state"] == "up"
        assert actor.introduce()["is_current"] == (known is not None)
    finally:
        actor.hosted.close()


@pytest.mark.ray
def test_drained_node_with_a_lost_disk_stays_drained(ray_here: str, tmp_path: Path) -> None:
    with dynamo_ray.start(
        "drained", nodes=2, n=1, partitions=8, coordinators=1, data_dir=tmp_path / "data"
    ) as cluster:
        cluster.drain_node("n1")
        before = fleet.lookup.survey("drained")[1]["n1"]["pid"]
        os.kill(before, signal.SIGSTOP)
        shutil.rmtree(tmp_path / "data" / "n1")
        os.kill(before, signal.SIGKILL)

        deadline = time.monotonic() + 90
        node = DOWN  # until a keeper has restarted it, the node has no actor
        while node["state"] != "up":
            assert time.monotonic() < deadline, node
            time.sleep(0.2)
            node = fleet.polling.describe(fleet.registry.members("drained"), 5).get("n1", DOWN)
        assert (node["weight"], node["owned"]) == (0, 0)


def knowing(*nodes):
    """Return the status of a member whose view has these nodes."""
    records = [MemberRecord(bytes(14), 0, n.encode() * 4, NODE_ROLE, n, "host", 7) for n in nodes]
    return {"view": View().with_records(records).to_rows()}


DOWN = {"state": "down"}
# The members' replies in each round. Only the last round may end the exchange.
ROUNDS = {
    "the other node is paused at first": [
        {"n1": knowing("n1"), "n2": DOWN},
        {"n1": knowing("n1"), "n2": knowing("n2")},
    ],
    "one node stays down, but its address is known": [
        {"n1": DOWN, "n2": knowing("n1", "n2", "n3"), "n3": DOWN},
        {"n1": knowing("n1"), "n2": knowing("n1", "n2", "n3"), "n3": DOWN},
    ],
    "a single node waits for its coordinator": [
        {"n1": knowing("n1"), "c1": DOWN},
        {"n1": knowing("n1"), "c1": knowing("n1")},
    ],
}


@pytest.mark.parametrize("rounds", ROUNDS.values(), ids=ROUNDS)
def test_restarted_node_sends_the_merged_membership_view_to_all_live_members(
    monkeypatch, rounds
) -> None:
    names, sent = list(rounds[0]), []
    describe = Mock(side_effect=[ConnectionError("the head node is down"), *rounds])
    sleep = Mock(side_effect=[None] * (len(rounds) + 1))  # raises if there is one more round
    nodes = [name for name in names if name.startswith("n")]
    monkeypatch.setattr(
        rejoining.fleet.registry, "members", lambda cluster: {one: one for one in names}
    )
    monkeypatch.setattr(rejoining.fleet.registry, "member_names", lambda cluster, role: nodes)
    monkeypatch.setattr(rejoining.fleet.polling, "describe", describe)
    monkeypatch.setattr(
        rejoining.fleet.announcing, "send_view", lambda to, view: sent.append((to, view))
    )
    monkeypatch.setattr(rejoining, "sleep", sleep)
    rejoining.introduce_members("carts", "n1")
    assert [to for to, _ in sent] == [[n for n in one if one[n] != DOWN] for one in rounds]
    assert len(sent[-1][1].nodes()) == len(nodes)


def test_new_address_is_saved_in_the_profile_on_the_head(monkeypatch, tmp_path: Path) -> None:
    def task(function, where):
        assert where == rejoining.scheduling.ON_HEAD
        return Mock(remote=function)

    monkeypatch.setattr(rejoining.scheduling, "task", task)
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path))
    monkeypatch.setattr(rejoining, "ray", Mock())
    path = save_profile(Profile("c", "00" * 16, ["old:7"], "token"))
    config = ClusterConfig(bytes(16), "c", Settings(n=1, r=1, w=1), (Member(b"1" * 8, "n1"),))
    record = MemberRecord(bytes(14), 0, b"1" * 8, NODE_ROLE, "n1", "new", 7)
    rejoining.tell_head(config, View().with_records([record]))
    assert json.loads(path.read_text())["addresses"] == ["new:7"]
