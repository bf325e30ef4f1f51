"""Tests of rare cases in slot transfers, at the source and at the target.

Cases that random simulation finds quickly are in tests/sim/guards/.

Rules proven-copies, joint-removal, same-ring and synced-transfer.
"""

from typing import Any

import pytest

from dynamo_ray.core.membership.membership import (
    GENERATION_JUMP,
    NODE_ROLE,
    MemberRecord,
    Slot,
    View,
)
from dynamo_ray.core.membership.ring import Member, Ring
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.effects import (
    ExchangeViews,
    Grant,
    LocalCaller,
    Persist,
    Publish,
    Reply,
    Send,
    SendReply,
)
from dynamo_ray.core.messages.epochs import CLOSED, OTHER_EPOCH, check_epoch, epoch_for
from dynamo_ray.core.messages.messages import Merge
from dynamo_ray.core.messages.repair import (
    CommitTransfer,
    Confirm,
    LeafDigests,
    Offer,
    Offered,
    Reap,
    TransferCommitted,
)
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.transfer.source import TransferSource
from dynamo_ray.core.transfer.target import (
    ALREADY_OWNED,
    ALREADY_RECEIVING,
    GRANT_FAILED,
    UNKNOWN_TRANSFER,
    TransferTarget,
)
from tests.core.histories import dot, incarnation, node_id, placement, state, version

A, B, C, D = map(node_id, "abcd")
SETTINGS = Settings(n=2, partitions=2)
RING = Ring(2, 2, tuple(Member(node_id(one), one) for one in "abcd"), (A, B, C, B))
FIRST = 0  # A's slot in partition 0
STAMP = b"1"
HELD = state(version(dot("b", 1), b"v"))


def known() -> Placement:
    return placement(RING, SETTINGS)


def requested(target: bytes = D) -> Placement:
    """Return a placement with a transfer request that moves A's slot to `target`."""
    return known().learn(known().with_transfer_requests([(FIRST, target)], STAMP))


def replica(node: bytes, at: Placement) -> Replica:
    return Replica(node, SETTINGS, [{}, {}], at.owned(node))


def source_at(at: Placement) -> TransferSource:
    source = TransferSource(replica(A, at), SETTINGS)
    source.on_placement(at)
    return source


def target(at: Placement, node: bytes = D) -> TransferTarget:
    taker = TransferTarget(replica(node, at), {})
    taker._replica.on_incarnation(incarnation(1))
    taker.on_placement(at)
    return taker


# Which requests a node accepts.


@pytest.mark.parametrize("kind", [Confirm, Reap])
def test_tombstone_removal_is_refused_if_its_sender_does_not_know_a_new_node(kind: Any) -> None:
    """The new node may hold a hinted copy, even though the partition's owners are unchanged."""
    newcomer = MemberRecord(incarnation(1), 0, node_id("e"), NODE_ROLE, "e", "h", 1)
    before, after = known().ring, known().learn(View().with_records([newcomer])).ring
    assert before.epoch_of(0) == after.epoch_of(0)
    message = kind([b"k"], [0], [bytes(16)], [None])
    nothing: frozenset[int] = frozenset()
    assert check_epoch(after, nothing, nothing, message, epoch_for(after, message)) is None
    assert check_epoch(after, nothing, nothing, message, epoch_for(before, message)) == OTHER_EPOCH


