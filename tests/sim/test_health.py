"""Scripted simulations in which a node misses a write: the cluster is healthy only once it has it.

Several safeguards overlap, so most stories switch off those that they are not about.
"""

from collections.abc import Iterator
from typing import Any

import pytest

from dynamo_ray.admin.restore import ClusterInternals, _Restorer, peer_connections
from dynamo_ray.core.anti_entropy.schedule import RepairSchedule
from dynamo_ray.core.membership.health import problems
from dynamo_ray.core.membership.missed_copies import MissedCopies
from dynamo_ray.core.messages.messages import Merge
from dynamo_ray.server.node.server import NodeServer
from tests.sim.old_disks import Story, story

pytestmark = pytest.mark.extended


@pytest.fixture(params=[False, True], ids=["Python", "C"])
def s(request: pytest.FixtureRequest) -> Iterator[Story]:
    with story(native=request.param, inline_serving=request.param, repair_s=600.0) as told:
        assert is_healthy(told)
        assert not any(node.node.background.sync.status()["comparisons"] for node in told.nodes)
        told.put(b"earlier")
        told.wait(2)  # for the first periodic comparisons
        yield told


@pytest.fixture
def unreported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MissedCopies, "add", lambda *_: None)


@pytest.fixture
def unnoticed_by_peers(monkeypatch: pytest.MonkeyPatch, unreported: None) -> None:
    monkeypatch.setattr(RepairSchedule, "on_interrupted", lambda *_: None)


def is_healthy(s: Story) -> bool:
    hosts = s.cluster.members
    if not all(host.is_serving for host in hosts.values()):
        return False
    return not problems(
        {
            name: {"state": "up", **one.call_inside(one.server.summary)}
            for name, one in hosts.items()
        }
    )


def miss_a_write(s: Story) -> None:
    s.wait(3)
    s.put()
    s.wait(0.5)


def check_recovery(s: Story) -> None:
    assert s.cluster.run(5, lambda: is_healthy(s))
    assert s.holders() == s.nodes


def cut(s: Story, *names: str) -> None:
    for name in names:
        s.cluster.network.cut(name, s.nodes[2].name)
        s.cluster.network.cut(s.nodes[2].name, name)


def test_restart(s: Story, unnoticed_by_peers: None) -> None:
    s.nodes[2].stop()
    miss_a_write(s)
    s.nodes[2].start()
    check_recovery(s)


def test_stall_shows_before_the_next_tick(s: Story, unnoticed_by_peers: None) -> None:
    node = s.nodes[2]
    node.process.pause()
    miss_a_write(s)
    node.process.resume()
    assert node.call_inside(node.server.summary)["behind"] == 1
    check_recovery(s)


def test_network_partition(s: Story, unreported: None) -> None:
    cut(s, "c1", "client", s.nodes[0].name, s.nodes[1].name)
    miss_a_write(s)
    s.cluster.network.heal_all()
    check_recovery(s)


def test_failed_append(s: Story, unnoticed_by_peers: None) -> None:
    s.nodes[2].fill(True)
    s.put()
    assert s.holders() != s.nodes
    s.nodes[2].fill(False)
    check_recovery(s)


def test_copy_refused_for_lack_of_room(s: Story, unnoticed_by_peers: None) -> None:
    s.nodes[2].set_shortage("all memory")
    miss_a_write(s)
    assert s.holders() != s.nodes
    s.nodes[2].set_shortage("")
    check_recovery(s)


def test_copy_skipped_by_a_coordinator_is_repaired_while_the_link_is_down(s: Story) -> None:
    cut(s, "c1")
    miss_a_write(s)
    assert s.holders() == s.nodes and not is_healthy(s)
    s.put(b"just before the return")
    s.cluster.network.heal_all()
    check_recovery(s)
    assert s.holders(b"just before the return") == s.nodes


def test_copy_that_is_never_acknowledged(s: Story, monkeypatch: pytest.MonkeyPatch) -> None:
    def drop_copies(self: NodeServer, connection: Any, call: int, kind: int, fields: Any) -> None:
        if self is not deaf or kind != Merge.KIND:
            on_message(self, connection, call, kind, fields)

    deaf, on_message = s.nodes[2].server, NodeServer.on_message
    monkeypatch.setattr(NodeServer, "on_message", drop_copies)
    for connection in deaf.listener.connections:
        s.nodes[2].call_inside(setattr, connection, "interceptor", None)
    s.put()
    assert s.holders() != s.nodes
    s.wait(0.5)  # until the copy has timed out
    check_recovery(s)


def test_coordinator_that_dies_before_it_reports(s: Story, unnoticed_by_peers: None) -> None:
    cut(s, "c1")
    miss_a_write(s)
    s.cluster.coordinators[0].stop()
    s.cluster.network.heal_all()
    s.cluster.coordinators[0].start()
    s.wait(0.1)  # for the gossip of its return
    check_recovery(s)


def test_writes_alone_never_end_health(s: Story) -> None:
    for number in range(20):
        s.put(b"%d" % number)
        assert is_healthy(s)


def test_node_that_was_left_out_of_a_restore(s: Story) -> None:
    first, _, full = s.nodes
    [(partition, state)] = [(p, x) for p, of in enumerate(first.replica.maps) for x in of.values()]
    config = first.server.config

    class Saved:
        partitions, prefix = config.settings.partitions, b""

        async def states(self):
            yield partition, {b"restored": state}

    async def run_restore():
        nodes = peer_connections(ClusterInternals(config, first.server.view, [s.cluster.secret]))
        return await _Restorer(
            nodes, config.settings, Saved(), lambda *_: None, lambda: 0, set(), dry_run=False
        ).run()

    full.set_shortage("all memory")
    s.wait(2)
    result = s.cluster.world.call(s.cluster.coordinators[0].process, run_restore(), 100)
    assert result.behind == [full.name]
    full.set_shortage("")
    assert s.cluster.run(5, lambda: is_healthy(s)) and b"restored" in full.replica.maps[partition]
