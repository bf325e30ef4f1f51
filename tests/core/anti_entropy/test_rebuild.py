"""Tests of rebuilding doubted partitions from enough complete owners, or from all owners."""

from dataclasses import replace

import pytest

from dynamo_ray.core.anti_entropy import responder
from dynamo_ray.core.anti_entropy.rebuild import MAX_PARALLEL, PAUSE_MS
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.repair import Copied
from dynamo_ray.core.node.fast_path import FastPathHooks
from tests.core.histories import incarnation
from tests.core.transfers import MEMBERS, A, B, C, D, World, keys, value_of


@pytest.fixture
def rebuilding(monkeypatch):
    """Return a function that makes a cluster in which A has lost its data."""
    monkeypatch.setattr(responder, "BLOCK_KEYS", 2)

    def make(held, w=2, doubted=(), partitions=1):
        owners = (A, *held)
        ring = Ring(partitions, len(owners), MEMBERS, owners * partitions)
        world = World(ring, {node: [of] * partitions for node, of in held.items()}, w)
        for node in A, *doubted:
            world.nodes[node].replica.doubted = frozenset(range(partitions))
        world.nodes[A].background.rounds.next = lambda: None
        return world

    return make


def is_rebuilt(world, ticks=4):
    for _ in range(ticks):
        world.tick(A, passed_ms=PAUSE_MS)
    return not world.nodes[A].replica.doubted


def asked(world):
    return [node for node, _ in world.sent]


def reorder_owners(world):
    """Change the owner list of partition 0, which restarts its rebuild."""
    ring = world.placements[A].ring
    world.nodes[A].background.rebuild.on_ring(replace(ring, slots=ring.slots[::-1]))


def test_rebuild_ends_after_merging_the_data_of_enough_owners(rebuilding):
    world = rebuilding({B: keys(5), C: keys(1, "other")}, partitions=3)
    assert is_rebuilt(world, 2) and world.disks[A] == [keys(5) | keys(1, "other")] * 3
    assert world.held(B) == keys(5), "a rebuild only pulls"


def test_rebuild_receives_only_the_keys_that_it_lacks():
    ring = Ring(1, 3, MEMBERS, (A, B, C))
    world = World(ring, {A: [keys(90)], B: [keys(100)], C: [keys(100)]}, 2)
    world.nodes[A].replica.doubted = frozenset({0})
    assert is_rebuilt(world) and world.nodes[A].background.rebuild.traffic.keys_received == 10


def test_rebuild_takes_nothing_from_an_owner_with_another_epoch(rebuilding):
    world = rebuilding({B: keys(5)})
    world.nodes[B]._ring = Ring(1, 2, MEMBERS, (C, B))
    assert not is_rebuilt(world) and not world.held(A)


def test_rebuild_reads_only_one_intact_replica_if_w_equals_n(rebuilding):
    world = rebuilding({B: {}, C: {}}, w=3)
    assert is_rebuilt(world) and asked(world) == [B]


@pytest.mark.parametrize(("w", "doubted"), [(3, [B]), (2, [B, C]), (2, [])])
def test_rebuild_waits_for_the_owner_that_may_have_the_last_copy(rebuilding, w, doubted):
    world = rebuilding({B: {}, C: keys(1)}, w, doubted)
    world.away = frozenset({C})
    assert not is_rebuilt(world)
    world.away = frozenset()
    assert is_rebuilt(world) and world.held(A) == keys(1)


@pytest.mark.parametrize("at_first", [True, False])
def test_owner_that_was_doubted_during_any_block_does_not_count(rebuilding, at_first):
    world = rebuilding({B: keys(9), C: {}}, w=3)
    world.away = frozenset({C})

    def doubt(message):
        is_doubted = len(world.sent) == (1 if at_first else 3)
        world.nodes[B].replica.doubted = frozenset({0} if is_doubted else ())

    world.on_sent = doubt
    for _ in range(5):
        world.tick(A)
    assert world.held(A) == keys(9) and world.nodes[A].replica.doubted
    assert is_rebuilt(world)


def test_rebuild_does_not_repeatedly_copy_the_same_keys_from_an_incomplete_replica(rebuilding):
    world = rebuilding({B: keys(9), C: {}}, w=3, doubted=[B])
    world.away = frozenset({C})
    is_rebuilt(world, 1)
    before = len(world.sent)
    is_rebuilt(world, 1)
    assert len(world.sent) == before + 1


def test_rebuild_ends_at_once_if_there_is_no_other_replica_to_copy_from(rebuilding):
    assert is_rebuilt(rebuilding({}, w=1), 1)


def test_rebuild_retries_only_a_silent_owner_and_after_a_pause(rebuilding):
    world = rebuilding({B: {}, C: {}})
    world.altered = lambda reply: None if asked(world)[-1] == B else reply
    for _ in range(25):
        world.tick(A)
    assert asked(world) == [B, C, B, B] and world.nodes[A].replica.doubted
    world.altered = lambda reply: reply
    assert is_rebuilt(world)


def test_failing_partitions_do_not_starve_the_others(rebuilding):
    world = rebuilding({B: {}}, partitions=30)
    world.altered = lambda reply: reply if world.sent[-1][1].partition == 29 else None
    for _ in range(40):
        FastPathHooks(world.nodes[A]).on_inline_served()
        world.tick(A)
    assert world.nodes[A].replica.doubted == frozenset(range(29))


