"""Tests of merging views: the newer entry wins in any order, and a removal is permanent."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.membership.membership import (
    COORDINATOR_ROLE,
    NODE_ROLE,
    MemberRecord,
    Slot,
    TransferRequest,
    View,
    merge_views,
    view_from,
)

A, B, C = (letter * 8 for letter in (b"a", b"b", b"c"))


def record(
    name: str,
    run: int = 1,
    role: str = NODE_ROLE,
    port: int = 7_000,
    revision: int = 0,
    zone: str = "",
    weight: float = 1.0,
) -> MemberRecord:
    where = name, "10.0.0.1", port, zone, weight
    return MemberRecord(run.to_bytes(14, "big"), revision, name.encode() * 8, role, *where)


def test_membership_record_of_the_later_incarnation_wins() -> None:
    old, new = (
        View().with_records([record("n1", 1)]),
        View().with_records([record("n1", 2, port=9)]),
    )
    assert merge_views(old, new) == merge_views(new, old) == new
    assert merge_views(new, old) is new  # no copy is made if nothing is new


def test_view_separates_nodes_from_coordinators() -> None:
    view = View().with_records([record("a"), record("b", role=COORDINATOR_ROLE), record("c")])
    assert sorted(f.name for f in view.nodes().values()) == ["a", "c"]
    assert [f.name for f in view.coordinators()] == ["b"]
    assert view.nodes()[A] == record("a")


def test_coordinators_are_sorted_by_name() -> None:
    made = [record(name, role=COORDINATOR_ROLE) for name in ("c3", "c1", "c2")]
    assert [f.name for f in View().with_records(made).coordinators()] == ["c1", "c2", "c3"]


def test_later_revision_of_a_membership_record_wins() -> None:
    old, new = record("a", revision=1, weight=2.0), record("a", revision=2, weight=0.0)
    assert View().with_records([new, old]).nodes() == {A: new}
    started_again = record("a", run=2)
    assert View().with_records([started_again, new]).nodes() == {A: started_again}


def test_membership_view_identifies_coordinators_by_name_and_storage_nodes_by_id() -> None:
    for role, count in ((NODE_ROLE, 1), (COORDINATOR_ROLE, 2)):
        renamed = replace(record("a", 2, role), name="b")
        assert len(View().with_records([record("a", 1, role), renamed]).records) == count


# Slots, transfer requests and ends.


def test_merge_of_views_keeps_the_newer_ownership_record_of_a_replica() -> None:
    old, new = View(slots={7: Slot(1, B)}), View(slots={7: Slot(2, A)})
    assert merge_views(old, new) == merge_views(new, old) == new
    assert new.generation(7) == 2 and new.generation(8) == 0


def test_merge_of_views_keeps_the_newer_of_two_requests_to_move_a_replica() -> None:
    old, new = (
        View(transfer_requests={7: TransferRequest(0, b"1", B)}),
        View(transfer_requests={7: TransferRequest(0, b"2", A)}),
    )
    assert merge_views(old, new) == merge_views(new, old) == new


def test_merge_of_views_drops_a_transfer_request_if_the_replica_has_since_changed_owner() -> None:
    requested = View(
        transfer_requests={7: TransferRequest(1, b"1", B), 8: TransferRequest(0, b"1", B)}
    )
    moved = View(slots={7: Slot(2, C), 8: Slot(0, A)})
    assert merge_views(requested, moved).transfer_requests == {8: TransferRequest(0, b"1", B)}
    assert merge_views(moved, requested).transfer_requests == {8: TransferRequest(0, b"1", B)}


def test_removal_of_a_node_wins_over_its_replacement() -> None:
    removed, replaced = View(removals={A: b""}), View(removals={A: B})
    assert merge_views(removed, replaced) == merge_views(replaced, removed) == removed
    assert merge_views(replaced, View(removals={A: C})).removals == {A: B}


def test_membership_record_of_a_replaced_node_is_dropped() -> None:
    """This holds for any incarnation and merge order. A coordinator of the same name stays."""
    there = View().with_records([record("a", 9), record("b"), record("a", role=COORDINATOR_ROLE)])
    for view in (
        merge_views(there, View(removals={A: B})),
        merge_views(View(removals={A: B}), there),
    ):
        assert view.nodes().keys() == {B}
        assert len(view.coordinators()) == 1


# Encoding.


def test_view_is_unchanged_after_encoding_and_decoding() -> None:
    view = View(
        {},
        {1: Slot(2, B)},
        {1: TransferRequest(2, b"s", C), 0: TransferRequest(0, b"t", A)},
        {C: b"", B: A},
    )
    view = view.with_records(
        [record("a", revision=3, zone="z", weight=0.5), record("b", role=COORDINATOR_ROLE)]
    )
    assert view_from(view.to_rows()) == view


def row(**changed: Any) -> list[Any]:
    """Return the encoded row of a membership record with some fields replaced."""
    names = "incarnation revision member role name host port zone weight machine".split()
    return list({**dict(zip(names, record("a").to_row(), strict=True)), **changed}.values())


def test_membership_record_is_unchanged_after_decoding() -> None:
    assert view_from([[row()], [], [], []]) == View().with_records([record("a")])


@pytest.mark.parametrize(
    "bad",
    [
        [],
        row()[:-1],
        [*row(), 1],
        row(incarnation="i"),
        row(member="m"),
        row(role="king"),
        row(role=["node"]),
        row(port=0),
        row(port=65_536),
        row(port="1"),
        row(port=None),
        row(revision=-1),
        row(revision=1.5),
        row(revision=True),
        row(weight=-1.0),
        row(weight=float("nan")),
        row(weight=float("inf")),
        row(weight="heavy"),
        7,
    ],
)
def test_malformed_membership_record_is_refused(bad: Any) -> None:
    with pytest.raises((ValueError, TypeError)):
        view_from([[bad], [], [], []])


@pytest.mark.parametrize(
    ("slots", "transfer_requests", "removals"),
    [
        ([[-1, 1, A]], [], []),
        ([["1", 1, A]], [], []),
        ([[True, 1, A]], [], []),
        ([[1, -1, A]], [], []),
        ([[1, 1.0, A]], [], []),
        ([[1, 1, A[1:]]], [], []),
        ([[1, 1, "a" * 8]], [], []),
        ([[1, 1]], [], []),
        ([7], [], []),
        (7, [], []),
        ([], [[1, 1, b"s"]], []),
        ([], [[1, 1, "s", A]], []),
        ([], [[1, 1, b"s", b""]], []),
        ([], [[1, None, b"s", A]], []),
        ([], [], [[A]]),
        ([], [], [[b"", A]]),
        ([], [], [["a" * 8, b""]]),
        ([], [], [[A, None]]),
        ([], [], None),
    ],
)
def test_membership_view_with_a_malformed_entry_is_refused(
    slots: Any, transfer_requests: Any, removals: Any
) -> None:
    with pytest.raises((ValueError, TypeError)):
        view_from([[], slots, transfer_requests, removals])


@pytest.mark.parametrize("rows", [[[], [], []], [[], [], [], [], []], 7, None])
def test_encoded_membership_view_with_the_wrong_number_of_fields_is_refused(rows: Any) -> None:
    with pytest.raises((ValueError, TypeError)):
        view_from(rows)


# Algebraic laws.

ids = st.sampled_from([A, B, C])
numbers = st.integers(0, 3)
records = st.builds(
    record,
    st.sampled_from("abc"),
    st.integers(1, 3),
    st.sampled_from([NODE_ROLE, COORDINATOR_ROLE]),
    st.integers(1, 2),
    st.integers(0, 2),
    st.just(""),
    st.sampled_from([0.0, 1.0]),
)
views = st.builds(
    lambda records, *parts: merge_views(View({}, *parts), View().with_records(records)),
    st.lists(records, max_size=6),
    st.dictionaries(numbers, st.builds(Slot, numbers, ids)),
    st.dictionaries(
        numbers, st.builds(TransferRequest, numbers, st.sampled_from([b"1", b"2"]), ids)
    ),
    st.dictionaries(ids, st.one_of(ids, st.just(b"")), max_size=2),
)


@pytest.mark.extended
@given(views, views, views)
def test_merging_is_commutative_associative_and_idempotent(a: View, b: View, c: View) -> None:
    assert merge_views(a, b) == merge_views(b, a)
    assert merge_views(merge_views(a, b), c) == merge_views(a, merge_views(b, c))
    assert merge_views(a, a) is a
    assert merge_views(merge_views(a, b), b) == merge_views(a, b)
    assert merge_views(a, b).to_rows() == merge_views(b, a).to_rows()


@pytest.mark.extended
@given(views)
def test_random_view_is_unchanged_after_encoding_and_decoding(view: View) -> None:
    assert view_from(view.to_rows()) == view
