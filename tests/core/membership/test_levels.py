"""Tests of the members' feature levels, and of when a new feature may be enabled."""

import pytest

from dynamo_ray.core.membership.levels import (
    FIRST_REVISION,
    LATEST,
    Level,
    Levels,
    level_from_status,
    published_level,
)
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, View, view_from

A, B = b"a" * 8, b"b" * 8
RUN, NEXT = b"1" * 14, b"2" * 14


def record(node: bytes, revision: int, run: bytes = RUN) -> MemberRecord:
    return MemberRecord(run, revision, node, NODE_ROLE, node[:1].decode(), "127.0.0.1", 1)


def view(*records: MemberRecord) -> View:
    return View().with_records(records)


def test_member_still_advertises_the_same_features_after_its_record_version_is_incremented() -> (
    None
):
    published = record(A, FIRST_REVISION)
    assert (
        published_level(published) == published_level(record(A, published.revision + 1)) == LATEST
    )
    assert record(A, published.revision + 1) > published > record(A, 7)
    assert published_level(record(A, 7)) == 0


def test_feature_level_fits_the_record_format_of_older_releases() -> None:
    # Older releases expect ten fields and accept any non-negative number as the second.
    (row,) = view(record(A, FIRST_REVISION)).to_rows()[0]
    assert len(row) == 10 and row[1] == FIRST_REVISION < 1 << 63
    assert view_from(view(record(A, FIRST_REVISION)).to_rows()) == view(record(A, FIRST_REVISION))


@pytest.mark.parametrize(
    ("status", "level"),
    [
        ({}, Level.FIRST),
        ({"lane": "native"}, Level.DELTAS),
        ({"lane": "native", "exact": {}}, Level.EXACT),
    ],
)
def test_features_that_an_older_node_supports_are_inferred_from_the_fields_of_its_status_reply(
    status: dict[str, object], level: Level
) -> None:
    assert level_from_status(status) == level


def test_feature_is_enabled_only_once_all_nodes_are_known_to_support_it() -> None:
    levels, known = Levels(), view(record(A, FIRST_REVISION), record(B, 0))
    assert levels.without_level(known) == [record(B, 0)]
    assert not levels.all_support(Level.EXACT, known, [A, B])
    assert levels.members_below(Level.EXACT, known) == []  # B's level is still unknown
    levels.on_status(record(B, 0), {})
    assert levels.without_level(known) == [] and levels.members_below(Level.EXACT, known) == ["b"]
    assert not levels.all_support(Level.EXACT, known, [A, B])
    known = view(record(A, FIRST_REVISION), record(B, FIRST_REVISION, NEXT))
    assert levels.all_support(Level.EXACT, known, [A, B])
    assert levels.members_below(Level.EXACT, known) == []


def test_feature_counts_as_unsupported_while_any_node_has_no_membership_record() -> None:
    assert not Levels().all_support(Level.DELTAS, view(record(A, FIRST_REVISION)), [A, B])


def test_cached_feature_level_of_a_node_is_discarded_when_the_node_restarts() -> None:
    levels = Levels()
    levels.on_status(record(A, 0), {"lane": "", "exact": {}})
    cancellations = view(record(A, 0, NEXT))
    assert not levels.all_support(Level.EXACT, cancellations, [A])
    assert levels.without_level(cancellations) == [record(A, 0, NEXT)]