def test_incomplete_partition_is_not_rebuilt_by_a_node_that_does_not_own_it(rebuilding):
    """The doubt must be kept in case the node later receives or inherits the partition."""
    world = rebuilding({B: {}})
    for _ in range(4):
        world.tick(D)
    assert world.nodes[D].replica.doubted and not world.sent


@pytest.mark.parametrize("share", [1.0, 0.5, 0.1])
def test_rebuild_takes_the_share_of_the_time_that_clients_leave(rebuilding, share):
    world = rebuilding({B: keys(200)})
    world.nodes[A].background.idle_time.share = share
    FastPathHooks(world.nodes[A]).on_inline_served()
    times = []

    def take_2_ms(message):
        world.now_ms += 2
        FastPathHooks(world.nodes[A]).on_inline_served()
        times.append(world.now_ms)

    world.on_sent = take_2_ms
    assert is_rebuilt(world, 15)
    assert 2 * len(times) / (times[-1] - times[0]) == pytest.approx(share, rel=0.1)


def test_rebuild_does_not_pause_for_the_time_that_small_messages_wait_at_a_busy_peer(rebuilding):
    world = rebuilding({B: keys(40)})
    world.nodes[A].background.idle_time.share = 0.2

    def wait(message):
        world.now_ms += 50
        FastPathHooks(world.nodes[A]).on_inline_served()

    world.on_sent = wait
    wait(None)
    while world.held(A) != keys(40):
        world.tick(A)
        assert world.now_ms < 2000


@pytest.mark.parametrize(("has_clients", "parallel"), [(False, MAX_PARALLEL), (True, 1)])
def test_rebuild_reads_several_partitions_at_once_only_without_clients(
    rebuilding, has_clients, parallel
):
    world = rebuilding({B: keys(1), C: keys(1)}, partitions=20)
    world.stalled = {A}
    for _ in range(3):
        if has_clients:
            FastPathHooks(world.nodes[A]).on_inline_served()
        world.tick(A)
    assert sum(map(len, world.nodes[A].replica.maps)) == parallel and C not in asked(world)
    world.advance(A)
    assert is_rebuilt(world)


@pytest.mark.parametrize("came_from_a_client", [False, True])
def test_rebuild_fetches_keys_again_after_a_rollback(rebuilding, came_from_a_client):
    """A comparison skips a key that the node holds, even if that is not logged yet."""
    world = rebuilding({B: keys(1)})
    world.stalled = {A}
    if came_from_a_client:
        world.merge(A, b"k0000", value_of(0))
    world.tick(A)
    world.fail_append(A)
    world.nodes[A].on_incarnation(incarnation(9))
    assert is_rebuilt(world) and world.disks[A] == [keys(1)]


def test_rebuild_does_not_end_before_its_data_is_fsynced_and_that_is_recorded(rebuilding):
    world = rebuilding({B: keys(1)})
    world.slow = {A}
    assert not is_rebuilt(world)
    world.full = {A}
    world.advance(A)
    assert not is_rebuilt(world)
    world.full = set()
    assert is_rebuilt(world)


@pytest.mark.parametrize("fields", [{"states": []}, {"keys": [b""]}, {"states": [b"v"]}])
def test_rebuild_ignores_a_malformed_block(rebuilding, fields):
    world = rebuilding({B: keys(1)})
    world.altered = lambda one: replace(one, **fields) if isinstance(one, Copied) else one
    assert not is_rebuilt(world) and not world.held(A)


@pytest.mark.parametrize("slow", [A, B], ids=["merge", "reply"])
def test_late_result_of_an_earlier_attempt_does_not_count_for_a_restarted_rebuild(rebuilding, slow):
    world = rebuilding({B: {}})
    world.stalled = {slow}
    world.merge(B, b"k", value_of(0))
    world.tick(A)
    reorder_owners(world)
    world.advance(slow)
    world.away = frozenset({B})
    assert not is_rebuilt(world)
    world.away = frozenset()
    assert is_rebuilt(world) and world.held(A) == world.held(B)


def test_rebuild_goes_on_if_owners_change_while_a_finished_partition_is_recorded(rebuilding):
    world = rebuilding({B: keys(1)}, partitions=2)
    world.slow = {A}
    world.on_sent = lambda one: setattr(world, "lost", (type(one),) * one.partition)
    assert not is_rebuilt(world)
    reorder_owners(world)
    world.stalled, world.lost, world.on_sent = {B}, (), lambda one: None
    world.merge(B, b"k", value_of(0))
    world.tick(A)
    world.advance(A)
    world.advance(B)
    assert is_rebuilt(world)


def test_rebuild_does_not_count_for_a_partition_that_left_and_returned_during_the_fsync(rebuilding):
    """The node has missed the writes in between."""
    world = rebuilding({B: keys(1)})
    world.slow = {A}
    assert not is_rebuilt(world)
    ring = world.placements[A].ring
    world.nodes[A].background.rebuild.on_ring(replace(ring, slots=(C, B)))
    world.nodes[A].background.rebuild.on_ring(ring)
    world.advance(A)
    assert world.nodes[A].replica.doubted
    assert is_rebuilt(world)
