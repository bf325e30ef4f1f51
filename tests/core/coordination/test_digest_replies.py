"""Tests of gets in which only the nearest owner sends values, and of the choice of that owner."""

from itertools import permutations, product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.coordination.nearness import node_ranks
from dynamo_ray.core.coordination.routing import Route
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord
from dynamo_ray.core.messages.effects import Done, Send
from dynamo_ray.core.messages.messages import Code, Fetch, Fetched, Merge
from dynamo_ray.core.versions.digests import digest_of
from dynamo_ray.core.versions.version import decode, is_canonical, purged
from tests.core.coordination.checked_get import CheckedGet
from tests.core.coordination.test_get import BESIDE, NEW, OLD, A, B, C, D, ask, found, repair
from tests.core.histories import dot, state, version

DIGESTS = Fetch([b"k"], [7], digest_above=1)


def started(r=2):
    get = CheckedGet(DIGESTS, Route((A, B, C), (D,)), r, nearest=A)
    assert get.start() == [*ask(A), Send(B, DIGESTS), Send(C, DIGESTS)]
    return get


def digest(held):
    return Fetched([held and digest_of(held)])


def values_in(held):
    return {one.payload for one in decode(held).versions} if held else set()


def test_digest_has_no_value_and_cannot_be_stored():
    assert digest_of(NEW) == b"\x03" + NEW[1:].removesuffix(b"new")
    assert not is_canonical(digest_of(state(version(dot("a", 1), b""))))


def test_equal_and_stale_digests_need_no_second_read():
    get = started()
    assert get.on_fetched(B, digest(OLD)) == []
    assert get.on_fetched(A, Fetched([NEW])) == [found(NEW)]
    assert get.on_fetched(C, digest(NEW)) == [repair(B, NEW)]


@pytest.mark.parametrize("r", [1, 2, 3])
def test_answer_has_every_sibling_of_r_owners_and_all_are_repaired_in_any_order(r):
    def expected(states):
        values = set().union(*map(values_in, states))
        return values - {b"old"} if b"new" in values else values

    for states, order in product(
        product([None, OLD, NEW, BESIDE], repeat=3), permutations((A, B, C))
    ):
        get, held, answers = started(r), dict(zip((A, B, C), states, strict=True)), []
        due = [Send(node, DIGESTS) if node != A else ask(A)[0] for node in order]
        for effect in due:
            if isinstance(effect, Done):
                answers.append(values_in(effect.outcome.states[0]))
            elif isinstance(effect.message, Merge):
                [held[effect.node]] = effect.message.states
            else:
                its = held[effect.node]
                due += get.on_fetched(
                    effect.node, digest(its) if effect.message == DIGESTS else Fetched([its])
                )
        assert get.closed and len(answers) == 1
        assert answers[0] in [
            expected(some) for n in range(r, 4) for some in permutations(states, n)
        ]
        assert [values_in(one) for one in held.values()] == [expected(states)] * 3


EVENTS = "reply reply reply incomplete lost busy late suspected removed deadline".split()


@pytest.mark.extended
@given(
    st.lists(st.tuples(st.sampled_from(EVENTS), st.integers(0, 3)), max_size=12),
    st.lists(st.sampled_from([None, OLD, NEW, BESIDE]), min_size=4, max_size=4),
    st.integers(1, 3),
)
def test_get_with_digests_keeps_its_invariants_and_has_one_answer_in_any_order(steps, states, r):
    get, held = started(r), dict(zip((A, B, C, D), states, strict=True))
    calls, answers = [*ask(A), Send(B, DIGESTS), Send(C, DIGESTS)], []
    while calls:
        event, which = steps.pop(0) if steps else ("reply", 0)
        call, node = calls[which % len(calls)], (A, B, C, D)[which]
        if event == "deadline":
            was_answered, effects = get.answered, get.on_deadline()
            assert get.closed or not was_answered
        elif event == "removed":
            effects = get.on_removed(frozenset({node}))
        elif event in ("late", "suspected"):  # its call stays open
            effects = getattr(get, f"on_{event}")(node)
        else:
            calls.remove(call)
            its = held[call.node]
            shown = digest(its).states if call.message == DIGESTS else [its]
            if event in ("lost", "busy"):
                code = Code.OVERLOADED if event == "busy" else Code.NOT_READY
                effects = get.on_refused(call.node, code)
            else:
                effects = get.on_fetched(call.node, Fetched(shown, event == "reply"))
        answers += [one for one in effects if isinstance(one, Done)]
        calls += [one for one in effects if isinstance(getattr(one, "message", None), Fetch)]
    assert get.closed and len(answers) == 1


def test_value_is_fetched_if_the_nearest_owner_has_purged_it():
    get = started()
    get.on_fetched(A, Fetched([state(purged(version(dot("a", 1), b"old")))]))
    assert get.on_fetched(B, digest(OLD)) == ask(B)


@pytest.mark.parametrize(
    "event", [CheckedGet.on_late, CheckedGet.on_failure, CheckedGet.on_suspected]
)
def test_get_goes_around_the_nearest_owner_and_asks_only_one_other(event):
    get = started()
    assert get.on_fetched(C, digest(NEW)) == get.on_fetched(B, digest(NEW)) == []
    assert event(get, A) == ask(C)
    assert get.on_fetched(C, Fetched([NEW])) == [found(NEW)]


def test_digest_does_not_count_if_its_owner_fails_before_it_sends_the_value():
    get = started()
    get.on_fetched(A, Fetched([OLD]))
    assert get.on_fetched(B, digest(NEW)) == ask(B)
    assert get.on_failure(B) == [] and not get.answered


def test_get_closes_at_its_deadline_although_a_digest_waits_for_values():
    get = started(r=1)
    get.on_fetched(B, digest(NEW))
    assert get.on_fetched(C, digest(None)) == [found(None)]
    assert get.on_deadline() == [] and get.closed


def test_digest_of_an_owner_that_has_failed_is_dropped():
    get = started()
    get.on_fetched(B, digest(NEW))
    get.on_failure(B)
    assert get.on_fetched(A, Fetched([NEW])) == []


def test_digest_is_read_again_if_the_owner_whose_values_it_relied_on_is_removed():
    get = started(r=3)
    get.on_fetched(A, Fetched([NEW]))
    get.on_fetched(B, digest(OLD))
    assert get.on_removed(frozenset({A})) == ask(A, B)


def test_value_of_a_stand_in_does_not_make_a_digest_count():
    get = started()
    get.on_fetched(B, digest(NEW))
    get.on_fetched(D, Fetched([NEW], complete=False))
    assert get.on_fetched(C, digest(NEW)) == []


@pytest.mark.parametrize(
    ("host", "zone", "order"),
    [
        ("h2", "x", [B, A, D, C]),
        ("h2", "", [B, A, D, C]),
        ("h9", "y", [C, D, A, B]),
        ("h9", "", [D, C, A, B]),
    ],
)
def test_nodes_rank_by_host_then_zone_then_ping(host, zone, order):
    places = {A: ("h1", "x"), B: ("h2", "x"), C: ("h3", "y"), D: ("h4", "z")}
    nodes = [
        MemberRecord(b"", 1, node, NODE_ROLE, "", at, 1, its) for node, (at, its) in places.items()
    ]
    ranks = node_ranks(nodes, host, zone, {A: 0.0, B: 0.003, C: 0.002, D: 0.001}.get)
    assert sorted(places, key=ranks.get) == order
