"""Tests of the get state machine: quorum counting, merging and read repair."""

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.coordination.get import Get
from dynamo_ray.core.coordination.minted_keys import OVERLOADED_TEXT
from dynamo_ray.core.coordination.routing import Route
from dynamo_ray.core.messages.effects import Done, GetOutcome, Send
from dynamo_ray.core.messages.messages import Code, Failure, Fetch, Fetched, Merge
from dynamo_ray.core.versions.merge import merge
from tests.core.coordination.checked_get import CheckedGet
from tests.core.histories import dot, node_id, state, version

A, B, C, D, E, F = (node_id(letter) for letter in "abcdef")
FETCH = Fetch([b"k"], [7])
OLD = state(version(dot("a", 1), b"old"))
NEW = state(version(dot("a", 2), b"new"), also_seen=[dot("a", 1)])
BESIDE = state(version(dot("b", 1), b"beside"))
NOTHING = Fetched([None])


def new_get(
    *suspected: bytes,
    r: int = 2,
    strict: bool = False,
    candidates: tuple[bytes, ...] = (D, E, F),
) -> Get:
    return CheckedGet(FETCH, Route((A, B, C), candidates, frozenset(suspected)), r, strict)


def found(held: bytes | None, degraded: bool = False) -> Done:
    return Done(GetOutcome([held], degraded))


def unavailable(alive: int, r: int = 2) -> Done:
    return Done(GetOutcome([None], True, (Failure(0, Code.UNAVAILABLE, r, alive),)))


def ask(*nodes: bytes) -> list[Send]:
    return [Send(node, FETCH) for node in nodes]


def repair(node: bytes, held: bytes) -> Send:
    return Send(node, Merge([b"k"], [7], [held]))


# Gets without failures.


def test_get_is_answered_by_the_first_r_owners() -> None:
    get = new_get()
    assert get.start() == ask(A, B, C)
    assert get.on_fetched(C, Fetched([NEW])) == []
    assert get.on_fetched(A, Fetched([NEW])) == [found(NEW)]
    assert get.answered and not get.closed
    assert get.on_fetched(B, Fetched([NEW])) == []
    assert get.closed


def test_get_merges_different_answers_and_repairs_stale_owners() -> None:
    get = new_get()
    get.start()
    get.on_fetched(A, Fetched([OLD]))
    assert get.on_fetched(B, Fetched([BESIDE])) == [found(merge(OLD, BESIDE))]
    newest = merge(NEW, BESIDE)
    assert get.on_fetched(C, Fetched([NEW])) == [repair(n, newest) for n in (A, B, C)]


def test_an_owner_without_the_key_is_repaired_too() -> None:
    get = new_get()
    get.start()
    get.on_fetched(A, NOTHING)
    assert get.on_fetched(B, Fetched([NEW])) == [found(NEW)]
    assert get.on_failure(C) == [repair(A, NEW)]


def test_late_answer_leads_to_repair_but_not_to_a_second_reply() -> None:
    get = new_get()
    get.start()
    get.on_fetched(A, Fetched([OLD]))
    get.on_fetched(B, Fetched([OLD]))
    assert get.on_fetched(C, Fetched([NEW])) == [repair(A, NEW), repair(B, NEW)]


def test_missing_key_is_reported_only_after_r_owners_answered() -> None:
    get = new_get()
    get.start()
    assert get.on_fetched(A, NOTHING) == []
    assert get.on_fetched(B, NOTHING) == [found(None)]


def test_batch_get_repairs_only_the_stale_keys() -> None:
    get = CheckedGet(Fetch([b"x", b"y"], [7, 8]), Route((A, B), ()), 2)
    get.start()
    get.on_fetched(A, Fetched([NEW, OLD]))
    done, repair = get.on_fetched(B, Fetched([NEW, NEW]))
    assert done == Done(GetOutcome([NEW, NEW]))
    assert repair == Send(A, Merge([b"y"], [8], [NEW]))


# Owners that cannot be reached.


def test_suspected_owner_is_not_asked_if_r_others_are_healthy() -> None:
    assert new_get(A).start() == ask(B, C)


