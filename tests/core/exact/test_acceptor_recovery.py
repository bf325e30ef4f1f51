"""Tests that partitions whose votes cannot be recovered yet do not hold up the others."""

from collections import Counter

import pytest

from dynamo_ray.core.exact.acceptor_recovery import MAX_RECOVERIES, STALL_MS
from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.messages.effects import PersistVotes, Reply, Send
from dynamo_ray.core.settings import Settings

PARTITIONS = 64
NODES = ME, BROKEN, *_ = [b"node%04d" % number for number in range(5)]
MEMBERS = tuple(Member(node, node.decode()) for node in NODES)
PLACEMENT = placed(ClusterConfig(b"c" * 16, "c", Settings(partitions=PARTITIONS), MEMBERS), View())
SHARED = PLACEMENT.owned(ME) & PLACEMENT.owned(BROKEN)


class Cluster:
    """Five nodes, of which ME and BROKEN have lost their disks. Only ME recovers."""

    def __init__(self, down=frozenset()):
        self.down, self.now_ms, self.copies, self.owners = frozenset(down), 1, Counter(), {}
        self.held = None  # a list, while replies are delayed
        for node in NODES:
            maps = [{} for _ in range(PARTITIONS)]
            owner = self.owners[node] = ExactOwner(node, PLACEMENT.config.settings, PLACEMENT, maps)
            self.do(node, owner.begin(PLACEMENT, is_new=node not in (ME, BROKEN)))
            owner.on_incarnation(node)

    def do(self, node, effects):
        owner = self.owners[node]
        for effect in effects:
            if isinstance(effect, PersistVotes):
                self.do(node, owner.on_synced(effect.position))
            elif isinstance(effect, Reply) and self.held is not None:
                self.held.append((node, effect))
            elif isinstance(effect, Reply):
                self.do(ME, self.owners[ME].on_peer(node, effect.to, effect.message, self.now_ms))
            elif isinstance(effect, Send) and effect.node in self.down:
                self.do(ME, owner.on_peer(effect.node, effect.message, None, self.now_ms))
            elif isinstance(effect, Send):
                request, peer = effect.message, self.owners[effect.node]
                self.copies[request.partition] += effect.node != BROKEN
                self.do(effect.node, peer.on_request(request, request, 0, self.now_ms))

    def lacking_after(self, for_ms):
        for _ in range(for_ms // 100):
            self.now_ms += 100
            self.do(ME, self.owners[ME].on_tick(self.now_ms, self.now_ms, self.down))
            assert len(self.owners[ME]._recovery._recoveries) <= MAX_RECOVERIES
        return self.owners[ME].acceptor.without_votes


EACH_FAULT = pytest.mark.parametrize("down", [frozenset(), {BROKEN}], ids=["lost too", "down"])


@EACH_FAULT
def test_node_recovers_all_partitions_except_those_shared_with_a_broken_owner(down):
    assert MAX_RECOVERIES < len(SHARED) < len(PLACEMENT.owned(ME))
    assert Cluster(down).lacking_after(4 * STALL_MS) == SHARED


@EACH_FAULT
def test_partitions_are_not_copied_again_and_again_while_an_owner_is_broken(down):
    cluster = Cluster(down)
    cluster.lacking_after(12 * STALL_MS)
    assert max(cluster.copies[partition] for partition in SHARED) <= 2


def test_recovery_waits_for_a_slow_reply():
    cluster = Cluster()
    cluster.held = []
    cluster.lacking_after(2 * STALL_MS)
    held, cluster.held = cluster.held, None
    assert len(held) == 2 * MAX_RECOVERIES, "no other recovery has begun"
    for node, reply in held:
        cluster.do(node, [reply])
    assert cluster.lacking_after(4 * STALL_MS) == SHARED


def test_accepting_the_loss_of_one_partition_recovers_it_while_many_others_wait():
    cluster = Cluster()
    cluster.lacking_after(STALL_MS // 2)
    assert cluster.owners[ME].accept_loss([max(SHARED)])
    assert cluster.lacking_after(4 * STALL_MS) == SHARED - {max(SHARED)}


def test_partitions_that_need_an_unreachable_owner_displace_no_others():
    cluster = Cluster({BROKEN})
    cluster.lacking_after(12 * STALL_MS)
    assert sum(cluster.copies[partition] for partition in SHARED) <= MAX_RECOVERIES


def test_recovery_does_not_give_way_just_as_its_missing_owner_returns(monkeypatch):
    monkeypatch.setitem(globals(), "BROKEN", NODES[4])
    cluster = Cluster({NODES[2]})
    cluster.lacking_after(6 * STALL_MS)
    cluster.down = frozenset()
    assert cluster.lacking_after(6 * STALL_MS) == PLACEMENT.owned(ME) & PLACEMENT.owned(BROKEN)


def test_recovery_that_began_without_connections_goes_on_at_the_next_tick():
    cluster = Cluster(NODES[1:])
    cluster.do(ME, cluster.owners[ME].on_tick(1, 1, frozenset()))  # nobody is suspected yet
    assert not cluster.copies
    cluster.down = frozenset()
    cluster.lacking_after(100)
    assert cluster.copies.total() >= MAX_RECOVERIES
