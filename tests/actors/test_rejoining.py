"""Tests that a node which Ray restarts with an empty disk finds the cluster by itself."""

from __future__ import annotations

import os
import shutil
import signal
import time
from pathlib import Path

import pytest

import dynamo_ray
from dynamo_ray.actors import rejoining
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, View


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


def test_views_are_exchanged_until_every_member_has_replied(monkeypatch) -> None:
    def status(name):
        record = MemberRecord(bytes(14), 0, name.encode() * 4, NODE_ROLE, name, "host", 7000)
        return {"view": View().with_records([record]).to_rows()}

    rounds = iter(
        [
            ConnectionError("the head node is down"),
            {"n1": status("n1"), "n2": {"state": "down"}},
            {"n1": status("n1"), "n2": status("n2")},
        ]
    )

    def describe(actors, timeout_s):
        result = next(rounds)
        if isinstance(result, Exception):
            raise result
        return result

    sent, pauses = [], []
    monkeypatch.setattr(rejoining.fleet, "members", lambda cluster: {"n1": "n1", "n2": "n2"})
    monkeypatch.setattr(rejoining.fleet, "describe", describe)
    monkeypatch.setattr(rejoining.fleet, "send_view", lambda to, view: sent.append((to, view)))
    monkeypatch.setattr(rejoining, "sleep", pauses.append)
    rejoining.introduce_members("carts")
    assert [(to, len(view.nodes())) for to, view in sent] == [(["n1"], 1), (["n1", "n2"], 2)]
    assert pauses == sorted(pauses)
