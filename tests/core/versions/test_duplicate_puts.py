"""Tests of puts minted at several nodes: replacing one of the versions replaces all of them."""

from itertools import permutations, product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.client.results import Found
from dynamo_ray.core.messages.effects import Send
from dynamo_ray.core.messages.messages import Code, Merge, Mint, Minted
from dynamo_ray.core.messages.ranges import has_value
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.duplicate_puts import (
    MAX_IDLE_MARKS,
    Seen,
    has_marks,
    mark_of,
    marked_puts,
    visible_state,
    with_mark,
)
from dynamo_ray.core.versions.garbage import is_live
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.mint import CONCURRENT, mint, stored_put_id
from dynamo_ray.core.versions.pruning import idle_writers, without_writers
from dynamo_ray.core.versions.restoring import live_versions
from dynamo_ray.core.versions.version import Kind, clock_of, decode
from tests.core.histories import body, dot, state
from tests.core.histories import version as plain_version
from tests.core.replica.replicas import OWNED, A, B, C, merge_of, minted, put, replica

NOW_MS = 1_800_000_000_000
PUT = NOW_MS.to_bytes(6, "big") + b"chance...."
STORED = stored_put_id(PUT, b"old", CONCURRENT, 0)
MARK = mark_of(PUT, STORED)


class Owners:
    """A stub ring in which all partitions have the same owners."""

    def owners(self, partition: int) -> tuple[bytes, ...]:
        return A, B, C


def version(at: Dot, payload: bytes, put_id: bytes = b""):
    return plain_version(at, payload)._replace(put_id=(put_id or payload).ljust(16, b"."))


OLD, SAME = version(dot("a", 1), b"old", STORED), version(dot("b", 1), b"old", STORED)
FIRST = state(OLD)
SECOND = with_mark(state(SAME), MARK)


def stored_mark(put_id: bytes) -> Dot:
    """Return the marker of a put without a context, as releases before 0.12 wrote it."""
    writer, time_ms = mark_of(PUT, put_id)
    return Dot(writer.removesuffix(Seen.WITH_CONTEXT.ending) + Seen.WITHOUT_CONTEXT.ending, time_ms)


def replaced_by(seen: bytes, value: bytes | None = b"new") -> bytes:
    """Return the state that an empty node mints for a put whose context covers `seen`."""
    return mint(None, dot("c", 1), clock_of(seen), body(value)).state


def read(held: bytes) -> dict[Dot, bytes]:
    """Return the values that a reader of this state sees, by dot."""
    versions = decode(visible_state(held, NOW_MS)).versions
    return {one.dot: one.payload for one in versions if one.kind == Kind.VALUE}


@pytest.mark.parametrize("times", [(5, 9), (9, 5)])
def test_duplicates_are_one_sibling_for_readers_resolvers_and_restores(times) -> None:
    twice = [one._replace(wall_ms=at) for one, at in zip((OLD, SAME), times, strict=True)]
    assert Found(state(*twice), b"", False).siblings == ((b"old", 9),)
    assert [one.wall_ms for one in live_versions(state(*twice), NOW_MS)] == [9]

    equal = version(dot("c", 1), b"old", b"another put")
    found = Found(state(*twice, equal, version(dot("d", 1), b"new")), b"", False)
    assert found.resolved(lambda siblings: b" ".join(x.value for x in siblings)) == b"old old new"


# Merging states.


@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_overwritten_value_does_not_reappear_when_a_duplicate_of_its_put_is_merged_in(
    order: tuple[int, ...],
) -> None:
    """This holds in any merge order, as when a node brings the first mint back after an outage."""
    states = [FIRST, SECOND, replaced_by(SECOND)]
    one, two, three = (states[i] for i in order)
    assert read(merge(merge(one, two), three)) == {dot("c", 1): b"new"}


