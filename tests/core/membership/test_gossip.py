"""Tests of gossip: views converge through news and digests, and little data is transferred."""

import random
from dataclasses import replace
from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.questions.gossip_rounds import Talker
from dynamo_ray.core.membership.gossip import (
    BUCKETS,
    DIGEST_BYTES,
    FAN_OUT,
    BucketEntries,
    Digests,
    Gossip,
    News,
    _rows,
    missing_entries,
)
from dynamo_ray.core.membership.membership import (
    MemberRecord,
    Slot,
    TransferRequest,
    View,
    merge_views,
    view_from,
)
from tests.core.membership.test_membership import record, views

A, B, C = (letter * 8 for letter in (b"a", b"b", b"c"))
FOUNDED = View().with_records([record("a"), record("b"), record("c")])
MANY = merge_views(FOUNDED, View(slots={slot: Slot(1, A) for slot in range(300)}))


def size(view: View) -> int:
    return len(view.records) + len(view.slots) + len(view.transfer_requests) + len(view.removals)


@pytest.mark.extended
@given(views, views)
def test_members_have_the_same_merged_view_after_an_exchange(a: View, b: View) -> None:
    one, other = Talker(a), Talker(b)
    one.exchange(other)
    assert one.view == other.view == merge_views(a, b)
    assert one.gossip.digests == other.gossip.digests
    assert one.exchange(other) == (BucketEntries(b"", View()), None)


@pytest.mark.extended
@given(st.lists(views, min_size=3, max_size=3))
def test_digests_depend_on_the_view_and_not_on_the_update_order(learnt: list[View]) -> None:
    found = set()
    for order in permutations(learnt):
        talker = Talker(View())
        for view in order:
            talker.learn(view)
        assert talker.gossip.digests == Gossip(talker.view).digests
        found.add(talker.gossip.digests)
    assert len(found) == 1


def test_digests_of_a_decoded_view_equal_those_of_the_original() -> None:
    """A weight of 1 must hash the same whether it is the original int or was decoded."""
    written = replace(record("a"), weight=1)
    view = View().with_records([written])
    assert type(next(iter(view.records.values())).weight) is int, "the test needs an int weight"
    assert Gossip(view).digests == Gossip(view_from(view.to_rows())).digests


@pytest.mark.extended
@given(views, views)
def test_merging_the_entries_that_a_view_lacks_equals_merging_the_whole_other_view(
    knows: View, other: View
) -> None:
    assert merge_views(knows, missing_entries(knows, other)) == merge_views(knows, other)
    assert missing_entries(knows, knows) == View()


@pytest.mark.parametrize(
    "change",
    [
        View(slots={7: Slot(2, B)}),
        View(transfer_requests={7: TransferRequest(1, b"stamp", B)}),
        View(removals={B: C}),
        View().with_records([record("b", run=2)]),
        View().with_records([record("b", weight=0.0, revision=1)]),
    ],
    ids=["slot", "wish", "end", "run", "weight"],
)
def test_gossip_sends_a_small_part_of_the_view_if_only_one_entry_differs(change: View) -> None:
    for knows, other in ((MANY, merge_views(MANY, change)), (merge_views(MANY, change), MANY)):
        one, another = Talker(knows), Talker(other)
        known, news = one.exchange(another)
        assert one.view == another.view == merge_views(MANY, change)
        assert 1 <= len(known.buckets) <= 2 and size(known.view) < size(MANY) / 10
        assert news is None or size(news.view) == 1


def test_gossip_announces_each_recent_change_only_once() -> None:
    talker = Talker(MANY)
    assert talker.gossip.take_news() is None, "the initial view is not news"
    talker.learn(View(slots={7: Slot(2, B)}))
    talker.learn(View(slots={7: Slot(3, C), 8: Slot(2, B)}))
    talker.learn(View(slots={7: Slot(1, A)}))
    assert talker.gossip.take_news() == News(View(slots={7: Slot(3, C), 8: Slot(2, B)}))
    assert talker.gossip.take_news() is None


def test_malformed_digests_are_answered_with_the_whole_view() -> None:
    talker = Talker(MANY)
    for strange in (b"", b"x", bytes(BUCKETS * DIGEST_BYTES + 3)):
        assert talker.gossip.on_digests(Digests(strange)).view == MANY
    assert talker.gossip.on_entries(BucketEntries(bytes([200, 255]), View())) is None


def rounds_until_all_know(count: int, seed: int) -> int:
    """Return the number of gossip rounds until one change has reached all `count` members."""
    rng = random.Random(seed)
    members = [Talker(FOUNDED) for _ in range(count)]
    members[0].learn(View(slots={0: Slot(1, B)}))
    for number in range(1, 40):
        for one in rng.sample(members, count):
            news = one.gossip.take_news()
            targets = rng.sample(members, FAN_OUT) if news is not None else []
            for other in targets:
                other.learn(news.view)
            one.exchange(rng.choice(members))
        if all(one.view == members[0].view for one in members):
            return number
    raise AssertionError("the views did not converge within 40 rounds")


@pytest.mark.extended
@pytest.mark.parametrize("count", [10, 100, 400])
def test_change_reaches_all_members_in_logarithmic_rounds(count: int) -> None:
    """The benchmark gossip_rounds measures the same growth in more detail."""
    assert max(rounds_until_all_know(count, seed) for seed in range(5)) <= count.bit_length()


def test_digests_of_a_view_do_not_change_between_releases() -> None:
    record = MemberRecord(b"i", 1, b"node0001", "node", "n1", "host", 7)
    view = View(
        {record.key: record}, {3: Slot(1, b"a")}, {4: TransferRequest(2, b"s", b"b")}, {b"c": b"d"}
    )
    assert list(_rows(view)) == [
        (9, 14903957911357433790),
        (3, 381910282126872811),
        (4, 4827122570525728142),
        (57, 12716130499003430514),
    ]
