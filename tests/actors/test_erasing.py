"""Runs `node snapshot` through a node's actor class, without Ray."""

from contextlib import closing
from pathlib import Path

import pytest

from dynamo_ray.actors import fleet
from dynamo_ray.actors.members import NodeActor
from dynamo_ray.cluster.maintenance.erasing import erase_all
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.settings import Settings
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.testing.loopback import until
from tests.storage.stores import NODE, OTHER, record, started

MEMBER = Member(bytes(7) + b"1", "n1", "")
CONFIG = ClusterConfig(bytes(16), "c", Settings(n=1, r=1, w=1, partitions=2), (MEMBER,))


@pytest.mark.extended
def test_directory_of_a_former_node_is_kept_and_makes_the_command_fail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, node in ("replaced", NODE), ("of-another-cluster", OTHER):
        (tmp_path / name).mkdir()
        with closing(started(RealDisk(tmp_path / name), fresh_id=node)) as store:
            store.append([record(1)])
    spec = {**fleet.ClusterInfo(CONFIG, View(), [bytes(32)]).member_spec(), "first_start": True}
    actor = NodeActor(spec, fleet.cluster_info.row_of(MEMBER), str(tmp_path / "n1"), "127.0.0.1")
    monkeypatch.setattr(
        fleet.node_calls, "snapshot", lambda cluster, names, *args: {"n1": actor.snapshot(*args)}
    )
    try:
        assert actor.describe(30)["state"] == "up"
        server = actor.hosted.server
        actor.hosted.run(until(lambda: server.disk_check.may_serve))
        assert erase_all("c", ["n1"], 60) == {"n1": actor.describe()["snapshot"]}
        actor.hosted.call(server.learn, View(removals={NODE: b""}))
        problem = erase_all("c", ["n1"], 60)["n1"]["problem"]
        assert f"left data in {tmp_path / 'replaced'} on 127.0.0.1; delete" in problem
        assert list((tmp_path / "replaced").glob("log-*"))
        assert "problem" not in actor.snapshot(60)
    finally:
        actor.stop()
