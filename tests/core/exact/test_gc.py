"""Tests that garbage collection of many keys works in bounded batches and loses track of none."""

import pytest

from dynamo_ray.core.exact import gc
from dynamo_ray.core.exact.ballots import has_acceptor_ids, with_new_acceptor_id
from dynamo_ray.core.exact.bulk_rules import BulkRules
from dynamo_ray.core.exact.content import has_value
from dynamo_ray.core.exact.gc_rules import Garbage, GarbageRules
from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.exact.timers import Timers
from dynamo_ray.core.messages.effects import Send, Wake
from dynamo_ray.core.messages.exact import Kind, Operate
from dynamo_ray.core.messages.paxos import Accept, Vote
from tests.core.exact.stage import Stage
from tests.core.exact.world import allow_bulk_rounds, founded

TTL_MS, EXPIRED_MS = 500, 1000


class ManualStage(Stage):
    """A cluster that collects garbage only when a test tells its first node to."""

    def __init__(self, partitions=1):
        super().__init__(3, partitions)
        for node in self.nodes:
            node.owner._gc.on_tick = node.owner._gc.on_wake = lambda *_: []
        self.member, self.owner = self.nodes[0], self.nodes[0].owner

    def has_bulk_rounds(self):
        return True

    def write_expired(self, *keys, partition=0):
        rows = [(key, partition, Kind.PUT, b"v", None, TTL_MS, self.new_id()) for key in keys]
        request = Operate(*map(list, zip(*rows, strict=True)))
        self.ask(self.caller, self.member.node, request, lambda *_: None, 10_000, 5000)
        self.go(EXPIRED_MS)

    def remove(self, *keys, kind=Garbage.EXPIRED):
        self.owner.registers.take_changed()
        owners = list(self.founded.ring.owners(0))
        return self.owner._remover.remove(kind, dict.fromkeys(keys, 0), owners, self.member.now_ms)

    def tick(self, *down):
        unreachable = frozenset(self.nodes[at].node for at in down)
        return gc.GarbageCollector.on_tick(self.owner._gc, self.member.now_ms, unreachable)

    def collect(self, *down):
        """Return the effects of two ticks, which schedule the changed keys and remove them."""
        effects = self.tick(*down)
        self.go()
        return effects + self.tick(*down)

    def finish(self, effects):
        self.member.do(self.owner.route_local(effects))
        self.go()
        assert not self.owner._remover._running and not self.owner._remover.in_flight.total()

    def requests(self, effects, to=1):
        node = self.nodes[to].node
        return [one.message for one in effects if isinstance(one, Send) and one.node == node]

    def content(self, key):
        return self.owner.acceptor.register(0, key).content


@pytest.fixture
def stage():
    stage = ManualStage()
    stage.write_expired(b"a", b"b")
    return stage


# ---- Paxos rounds


@pytest.mark.parametrize("reason", ["client's round", "removal round", "overwritten"])
def test_key_that_cannot_be_removed_now_goes_back_to_the_collector(stage, reason):
    if reason == "removal round":
        stage.remove(b"a")
    else:
        stage.holds = lambda source, *_: source is stage.member and reason == "client's round"
        stage.owner.proposer._prepared.clear()  # so the node keeps the old value during the round
        stage.send(0, b"a", kind=Kind.PUT)
        stage.go(10)
    assert stage.remove(b"a") == []
    assert stage.owner.registers.changed == {b"a": 0}


@pytest.mark.parametrize("reason", ["new ring", "no replies"])
def test_key_is_requeued_for_garbage_collection_if_its_removal_is_interrupted(stage, reason):
    sends = stage.remove(b"a")
    stage.owner.registers.take_changed()
    if reason == "new ring":
        stage.owner._remover.on_ring(stage.founded.ring)
    for send in sends:
        stage.owner.on_peer(send.node, send.message, None, stage.member.now_ms)
    assert stage.owner.registers.changed == {b"a": 0}


