"""Tests of receiving slots: promises to keep a slot, and deletion of leftover copies."""

from typing import Any

import pytest

from dynamo_ray.core.membership.membership import Slot, View
from dynamo_ray.core.messages.effects import Fsync, Grant, Persist, SendReply
from dynamo_ray.core.messages.messages import Code, Merge, Minted, Refused
from dynamo_ray.core.messages.repair import (
    CommitTransfer,
    Compare,
    CompareLeaves,
    Offer,
    Offered,
    TransferCommitted,
)
from dynamo_ray.core.node.status import strays
from dynamo_ray.core.replica import forest
from dynamo_ray.core.transfer.target import DELETED_PER_TICK, SESSION_MS
from tests.core.histories import incarnation
from tests.core.replica.test_merkle import from_scratch, root
from tests.core.transfers import (
    ALONE,
    CLIENT,
    SHARED,
    TWO,
    A,
    B,
    C,
    D,
    World,
    keys,
    transfer_request,
    value_of,
)

FIRST, SECOND = Offer(0, 0, 1), Offer(0, 1, 1)


def offered(at: World, node: bytes, offer: Offer = FIRST) -> bytes:
    """Send an offer to the node, assert that it is accepted, and return its token."""
    answer = at.ask(node, offer)
    assert isinstance(answer, Offered)
    return answer.token


def commit(offer: Offer, token: bytes) -> CommitTransfer:
    return CommitTransfer(offer.partition, offer.slot, offer.generation, token)


def code_of(answer: Any) -> int | None:
    return answer.code if isinstance(answer, Refused) else None


def moved(held_by: bytes = A) -> World:
    """Return a cluster in which all nodes know that A's only slot has moved to B."""
    at = World(ALONE, {held_by: [keys(3)]})
    at.learn(A, View(slots={0: Slot(1, B)}))
    at.nodes[A].replica.transferred_to[0] = B
    at.tell()
    return at


# Promises.


def test_node_refuses_the_transfer_of_a_partition_that_it_already_owns() -> None:
    at = World(SHARED, {})
    assert code_of(at.ask(B, FIRST)) == Code.BAD_REQUEST


def test_target_commits_a_transfer_only_with_the_token_that_it_issued_at_the_start() -> None:
    at = World(ALONE, {})
    token = offered(at, B)
    assert code_of(at.ask(B, commit(FIRST, b"another"))) == Code.NOT_READY
    assert at.granted[B] == {}
    assert at.ask(B, commit(FIRST, token)) == TransferCommitted()
    assert at.granted[B] == {0: (0, 1)}


def test_target_commits_only_the_later_of_two_transfers_of_the_same_partition() -> None:
    at = World(SHARED, {})
    first, second = offered(at, C, FIRST), offered(at, C, SECOND)
    assert code_of(at.ask(C, commit(FIRST, first))) == Code.NOT_READY
    assert at.ask(C, commit(SECOND, second)) == TransferCommitted()


def test_target_that_committed_a_transfer_refuses_the_partition_from_another_source() -> None:
    at = World(SHARED, {})
    at.ask(C, commit(FIRST, offered(at, C, FIRST)))
    assert code_of(at.ask(C, SECOND)) == Code.NOT_READY
    later = Offer(0, 0, 2)
    assert code_of(at.ask(C, later)) == Code.NOT_READY, "another generation of the slot"
    assert at.ask(C, commit(FIRST, offered(at, C, FIRST))) == TransferCommitted(), (
        "the same giver may retry"
    )


def test_target_takes_a_partition_from_only_one_of_two_sources() -> None:
    """The second transfer request is cancelled, because C would get two copies of the partition."""
    at = World(
        SHARED,
        {A: [keys(5)], B: [keys(5)]},
        transfer_requests={0: transfer_request(C), 1: transfer_request(C)},
    )
    at.run(1)
    assert len(at.published) == 1
    at.tell()
    at.run(20)
    (_, given), (stays, cancellations) = at.published
    assert list(cancellations.values()) == [Slot(1, stays)] and cancellations.keys().isdisjoint(
        given
    )
    at.tell()
    assert sorted(at.placements[D].ring.owners(0)) in ([A, C], [B, C])