def test_deduplication_marker_keeps_an_overwritten_put_from_reappearing_as_a_sibling() -> None:
    after = replaced_by(SECOND)
    assert marked_puts(decode(after).clock) == {STORED}
    assert read(merge(after, FIRST)) == read(merge(FIRST, after)) == {dot("c", 1): b"new"}
    unmarked = replaced_by(state(SAME))
    assert len(read(merge(unmarked, FIRST))) == 2, "without the mark, both values are visible"


def test_overwriting_the_first_version_of_a_put_applied_twice_also_hides_the_second() -> None:
    both = merge(FIRST, SECOND)
    assert len(read(both)) == 2
    assert read(merge(both, replaced_by(FIRST))) == {dot("c", 1): b"new"}


def test_merge_keeps_a_value_even_if_a_retry_makes_two_puts_appear_to_supersede_each_other() -> (
    None
):
    """A replaced put is minted again at another node, where it replaces its own successor."""
    between = state(version(dot("a", 2), b"between"), also_seen=[dot("a", 1)])
    again = state(version(dot("b", 1), b"old", STORED), also_seen=[dot("a", 1), dot("a", 2)])
    between, again = with_mark(between, MARK), with_mark(again, MARK)
    left = merge(between, again)
    assert read(left) == read(merge(again, between)) == {dot("b", 1): b"old"}
    beside = state(version(dot("c", 1), b"beside"))
    assert set(read(merge(left, beside)).values()) == {b"old", b"beside"}, "the value stays visible"


def test_stored_puts_that_have_each_replaced_a_version_of_the_other_both_stay_visible() -> None:
    sides = []
    for node, kept in ("a", b"one"), ("b", b"two"):
        side = state(version(dot(node, 2), kept), also_seen=[dot(node, 1)])
        for put_id in b"one", b"two":
            side = with_mark(side, stored_mark(put_id.ljust(16, b".")))
        sides.append(side)
    sides[0] = merge(sides[0], state(version(dot("c", 1), b"beside")))
    assert set(read(merge(*sides)).values()) == {b"one", b"two", b"beside"}


def test_distinct_concurrent_puts_stay_siblings() -> None:
    stored = b"another put....."
    other = with_mark(state(version(dot("b", 1), b"old", stored)), mark_of(PUT, stored))
    assert len(read(merge(FIRST, other))) == 2


def test_deleted_value_stays_hidden_when_a_duplicate_of_its_put_arrives() -> None:
    """The key counts as dead, and pruning its clock does not bring the value back."""
    deleted = mint(None, dot("c", 1), clock_of(SECOND), body(None)).state
    held = merge(deleted, FIRST)
    assert len(decode(held).versions) == 2 and read(held) == {}
    assert has_value(FIRST, NOW_MS) and not has_value(held, NOW_MS)
    assert is_live(FIRST, NOW_MS) and not is_live(held, NOW_MS)
    swept = without_writers(held, idle_writers(decode(held)))
    assert read(swept) == {} and decode(swept).clock != decode(held).clock


def test_put_deduplication_forgets_the_oldest_put_ids_unless_their_values_are_still_stored() -> (
    None
):
    held = SECOND
    for number in range(MAX_IDLE_MARKS + 10):
        late = (NOW_MS + 1 + number).to_bytes(6, "big") + b"chance...."
        held = with_mark(
            held, mark_of(late, b"%d" % number + bytes(15)[: 16 - len(b"%d" % number)])
        )
    kept = marked_puts(decode(merge(held, state(version(dot("c", 1), b"beside")))).clock)
    assert len(kept) == MAX_IDLE_MARKS + 1 and STORED in kept, "the mark of a held put is kept too"
    assert not any(one.startswith(b"0\x00") for one in kept), "the oldest mark is dropped"


def test_deduplication_treats_a_put_id_without_a_valid_timestamp_as_the_oldest() -> None:
    """Clients of older releases generate fully random put ids, without a timestamp."""
    assert mark_of(b"\xff" * 16, STORED).counter == 1 < mark_of(PUT, STORED).counter


_marks = st.lists(st.integers(0, 3), max_size=3)