def test_key_whose_expiry_time_is_only_an_estimate_is_expired_by_a_full_paxos_round(
    stage,
):
    timers = stage.owner.acceptor.timers
    timers.start_ttl((0, b"b"), (*timers.ttl_start((0, b"b"))[:2], True))
    sent = stage.requests(stage.remove(b"a", b"b"))
    assert [(type(one), one.keys) for one in sent] == [(Accept, [b"a"]), (Vote, [b"b"])]


def test_expiring_two_keys_together_spares_the_one_that_was_rewritten_on_other_replicas(stage):
    stage.only(1, 2)
    stage.send(1, b"b", value=b"newer", kind=Kind.PUT)
    stage.go()
    stage.only()
    stage.finish(stage.remove(b"a", b"b"))
    assert not has_value(stage.content(b"a")) and stage.content(b"b").endswith(b"newer")


@pytest.mark.parametrize("skips_prepare", [True, False])
def test_gc_keeps_a_tombstone_while_a_client_may_still_retry_the_write(stage, skips_prepare):
    stage.owner._remover.old_before_ms = stage.wall_ms
    stage.write_expired(b"recent")
    allow_bulk_rounds(stage.owner, skips_prepare)
    stage.finish(stage.remove(b"a", b"recent"))
    assert not stage.content(b"a")
    assert stage.content(b"recent") and not has_value(stage.content(b"recent"))


def test_gc_request_that_exceeds_the_byte_limit_is_split_down_to_single_keys(stage):
    stage.owner._remover._page_bytes = 1
    effects = stage.remove(b"a", b"b")
    assert [one.keys for one in stage.requests(effects)] == [[b"a"], [b"b"]]
    stage.finish(effects)


@pytest.mark.parametrize("skips_prepare", [True, False])
def test_paxos_request_that_expires_keys_of_several_partitions_has_a_valid_ballot_for_each(
    skips_prepare,
):
    stage = ManualStage(partitions=32)
    ring = stage.founded.ring
    led = [p for p in range(32) if ring.owners(p)[0] == stage.member.node]
    first, second, *_ = [p for p in led if ring.owners(p) == ring.owners(led[0])]
    acceptor = stage.owner.acceptor
    ids = with_new_acceptor_id(acceptor.voting[second], 2, b"replaced")
    stage.member.do([acceptor.registers.put(acceptor.merge_acceptor_ids(second, ids))])
    stage.write_expired(b"b", partition=second)
    stage.write_expired(b"c", partition=second)  # reserves ballots once the ids have settled
    stage.write_expired(b"a", partition=first)
    allow_bulk_rounds(stage.owner, skips_prepare)
    stage.owner.proposer._prepared.clear()
    (sent,) = stage.requests(stage.collect())
    assert sorted(sent.keys) == [b"a", b"b", b"c"]
    assert all(
        map(has_acceptor_ids, sent.ballots, map(acceptor.voting.get, sent.partitions), strict=False)
    )


# ---- scheduling


@pytest.mark.parametrize("scale", [1, gc.BUSY_STEP_SCALE], ids=["idle", "busy"])
def test_gc_removes_a_limited_number_of_keys_at_a_time_and_schedules_the_rest(monkeypatch, scale):
    monkeypatch.setattr(gc, "REMOVALS_PER_STEP", 1)
    monkeypatch.setattr(gc, "REMOVALS_PER_OPERATION", 0)
    monkeypatch.setattr(gc, "ID_RETENTION_MS", 1000)
    monkeypatch.setattr(gc, "BUSY_OPERATIONS", 1 if scale > 1 else 1000)
    stage = ManualStage()
    stage.write_expired(*[b"%d" % n for n in range(10)])
    effects = stage.collect()
    assert [len(one.keys) for one in stage.requests(effects)] == [scale]
    assert stage.owner.queued_keys == 10 - scale and Wake(scale * gc.PAUSE_MS) in effects


