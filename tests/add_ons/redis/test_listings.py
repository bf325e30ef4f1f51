"""Two listings confirm each other only if no key has changed between them."""

import pytest

from dynamo_ray.add_ons.redis.logic.listings import ListingTrace
from dynamo_ray.core.membership.ring import Member, claim
from dynamo_ray.core.messages.ranges import TTLS, Range, Ranged
from dynamo_ray.core.messages.summaries import KeySummary
from dynamo_ray.core.scan.ranging import PrefixListing

RING = claim([Member(b"node%04d" % i, f"n{i}") for i in range(3)], partitions=1)


def trace(*pages):
    """Each page is like "A1 b2": the key a exists with the ballot 1, and b was deleted with 2."""
    found = ListingTrace(0.0)
    for rows in map(bytes.split, map(str.encode, pages)):
        existing = [row[:1].lower() for row in rows if row.isupper()]
        found.add(existing, [(row[:1].lower(), row[1:]) for row in rows])
    return found


@pytest.mark.parametrize(
    ("later", "now", "confirms"),
    [
        (["A1", "b2 C3"], 1, True),
        (["A1 C3"], 1, True),
        (["A1 b2 C3"], 46, False),
        (["A5 b2 C3"], 1, False),
        (["A1 b4 C3"], 1, False),
        (["A1 b2 C3 d2"], 1, False),
        (["A1 B2 C3"], 1, False),
        (["A1 b2 c3"], 1, False),
    ],
    ids=str,
)
def test_only_other_page_ends_and_removed_tombstones_are_no_change(later, now, confirms):
    assert trace(*later).confirms(trace("A1 b2 C3"), now) == confirms


def test_page_has_the_ballots_of_tombstones_and_leaves_an_uncommitted_value_to_a_get():
    value, tombstone = KeySummary(b"1", 1, 5).to_bytes(), KeySummary(b"2", 0, 0).to_bytes()
    agreed = {b"a": value, b"b": tombstone, b"d": value}
    listing = PrefixListing(Range(b"", b"", 2, True), 2, 0, RING, ())
    held = [dict(sorted(one.items())) for one in (agreed, agreed, agreed | {b"c": value})]
    pages = [Ranged([*one], [*one.values()], True) for one in held]
    (page,) = listing.on_pages(dict(zip(RING.owners(0), pages, strict=True)))
    assert page.keys == [b"a", b"c"] and listing.with_uncommitted(page).expired == [b"c"]
    assert sorted(listing.ballots_of(page)) == [(b"a", b"1"), (b"b", b"2"), (b"c", b"1")]


def test_ttl_of_a_key_is_not_that_of_an_outdated_copy():
    old, new = KeySummary(b"1", 1, 5).to_bytes(), KeySummary(b"2", 2, 5).to_bytes()
    listing = PrefixListing(Range(b"", b"", 2, True, TTLS), 2, 0, RING, ())
    copies = (old, 5000), (new, 0), (new, 0)
    pages = [Ranged([b"a"], [summary], True, measures=[ms]) for summary, ms in copies]
    (page,) = listing.on_pages(dict(zip(RING.owners(0), pages, strict=True)))
    assert listing.measures_of(page.keys) == [0]