@pytest.mark.extended
@given(
    st.lists(st.tuples(st.sampled_from("abc"), st.integers(0, 3), _marks), min_size=2, max_size=6)
)
def test_replicas_that_applied_the_same_put_separately_converge_when_merged_repeatedly(
    told: list,
) -> None:
    """This holds for any number of mints per put and any distribution of the marks."""
    copies, counts = [], dict.fromkeys("abc", 0)
    for node, number, marks in told:
        counts[node] += 1
        one = state(version(dot(node, counts[node]), b"%d" % number))
        for mark in marks:
            one = with_mark(one, mark_of(PUT, b"%d" % mark + b"." * 15))
        copies.append(one)
    for a, b in product(copies, copies):
        assert merge(a, b) == merge(b, a)
    for _ in range(len(copies) + 1):
        for at in range(len(copies)):
            copies[at] = copies[at - 1] = merge(copies[at], copies[at - 1])
    assert len(set(copies)) == 1 and read(copies[0])


# Storage nodes.


def again(value: bytes = b"old", put_id: bytes = PUT) -> Mint:
    return Mint([b"k"], [OWNED], [value], [CONCURRENT], [put_id], [0], again=True)


def test_retried_put_is_recorded_in_the_keys_vector_clock_for_deduplication() -> None:
    node = replica(B)
    told = minted(node.on_mint("co", again(), NOW_MS))
    assert told.states == [node.maps[OWNED][b"k"]] and has_marks(told.states[0])
    assert told.contexts == [clock_of(told.states[0])]
    assert marked_puts(decode(told.states[0]).clock) == {STORED}


def test_put_that_is_not_a_retry_adds_no_deduplication_marker_to_the_clock() -> None:
    assert not has_marks(put(replica(), b"k", b"v"))


def test_retried_put_is_not_applied_again_if_the_keys_clock_records_its_put_id() -> None:
    node = replica(C)
    node.on_merge("co", merge_of(b"k", replaced_by(SECOND)))
    before = node.maps[OWNED][b"k"]
    reply = minted(node.on_mint("co", again(), NOW_MS))
    assert node.maps[OWNED][b"k"] == before and reply.codes in ([], [Code.OK])
    assert node.recognised == 1
    beside = mint(None, dot("b", 2), reply.clocks[0], body(b"newest")).state
    assert read(merge(FIRST, beside)) == {dot("b", 2): b"newest"}, "the context covers the put"


def test_late_retry_does_not_bring_back_an_overwritten_value() -> None:
    """The node's first mint was already replaced when the second mint arrives with its mark."""
    node = replica(A)
    node.on_merge("co", merge_of(b"k", FIRST))
    node.on_merge("co", merge_of(b"k", replaced_by(FIRST)))
    node.on_persisted(node.queue.last)
    node.on_merge("co", merge_of(b"k", SECOND))
    assert read(node.maps[OWNED][b"k"]) == {dot("c", 1): b"new"}


@pytest.mark.parametrize("has_read", [True, False])
def test_put_applied_twice_does_not_reappear_after_an_overwrite_at_a_fallback_replica(
    has_read,
) -> None:
    """No node ever holds both versions, because the stand-in delivers only the overwrite."""
    stand_in = replica(A, owned=())
    first = put(stand_in, b"k", b"old", put_id=PUT, hint_for=B)
    delivered = put(stand_in, b"k", b"new", clock_of(first) if has_read else None, hint_for=B)
    owner = replica(B)
    for one in (SECOND, delivered):
        owner.on_merge("co", merge_of(b"k", one))
    assert list(read(owner.maps[OWNED][b"k"]).values()) == [b"new"]


def test_causal_context_stays_bounded_over_successive_puts_at_a_fallback_replica() -> None:
    stand_in, context = replica(A, owned=()), CONCURRENT
    for i in range(3 * MAX_IDLE_MARKS):
        put_id = (NOW_MS + i).to_bytes(6, "big") + b"chance...."
        message = Mint([b"k"], [OWNED], [b"%d" % i], [context], [put_id], [0], B)
        context = minted(stand_in.on_mint("co", message, NOW_MS)).contexts[0]
    assert len(marked_puts(decode(context).clock)) == MAX_IDLE_MARKS + 1
    assert list(read(stand_in.maps[OWNED][b"k"]).values()) == [b"%d" % i]


