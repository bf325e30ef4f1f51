"""Tests of rebuilding doubted partitions from enough complete owners, or from all owners."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dynamo_ray.core.membership.ring import Member, Ring, claim
from dynamo_ray.core.messages.messages import Merge
from dynamo_ray.core.messages.repair import Copied, Copy
from dynamo_ray.core.repair.rebuild import (
    FSYNC_PROBE,
    MAX_PARALLEL,
    PAUSE_S,
    MergeLocally,
    Rebuild,
    RebuildEffect,
    RecordComplete,
    RequestCopy,
)

PARTITIONS = 32
NOBODY: frozenset[bytes] = frozenset()
ONE = frozenset({0})


def ring_of(n: int) -> Ring:
    return claim([Member(b"node %3d" % i, f"n{i}") for i in range(n)], PARTITIONS, n)


class World:
    """A node that rebuilds its doubted partitions from simulated owners."""

    def __init__(self, n: int = 3, w: int = 2, doubted: frozenset[int] = ONE) -> None:
        self.ring = ring_of(n)
        self.me, *self.others = self.ring.owners(0)
        self.rebuild = Rebuild(self.me, self.ring, w)
        self.doubted = doubted
        self.owned = frozenset(range(PARTITIONS))
        self.held: dict[bytes, dict[bytes, bytes]] = {node: {} for node in self.others}
        self.unsure: set[bytes] = set()
        self.silent: set[bytes] = set()
        self.asked: list[bytes] = []
        self.taken: dict[bytes, bytes] = {}
        self.page = 2
        self.now = 0.0

    def tick(self, unreachable: frozenset[bytes] = NOBODY, seconds: float = PAUSE_S) -> None:
        """Tick once, and perform the resulting effects until none is left."""
        self.now += seconds
        out = self.rebuild.on_tick(self.doubted, self.owned, unreachable, self.now)
        while out:
            out = out[1:] + self.perform(out[0])

    def perform(self, effect: RebuildEffect) -> list[RebuildEffect]:
        if isinstance(effect, RecordComplete):
            self.doubted -= effect.partitions
            self.rebuild.on_recorded()
            return []
        if isinstance(effect, MergeLocally):
            self.taken.update(zip(effect.message.keys, effect.message.states, strict=True))
            return self.rebuild.on_merged(effect.partition, True)
        node, asked = effect.node, effect.message
        self.asked.append(node)
        if node in self.silent:
            return self.rebuild.on_failure(node, asked)
        return self.rebuild.on_page(node, asked, self.page_of(node, asked))

    def page_of(self, node: bytes, asked: Copy) -> Copied:
        keys = sorted(key for key in self.held[node] if key > asked.after)[: self.page]
        states = [self.held[node][key] for key in keys]
        return Copied(keys, states, self.page, node not in self.unsure)


def test_rebuild_ends_after_merging_the_data_of_enough_owners() -> None:
    world = World()
    world.held[world.others[0]] = {b"k%d" % i: b"v" for i in range(5)}
    world.held[world.others[1]] = {b"other": b"v"}
    world.tick()
    assert world.taken.keys() == {b"k0", b"k1", b"k2", b"k3", b"k4", b"other"}
    assert world.doubted == ONE, "the proof waits for the next tick"
    world.tick()
    assert world.doubted == NOBODY


def test_rebuild_requests_carry_the_epoch_of_the_current_ring() -> None:
    world = World()
    asked = world.rebuild.on_tick(ONE, world.owned, NOBODY, 0.0)
    (first,) = [effect for effect in asked if isinstance(effect, RequestCopy)]
    (second,) = world.rebuild.on_page(first.node, first.message, Copied([b"k"], [b"v"], 1, True))
    assert isinstance(second, MergeLocally)
    (third,) = world.rebuild.on_merged(0, True)
    assert isinstance(third, RequestCopy) and third.message.after == b"k"
    assert first.epoch == third.epoch == world.ring.epoch_of(0)


def test_rebuild_reads_only_one_intact_replica_if_w_equals_n() -> None:
    world = World(n=3, w=3)
    world.tick()
    world.tick()
    assert world.asked == world.others[:1]
    assert not world.doubted


def test_rebuild_does_not_finish_after_reading_only_an_owner_that_also_lost_data() -> None:
    """Two owners lost their disks, and the only complete owner is unreachable."""
    world = World(n=3, w=3)
    unsure, sure = world.others
    world.unsure.add(unsure)
    world.held[sure] = {b"k": b"v"}
    for _ in range(5):
        world.tick(unreachable=frozenset({sure}))
    assert world.doubted == ONE
    world.tick()
    world.tick()
    assert world.taken == {b"k": b"v"}
    assert not world.doubted


def test_rebuild_reads_every_other_owner_if_all_of_them_may_have_lost_data() -> None:
    world = World(n=3, w=2)
    world.unsure.update(world.others)
    world.held[world.others[1]] = {b"k": b"v"}
    for _ in range(5):
        world.tick(unreachable=frozenset(world.others[1:]))
    assert world.doubted == ONE
    world.tick()
    world.tick()
    assert world.taken == {b"k": b"v"}
    assert not world.doubted


def test_rebuild_rereads_a_source_replica_that_was_incomplete_during_the_first_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """During the first read, the owner may have received keys that belong on earlier pages."""
    world = World(n=4, w=4)
    first, *away = world.others
    world.unsure.add(first)
    world.held[first] = {b"k%d" % i: b"v" for i in range(5)}

    def becomes_sure(node: bytes, asked: Copy) -> Copied:
        page = World.page_of(world, node, asked)
        world.held[first][b"before"] = b"v"
        world.unsure.clear()
        return page

    monkeypatch.setattr(world, "page_of", becomes_sure)
    world.tick(unreachable=frozenset(away))
    assert world.taken.keys() == {b"k%d" % i for i in range(5)}
    world.tick(unreachable=frozenset(away))
    assert world.taken == world.held[first]


def test_rebuild_does_not_repeatedly_copy_the_same_keys_from_an_incomplete_replica() -> None:
    world = World(n=3, w=3)
    world.unsure.add(world.others[0])
    world.held[world.others[0]] = {b"k%d" % i: b"v" for i in range(9)}
    away = frozenset(world.others[1:])
    world.tick(away)
    asked = len(world.asked)
    world.tick(away)
    assert len(world.asked) == asked + 1


def test_rebuild_ends_at_once_if_there_is_no_other_replica_to_copy_from() -> None:
    world = World(n=1, w=1)
    world.tick()
    assert not world.doubted


def test_rebuild_retries_a_silent_owner_after_a_pause() -> None:
    world = World()
    world.silent.update(world.others)
    world.tick()
    assert len(world.asked) == 2
    world.tick(seconds=PAUSE_S / 2)
    assert len(world.asked) == 2
    world.tick()
    assert len(world.asked) == 4
    assert world.doubted == ONE
    world.silent.clear()
    world.tick()
    world.tick()
    assert not world.doubted


def test_rebuild_retries_only_the_replica_that_has_not_answered() -> None:
    world = World()
    world.silent.add(world.others[1])
    for _ in range(4):
        world.tick()
    assert world.asked.count(world.others[0]) == 1
    assert world.asked.count(world.others[1]) == 4


def test_incomplete_partition_is_not_rebuilt_by_a_node_that_does_not_own_it() -> None:
    """The doubt must be kept in case the node later receives or inherits the partition."""
    world = World()
    world.owned = frozenset()
    before = world.doubted
    world.tick()
    assert world.doubted == before and not world.asked


def test_rebuild_reads_a_bounded_number_of_partitions_at_once() -> None:
    world = World(doubted=frozenset(range(PARTITIONS)))
    out = world.rebuild.on_tick(world.doubted, world.owned, NOBODY, 0.0)
    assert [effect.message.partition for effect in out] == list(range(MAX_PARALLEL))
    assert world.rebuild.on_tick(world.doubted, world.owned, NOBODY, 0.5) == []
    first = out[0]
    more = world.rebuild.on_failure(first.node, first.message)
    assert len(more) == 1
    out = [*out[1:], *more]
    for _ in range(4):
        while out:
            out = out[1:] + world.perform(out[0])
        world.tick()
    assert not world.doubted


def test_rebuild_sends_one_request_at_a_time_while_clients_are_active() -> None:
    """Several pages at once would make client requests wait for all of them."""
    world = World(doubted=frozenset(range(PARTITIONS)))
    world.held = {node: {b"k%d" % i: b"v" for i in range(5)} for node in world.others}
    ticks = world.doubted, world.owned, NOBODY
    out = world.rebuild.on_tick(*ticks, 0.0, False)
    for _ in range(2 * 3 * PARTITIONS):
        (effect,) = out
        out = world.perform(effect)
    world.rebuild.on_tick(*ticks, 1.0, True)
    assert world.rebuild._in_flight == MAX_PARALLEL, "without clients, pages are read in parallel"


def test_rebuild_fetches_a_batch_of_keys_again_if_storing_it_failed() -> None:
    world = World(n=2, w=2)
    (other,) = world.others
    world.held[other] = {b"k": b"v"}
    (asked,) = world.rebuild.on_tick(ONE, world.owned, NOBODY, 0.0)
    (taking,) = world.rebuild.on_page(other, asked.message, world.page_of(other, asked.message))
    assert taking == MergeLocally(0, Merge([b"k"], [0], [b"v"]))
    assert world.rebuild.on_merged(0, False) == []
    assert world.rebuild.on_tick(ONE, world.owned, NOBODY, 0.1) == []
    assert world.rebuild.on_tick(ONE, world.owned, NOBODY, PAUSE_S) == [asked]


def test_rebuild_does_not_end_before_its_data_is_fsynced() -> None:
    world = World(n=1, w=1)
    (barrier,) = world.rebuild.on_tick(ONE, world.owned, NOBODY, 0.0)
    assert barrier == MergeLocally(FSYNC_PROBE, Merge([], [], [], durable=True))
    assert world.rebuild.on_tick(ONE, world.owned, NOBODY, 1.0) == []
    assert world.rebuild.on_merged(FSYNC_PROBE, False) == [], "the append failed"
    assert world.rebuild.on_tick(ONE, world.owned, NOBODY, 2.0) == [barrier]
    assert world.rebuild.on_merged(FSYNC_PROBE, True) == [RecordComplete(ONE)]
    world.rebuild.on_recorded()  # the proof was not stored, as on a full disk
    assert world.rebuild.on_tick(ONE, world.owned, NOBODY, 3.0) == [barrier]


def test_rebuild_ignores_a_late_reply_to_a_request_that_already_failed() -> None:
    world = World()
    (asked,) = world.rebuild.on_tick(ONE, world.owned, NOBODY, 0.0)
    (again,) = world.rebuild.on_failure(asked.node, asked.message)
    page = Copied([b"k"], [b"v"], 2, True)
    assert world.rebuild.on_page(asked.node, asked.message, page) == []
    assert world.rebuild.on_failure(asked.node, asked.message) == []
    assert again.node != asked.node
    assert world.rebuild.on_page(again.node, again.message, page) != []


@pytest.mark.parametrize(
    "page",
    [
        Copied([b"b", b"a"], [b"v", b"v"], 2, True),
        Copied([b"a", b"a"], [b"v", b"v"], 2, True),
        Copied([b"", b"a"], [b"v", b"v"], 2, True),
        Copied([b"a"], [], 2, True),
    ],
)
def test_rebuild_ignores_a_malformed_batch_of_keys_from_another_replica(page: Copied) -> None:
    world = World(n=2, w=2)
    (asked,) = world.rebuild.on_tick(ONE, world.owned, NOBODY, 0.0)
    assert isinstance(asked, RequestCopy)
    assert world.rebuild.on_page(asked.node, asked.message, page) == []


def test_rebuild_finishes_when_the_source_replica_returns_no_more_keys() -> None:
    world = World(n=2, w=2)
    (asked,) = world.rebuild.on_tick(ONE, world.owned, NOBODY, 0.0)
    assert world.rebuild.on_page(asked.node, asked.message, Copied([], [], 0, True)) == []
    world.tick()
    assert not world.doubted


def reorder_owners(world: World) -> None:
    """Change the owner list of partition 0, which restarts its rebuild."""
    first, second, *rest = world.ring.slots
    world.rebuild.on_ring(replace(world.ring, slots=(second, first, *rest)))


def test_late_result_of_an_earlier_merge_does_not_complete_a_restarted_rebuild() -> None:
    """The log is slow. It stores a page from before the restart, and fails for any later one."""
    world = World(n=2, w=2)
    world.held[world.others[0]] = {b"a": b"v", b"b": b"v", b"c": b"v"}
    (asked,) = world.rebuild.on_tick(ONE, world.owned, NOBODY, 0.0)
    (earlier,) = world.perform(asked)
    reorder_owners(world)
    world.page = 4
    again = world.rebuild.on_tick(ONE, world.owned, NOBODY, 0.1)
    later = [merge for request in again for merge in world.perform(request)]
    world.perform(earlier)
    for _ in later:
        world.rebuild.on_merged(0, False)
    world.tick()
    world.tick()
    assert not world.doubted and world.taken == world.held[world.others[0]]


def test_late_page_of_an_earlier_attempt_does_not_complete_a_restarted_rebuild() -> None:
    """Otherwise two merges are pending, and the first one's success counts for the last page."""
    world = World(n=2, w=2)
    world.held[world.others[0]] = {b"a": b"v", b"b": b"v", b"c": b"v"}
    (asked,) = world.rebuild.on_tick(ONE, world.owned, NOBODY, 0.0)
    (merge,) = world.perform(asked)
    (delayed,) = world.perform(merge)
    reorder_owners(world)
    (asked,) = world.rebuild.on_tick(ONE, world.owned, NOBODY, 0.1)
    (merge,) = world.perform(asked)
    later = world.perform(delayed)
    for request in world.perform(merge):
        later += world.perform(request)
    for _ in later:
        world.rebuild.on_merged(0, False)
    world.tick(seconds=2 * PAUSE_S)
    world.tick()
    assert not world.doubted and world.taken == world.held[world.others[0]]