def test_gc_batch_size_limit_is_shared_by_all_partitions():
    collector = ManualStage(partitions=2).owner._gc
    collector._queues[0, Garbage.EXPIRED] = dict.fromkeys([b"a", b"b"])
    collector._queues[1, Garbage.EXPIRED] = dict.fromkeys([b"c", b"d"])
    assert sum(map(len, collector._dequeue(Garbage.EXPIRED, 3).values())) == 3


def test_node_still_removes_expired_keys_if_it_is_in_its_own_list_of_unreachable_nodes(stage):
    assert stage.requests(stage.collect(0))


@pytest.mark.parametrize("has_metadata", [True, False])
def test_gc_scans_a_limited_number_of_partitions_per_tick_even_if_they_are_empty(
    monkeypatch, has_metadata
):
    monkeypatch.setattr(gc, "CHECKS_PER_STEP", 10)
    placement = founded(3, 0, 64, 10_000)
    owner = ExactOwner(b"node0000", placement.config.settings, placement, [{} for _ in range(64)])
    owner.begin(placement, is_new=has_metadata)
    assert owner._gc.on_tick(0, frozenset()) == [Wake(gc.PAUSE_MS)]
    assert len(owner._gc._unseen) == 54


def test_unreachable_owner_gets_no_removal_requests(stage):
    effects = stage.collect(2)
    assert stage.requests(effects, to=1) and not stage.requests(effects, to=2)


def test_second_owner_removes_expired_values_as_soon_as_the_first_is_unreachable(stage):
    stage.member, stage.owner = stage.nodes[1], stage.nodes[1].owner
    assert not stage.collect()
    assert stage.requests(stage.collect(0), to=2)


def test_tombstone_leaves_the_gc_queue_when_its_key_is_written_again(stage, monkeypatch):
    monkeypatch.setattr(gc, "ID_RETENTION_MS", 1000)
    stage.finish(stage.remove(b"a", b"b"))
    stage.collect(2)
    assert stage.owner.queued_keys == 2
    stage.send(0, b"a")
    stage.go()
    stage.tick(2)
    assert stage.owner.queued_keys == 1


def test_tracking_of_expired_keys_passes_to_the_new_owner_when_a_partition_moves(stage):
    stage.collect(1, 2)
    assert stage.owner.queued_keys == 2
    stage.move(0, to=3, by=0)
    stage.go(5000)
    stage.tick()
    assert stage.owner.tracked_keys == 0
    stage.member, stage.owner = stage.nodes[3], stage.nodes[3].owner
    stage.owner.registers.take_changed()  # as a tick does while the node is not yet an owner
    stage.tick(1, 2)
    assert stage.owner.tracked_keys == 2


def test_ttl_timers_survive_swapping_the_garbage_collectors_implementation(stage):
    start, timers = stage.owner.acceptor.timers.ttl_start((0, b"a")), Timers()
    stage.owner.use_rules(BulkRules(), GarbageRules(), timers)
    assert start and timers.ttl_start((0, b"a")) == start and stage.owner.acceptor.timers is timers


@pytest.mark.parametrize("down, queued", [((), 4), ((1, 2), 20)], ids=["slow", "blocked"])
def test_gc_backlog_is_bounded_except_for_keys_that_are_blocked_by_a_lost_quorum(
    monkeypatch, down, queued
):
    """A blocked partition's keys must leave the timers, or they would hold up other partitions."""
    monkeypatch.setattr(gc, "REMOVALS_PER_OPERATION", 0)
    monkeypatch.setattr(gc, "REMOVALS_PER_STEP", 1)
    monkeypatch.setattr(gc, "CHECKS_PER_STEP", 4)
    stage = ManualStage()
    stage.write_expired(*[b"%d" % number for number in range(20)])
    for _ in range(10):
        stage.collect(*down)  # the requests are not delivered, so no removal ends
    assert stage.owner.queued_keys == queued