def test_late_duplicate_of_a_put_is_kept_if_discarding_it_would_also_lose_a_newer_write() -> None:
    """Hiding this stored put would leave neither its value nor the one that it overwrote."""
    node = replica(A)
    successor = replaced_by(FIRST)
    for one in (FIRST, successor, state(version(dot("d", 1), b"beside"))):
        node.on_merge("co", merge_of(b"k", one))
    node.on_persisted(node.queue.last)
    late = with_mark(state(SAME, also_seen=[dot("a", 1), dot("c", 1)]), stored_mark(STORED))
    node.on_merge("co", merge_of(b"k", late))
    assert set(read(node.maps[OWNED][b"k"]).values()) == {b"old", b"beside"}


def test_replica_persists_the_removal_of_a_duplicate_version_before_telling_its_peers() -> None:
    node = replica(A)
    node.on_merge("co", merge_of(b"k", FIRST))
    node.on_merge("co", merge_of(b"k", replaced_by(FIRST)))
    node.on_persisted(node.queue.last)
    node.on_merge("co", merge_of(b"k", SECOND))
    owners = Owners()
    assert node.corrections(owners, frozenset()) == []
    node.on_persisted(node.queue.last)
    held = node.maps[OWNED][b"k"]
    assert node.corrections(owners, frozenset({B})) == [Send(C, Merge([b"k"], [OWNED], [held]))]
    assert node.corrections(owners, frozenset()) == [], "it is sent only once"


def test_replica_tells_its_peers_about_a_duplicate_even_if_the_key_is_always_busy() -> None:
    node = replica(A)
    for one in (FIRST, replaced_by(FIRST), SECOND):
        node.on_merge("co", merge_of(b"k", one))
    node.on_persisted(node.queue.last)
    logged = node.maps[OWNED][b"k"]
    node.on_merge("co", merge_of(b"k", state(version(dot("d", 1), b"unlogged"))))
    assert node.corrections(Owners(), frozenset({B})) == [Send(C, Merge([b"k"], [OWNED], [logged]))]
    assert not node.has_corrections


def test_context_returned_by_a_retried_put_also_supersedes_the_version_from_its_first_attempt() -> (
    None
):
    assert Minted([SECOND], []).clocks == [clock_of(SECOND)]
    assert read(merge(FIRST, replaced_by(SECOND))) == {dot("c", 1): b"new"}


def overwritten_twice():
    """Return two owners, the first with a hidden duplicate, and two successors' contexts."""
    nodes, contexts = (replica(b"d" * 8), replica(b"e" * 8)), []
    nodes[0].on_merge("co", merge_of(b"k", FIRST))
    for number, value in enumerate((b"phone", b"laptop")):
        successor = mint(None, dot("c", 1, number + 1), clock_of(SECOND), body(value))
        contexts.append(successor.context)
        for node in nodes:
            node.on_merge("co", merge_of(b"k", successor.delta))
    return nodes, contexts


def test_hidden_duplicate_stays_hidden_if_two_copies_each_have_a_newer_write():
    for order in (1, -1):
        nodes, contexts = overwritten_twice()
        writes = zip(nodes[::order], (b"phone 2", b"laptop 2"), contexts, strict=True)
        copies = [put(node, b"k", value, context) for node, value, context in writes]
        assert sorted(read(merge(*copies)).values()) == [b"laptop 2", b"phone 2"]


def test_later_put_drops_a_hidden_duplicate():
    (node, _), contexts = overwritten_twice()
    assert len(decode(node.maps[OWNED][b"k"]).versions) == 3
    assert len(decode(put(node, b"k", b"newer", merge(*contexts))).versions) == 1
