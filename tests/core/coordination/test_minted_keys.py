"""Tests of a put's mint results: states to replicate, contexts to return, and failed keys."""

from dataclasses import replace
from typing import Any

import pytest

from dynamo_ray.core.coordination.minted_keys import OVERLOADED_TEXT, MintedKeys
from dynamo_ray.core.messages.effects import PutOutcome
from dynamo_ray.core.messages.messages import Code, Failure, Merge, Mint, Minted
from dynamo_ray.core.versions.duplicate_puts import mark_of, with_mark
from dynamo_ray.core.versions.expiry import absolute_ttl
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.mint import CONCURRENT, stored_put_id
from dynamo_ray.core.versions.version import clock_of
from tests.core.histories import dot, state, version

KEYS = [b"a", b"b", b"c"]
MINT = Mint(KEYS, [0, 1, 0], [b"v"] * 3, [CONCURRENT] * 3, [bytes(16)] * 3, [0] * 3)
STATES = [state(version(dot("a", i), b"v")) for i in (1, 2, 3)]
CLOCKS = [clock_of(one) for one in STATES]
MARK = mark_of(bytes(16), stored_put_id(bytes(16), b"v", CONCURRENT, 0))
MANY = int(Code.TOO_MANY_SIBLINGS)
ELSE = int(Code.NO_MEMORY)


def made(minted: Minted, maybe_applied: bool = False) -> MintedKeys:
    it = MintedKeys(MINT)
    it.on_minted(minted, maybe_applied)
    return it


def test_new_versions_go_to_the_other_owners_and_causal_contexts_to_the_caller() -> None:
    it = made(Minted(STATES, CLOCKS))
    assert it.merge_for(None) == Merge(KEYS, [0, 1, 0], STATES)
    assert it.merge_for(b"owner").hint_for == b"owner"
    assert it.outcome(Code.OK, 2, 2, "", False) == PutOutcome(CLOCKS, ())


@pytest.mark.parametrize(
    ("code", "maybe_applied", "told"),
    [(MANY, False, MANY), (ELSE, False, ELSE), (ELSE, True, int(Code.UNKNOWN))],
)
def test_key_that_a_node_refuses_fails_without_failing_the_rest_of_the_batch_put(
    code: int, maybe_applied: bool, told: int
) -> None:
    states: list[Any] = [STATES[0], None, STATES[2]]
    clocks: list[Any] = [CLOCKS[0], None, CLOCKS[2]]
    it = made(Minted(states, clocks, [0, code, 0]), maybe_applied)
    assert it.live == [0, 2]
    kept = [STATES[0], STATES[2]]
    if maybe_applied:  # the states get a mark because another node may have minted them too
        kept = [with_mark(one, MARK) for one in kept]
        clocks = [clock_of(kept[0]), None, clock_of(kept[1])]
    assert it.merge_for(None) == Merge([b"a", b"c"], [0, 0], kept)
    refused = Failure(1, told, 2, 0)
    assert it.outcome(Code.OK, 2, 2, "", maybe_applied) == PutOutcome(clocks, (refused,))
    others = [Failure(row, Code.UNAVAILABLE, 2, 1, "why") for row in (0, 2)]
    ended = it.outcome(Code.UNAVAILABLE, 2, 1, "why", maybe_applied)
    assert ended.contexts == [None] * 3
    assert list(ended.failures) == [others[0], refused, others[1]]


def test_context_covers_the_versions_of_two_replicas_if_the_second_one_replies_late() -> None:
    it = made(Minted(STATES, CLOCKS))
    late = state(version(dot("b", 1), b"v"))
    it.on_late(Minted([late, None, None], [clock_of(late), None, None]))
    assert it.outcome(Code.OK, 2, 2, "", False).contexts == [
        merge(CLOCKS[0], clock_of(late)),
        *CLOCKS[1:],
    ]


def test_both_replies_to_a_hedged_batch_put_are_merged_key_by_key() -> None:
    refused: list[Any] = [None, *STATES[1:]]
    it = made(Minted(refused, [None, *CLOCKS[1:]], [MANY, 0, 0]))
    late = state(version(dot("b", 1), b"v"))
    it.on_late(Minted([None, late, None], [None, clock_of(late), None]))
    contexts = it.outcome(Code.OK, 2, 2, "", False).contexts
    assert contexts == [None, merge(CLOCKS[1], clock_of(late)), CLOCKS[2]]


def test_key_refused_for_a_full_disk_reports_that_cause() -> None:
    it = made(Minted([STATES[0], None, STATES[2]], CLOCKS, [0, int(Code.READ_ONLY), 0]), False)
    (failure,) = it.outcome(Code.OK, 2, 2, "", False).failures
    assert failure.code == Code.UNAVAILABLE and "disks" in failure.text


def test_overload_error_becomes_outcome_unknown_if_an_earlier_attempt_may_have_written() -> None:
    busy = [0, int(Code.OVERLOADED), 0]
    for maybe_applied, code in ((False, Code.OVERLOADED), (True, Code.UNKNOWN)):
        it = made(Minted([STATES[0], None, STATES[2]], CLOCKS, busy), maybe_applied)
        (failure,) = it.outcome(Code.OK, 2, 2, "", maybe_applied).failures
        assert failure.code == code
        assert maybe_applied or failure.text == OVERLOADED_TEXT


def test_old_date_is_reported_only_for_a_put_whose_expiry_depends_on_it() -> None:
    ttls_ms = [0, 60_000, absolute_ttl(60_000)]
    put_ids = [stored_put_id(bytes(16), b"v", CONCURRENT, ttl_ms) for ttl_ms in ttls_ms]
    dated = version(dot("a", 1), b"v")._replace(wall_ms=1_000)
    states = [state(dated._replace(put_id=put_id)) for put_id in put_ids]
    it = MintedKeys(replace(MINT, ttls_ms=ttls_ms))
    it.on_minted(Minted(states, [clock_of(one) for one in states]), False)
    it.on_time(6_000)
    assert it.outcome(Code.OK, 2, 2, "", False).ages_ms == [0, 5_000, 0]
