"""Tests that `replace_node` keeps a partition's copies apart when the old machine is gone."""

import warnings
from dataclasses import replace
from itertools import product

import pytest

from dynamo_ray.actors import fleet, pool
from dynamo_ray.actors.ray_cluster import placement
from dynamo_ray.actors.upgrading.release_check import installed
from dynamo_ray.cluster import node_changes
from dynamo_ray.cluster.node_changes import NodeChanges, Transfers
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, Slot, View
from dynamo_ray.core.membership.protocols import FIRST_REVISION
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.release import PROTOCOL
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import BadRequestError


class Fake(NodeChanges):
    """A cluster with `each` nodes on a machine in each of `zones`, whose slots move at once.

    The machine of n1 is lost. `spare` has the zones of machines without a node.
    """

    name = "carts"

    def __init__(self, patch, zones, spare=(), each=1) -> None:
        machines = [Machine(f"m{i}", zone, "") for i, zone in enumerate([*zones, *spare], 1)]
        members = tuple(
            Member(bytes([i]) * 8, f"n{i}", machine.zone, 1.0, machine.name)
            for i, machine in enumerate(machines[: len(zones)] * each, 1)
        )
        self.known = placed(
            ClusterConfig(b"c" * 16, "carts", Settings(partitions=64), members), View()
        )
        self.config, self.moved = self.known.config, 0
        self.installed = {"installed": "0.6.0", "installed_level": PROTOCOL}
        patch.setattr(fleet.lookup, "locate", lambda name: None)
        patch.setattr(
            "dynamo_ray.actors.ray_cluster.presence.machines_for_node", lambda *_: machines[1:]
        )
        patch.setattr(pool, "reconcile", lambda name: None)
        patch.setattr(placement, "do_on", self._do_on)
        patch.setattr(node_changes, "observe", self._observe)
        patch.setattr(node_changes, "doubted", lambda *_: 0)
        patch.setattr(node_changes, "POLL_S", 0)
        patch.setattr(fleet.stopping, "end", lambda *_: None)
        patch.setattr(fleet.node_calls, "join", self._join)
        patch.setattr("dynamo_ray.actors.keeper.roster.interrupted_additions", lambda _: [])
        patch.setattr(fleet.announcing, "publish", self._publish)

    def _do_on(self, machine, function, *_, **__):
        return self.installed if function is installed else []

    def _observe(self, name):
        up = {"state": "up", "data_dir": "/data/n"}
        states = {one.name: up for one in self.known.ring.members if one.machine != "m1"}
        return self.known, Transfers(0, 0, 0, {}), states

    def _join(self, name, member, folder, view) -> None:
        record = MemberRecord(b"i" * 16, 1, member.node, NODE_ROLE, member.name, "h", 1)
        self.new = replace(record, zone=member.zone, machine=member.machine)
        self.known = self.known.learn(view.with_records([self.new]))

    def _publish(self, name, view) -> None:
        moves = self.known.learn(view).under_way
        lost = {one.node for one in self.known.ring.members if one.machine == "m1"}
        assert not any({self.known.ring.slots[at], to.target} & lost for at, to in moves.items())
        slots = {slot: Slot(one.generation + 1, one.target) for slot, one in moves.items()}
        self.known = self.known.learn(View(slots=slots))
        self.moved += len(moves)

    def least(self, what: str) -> int:
        """Return the lowest number of different zones or machines that any partition has."""
        ring = self.known.ring
        where = {one.node: getattr(one, what) for one in ring.members}
        return min(len({where[node] for node in ring.owners(p)}) for p in range(ring.partitions))


@pytest.mark.extended
@pytest.mark.parametrize("zones", ["abcabc", "abc" * 4, "abcdabcd", "aabb", [""] * 4, [""] * 6])
def test_replacement_without_a_spare_machine_keeps_replicas_on_distinct_machines(
    zones, monkeypatch
) -> None:
    cluster = Fake(monkeypatch, zones)
    zones_before = cluster.least("zone")
    cluster.replace_node("n1")
    assert cluster.new.zone == zones[0]
    assert cluster.least("machine") == 3 and cluster.least("zone") == zones_before


@pytest.mark.parametrize(
    ("zones", "spare", "chosen"),
    [("abc", "ba", "m5"), ("abc", "bd", "m5"), ("abcabc", "ba", "m8"), ([""] * 3, [""], "m4")],
)
def test_replacement_on_a_spare_machine_needs_no_rebalancing(
    zones, spare, chosen, monkeypatch
) -> None:
    cluster = Fake(monkeypatch, zones, spare)
    cluster.replace_node("n1")
    assert cluster.new.machine == chosen and cluster.moved == 0