def test_get_is_flagged_possibly_stale_if_fallback_replicas_answer_for_owners() -> None:
    get = new_get(A, B)
    assert get.start() == ask(C, A, B, D, E, F)
    get.on_fetched(C, Fetched([OLD]))
    get.on_fetched(D, Fetched([NEW], complete=False))
    get.on_fetched(E, Fetched([None], complete=False))
    assert get.on_fetched(F, Fetched([None], complete=False)) == [found(NEW, degraded=True)]
    assert not get.closed  # A and B may still answer
    get.on_failure(A)
    assert get.on_failure(B) == [], "a stand-in's copy travels only as its hint"


def test_answer_of_a_suspected_owner_counts_toward_the_quorum() -> None:
    get = new_get(A, B)
    get.start()
    get.on_fetched(C, Fetched([OLD]))
    assert get.on_fetched(A, Fetched([OLD])) == [found(OLD)]


def test_missing_key_at_a_fallback_replica_never_counts_toward_the_quorum() -> None:
    get = new_get(A, B, C)
    get.start()
    get.on_fetched(D, Fetched([None], complete=False))
    get.on_fetched(E, Fetched([None], complete=True))  # even if it claims to be complete
    assert get.on_fetched(F, Fetched([None], complete=False)) == [unavailable(0)]


def test_fallback_replicas_are_asked_once_owners_cannot_reach_the_quorum() -> None:
    get = new_get()
    get.start()
    assert get.on_failure(A) == []
    assert get.on_refused(B, Code.NOT_READY) == ask(D, E, F)
    get.on_fetched(C, Fetched([NEW]))
    get.on_failure(D)
    get.on_failure(E)
    assert get.on_failure(F) == [found(NEW, degraded=True)]


@pytest.mark.parametrize("strict", [False, True])
def test_get_waits_for_suspected_owner_if_the_quorum_needs_it(
    strict: bool,
) -> None:
    get = new_get(strict=strict, candidates=())
    get.start()
    assert get.on_fetched(A, Fetched([None])) == []
    assert get.on_suspected(B) == [] == get.on_suspected(C)
    assert get.on_fetched(C, Fetched([NEW])) == [found(NEW)]


def test_get_does_not_wait_for_suspected_owners_if_fallback_replicas_answer() -> None:
    get = new_get()
    get.start()
    assert get.on_suspected(A) == []
    assert get.on_suspected(B) == ask(D, E, F)
    get.on_fetched(C, Fetched([NEW]))
    for node in (D, E):
        assert get.on_fetched(node, Fetched([None])) == []
    assert get.on_fetched(F, Fetched([None])) == [found(NEW, degraded=True)]


def test_strict_get_without_a_quorum_of_owners_is_unavailable() -> None:
    get = new_get(A, B, strict=True)
    assert get.start() == ask(C, A, B)
    get.on_fetched(C, Fetched([NEW]))
    assert get.on_failure(A) == []
    assert get.on_failure(B) == [unavailable(1)]


def test_owner_that_may_have_lost_writes_does_not_count_toward_the_read_quorum() -> None:
    """Its versions are merged, but it may lack acknowledged ones (rule proven-copies)."""
    get = new_get()
    get.start()
    assert get.on_fetched(A, Fetched([NEW], complete=False)) == []
    assert get.on_fetched(B, NOTHING) == []
    assert get.on_fetched(C, NOTHING) == [found(NEW), repair(B, NEW), repair(C, NEW)]


def test_fallback_replicas_are_asked_if_owners_may_have_incomplete_logs() -> None:
    """Two of three owners lost their logs, and a stand-in may hold a write that they lack."""
    get = new_get()
    get.start()
    get.on_fetched(A, Fetched([None], complete=False))
    assert get.on_fetched(B, Fetched([None], complete=False)) == ask(D, E, F)
    get.on_fetched(C, Fetched([OLD]))
    get.on_fetched(D, Fetched([NEW], complete=False))
    get.on_failure(E)
    assert get.on_failure(F) == [found(NEW, degraded=True), repair(A, OLD), repair(B, OLD)]


# Deadlines.


def test_get_without_a_quorum_at_its_deadline_is_flagged_possibly_stale() -> None:
    get = new_get()
    get.start()
    get.on_fetched(A, Fetched([NEW]))
    assert get.on_deadline() == [found(NEW, degraded=True)]
    assert get.on_fetched(B, Fetched([OLD])) == []
    assert get.on_deadline() == [repair(B, NEW)]
    assert get.closed and get.on_fetched(C, Fetched([OLD])) == []