def test_target_acknowledges_a_transfer_commit_only_after_it_has_fsynced_the_keys() -> None:
    """This holds at any durability level, as the source deletes its copy (rule durable-release)."""
    at = World(ALONE, {})
    token, node, epoch = offered(at, B), at.nodes[B], at.placements[B].ring.epoch_of(0)
    (record, *_) = node.on_request(CLIENT, Merge([b"k"], [0], [value_of(1)]), 0, 0, 0, epoch)
    assert isinstance(record, Persist) and node.on_appended(record.position)
    (grant,) = node.on_request(CLIENT, commit(FIRST, token), 0, 0, 0, epoch)
    assert grant == Grant(CLIENT, 0, 0, 1)
    assert node.on_granted(grant, True) == [Fsync()], "the fsync is requested immediately"
    assert node.on_synced(record.position) == [SendReply(CLIENT, TransferCommitted())]


def test_target_refuses_to_commit_a_transfer_if_it_now_owns_another_replica_of_that_partition() -> (
    None
):
    at = World(SHARED, {})
    token = offered(at, C, SECOND)
    at.learn(C, View(slots={0: Slot(1, C)}))
    assert code_of(at.ask(C, commit(SECOND, token))) == Code.BAD_REQUEST


def test_target_with_a_full_disk_refuses_to_commit_a_transfer() -> None:
    at = World(ALONE, {})
    token = offered(at, B)
    at.full = {B}
    assert code_of(at.ask(B, commit(FIRST, token))) == Code.READ_ONLY


def test_target_keeps_a_committed_transfer_across_a_restart() -> None:
    at = World(SHARED, {C: [keys(3)]})
    at.ask(C, commit(FIRST, offered(at, C)))
    at.start(C)
    at.run(5)
    assert code_of(at.ask(C, SECOND)) == Code.NOT_READY
    assert at.held(C) == keys(3), "C may already be the owner"
    assert at.nodes[C].background.target.must_keep(0)


def test_target_drops_received_data_once_the_transfer_is_cancelled() -> None:
    """The promise ends no matter which node owns the slot in that generation."""
    at = World(SHARED, {C: [keys(3)]})
    at.ask(C, commit(FIRST, offered(at, C)))
    at.learn(C, View(slots={1: Slot(5, D)}))
    at.tick(C)
    assert at.held(C) == keys(3), "a change to another slot has no effect"
    at.learn(C, View(slots={0: Slot(1, A)}))
    at.run(5)
    assert at.held(C) == {} == at.disks[C][0]
    assert isinstance(at.ask(C, Offer(0, 0, 2)), Offered)


def test_transfer_commit_is_refused_if_the_replica_changed_owner_since_the_offer() -> None:
    at = World(SHARED, {})
    token = offered(at, C)
    at.learn(C, View(slots={0: Slot(1, D)}))
    assert code_of(at.ask(C, commit(FIRST, token))) == Code.NOT_READY


def test_target_issues_a_unique_token_for_each_transfer_even_across_restarts() -> None:
    at = World(ALONE, {})
    tokens = [offered(at, B), offered(at, B)]
    at.start(B)
    tokens.append(offered(at, B))
    assert len(set(tokens)) == 3


def test_node_refuses_incoming_transfers_while_it_cannot_issue_unique_transfer_ids() -> None:
    """It could only issue a token of an earlier incarnation, whose data may be lost."""
    at = World(ALONE, {})
    at.nodes[B].replica.dots.end()
    assert code_of(at.ask(B, FIRST)) == Code.NOT_READY


def test_transfer_begun_before_the_targets_first_timer_tick_does_not_time_out_at_once() -> None:
    """The offer must not be dated to time 0, or it would expire at the first tick."""
    at = World(ALONE, {B: [keys(3)]})
    at.now_ms = 2 * SESSION_MS
    token = offered(at, B)
    at.tick(B)
    assert at.held(B) == keys(3) and at.ask(B, commit(FIRST, token)) == TransferCommitted()


def test_write_that_the_target_rolls_back_during_the_last_comparison_is_sent_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The target's Merkle tree still includes the write, so the two copies look equal."""
    at = World(SHARED, {A: [keys(3)], B: [keys(3)]}, transfer_requests={0: transfer_request(C)})
    at.away = frozenset({B})
    source, target = at.nodes[A], at.nodes[C]
    states: list[bytes] = []

    def write_before_closing(message: Any) -> None:
        if isinstance(message, Merge) and not at.held(C):
            (state,) = at.put(A, b"new").states  # W = 1, so this is acknowledged
            states.append(state)
        elif isinstance(message, Compare | CompareLeaves) and states:
            at.stalled = {C}
            at.ask(C, Merge([b"new"], [0], [states.pop()], B))

    # As in a large partition, hashing takes several steps.
    monkeypatch.setattr(forest, "COST_PER_STEP", 1)
    at.on_sent = write_before_closing
    while not at.stalled:
        at.tick()
    assert source.background.source.closed
    for _ in range(10):
        at.tick(C, passed_ms=0)
    at.fail_append(C)
    target.on_incarnation(incarnation(99))
    assert b"new" not in at.held(C)
    at.run(100)
    assert at.owners() == {C} and b"new" in at.held(C)


