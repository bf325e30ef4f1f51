"""Tests of deriving the ring from a view: equal views give equal rings, which are always valid."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import (
    COORDINATOR_ROLE,
    GENERATION_JUMP,
    NODE_ROLE,
    MemberRecord,
    Slot,
    TransferRequest,
    View,
    merge_views,
)
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import Placement, placed
from dynamo_ray.core.settings import Settings
from tests.core.histories import incarnation, node_id

FOUNDERS, LATER = "abcd", "efg"
A, B, C, D, E, F = map(node_id, "abcdef")
NOBODY = b""
SETTINGS = Settings(n=3, r=2, w=2, partitions=8)
CONFIG = ClusterConfig(bytes(16), "carts", SETTINGS, tuple(Member(node_id(x), x) for x in FOUNDERS))
FOUNDED = placed(CONFIG, View())
RING = FOUNDED.ring
SLOTS = len(RING.slots)


def record(letter: str, zone: str = "", weight: float = 1.0, role: str = NODE_ROLE) -> MemberRecord:
    where = letter, "host", 7_000, zone, weight
    return MemberRecord(incarnation(1), 0, node_id(letter), role, *where)


def knowing(view: View) -> Placement:
    return FOUNDED.learn(view)


def joined(letters: str = "e") -> View:
    return View().with_records(map(record, letters))


def slot_of(node: bytes) -> int:
    return RING.slots.index(node)


# Members.


def test_empty_membership_view_gives_the_initial_ring_of_the_cluster_config() -> None:
    assert RING == CONFIG.ring() == FOUNDED.founded
    assert knowing(View()) is FOUNDED


def test_joined_node_is_in_the_ring_and_owns_nothing() -> None:
    ring = knowing(View().with_records([record("e", zone="z", weight=2.0)])).ring
    assert ring.slots == RING.slots
    assert Member(E, "e", "z", 2.0) in ring.members


def test_coordinator_is_not_in_the_ring() -> None:
    assert knowing(View().with_records([record("e", role=COORDINATOR_ROLE)])).ring is RING


def test_ring_stays_the_same_object_while_a_transfer_is_only_requested() -> None:
    """A new ring object could be mistaken for a ring change."""
    slot = slot_of(A)
    requested = knowing(View(transfer_requests={slot: TransferRequest(0, b"1", B)}))
    assert requested is not FOUNDED and requested.ring is RING


def test_membership_record_overrides_the_zone_and_weight_in_the_cluster_config() -> None:
    ring = knowing(View().with_records([record("a", zone="z", weight=0.0)])).ring
    assert Member(A, "a", "z", 0.0) in ring.members and ring.slots == RING.slots


# Ownership.


def test_ownership_change_of_one_replica_leaves_the_rest_of_the_ring_unchanged() -> None:
    slot = slot_of(A)
    found = knowing(merge_views(joined(), View(slots={slot: Slot(1, E)})))
    assert found.ring.slots[slot] == E
    assert found.ring.slots[:slot] + found.ring.slots[slot + 1 :] == (
        RING.slots[:slot] + RING.slots[slot + 1 :]
    )
    assert slot // 3 in found.owned(E) and slot // 3 not in found.owned(A)


def test_replaced_node_leaves_its_replicas_to_its_replacement() -> None:
    ring = knowing(merge_views(joined(), View(removals={A: E}))).ring
    assert ring.slots == tuple(E if owner == A else owner for owner in RING.slots)
    assert A not in {member.node for member in ring.members}


def test_last_node_in_a_chain_of_replacements_gets_the_replicas_of_the_first() -> None:
    ring = knowing(merge_views(joined("ef"), View(removals={A: E, E: F}))).ring
    assert ring.slots == tuple(F if owner == A else owner for owner in RING.slots)


def test_two_nodes_recorded_as_each_others_replacement_both_lose_all_replicas() -> None:
    ring = knowing(merge_views(joined("ef"), View(removals={A: E, E: A}))).ring
    assert not {A, E} & set(ring.slots)


def test_only_replicas_of_a_removed_node_get_another_owner() -> None:
    ring = knowing(merge_views(joined("ef"), View(removals={C: NOBODY}))).ring
    for slot, (before, after) in enumerate(zip(RING.slots, ring.slots, strict=True)):
        others = RING.owners(slot // RING.copies)
        replacement = D if D not in others else E  # the lowest id that is not an owner yet
        assert after == (replacement if before == C else before)


def test_ring_after_node_removals_does_not_depend_on_the_order_of_earlier_joins() -> None:
    gone = View(removals={C: NOBODY, D: NOBODY})
    one = knowing(joined("e")).learn(joined("f")).learn(gone)
    other = knowing(joined("f")).learn(joined("e")).learn(gone)
    assert E in one.ring.slots and one.ring == other.ring


def test_removals_that_leave_too_few_members_are_ignored() -> None:
    ring = knowing(View(removals={A: NOBODY, B: NOBODY})).ring
    assert ring == RING


letters = st.sampled_from(FOUNDERS + LATER)
ids = letters.map(node_id)
strangers = st.one_of(ids, st.just(b"stranger"))
slot_numbers = st.integers(0, SLOTS + 3)
views = st.builds(
    lambda records, slots, transfer_requests, removals: merge_views(
        View({}, slots, transfer_requests, removals), View().with_records(records)
    ),
    st.lists(st.builds(record, letters, st.just(""), st.sampled_from([0.0, 1.0])), max_size=4),
    st.dictionaries(slot_numbers, st.builds(Slot, st.integers(0, 3), strangers), max_size=12),
    st.dictionaries(
        slot_numbers, st.builds(TransferRequest, st.integers(0, 3), st.just(b"s"), strangers)
    ),
    st.dictionaries(ids, st.one_of(strangers, st.just(NOBODY)), max_size=6),
)


@pytest.mark.extended
@given(st.lists(views, max_size=4))
def test_equal_views_give_equal_and_valid_rings(known: list[View]) -> None:
    one = other = FOUNDED
    for view in known:
        one = one.learn(view)
    for view in reversed(known):
        other = other.learn(view)
    assert one.ring == other.ring == placed(CONFIG, one.view).ring
    assert one.ring.epoch == other.ring.epoch
    alive = {m.node for m in CONFIG.members} | set(one.view.nodes()) - one.view.removals.keys()
    alive -= one.view.removals.keys()
    if len(alive) >= SETTINGS.n:
        assert {member.node for member in one.ring.members} == alive


# Transfer requests.


def test_only_the_current_owner_of_a_replica_is_asked_to_transfer_it() -> None:
    slot = slot_of(A)
    transfer_request = TransferRequest(0, b"1", E)
    found = knowing(merge_views(joined(), View(transfer_requests={slot: transfer_request})))
    assert found.requested(A) == {slot: transfer_request} == found.under_way
    assert found.requested(B) == {}
    assert found.is_requested(slot // 3, E) and not found.is_requested(slot // 3, B)
    assert not found.is_requested((slot // 3 + 1) % 8, E)


def test_transfer_request_is_dropped_once_the_replica_has_another_owner() -> None:
    """The request was planned for the old owner, so any change of owner invalidates it."""
    slot = slot_of(A)
    requested = knowing(
        merge_views(joined("ef"), View(transfer_requests={slot: TransferRequest(0, b"1", E)}))
    )
    given_to_f = requested.learn(View(slots={slot: Slot(1, F)}))
    assert given_to_f.requested(F) == {} == given_to_f.under_way
    assert not given_to_f.is_requested(slot // 3, E)
    assert slot not in given_to_f.view.transfer_requests


def test_transfer_request_waits_if_it_depends_on_an_ownership_change_not_yet_received() -> None:
    slot = slot_of(A)
    early = knowing(
        merge_views(joined(), View(transfer_requests={slot: TransferRequest(1, b"1", E)}))
    )
    assert early.requested(A) == {} == early.under_way
    assert early.is_requested(slot // 3, E), "copies may be in transit already"
    assert early.learn(View(slots={slot: Slot(1, B)})).view.transfer_requests


def test_transfer_does_not_start_if_the_target_is_no_member_or_already_owns_the_partition() -> None:
    slot = slot_of(A)
    transfer_requests = View(transfer_requests={slot: TransferRequest(0, b"1", E)})
    assert knowing(transfer_requests).under_way == {}, "the receiver is not a known member"
    gone = merge_views(merge_views(joined(), transfer_requests), View(removals={E: NOBODY}))
    assert knowing(gone).under_way == {}
    neighbour = next(node for node in RING.owners(slot // 3) if node != A)
    assert (
        knowing(View(transfer_requests={slot: TransferRequest(0, b"1", neighbour)})).under_way == {}
    )


def test_transfer_request_for_a_nonexistent_replica_is_ignored() -> None:
    assert (
        knowing(
            merge_views(joined(), View(transfer_requests={SLOTS: TransferRequest(0, b"1", E)}))
        ).under_way
        == {}
    )


def test_transfer_request_records_the_generation_number_of_the_ring_entry_that_it_will_change() -> (
    None
):
    slot = slot_of(A)
    found = knowing(merge_views(joined(), View(slots={slot: Slot(4, B)})))
    view = found.with_transfer_requests([(slot, E)], b"stamp")
    assert view.transfer_requests == {slot: TransferRequest(4, b"stamp", E)}


def test_request_to_transfer_a_replica_to_its_current_owner_cancels_the_pending_transfer() -> None:
    slot = slot_of(A)
    found = knowing(
        merge_views(joined(), View(transfer_requests={slot: TransferRequest(0, b"1", E)}))
    )
    assert found.cancellations(A) == {}
    back = found.learn(View(transfer_requests={slot: TransferRequest(0, b"2", A)}))
    assert back.requested(A) == {}
    assert back.cancellations(A) == {slot: Slot(1, A)}, "this ends any promise for generation 1"
    assert back.cancellations(B) == {}
    done = back.learn(View(slots=back.cancellations(A)))
    assert done.cancellations(A) == {} and done.ring is back.ring


def test_redirecting_a_transfer_to_an_invalid_target_cancels_the_transfer() -> None:
    """Otherwise, the first target's promise to keep the slot would block other transfers."""
    slot = slot_of(A)
    neighbour = next(node for node in RING.owners(slot // 3) if node != A)
    for target, removals in ((neighbour, {}), (E, {E: NOBODY})):
        found = knowing(
            merge_views(joined(), View(transfer_requests={slot: TransferRequest(0, b"1", E)}))
        )
        found = found.learn(
            View(transfer_requests={slot: TransferRequest(0, b"2", target)}, removals=removals)
        )
        assert found.under_way == {} and found.cancellations(A) == {slot: Slot(1, A)}
    unknown = knowing(View(transfer_requests={slot: TransferRequest(0, b"1", F)}))
    assert unknown.cancellations(A) == {}, "the receiver may still join"


# Inherited slots.


def test_replacement_node_gets_ownership_records_that_supersede_those_of_the_old_node() -> None:
    removals = merge_views(joined("ef"), View(removals={A: E}))
    slot = slot_of(A)
    found = knowing(merge_views(removals, View(slots={slot: Slot(3, A)})))
    due = found.inherited(E)
    assert due == {
        at: Slot(GENERATION_JUMP, E) for at, owner in enumerate(RING.slots) if owner == A
    }
    assert found.inherited(B) == {}
    published = found.learn(View(slots=due))
    assert published.inherited(E) == due, "publishing does not change the result"
    given_on = published.learn(View(slots={slot: Slot(GENERATION_JUMP + 1, F)}))
    assert slot not in given_on.inherited(E) and slot not in given_on.inherited(F)
    second = published.learn(View(removals={E: F})).inherited(F)
    assert second == {at: Slot(2 * GENERATION_JUMP, F) for at in due}


def test_replacement_node_does_not_inherit_a_replica_that_the_old_node_transferred_away() -> None:
    slot = slot_of(A)
    given = View(slots={slot: Slot(1, F)})
    found = knowing(merge_views(joined("ef"), View(removals={A: E}))).learn(given)
    assert found.ring.slots[slot] == F and slot not in found.inherited(E)


def test_node_does_not_claim_a_replica_whose_owner_it_has_not_yet_heard_of() -> None:
    """A membership record that is merely delayed must not make another node the owner."""
    slot = slot_of(A)
    found = knowing(merge_views(joined("e"), View(removals={B: E}, slots={slot: Slot(1, F)})))
    instead = found.ring.slots[slot]
    assert instead != F and slot not in found.inherited(instead)
    assert found.unclaimed(instead) == {slot // SETTINGS.n}
    assert not any(found.unclaimed(other) for other in {A, C, D, E, F} - {instead})
    assert not found.learn(joined("f")).unclaimed(instead), "the owner is known now"
    gone = found.learn(View(removals={F: NOBODY}))
    assert not gone.unclaimed(instead) and slot in gone.inherited(gone.ring.slots[slot])


@given(st.permutations([(1, F), (5, F), (GENERATION_JUMP, E), (GENERATION_JUMP, D)]))
def test_conflicting_claims_to_a_replica_resolve_alike_in_any_order(
    said: list[tuple[int, bytes]],
) -> None:
    """Several nodes claim one slot, for example two replacements of the same replaced node."""
    slot = slot_of(A)
    found = knowing(merge_views(joined("ef"), View(removals={A: E})))
    for generation, owner in said:
        found = found.learn(View(slots={slot: Slot(generation, owner)}))
    assert found.view.slots[slot] == Slot(GENERATION_JUMP, max(D, E))


def test_remaining_nodes_inherit_all_replicas_of_a_removed_node() -> None:
    found = knowing(View(removals={A: NOBODY}))
    due = [found.inherited(node) for node in (B, C, D)]
    assert sorted(slot for of in due for slot in of) == [
        slot for slot, owner in enumerate(RING.slots) if owner == A
    ]
    said = found
    for of in due:
        said = said.learn(View(slots=of))
    assert said.ring is found.ring
    assert [said.inherited(node) for node in (B, C, D)] == due