def test_get_that_no_owner_answers_by_its_deadline_fails_with_the_error_code_unknown() -> None:
    """No owner is suspected, so the get has timed out rather than found them unavailable."""
    get = new_get()
    get.start()
    late = Failure(0, Code.UNKNOWN, 2, 0)
    assert get.on_deadline() == [Done(GetOutcome([None], True, (late,)))]


# Replies that are too long.


def test_get_fails_as_a_whole_and_only_once_if_an_owners_reply_is_too_long() -> None:
    get = CheckedGet(Fetch([b"k", b"l"], [7, 7]), Route((A, B, C), (D,)), 2)
    get.start()
    get.on_fetched(A, Fetched([OLD, None]))
    failures = tuple(Failure(row, Code.TOO_LONG, 2, 1) for row in (0, 1))
    assert get.on_refused(B, Code.TOO_LONG) == [Done(GetOutcome([None, None], False, failures))]
    assert get.on_refused(C, Code.TOO_LONG) == [] and get.closed


# Overload.


@pytest.mark.parametrize("code", [Code.OVERLOADED, Code.EXPIRED])
@pytest.mark.parametrize("strict", [False, True])
def test_get_fails_as_overloaded_if_only_overloaded_owners_keep_it_from_a_quorum(
    code: Code, strict: bool
) -> None:
    get = new_get(strict=strict, candidates=())
    get.start()
    get.on_fetched(A, NOTHING)
    get.on_refused(B, code)
    busy = Failure(0, Code.OVERLOADED, 2, 1, OVERLOADED_TEXT)
    assert get.on_failure(C) == [Done(GetOutcome([None], True, (busy,)))]


def test_strict_get_fails_as_unavailable_if_two_owners_are_down_and_one_is_overloaded() -> None:
    get = new_get(strict=True)
    get.start()
    get.on_refused(A, Code.OVERLOADED)
    get.on_failure(B)
    assert get.on_failure(C) == [unavailable(0)]


def test_get_without_a_quorum_prefers_a_possibly_stale_value_to_an_overload_error() -> None:
    get = new_get()
    get.start()
    get.on_fetched(A, Fetched([NEW]))
    get.on_refused(B, Code.OVERLOADED)
    assert get.on_failure(C) == ask(D, E, F)
    for node in (D, E):
        get.on_refused(node, Code.OVERLOADED)
    assert get.on_failure(F) == [found(NEW, degraded=True)]


def test_repeated_answer_of_an_owner_counts_once() -> None:
    get = new_get()
    get.start()
    assert get.on_fetched(A, NOTHING) == get.on_fetched(A, NOTHING) == []


# Any order of events.

HOLDINGS = [None, OLD, NEW, BESIDE, merge(NEW, BESIDE)]


class Driver:
    """Feeds a get with answers and failures, and records the state that each node returned."""

    def __init__(self, get: Get, r: int, strict: bool, holds: list[bytes | None]) -> None:
        self.machine, self.r, self.strict = get, r, strict
        self.holds = dict(zip((A, B, C, D, E, F), holds, strict=True))
        self.busy, self.is_late = 0, False
        self.open: list[bytes] = []
        self.asked: list[bytes] = []
        self.answers: dict[bytes, bytes | None] = {}
        self.counted: set[bytes] = set()
        self.done: list[GetOutcome] = []
        self.mended: dict[bytes, bytes] = {}
        self.take(get.start)

    def take(self, event: Callable[[], list[Any]]) -> None:
        was_closed = self.machine.closed
        effects = event()
        assert not (was_closed and effects), "a closed get returned effects"
        for effect in effects:
            if isinstance(effect, Done):
                self.done.append(effect.outcome)
                self.judge(effect.outcome)
            elif isinstance(effect.message, Fetch):
                self.open.append(effect.node)
                self.asked.append(effect.node)
            else:
                assert effect.node not in self.mended
                self.mended[effect.node] = effect.message.states[0]

    def together(self, with_stand_ins: bool = False) -> bytes | None:
        merged: bytes | None = None
        for node, held in self.answers.items():
            if held is not None and (with_stand_ins or node in (A, B, C)):
                merged = held if merged is None else merge(merged, held)
        return merged

    def judge(self, outcome: GetOutcome) -> None:
        assert outcome.degraded == (len(self.counted) < self.r)
        merged = self.together(with_stand_ins=outcome.degraded)
        if not outcome.degraded:
            assert not outcome.failures and outcome.states == [merged]
        elif self.strict or merged is None:
            (failure,) = outcome.failures
            if self.busy + len(self.counted) >= self.r:
                code, text = Code.OVERLOADED, OVERLOADED_TEXT
            else:
                code, text = Code.UNKNOWN if self.is_late else Code.UNAVAILABLE, ""
            assert failure == Failure(0, code, self.r, len(self.counted), text)
            assert outcome.states == [None]
        else:
            assert outcome.states == [merged] and not outcome.failures

    def step(self, what: str, which: int) -> None:
        get = self.machine
        if what == "deadline":
            self.is_late = True
            self.take(get.on_deadline)
        elif self.open and what == "suspect":  # the call stays open
            node = self.open[which % len(self.open)]
            self.take(lambda: get.on_suspected(node))
        elif self.open:
            node = self.open.pop(which % len(self.open))
            if what == "lost":
                self.take(lambda: get.on_failure(node))
                return
            if what == "busy":
                self.busy += node in (A, B, C) and node in get._pending
                self.take(lambda: get.on_refused(node, Code.OVERLOADED))
                return
            complete = node in (A, B, C) and what != "incomplete"
            if not get.closed:
                self.answers[node] = self.holds[node]
                if complete:
                    self.counted.add(node)
            fetched = Fetched([self.holds[node]], complete)
            self.take(lambda: get.on_fetched(node, fetched))
            self.take(lambda: get.on_fetched(node, fetched))