@pytest.mark.parametrize("ticks", [0, 1], ids=["still hashing", "hashed"])
def test_offered_partition_is_not_compared_by_a_tree_that_includes_a_deleted_copy(
    monkeypatch: pytest.MonkeyPatch, ticks: int
) -> None:
    """The source would conclude that the target has the key, and never send it."""
    at = World(ALONE, {})
    at.ask(C, Merge([b"k"], [0], [value_of(0)], A))
    at.ask(C, Merge([b"l"], [0], [value_of(0)], A))
    at.ask(C, Merge([b"m"], [0], [value_of(0)]))
    trees = at.nodes[C].replica.forest
    monkeypatch.setattr(forest, "COST_PER_STEP", 1)
    for _ in range(4):
        assert not trees.is_ready(0)  # as for a comparison by another node
    for _ in range(ticks):
        trees.on_tick()
    assert at.nodes[C].replica.on_tick(0, frozenset())
    at.nodes[C].replica.on_delivered(A, lambda partition: False)
    assert at.held(C).keys() == {b"m"}
    offered(at, C)
    assert root(trees) == from_scratch(at.held(C))


def test_repeated_offer_after_a_failed_append_loses_no_acknowledged_write() -> None:
    requests = {0: transfer_request(B), 1: transfer_request(C)}
    at = World(TWO, {A: [keys(3), keys(3, "j")]}, transfer_requests=requests)
    at.stalled.add(C)  # slot 1 keeps copying, so slot 0 waits and must be offered again
    at.run(20)
    (state,) = at.put(A, b"new").states
    at.stalled.add(B)
    at.ask(B, Merge([b"new"], [0], [state], D))
    at.nodes[B].replica.forest._effort = 0
    at.ask(B, Compare(0, b""))  # another node starts the hashing, and the tick finishes it
    at.tick()
    at.fail_append(B)
    at.nodes[B].on_incarnation(incarnation(99))
    at.advance(C)
    at.run()
    assert B in at.owners(0) and b"new" in at.held(B)


# Leftover copies.


def test_source_deletes_its_copies_after_the_replica_has_moved() -> None:
    at = moved()
    at.run(3)
    assert at.held(A) == {} == at.disks[A][0]


def test_cleanup_of_unowned_partitions_does_not_delete_keys_of_an_owned_partition() -> None:
    at = World(ALONE, {A: [keys(3)]})
    at.run(5)
    assert at.held(A) == keys(3)


def test_former_owner_deletes_a_bounded_number_of_transferred_keys_per_tick() -> None:
    at = World(ALONE, {B: [keys(DELETED_PER_TICK + 10)]})
    at.nodes[B].replica.transferred_to[0] = A
    at.tick(B)
    assert len(at.held(B)) == 10
    at.tick(B)
    at.tick(B)
    assert at.held(B) == {}


def test_non_owner_deletes_its_copy_of_a_key_only_once_all_owners_have_it() -> None:
    """After a failed transfer or a replacement, the stray copies may be the only ones."""
    at = World(SHARED, {C: [keys(3)]})
    at.away = frozenset({B})
    at.run(3)
    assert at.held(A) == keys(3) == at.held(C) and at.held(B) == {}
    at.away = frozenset()
    at.run(3)
    assert at.held(B) == keys(3) and at.held(C) == {} == at.disks[C][0]


def test_node_reports_a_partition_that_it_no_longer_owns_but_has_not_handed_off() -> None:
    at = World(ALONE, {A: [keys(3)]})
    node = at.nodes[A]
    assert strays(node) == 0
    at.learn(A, View(slots={0: Slot(1, B)}))
    assert strays(node) == 1 and not len(at.nodes[A].replica.hints)
    at.nodes[A].replica.transferred_to[0] = B
    assert strays(node) == 0


def test_former_owner_deletes_transferred_keys_without_sending_them_again() -> None:
    at = World(ALONE, {A: [keys(3)]}, transfer_requests={0: transfer_request(B)})
    while not at.published:
        at.tick()
    at.sent.clear()
    at.run(3)
    assert at.held(A) == {} and "Merge" not in at.kinds
    at.learn(A, View(slots={0: Slot(2, A)}))
    assert not at.nodes[A].replica.transferred_to, "the slot is back at A"


