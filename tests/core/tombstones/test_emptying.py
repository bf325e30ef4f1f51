"""Tests of a drained node's phases, with nodes that learn and save views only when told to."""

from dataclasses import replace
from typing import Any

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.drained import Phase, with_phase
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, View
from dynamo_ray.core.membership.protocols import FIRST_REVISION
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.messages.effects import SendToPeer
from dynamo_ray.core.messages.messages import Merge, Refused
from dynamo_ray.core.messages.repair import Confirmed
from dynamo_ray.core.node.fast_path import FastPathHooks
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.tombstones.emptying import DRAINED
from dynamo_ray.core.versions.clock import WRITER_BYTES, clock
from dynamo_ray.core.versions.version import State, encode

A, B, C, D = IDS = [name * 8 for name in (b"a", b"b", b"c", b"d")]
MEMBERS = tuple(Member(one, one.decode(), weight=float(one != D)) for one in IDS)
CONFIG = ClusterConfig(bytes(16), "test", Settings(partitions=1), MEMBERS)
RECORDS = [
    MemberRecord(b"1", FIRST_REVISION, one.node, NODE_ROLE, one.name, "host", 1, "", one.weight)
    for one in MEMBERS
]
CLOSED = with_phase(RECORDS[-1], Phase.CLOSED)
EMPTY = with_phase(CLOSED, Phase.EMPTY)
RECALLED = with_phase(replace(EMPTY, weight=1.0), Phase.CLOSED)


class Nodes(dict[bytes, Node]):
    def __init__(self, record: MemberRecord) -> None:
        self.now_ms = 0
        self.placement = placed(CONFIG, View().with_records(RECORDS))
        for one in IDS:
            replica = Replica(one, CONFIG.settings, [{}], self.placement.owned(one))
            self[one] = Node(replica, CONFIG.settings, self.placement)
            self[one].on_incarnation(bytes(14))
        self.tell(record, *IDS)

    def tell(self, record: MemberRecord, *nodes: bytes, saves: bool = True) -> None:
        placement = self.placement.learn(View().with_records([record]))
        for one in nodes:
            self[one].on_placement(placement)
            if saves:
                self[one].on_view_saved(placement.view)

    def ask(self, node: bytes, request: Any) -> Any:
        return self[node].on_request("caller", request, 0, 0, 0)[0].message

    def phase(self) -> Phase:
        for _ in range(3):
            self.now_ms += 1000
            for sent in self[D].on_tick(self.now_ms, 0, frozenset()):
                if isinstance(sent, SendToPeer):
                    self[D].on_peer(sent.node, sent.message, self.ask(sent.node, sent.message))
        return self[D].wanted_phase


def test_node_is_empty_only_once_all_nodes_have_its_record_of_backups() -> None:
    nodes = Nodes(RECORDS[-1])
    nodes[D].background.reaper.backed_up.add([], 60_000)
    nodes.tell(CLOSED, A, B, D)
    assert nodes.phase() is Phase.CLOSED
    nodes.tell(CLOSED, C)
    assert nodes.phase() is Phase.EMPTY
    assert {one.background.reaper.backed_up.last_ms for one in nodes.values()} == {60_000}


def test_node_takes_no_copy_until_w_owners_have_saved_that_it_is_in_use() -> None:
    nodes = Nodes(EMPTY)
    nodes.tell(RECALLED, A, D)
    nodes.tell(RECALLED, B, saves=False)
    assert nodes.phase() is Phase.CLOSED
    assert nodes.ask(D, Merge([b"key"], [0], [b"state"], hint_for=A)) == DRAINED
    assert not FastPathHooks(nodes[D]).is_allowed
    nodes.tell(RECALLED, B)
    assert nodes.phase() is Phase.OPEN


def test_round_without_an_empty_node_is_refused_by_a_node_that_knows_better() -> None:
    nodes = Nodes(EMPTY)
    leader = nodes[nodes.placement.ring.owners(0)[0]]
    leader.replica.maps[0][b"key"] = encode(State(clock({bytes(WRITER_BYTES): 1}, []), ()))
    reaper = leader.background.reaper
    reaper.on_time(0, 0, frozenset([D]))
    reaper.add_dead(0, [b"key"])
    sent = {one.node: one.message for one in reaper.on_tick(10_000)}
    nodes.tell(RECALLED, B, saves=False)
    assert [type(nodes.ask(*one)) for one in sent.items()] == [Confirmed, Refused, Confirmed]


def test_node_asks_no_other_before_its_own_disk_has_its_phase() -> None:
    nodes = Nodes(RECORDS[-1])
    nodes.tell(CLOSED, D, saves=False)
    assert not any(isinstance(one, SendToPeer) for one in nodes[D].on_tick(1, 0, frozenset()))
