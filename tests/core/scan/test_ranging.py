"""Tests of prefix search across all nodes: each acknowledged key is found exactly once."""

from collections.abc import Callable, Iterable
from itertools import pairwise
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo_ray.core.membership.ring import Member, Ring, claim, partition_of, reclaim
from dynamo_ray.core.messages.ranges import Range, Ranged, has_value, strip_values
from dynamo_ray.core.messages.summaries import KeySummary
from dynamo_ray.core.scan.partition_scan import EpochMismatch, FetchView, RequestPage
from dynamo_ray.core.scan.ranging import KeyPage, PrefixListing
from dynamo_ray.core.scan.retries import TRIES
from dynamo_ray.core.versions.clock import Clock, Dot
from dynamo_ray.core.versions.version import Kind, State, Version, encode

NODES = [b"node%04d" % i for i in range(5)]
MEMBERS = [Member(node, node.decode()) for node in NODES]
RING = claim(MEMBERS, partitions=16)
NEEDED, NOW_MS = 2, 1000
Held = dict[bytes, dict[bytes, bytes]]
Answer = Callable[[RequestPage], Ranged | EpochMismatch | None]


def state(counter: int, kind: Kind = Kind.VALUE, expiry_ms: int = 0) -> bytes:
    writer, payload = b"w" * 30, b"value" if kind == Kind.VALUE else b""
    version = Version(Dot(writer, counter), kind, 0, expiry_ms, bytes(16), payload)
    return encode(State(Clock({writer: counter}), (version,)))


def page(of: dict[bytes, bytes], asked: Range, doubted: Iterable[int] = ()) -> Ranged:
    named = sorted(key for key in of if key.startswith(asked.prefix) and key > asked.after)
    keys = named[: asked.most]
    return Ranged(
        keys, [strip_values(of[key]) for key in keys], len(keys) < asked.most, tuple(doubted)
    )


def span(
    asked: Range, answer: Answer, ring: Ring = RING, learn: Callable[[], Ring] = lambda: RING
) -> KeyPage:
    """Run one step of a prefix search against `answer`, and return the resulting span of keys."""
    ranging = PrefixListing(asked, NEEDED, NOW_MS, ring, ())
    effects = ranging.start()
    while not isinstance(effects[0], KeyPage):
        if isinstance(effects[0], FetchView):
            effects = ranging.on_ring(learn(), ())
        else:
            asks = [effect for effect in effects if isinstance(effect, RequestPage)]
            effects = ranging.on_pages({ask.node: answer(ask) for ask in asks})
    return effects[0]


@pytest.mark.extended
@settings(max_examples=300)
@given(st.integers(0, 2**32), st.integers(1, 12))
def test_prefix_listing_finds_each_acknowledged_key_once_if_r_owners_answer(
    seed: int, most: int
) -> None:
    rng, held, alive = Random(seed), Held({node: {} for node in NODES}), set[bytes]()
    for number in range(rng.randrange(40)):
        key = b"%s%d" % (rng.choice((b"a:", b"b:")), number)
        owners = list(RING.owners(partition_of(key, RING.partitions)))
        rng.shuffle(owners)
        is_deleted = rng.random() < 0.3
        latest = state(2, Kind.TOMBSTONE if is_deleted else Kind.VALUE)
        for node in owners[:2]:
            held[node][key] = latest
        if rng.random() < 0.5:  # the third owner still has an older state
            held[owners[2]][key] = state(1, rng.choice((Kind.VALUE, Kind.TOMBSTONE)))
        if not is_deleted and key.startswith(b"a:"):
            alive.add(key)
    found, after, is_last, tries = list[bytes](), b"", False, 0
    while not is_last:
        asked = Range(b"a:", after, most)
        tries += 1
        silent = set(rng.sample(NODES, rng.choice((0, 0, 1, 2)) if tries < 20 else 0))
        doubted = rng.sample(range(16), 3) if rng.random() < 0.3 and tries < 20 else ()
        one = span(
            asked,
            lambda ask, asked=asked, silent=silent, doubted=doubted: (  # type: ignore[misc]
                None if ask.node in silent else page(held[ask.node], asked, doubted)
            ),
        )
        if one.incomplete:
            assert one.received < NEEDED
            continue
        assert one.last or one.end > after
        assert len(one.keys) <= most
        found += one.keys
        after, is_last = one.end, one.last
    assert found == sorted(alive)
    assert all(a < b for a, b in pairwise(found))


def test_prefix_listing_reports_how_many_partitions_missed_the_read_quorum() -> None:
    """Two of five nodes are down, which leaves some partitions with a single owner."""
    away = NODES[:2]
    with_one = sum(len({*RING.owners(p)} - {*away}) < 2 for p in range(16))
    one = span(Range(b"", b"", 9), lambda ask: None if ask.node in away else page({}, RANGE))
    assert with_one and (one.received, one.incomplete) == (1, with_one)
    whole = span(RANGE, lambda ask: page({}, RANGE, [3] if ask.node in RING.owners(3) else ()))
    assert (whole.received, whole.incomplete) == (0, 1), "all owners of one partition are in doubt"
    assert span(RANGE, lambda ask: page({}, RANGE)) == KeyPage([], b"", True, 3, 0)


RANGE = Range(b"", b"", 9)


def test_prefix_listing_asks_all_nodes_again_after_owners_change() -> None:
    """Otherwise, the source and the target of one slot could count as two owners."""
    new = reclaim(RING, [*MEMBERS, Member(b"newcomer", "new")])
    asked: list[tuple[bytes, bytes | None]] = []

    def answer(ask: RequestPage) -> Ranged | EpochMismatch:
        asked.append((ask.node, ask.epoch))
        is_known = ask.epoch == new.epoch or ask.node != NODES[0]
        return page({b"k": state(1)}, RANGE) if is_known else EpochMismatch()

    assert span(RANGE, answer, learn=lambda: new).keys == [b"k"]
    assert asked == [
        *((node, RING.epoch) for node in NODES),
        *((one.node, new.epoch) for one in new.members),
    ]