def test_source_sends_transferred_keys_to_the_replacement_of_a_lost_target() -> None:
    """With N = 1, the source's leftover copy is the last one and must not be deleted."""
    at = moved()
    at.away = frozenset({B})
    at.learn(A, View(removals={B: C}))
    at.tell()
    at.run(3)
    assert at.held(C) == keys(3) and at.held(A) == {}


def test_node_keeps_the_data_of_delivered_hints_if_it_is_about_to_own_their_partition() -> None:
    """The source relies on these copies, although they first arrived as hints for another owner."""
    at = World(SHARED, {A: [keys(3)], C: [keys(3)]})
    for key in keys(3):
        at.nodes[C].replica.hints.add(B, key, 0, 10)
    token = offered(at, C)
    at.run(3)
    assert at.held(B) == keys(3) == at.held(C) and not len(at.nodes[C].replica.hints)
    assert isinstance(at.ask(C, commit(FIRST, token)), TransferCommitted)


def test_cleanup_of_an_unowned_partition_keeps_keys_that_await_hinted_handoff() -> None:
    at = moved()
    at.nodes[A].replica.hints.add(B, b"k0001", 0, 10)
    at.away = frozenset({B, C, D})
    at.run(5)
    assert at.held(A).keys() == {b"k0001"}


def test_cleanup_after_a_transfer_keeps_a_key_that_is_now_needed_for_hinted_handoff() -> None:
    at = World(ALONE, {B: [keys(DELETED_PER_TICK + 10)]})
    at.nodes[B].replica.transferred_to[0] = A
    at.tick(B)
    kept = max(at.held(B))
    at.nodes[B].replica.hints.add(A, kept, 0, 10)
    at.away = frozenset({A})
    at.tick(B)
    assert at.held(B).keys() == {kept}


def test_target_keeps_received_keys_until_an_idle_transfer_times_out() -> None:
    at = World(ALONE, {B: [keys(3)]})
    offered(at, B)
    for _ in range(2):
        at.tick(B, passed_ms=SESSION_MS - 1)
        for _ in range(3):
            at.tick(B, passed_ms=0)
        assert at.held(B) == keys(3)
        at.ask(B, Compare(0, b""))  # activity renews the offer
    at.tick(B, passed_ms=SESSION_MS)
    at.run(3)
    assert at.held(B) == {} and at.held(A) == keys(3)


def test_node_keeps_keys_of_an_unowned_partition_while_it_is_the_transfer_target() -> None:
    """A restarted source can then reuse the keys that it had already sent."""
    at = World(ALONE, {B: [keys(3)], C: [keys(3)]})
    at.learn(B, View(transfer_requests={0: transfer_request(B)}))
    at.run(3)
    assert at.held(B) == keys(3) and at.held(C) == {}
    at.learn(B, View(transfer_requests={0: transfer_request(C, stamp=b"2")}))
    at.run(3)
    assert at.held(B) == {}


def test_put_retried_at_the_former_owner_of_its_partition_has_an_unknown_outcome() -> None:
    """The put id is remembered, so the retry is not minted (rules known-outcomes, new-dots)."""
    at = World(ALONE, {})
    before = at.put(A, b"k")
    assert isinstance(before, Minted)
    at.learn(A, View(slots={0: Slot(1, B)}))
    at.run(3)
    assert at.held(A) == {}
    again = at.put(A, b"k")
    assert isinstance(again, Minted) and again.codes == [Code.UNKNOWN]


@pytest.mark.parametrize("is_owner", [True, False])
def test_node_keeps_the_data_of_owned_and_incoming_partitions(is_owner: bool) -> None:
    at = World(ALONE, {})
    node = A if is_owner else B
    assert at.nodes[node].background.target.must_keep(0) == is_owner
    if not is_owner:
        offered(at, node)
        assert at.nodes[node].background.target.must_keep(0)


def test_hint_restored_by_a_rollback_goes_to_the_current_owner() -> None:
    at = World(ALONE, {})
    at.ask(C, Merge([b"k"], [0], [value_of(0)], A))
    at.stalled.add(C)
    at.ask(C, Merge([b"k"], [0], [value_of(1)], A))
    for node in at.nodes:
        at.learn(node, View(slots={0: Slot(1, B)}))
    at.fail_append(C)
    at.run(5)
    assert at.held(B) == {b"k": value_of(0)}
