"""Tests of listing a partition's exact keys from its owners without missing an accepted key."""

from itertools import combinations

import pytest

from dynamo_ray.core.scan.listing import ExactListing, Listed, TooFewOwners
from dynamo_ray.core.scan.partition_scan import EpochMismatch, FetchView, Page, RequestPage
from dynamo_ray.core.scan.retries import TRIES

A, B, C = OWNERS = (b"a", b"b", b"c")


def page(*keys: bytes, last: bool = True, complete: bool = True) -> Page:
    return Page(keys, [b"m"] * len(keys), last, complete)


def test_listing_requests_the_first_page_from_every_owner() -> None:
    assert ExactListing(OWNERS, b"e").start() == [RequestPage(node, b"", b"e") for node in OWNERS]


@pytest.mark.parametrize("told", [*combinations(OWNERS, 2)])
def test_any_majority_of_owners_lists_all_accepted_keys(told: tuple[bytes, ...]) -> None:
    accepted = {A: page(b"k"), B: page(b"k", b"l"), C: page(b"l")}
    pages = {node: accepted[node] if node in told else None for node in OWNERS}
    (listed,) = ExactListing(OWNERS, b"e").on_pages(pages)
    assert isinstance(listed, Listed)
    assert listed.keys == [b"k", b"l"]
    assert listed.incomplete == [node for node in OWNERS if node not in told]


def test_listing_of_linearizable_keys_fails_if_only_one_of_three_owners_answers() -> None:
    assert ExactListing(OWNERS, b"e").on_pages({A: page(b"k"), B: None, C: None}) == [
        TooFewOwners([B, C])
    ]


def test_owner_that_lost_paxos_state_never_counts_toward_the_majority() -> None:
    """Otherwise, a key stored only on the lost disk and the unreachable owner would be missed."""
    listing = ExactListing(OWNERS, b"e")
    pages = {A: page(b"k"), B: page(complete=False), C: None}
    waits = [listing.on_pages(pages) for _ in range(TRIES)]
    assert all(isinstance(effects[0], FetchView) for effects in waits)
    assert listing.on_pages(pages) == [TooFewOwners([B, C])]
    assert ExactListing(OWNERS, b"e", may_wait=False).on_pages(pages) == [TooFewOwners([B, C])]


def test_listing_reports_data_loss_if_a_majority_lost_its_paxos_state() -> None:
    listing = ExactListing(OWNERS, b"e", may_wait=False)
    replacement = page(complete=False)
    assert listing.on_pages({A: page(b"k"), B: replacement, C: replacement}) == [
        TooFewOwners([B, C], is_lost=True)
    ]
    assert listing.on_pages({A: None, B: replacement, C: page(b"k")}) == [
        TooFewOwners([A, B], is_lost=False)
    ]


def test_current_page_of_a_listing_is_read_again_if_the_owners_change() -> None:
    listing = ExactListing(OWNERS, b"e")
    effects = listing.on_pages({A: EpochMismatch(), B: page(b"k"), C: page(b"k")})
    assert effects == [FetchView([A], 0.0)]
    assert listing.on_ring([], (A, B), b"f") == [
        RequestPage(A, b"", b"f"),
        RequestPage(B, b"", b"f"),
    ]


def test_merged_page_ends_at_the_lowest_last_key_among_owners_that_have_more_pages() -> None:
    listing = ExactListing(OWNERS, b"e")
    listed, *asks = listing.on_pages(
        {A: page(b"a", b"d", last=False), B: page(b"b", b"c", last=False), C: page(b"c", b"e")}
    )
    assert isinstance(listed, Listed) and listed.keys == [b"a", b"b", b"c"]
    assert asks == [RequestPage(node, b"c", b"e") for node in OWNERS]