def test_prefix_listing_retries_only_nodes_with_a_ring_mismatch_and_eventually_gives_up() -> None:
    asked: list[bytes] = []

    def answer(ask: RequestPage) -> Ranged | EpochMismatch:
        asked.append(ask.node)
        return EpochMismatch() if ask.node in behind else page({}, RANGE)

    behind = NODES[:2]
    assert span(RANGE, answer).received == 1
    assert asked == [*NODES, *behind * TRIES]
    asked, behind = [], NODES[:1]
    assert span(RANGE, answer).received == 2
    assert asked == [*NODES, *behind], "after one retry, the other nodes suffice"


def test_prefix_listing_that_times_out_returns_the_keys_so_far_flagged_as_incomplete() -> None:
    ranging = PrefixListing(RANGE, NEEDED, NOW_MS, RING, NODES[:1])
    asks = ranging.start()
    assert [ask.node for ask in asks if isinstance(ask, RequestPage)] == NODES[1:]
    told = {node: page({b"k": state(1)}, RANGE) for node in NODES[1:4]}
    (learn,) = ranging.on_pages({**told, NODES[4]: EpochMismatch()})
    assert isinstance(learn, FetchView)
    (late,) = ranging.on_late()
    assert isinstance(late, KeyPage) and late.keys == [b"k"] and late.incomplete


def test_prefix_listing_does_not_wait_for_slow_nodes_once_r_owners_answer() -> None:
    ranging = PrefixListing(RANGE, NEEDED, NOW_MS, RING, ())
    ranging.start()
    told = {node: page({}, RANGE) for node in NODES}
    without_one = {node: told[node] for node in NODES[1:]}
    assert ranging.has_quorum(without_one)
    assert not ranging.has_quorum({node: told[node] for node in NODES[2:]})
    assert ranging.has_quorum({**without_one, NODES[0]: EpochMismatch()})
    assert not ranging.has_quorum({**without_one, NODES[1]: page({}, RANGE, range(16))})


def test_greatest_ballot_decides_whether_a_linearizable_key_exists() -> None:
    marks = {
        NODES[0]: {b"gone": KeySummary(b"1", 4, 9), b"there": KeySummary(b"2", 7, 9)},
        NODES[1]: {b"gone": KeySummary(b"2", 0, 0), b"there": KeySummary(b"1", 0, 0)},
    }
    asked = Range(b"", b"", 9, exact=True)

    def answer(ask: RequestPage) -> Ranged:
        held = marks.get(ask.node, {})
        return Ranged(sorted(held), [held[key].to_bytes() for key in sorted(held)], True)

    found = span(asked, answer)
    assert (found.keys, found.expired) == ([b"gone", b"there"], (b"gone",))


@pytest.mark.parametrize("count, to_get", [(1, [b"k"]), (2, [])])
@pytest.mark.parametrize("others", [KeySummary(b"1", 4, 9), KeySummary(b"", 0, 0)])
def test_listing_confirms_a_tombstone_by_a_get_unless_a_majority_has_it(count, to_get, others):
    deleted_at = RING.owners(partition_of(b"k", RING.partitions))[:count]

    def answer(ask: RequestPage) -> Ranged:
        summary = KeySummary(b"2", 0, 0) if ask.node in deleted_at else others
        return Ranged([b"k"], [summary.to_bytes()], True)

    found = span(Range(b"", b"", 9, exact=True), answer)
    assert found.keys == list(found.expired) == to_get


@pytest.mark.parametrize("is_owner", [False, True])
def test_listing_omits_a_deleted_linearizable_key_that_only_a_non_voting_node_still_has(
    is_owner: bool,
) -> None:
    """The voting owners have deleted the key and have already dropped its tombstone."""
    partition = partition_of(b"gone", RING.partitions)
    owners = RING.owners(partition)
    holder = owners[2] if is_owner else next(one for one in NODES if one not in owners)
    mark = KeySummary(b"1", 4, 9).to_bytes()

    def answer(ask: RequestPage) -> Ranged:
        if ask.node == holder:
            return Ranged([b"gone"], [mark], True, [partition] if is_owner else [])
        return Ranged([], [], True)

    assert span(Range(b"", b"", 9, exact=True), answer) == KeyPage([], b"", True, 3 - is_owner, 0)


@pytest.mark.parametrize("kind", Kind)
@pytest.mark.parametrize("siblings", [1, 3])
def test_versions_stripped_of_their_values_still_show_whether_the_key_is_live(
    kind: Kind, siblings: int
) -> None:
    payload = {Kind.VALUE: b"x" * 99, Kind.TOMBSTONE: b"", Kind.PURGED: bytes(16)}[kind]
    dots = [Dot(bytes([i]) * 30, 1) for i in range(siblings)]
    clock = Clock({dot.writer: 1 for dot in dots})
    for expiry_ms in (0, NOW_MS, NOW_MS + 1):
        one = State(clock, tuple(Version(d, kind, 0, expiry_ms, bytes(16), payload) for d in dots))
        whole, left = encode(one), strip_values(encode(one))
        is_there = kind == Kind.VALUE and expiry_ms != NOW_MS
        assert has_value(whole, NOW_MS) == has_value(left, NOW_MS) == is_there
        assert b"x" not in left and len(left) <= len(whole)