@pytest.mark.extended
@pytest.mark.parametrize(
    ("zones", "spare", "words"),
    [
        ("abc", "b", "in one zone; start Ray on a machine in zone 'a'"),
        ("abcbc", "", "in one zone; start Ray on a machine in zone 'a'"),
        ([""] * 3, [], "on one machine; start Ray on another machine"),
    ],
)
def test_node_replacement_needs_force_if_it_would_put_two_replicas_in_one_zone_or_machine(
    zones, spare, words, monkeypatch
) -> None:
    cluster = Fake(monkeypatch, zones, spare)
    with pytest.raises(BadRequestError, match=words):
        cluster.replace_node("n1")
    assert not cluster.known.view.removals
    cluster.replace_node("n1", force=True)
    assert cluster.known.view.removals


def test_replace_node_is_refused_if_two_replicas_would_have_to_share_a_surviving_machine(
    monkeypatch,
) -> None:
    with pytest.raises(BadRequestError, match="on one machine"):
        Fake(monkeypatch, [""] * 3, each=2).replace_node("n1")


@pytest.mark.extended
@pytest.mark.parametrize(("machines", "spare"), [(4, []), (3, [""])])
def test_both_nodes_of_a_lost_machine_are_replaced(machines, spare, monkeypatch) -> None:
    cluster = Fake(monkeypatch, [""] * machines, spare, each=2)
    with warnings.catch_warnings(record=True, action="always") as caught:
        cluster.replace_node("n1")
        assert len(caught) == (cluster.least("machine") < 3) == (not spare)
        assert all(f"while nodes are down (n{machines + 1})" in str(one.message) for one in caught)
    cluster.replace_node(f"n{machines + 1}")
    assert cluster.least("machine") == 3


def test_no_node_is_added_while_one_is_not_yet_tied_to_its_machine(monkeypatch) -> None:
    cluster = Fake(monkeypatch, "abc", "a")
    record = MemberRecord(b"i" * 16, FIRST_REVISION, b"\2" * 8, NODE_ROLE, "n2", "127.0.0.1", 1)
    cluster.known = cluster.known.learn(View().with_records([record]))
    with pytest.raises(BadRequestError, match="start carts --spread"):
        cluster.add_node()


def test_no_node_starts_on_a_machine_with_an_earlier_release(monkeypatch) -> None:
    """It would ignore what newer nodes store with their data, such as a compaction's cutoff."""
    cluster = Fake(monkeypatch, "abc", "a")
    record = MemberRecord(
        b"i" * 16, FIRST_REVISION, b"\2" * 8, NODE_ROLE, "n2", "h", 1, machine="m2"
    )
    cluster.known = cluster.known.learn(View().with_records([record]))
    changes = cluster.add_node, lambda: cluster.replace_node("n1")
    for change, protocol in product(changes, (0, PROTOCOL - 1, PROTOCOL + 2)):
        cluster.installed["installed_level"] = protocol
        with pytest.raises(BadRequestError, match=r"has dynamo-ray 0\.6\.0, .* install"):
            change()
    cluster.installed["installed_level"] = PROTOCOL
    cluster.replace_node("n1")


@pytest.mark.parametrize(
    ("zones", "each", "words"),
    [("abcab", 1, "2 instead of 3 zones"), ([""] * 3, 2, "2 instead of 3 machines")],
)
def test_draining_the_last_node_of_a_machine_or_zone_warns(zones, each, words, monkeypatch) -> None:
    cluster = Fake(monkeypatch, zones, each=each)
    monkeypatch.setattr(node_changes, "settle", lambda *_: None)
    monkeypatch.setattr(node_changes, "_wait_until_empty", lambda *_: None)
    monkeypatch.setattr(fleet.node_calls, "set_weight", lambda *_: None)
    monkeypatch.setattr(type(cluster.known), "owned", lambda *_: frozenset())
    members = cluster.known.ring.members
    drained = tuple(replace(one, weight=0.0) if one.name == "n6" else one for one in members)
    cluster.known = placed(replace(cluster.known.config, members=drained), View())
    with warnings.catch_warnings(action="error"):
        cluster.drain_node("n2")
    with pytest.warns(RuntimeWarning, match=words):
        cluster.drain_node("n3")
