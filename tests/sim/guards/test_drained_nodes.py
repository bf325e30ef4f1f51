"""Stories and mutation tests of the rule empty-when-drained."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any
from unittest import mock

import pytest

from dynamo_ray.core.handoff.contact import Contact
from dynamo_ray.core.membership.plan import rebalance_moves
from dynamo_ray.core.node.disk_check import DiskCheck
from dynamo_ray.core.node.node import Node
from dynamo_ray.server.node.disk_check import DiskCheckDriver
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.sim.faults.old_disk import VolumeSnapshot
from dynamo_ray.sim.hosts import NodeHost
from dynamo_ray.sim.workloads.backups import start_backup
from tests.sim.old_disks import KEY, Story, story
from tests.support.guards import Patch

pytestmark = pytest.mark.extended


def weigh(s: Story, node: NodeHost, weight: float) -> None:
    node.weight = weight
    node.call_inside(node.last.weigh, weight)
    moves = sorted(rebalance_moves(node.placement).items())
    node.learn(node.placement.with_transfer_requests(moves, b"%020d" % s.cluster.now_us))
    s.wait(6)


def delete(s: Story) -> bool:
    """Delete the key, and return whether its tombstone leaves the nodes that are up."""
    s.call(lambda client: client.delete(KEY))
    up = [one for one in s.nodes if one.up]
    return s.cluster.run(8, lambda: not any(KEY in of for x in up for of in x.replica.maps))


def tombstone_leaves_without_a_drained_node_whose_old_disk_revives_nothing() -> None:
    with story(nodes=4) as s:
        drained, other = s.nodes[1], s.nodes[2]
        s.put()
        s.wait(0.5)
        snapshot = VolumeSnapshot(drained)
        weigh(s, drained, 0)
        drained.stop()
        other.stop()
        other.start_again()
        s.wait(1)
        assert delete(s)
        snapshot.restore()
        s.start()
        assert not s.holders()


def tombstone_waits_for_a_drained_node_with_a_hint() -> None:
    with story(nodes=4) as s, pytest.MonkeyPatch.context() as patch:
        patch.setattr(Contact, "on_exchanged", lambda *_: None)  # so no hint is delivered
        owner, stand_in = s.nodes[2:]
        owner.stop()
        s.put()
        s.start(1)
        weigh(s, stand_in, 0)
        stand_in.stop()
        assert not delete(s)


def test_tombstone_leaves_without_a_drained_node() -> None:
    tombstone_leaves_without_a_drained_node_whose_old_disk_revives_nothing()


def test_tombstone_waits_for_a_drained_node_with_a_hint() -> None:
    tombstone_waits_for_a_drained_node_with_a_hint()


def test_drained_node_that_gets_a_weight_takes_data_and_is_waited_for() -> None:
    with story(nodes=4, partitions=4, native=True) as s:
        node = s.nodes[1]
        s.put()
        weigh(s, node, 0)
        node.stop()
        with mock.patch.object(NodeServer, "_publish_phase"):  # it must not open even for a tick
            s.start(0.2)
        assert node.node.is_closed
        weigh(s, node, 1)
        assert len(node.replica.owned) == 3
        node.stop()
        assert not delete(s)


def test_drained_node_is_no_stand_in_and_no_backup_misses_it(caplog: Any) -> None:
    with story(nodes=5) as s:
        owner, drained, other = s.nodes[2:]
        weigh(s, drained, 0)
        assert list(owner.placement.ring.candidates(owner.placement.ring.owners(0))) == [other.id]
        drained.stop()
        start_backup(s.cluster)
        s.wait(5)
        assert s.cluster.history.backups and "may lack" not in caplog.text


def hints_ignored(patch: Patch) -> None:
    patch.setattr(Node, "_is_empty", lambda self: True)


def no_bookmark_left(patch: Patch) -> None:
    send = DiskCheckDriver.send_confirm
    patch.setattr(
        DiskCheckDriver,
        "send_confirm",
        lambda self, request, *more: send(self, replace(request, backups=b""), *more),
    )


def disk_check_waits(patch: Patch) -> None:
    on_members = DiskCheck.on_members
    patch.setattr(DiskCheck, "on_members", lambda *given: on_members(*given[:4]))


@pytest.mark.parametrize(
    ("mutate", "tell"),
    [
        (hints_ignored, tombstone_waits_for_a_drained_node_with_a_hint),
        (no_bookmark_left, tombstone_leaves_without_a_drained_node_whose_old_disk_revives_nothing),
        (disk_check_waits, tombstone_leaves_without_a_drained_node_whose_old_disk_revives_nothing),
    ],
)
def test_story_fails_without_its_safeguard(
    mutate: Callable[[Patch], None], tell: Callable[[], None], monkeypatch: Patch
) -> None:
    mutate(monkeypatch)
    with pytest.raises(AssertionError):
        tell()