def test_rebuild_goes_on_if_owners_change_while_a_finished_partition_is_recorded() -> None:
    """The restarted request must not take up the only place that a busy node has for ever."""
    world = World(n=2, w=2)
    world.tick()
    (probe,) = world.rebuild.on_tick(ONE, world.owned, NOBODY, 2.0, False)
    (record,) = world.perform(probe)
    reorder_owners(world)
    (restarted,) = world.rebuild.on_tick(ONE, world.owned, NOBODY, 2.1, False)
    world.perform(record)
    world.perform(restarted)
    (asked,) = world.rebuild.on_tick(frozenset({1}), world.owned, NOBODY, 2.2, False)
    assert isinstance(asked, RequestCopy) and asked.message.partition == 1


def test_page_for_an_equal_request_of_an_earlier_attempt_is_ignored() -> None:
    world = World(n=2, w=2)
    world.held[world.others[0]] = {b"a": b"v"}
    (delayed,) = world.rebuild.on_tick(ONE, world.owned, NOBODY, 0.0)
    reorder_owners(world)
    (asked,) = world.rebuild.on_tick(ONE, world.owned, NOBODY, 0.1)
    assert asked.message == delayed.message
    assert world.perform(delayed) == [] and world.perform(asked)


def test_rebuild_does_not_count_for_a_partition_that_left_and_returned_during_the_fsync() -> None:
    """The node has missed the writes in between."""
    world = World(n=2, w=2)
    world.tick()
    (probe,) = world.rebuild.on_tick(ONE, world.owned, NOBODY, 2.0)
    other = Member(b"node   9", "n9")
    members, slots = (*world.ring.members, other), (other.node, *world.ring.slots[1:])
    world.rebuild.on_ring(replace(world.ring, members=members, slots=slots))
    world.rebuild.on_ring(world.ring)
    for effect in world.perform(probe):
        world.perform(effect)
    assert world.doubted == ONE
    world.tick()
    world.tick()
    assert not world.doubted