_steps = st.lists(
    st.tuples(
        st.sampled_from("ok ok ok incomplete lost busy suspect deadline".split()),
        st.integers(0, 5),
    ),
    max_size=20,
)
_suspected = st.frozensets(st.sampled_from([A, B, C, D, E]), max_size=4)
_holds = st.lists(st.sampled_from(HOLDINGS), min_size=6, max_size=6)


@pytest.mark.extended
@given(_steps, _suspected, _holds, st.integers(1, 3), st.booleans())
def test_get_is_answered_once_and_correctly_in_any_event_order(
    steps: list[tuple[str, int]],
    suspected: frozenset[bytes],
    holds: list[bytes | None],
    r: int,
    strict: bool,
) -> None:
    driver = Driver(new_get(*suspected, r=r, strict=strict), r, strict, holds)
    for what, which in steps:
        driver.step(what, which)
    while driver.open:
        driver.step("lost", 0)
    assert len(driver.done) == 1
    assert driver.machine.closed and driver.machine.answered
    assert len(driver.asked) == len(set(driver.asked)), "a node was asked twice"
    assert not strict or set(driver.asked) <= {A, B, C}
    merged = driver.together()
    behind = {n for n, held in driver.answers.items() if n in (A, B, C) and held != merged}
    assert driver.mended == dict.fromkeys(behind, merged)


def test_get_discards_the_reply_of_a_node_replaced_during_the_read_and_asks_its_replacement() -> (
    None
):
    """The replaced owner may lack writes that were acknowledged by its replacement."""
    get = new_get()
    get.start()
    get.on_fetched(A, Fetched([OLD]))
    assert get.on_removed(frozenset({A, B})) == ask(A)
    assert get.on_fetched(B, Fetched([OLD])) == []
    assert get.on_fetched(A, Fetched([NEW])) == [found(merge(OLD, NEW))]
    assert get.on_removed(frozenset({A})) == [], "the get is already answered"


def test_get_discards_the_replies_of_replaced_nodes_that_did_not_count() -> None:
    get = new_get(B, C)
    get.start()
    get.on_fetched(A, Fetched([OLD], complete=False))
    get.on_fetched(D, Fetched([BESIDE], complete=False))
    assert get.on_removed(frozenset({A, D})) == ask(A)
    get.on_fetched(B, NOTHING)
    assert get.on_deadline() == [Done(GetOutcome([None], True, (Failure(0, Code.UNKNOWN, 2, 1),)))]


def test_get_waits_for_no_suspected_owner_once_stand_ins_have_answered():
    get = CheckedGet(Fetch([b"k"], [7]), Route((A, B, C), (D,)), 2)
    get.start()
    for owner in A, B, C:
        get.on_suspected(owner)
    get.on_fetched(D, Fetched([None], complete=False))
    assert get.answered
