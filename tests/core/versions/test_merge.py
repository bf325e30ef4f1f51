"""Tests of merging states: examples, algebraic laws, and a comparison with a reference model."""

from functools import reduce
from itertools import combinations, product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.versions.clock import Dot, join
from dynamo_ray.core.versions.merge import merge, merge_all, merge_into, replaced
from dynamo_ray.core.versions.version import (
    PUT_ID_AT,
    State,
    decode,
    decode_clock,
    digest,
    encode,
    hide_expired,
    purged,
)
from tests.core.histories import (
    History,
    TwinNode,
    dot,
    dot_bytes,
    histories,
    seen,
    shown,
    state,
    version,
)


def test_later_version_of_a_writer_replaces_its_earlier_version() -> None:
    old = state(version(dot("a", 1), b"v1"))
    new = state(version(dot("a", 2), b"v2"), also_seen=[dot("a", 1)])
    assert merge(old, new) == merge(new, old) == new


def test_concurrent_versions_stay_siblings() -> None:
    """Example from dvvset.erl: merge {[{a,1,[v1]}],[]} with {[{b,1,[v2]}],[]}."""
    both = merge(state(version(dot("a", 1), b"v1")), state(version(dot("b", 1), b"v2")))
    assert shown(both) == {dot("a", 1): b"v1", dot("b", 1): b"v2"}


def test_merge_drops_a_version_that_either_replica_has_already_superseded() -> None:
    """Example from dvvset.erl: {[{a,1,[]}],[]} and {[{a,2,[v2,v1]}],[]} give {[{a,2,[v2]}],[]}."""
    w = state(also_seen=[dot("a", 1)])
    z = state(version(dot("a", 1), b"v1"), version(dot("a", 2), b"v2"))
    assert merge(w, z) == merge(z, w)
    assert shown(merge(w, z)) == {dot("a", 2): b"v2"}
    assert decode(merge(w, z)).clock == decode_clock(seen(dot("a", 1), dot("a", 2)))


def test_merge_keeps_the_clock_entries_of_a_state_that_has_no_versions() -> None:
    """Example from dvvset.erl: merge {[{x,1,[]}],[]} with {[{a,1,[v1]}],[]}."""
    both = merge(state(also_seen=[dot("x", 1)]), state(version(dot("a", 1), b"v1")))
    assert both == state(version(dot("a", 1), b"v1"), also_seen=[dot("x", 1)])


def test_equal_values_of_two_writers_stay_two_versions() -> None:
    """Example from dvvset.erl: merge {a,2,[]}+{b,1,[v3]} with {a,2,[]}+{c,1,[v3]}."""
    base = [dot("a", 1), dot("a", 2)]
    left = state(version(dot("b", 1), b"v3"), also_seen=base)
    right = state(version(dot("c", 1), b"v3"), also_seen=base)
    assert shown(merge(left, right)) == {dot("b", 1): b"v3", dot("c", 1): b"v3"}


def test_write_by_a_node_that_lost_its_disk_survives_a_merge_only_under_a_new_writer_id() -> None:
    """If a node loses its disk and reuses the dot (a,1), the merge drops that new write."""
    everywhere = state(version(dot("a", 3), b"v3"), also_seen=[dot("a", 1), dot("a", 2)])
    reused = state(version(dot("a", 1), b"v4"))
    assert shown(merge(everywhere, reused)) == {dot("a", 3): b"v3"}  # v4 is lost
    for fresh in (dot("a", 1, run=2), dot("a", 1, key_epoch=2)):
        kept = merge(everywhere, state(version(fresh, b"v4")))
        assert shown(kept) == {dot("a", 3): b"v3", fresh: b"v4"}


def test_recreated_key_survives_a_late_tombstone() -> None:
    """A key is reaped and written again. Then a stand-in delivers the old tombstone."""
    tombstone = state(version(dot("a", 4), None), also_seen=[dot("a", n) for n in (1, 2, 3)])
    recreated = state(version(dot("a", 1, key_epoch=2), b"new"))
    assert shown(merge(recreated, tombstone)) == {
        dot("a", 4): b"",
        dot("a", 1, key_epoch=2): b"new",
    }


def test_value_beats_its_purged_copy_which_a_wrong_clock_may_have_made() -> None:
    expiring = state(version(dot("a", 1), b"v")._replace(expiry_ms=50))
    hidden = hide_expired(expiring, now_ms=50)
    assert hidden != expiring
    assert merge(expiring, hidden) == merge(hidden, expiring) == expiring
    assert digest(expiring) == digest(hidden)


@pytest.mark.extended
@given(histories)
def test_merge_is_commutative_associative_and_idempotent(history: History) -> None:
    states = list(dict.fromkeys(held for held, _ in history.states))[-6:]
    for a in states:
        assert merge(a, a) == a
    for a, b in combinations(states, 2):
        assert merge(a, b) == merge(b, a)
        assert merge(merge(a, b), b) == merge(a, b)
        assert decode(merge(a, b)).clock == join(decode(a).clock, decode(b).clock)
    for a, b, c in combinations(states, 3):
        assert merge(merge(a, b), c) == merge(a, merge(b, c))