def test_node_does_not_repair_its_copy_of_a_partition_that_it_is_handing_off_or_does_not_own(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After the last comparison, a repaired key would never reach the slot's target."""
    at = Node(replica(A, known()), SETTINGS, known())
    merge = Merge([b"k"], [0], [HELD])
    at.background.source.closed = frozenset({0})
    answered: list[Any] = []
    on_peer = lambda node, request, reply: answered.append((request, reply)) or []  # noqa: E731
    monkeypatch.setattr(at, "on_peer", on_peer)
    assert at.finish([Send(A, merge)]) == [] and answered == [(merge, CLOSED)]
    foreign = Merge([b"k"], [1], [HELD])
    assert at.finish([Send(A, foreign)]) == [] and answered[1:] == [(foreign, CLOSED)]
    at.background.source.closed = frozenset({1})
    (persist,) = at.finish([Send(A, merge)])
    assert isinstance(persist, Persist) and at.replica.maps[0] == {b"k": HELD}
    assert at.replies.waiting[0].to == LocalCaller(merge)


# The source.


def test_node_does_not_transfer_a_partition_for_which_it_may_have_lost_writes() -> None:
    """The target would count as complete, although the source may have lost writes."""
    source = source_at(requested())
    source._replica.doubted = frozenset({0})
    assert source.on_tick(1000, frozenset()) == []
    source._replica.doubted = frozenset({1})
    (send,) = source.on_tick(2000, frozenset())
    assert send == Send(D, Offer(0, FIRST, 1))


def test_replacement_node_refuses_writes_until_the_other_owners_confirm_the_replacement() -> None:
    """An owner with an old view would still count the replaced node for the same slot."""
    end = View(removals={A: D})
    source = TransferSource(replica(D, known()), SETTINGS)
    source.on_placement(known().learn(end))
    show = [ExchangeViews(B)]  # repeated until B confirms; C is no owner here
    assert source.closed == frozenset({0}) and source.on_tick(1000, frozenset()) == show
    source.on_peer_view(C, end)
    source.on_peer_view(B, View())
    assert source.on_tick(2000, frozenset()) == show
    assert source.on_tick(2500, frozenset({B})) == [], "B is unreachable"
    source.on_peer_view(B, end)
    assert source.on_tick(3000, frozenset()) == [
        Publish({FIRST: Slot(GENERATION_JUMP, D)}, frozenset({0}))
    ], "the partition is recorded as doubted first"
    published = known().learn(end).learn(View(slots={FIRST: Slot(GENERATION_JUMP, D)}))
    source.on_placement(published)
    source.on_published(True)
    assert source.closed == frozenset({0}) and source.on_tick(4000, frozenset()) == show
    source.on_peer_view(B, end)
    assert source.closed == frozenset({0}), "B has not seen the published slot yet"
    source.on_peer_view(B, published.view)
    assert source.closed == frozenset() and source.is_idle


def test_partition_inherited_from_a_dead_node_counts_as_incomplete() -> None:
    """Even after a committed transfer of that slot, the source may have accepted more writes."""
    at = Node(replica(D, known()), SETTINGS, known(), {0: (FIRST, 1)})
    assert at.background.target.promised == {0} and 0 not in at.replica.doubted
    at.on_placement(known().learn(View(removals={A: D})))
    assert 0 in at.replica.doubted and at.background.source.inheriting == {0}
    assert not at.background.target.promised


def test_transfer_is_cancelled_if_the_source_node_is_removed_and_replaced_by_the_target_node() -> (
    None
):
    taker = target(requested())
    (offered,) = taker.on_offer("a", Offer(0, FIRST, 1), 0)
    (grant,) = taker.on_commit("a", CommitTransfer(0, FIRST, 1, offered.message.token))
    assert taker.is_current(grant)
    taker.on_placement(requested().learn(View(removals={A: D})))
    assert not taker.is_current(grant) and taker.promised == frozenset()
    taker._replica.doubted = frozenset({0})  # as for any inherited slot
    assert taker.on_granted(grant, True) == [Reply("a", UNKNOWN_TRANSFER)]
    assert taker._replica.doubted == {0}


def test_received_partition_counts_as_complete_once_the_transfer_is_recorded_on_disk() -> None:
    taker = target(requested())
    taker._replica.doubted = frozenset({0, 1})
    (offered,) = taker.on_offer("a", Offer(0, FIRST, 1), 0)
    (grant,) = taker.on_commit("a", CommitTransfer(0, FIRST, 1, offered.message.token))
    assert taker.on_granted(grant, False) == [Reply("a", GRANT_FAILED)]
    assert taker._replica.doubted == {0, 1}
    taker.on_granted(grant, True)
    assert taker._replica.doubted == {1}


def answer_of(question: Any) -> Any:
    """Return the answer of a target that already has all of the source's data."""
    if isinstance(question, Offer):
        return Offered(b"token")
    if isinstance(question, CommitTransfer):
        return TransferCommitted()
    return LeafDigests(b"", question.keys, False)


def test_transfer_committed_during_a_ring_update_is_published_in_the_next_update() -> None:
    """The end of one publication must not mark a slot as given away that it did not include."""
    source = source_at(requested())
    asked = source.on_tick(1000, frozenset())
    source._publishing = {5: Slot(GENERATION_JUMP, A)}  # an inherited slot is being published
    while asked:
        (question,) = asked
        assert isinstance(question, Send)
        asked = source.on_peer(question.message, answer_of(question.message), 1000)
    assert isinstance(question.message, CommitTransfer)
    assert source.on_published(True) == [Publish({FIRST: Slot(1, D)})]
    assert source._replica.unconfirmed == set() and source._completed == 0
    source._replica.owned = frozenset()  # the server applies the new view first
    source.on_published(True)
    assert source._replica.unconfirmed == {0} and source._completed == 1


def test_node_refuses_writes_to_a_partition_whose_new_owner_is_missing_from_its_member_list() -> (
    None
):
    at = known().learn(View(slots={FIRST: Slot(1, node_id("z"))}))
    instead = at.ring.slots[FIRST]
    source = TransferSource(replica(instead, known()), SETTINGS)
    source.on_placement(at)
    assert source.closed == {0} == source.inheriting == source._replica.doubted
    assert source.on_tick(1000, frozenset()) == [], "the slot is not published"


# The target.


def test_second_transfer_of_a_partition_is_refused_after_the_first_is_committed() -> None:
    """Two slots of one partition on the same node would be only one copy."""
    taker = target(requested())
    (offered,) = taker.on_offer("a", Offer(0, FIRST, 1), 0)
    assert isinstance(offered, Reply) and isinstance(offered.message, Offered)
    grant = taker.on_commit("a", CommitTransfer(0, FIRST, 1, offered.message.token))
    assert grant == [Grant("a", 0, FIRST, 1)]
    assert taker.on_offer("b", Offer(0, 1, 1), 0) == [Reply("b", ALREADY_RECEIVING)]
    assert taker.on_offer("b", Offer(1, 2, 1), 0) != [Reply("b", ALREADY_RECEIVING)], (
        "another partition"
    )


def test_an_owner_takes_no_second_replica_of_the_same_partition() -> None:
    taker = target(known(), B)
    assert taker.on_offer("a", Offer(0, FIRST, 1), 0) == [Reply("a", ALREADY_OWNED)]


def test_transfer_commit_is_refused_if_another_source_has_offered_the_partition_since() -> None:
    """The target now has the second source's data, which may differ from the first source's."""
    taker = target(requested())
    (first,) = taker.on_offer("a", Offer(0, FIRST, 1), 0)
    taker.on_offer("b", Offer(0, 1, 1), 0)
    assert isinstance(first, Reply)
    (refused,) = taker.on_commit("a", CommitTransfer(0, FIRST, 1, first.message.token))
    assert not isinstance(refused, Grant)


@pytest.mark.parametrize("is_over", [False, True])
def test_replaced_node_refuses_hinted_writes_and_keeps_its_data(is_over: bool) -> None:
    """A replaced node would never deliver new hinted copies (rule single-writer)."""
    here = known().learn(View(slots={FIRST: Slot(1, D)}, removals={A: D} if is_over else {}))
    at = Node(replica(A, here), SETTINGS, here)
    at.replica.maps[0][b"old"] = HELD
    merge = Merge([b"k"], [1], [HELD], C)
    out = at.on_request("co", merge, 0, 1000, 1000, here.ring.epoch_of(1))
    assert (out == [SendReply("co", OTHER_EPOCH)]) == is_over
    at.background.target.on_tick(1000)
    kept_for = at.replica.hints.owners()
    assert kept_for == ([] if is_over else [B, C, D]) and b"old" in at.replica.maps[0]