@pytest.mark.extended
@given(histories)
def test_merge_all_equals_merging_one_by_one(history: History) -> None:
    states = [held for held, _ in history.states][-7:]
    for count in range(1, len(states) + 1):
        assert merge_all(states[:count]) == reduce(merge, states[:count])


@pytest.mark.extended
@given(histories)
def test_merge_of_two_states_matches_the_union_of_their_causal_histories(history: History) -> None:
    for (a, left), (b, right) in product(history.states[-5:], repeat=2):
        twin = TwinNode(history.past, left.known | right.known)
        history.check(merge(a, b), twin)


@pytest.mark.extended
@given(histories)
def test_fast_path_and_general_path_give_the_same_merge(history: History) -> None:
    states = [held for held, _ in history.states]
    for a, b in product(states[-6:], repeat=2):
        merged, gone = merge_into(a, b)
        assert merge(a, b) == merged == encode(_merged(decode(a), decode(b)))
        assert gone == replaced(a, merged) == _gone(decode(a), decode(merged))


def _merged(a: State, b: State) -> State:
    """Merge two states version by version, as a reference for the optimised merge."""
    left = {version.dot: version for version in a.versions}
    right = {version.dot: version for version in b.versions}
    both = [max(left[dot], right[dot]) for dot in left.keys() & right.keys()]
    new = [v for v in a.versions if v.dot not in right and not b.clock.covers(v.dot)]
    new += [v for v in b.versions if v.dot not in left and not a.clock.covers(v.dot)]
    return State(join(a.clock, b.clock), tuple(sorted(both + new)))


def _gone(before: State, after: State) -> list[tuple[bytes, bytes]]:
    kept = {version.dot for version in after.versions}
    return [(v.put_id, dot_bytes(v.dot)) for v in before.versions if v.dot not in kept]


@pytest.mark.extended
@given(histories)
def test_purging_expired_values_before_or_after_a_merge_gives_the_same_digest(
    history: History,
) -> None:
    """Purging expired values before or after a merge gives the same digest."""
    for (a, _), (b, _) in product(history.states[-4:], repeat=2):
        gone = _purge(a)
        assert merge(gone, b) == merge(b, gone)
        assert digest(merge(gone, b)) == digest(merge(a, b))
        assert merge(gone, a) == a


def _purge(held: bytes) -> bytes:
    decoded = decode(held)
    return encode(State(decoded.clock, tuple(purged(v) for v in decoded.versions)))


@pytest.mark.extended
@given(histories)
def test_list_of_replaced_versions_has_every_version_that_a_merge_dropped(history: History) -> None:
    for (a, _), (b, _) in product(history.states[-6:], repeat=2):
        after = merge(a, b)
        gone = sorted(shown(a).keys() - shown(after).keys())
        assert sorted(d for _, d in replaced(a, after)) == [dot_bytes(d) for d in gone]
        assert _ids(replaced(a, None)) == set(_put_ids(a).items())


def test_diff_of_a_key_before_and_after_a_write_gives_the_ids_of_the_overwritten_versions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    old = state(version(dot("a", 1), b"v1"))
    new = state(version(dot("a", 2), b"v2"), also_seen=[dot("a", 1)])
    with monkeypatch.context() as patch:
        patch.setattr("dynamo_ray.core.versions.merge.split_state", None)
        assert replaced(old, new) == [(old[PUT_ID_AT : PUT_ID_AT + 16], dot_bytes(dot("a", 1)))]
        assert replaced(old, old) == []
        assert replaced(old, None) == replaced(old, new)
    other = state(version(dot("b", 1), b"v2"), also_seen=[dot("a", 1)])
    assert replaced(old, other) == replaced(old, None)


def test_diff_of_a_key_finds_no_overwritten_version_if_only_its_vector_clock_advanced() -> None:
    both = state(version(dot("a", 1), b"v1"), also_seen=[dot("a", 2)])
    after = state(version(dot("a", 1), b"v1"), also_seen=[dot("a", 2), dot("a", 3)])
    assert replaced(both, after) == []


def _put_ids(held: bytes) -> dict[Dot, bytes]:
    return {v.dot: v.put_id for v in decode(held).versions}


def _ids(pairs: list[tuple[bytes, bytes]]) -> set[tuple[Dot, bytes]]:
    return {(Dot(d[:30], int.from_bytes(d[30:], "big")), put_id) for put_id, d in pairs}


@pytest.mark.extended
@given(histories, st.integers(0, 10))
def test_merged_state_does_not_depend_on_the_delivery_order(history: History, turn: int) -> None:
    states = [held for held, _ in history.states][-5:]
    turned = states[turn % len(states) :] + states[: turn % len(states)] if states else []
    assert _fold(states) == _fold(turned) == _fold(states + states[::-1])


def _fold(states: list[bytes]) -> bytes:
    result = b""
    for one in states:
        result = merge(result, one) if result else one
    return result


def test_merge_keeps_concurrent_versions_with_equal_put_ids() -> None:
    a = state(version(dot("a", 1), b"v")._replace(put_id=b"1" * 16))
    b = state(version(dot("b", 1), b"v")._replace(put_id=b"1" * 16))
    assert shown(merge(a, b)) == {dot("a", 1): b"v", dot("b", 1): b"v"}
