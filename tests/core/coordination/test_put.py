"""Tests of the put state machine: which nodes it contacts, and when and how it answers."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.coordination.minted_keys import OVERLOADED_TEXT, READ_ONLY_TEXT
from dynamo_ray.core.coordination.put import Put
from dynamo_ray.core.coordination.routing import Route
from dynamo_ray.core.messages.effects import Done, PutOutcome, Send
from dynamo_ray.core.messages.messages import Code, Failure, Merge, Mint, Minted
from dynamo_ray.core.versions.duplicate_puts import mark_of, with_mark
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.mint import CONCURRENT, stored_put_id
from dynamo_ray.core.versions.version import clock_of
from tests.core.histories import dot, node_id, state, version

A, B, C, D, E = (node_id(letter) for letter in "abcde")
MINT = Mint([b"k"], [7], [b"v"], [CONCURRENT], [b"i" * 16], [0])
HELD = state(version(dot("a", 1), b"v"))
MINTED = Minted([HELD], [clock_of(HELD)])
MERGE = Merge([b"k"], [7], [HELD])
OK = Done(PutOutcome([clock_of(HELD)]))
# A mint that another node may have done too. Its state gets a mark derived from the put id.
AGAIN = replace(MINT, again=True)
MARK = mark_of(b"i" * 16, stored_put_id(b"i" * 16, b"v", CONCURRENT, 0))
SECOND = with_mark(state(version(dot("b", 1), b"v")), MARK)
SECOND_MINTED = Minted([SECOND], [clock_of(SECOND)])
# The state of an ordinary mint, marked later because a second mint may exist.
MARKED = with_mark(HELD, MARK)
MARKED_MERGE = Merge([b"k"], [7], [MARKED])
MARKED_OK = Done(PutOutcome([clock_of(MARKED)]))


def new_put(
    *suspected: bytes, w: int = 2, strict: bool = False, candidates: tuple[bytes, ...] = (D, E)
) -> Put:
    return Put(MINT, Route((A, B, C), candidates, frozenset(suspected)), w, strict)


def hinted(message: Mint | Merge, owner: bytes) -> Mint | Merge:
    if isinstance(message, Merge):
        return Merge(message.keys, message.partitions, message.states, owner)
    columns = message.values, message.contexts, message.put_ids, message.ttls_ms
    return Mint(message.keys, message.partitions, *columns, owner, message.again)


def degraded(done: Done) -> Done:
    return Done(replace(done.outcome, degraded=True))


def ended(code: Code, received: int = 0, w: int = 2, text: str = "") -> Done:
    return Done(PutOutcome([None], (Failure(0, code, w, received, text),)))


# Puts without failures.


def test_put_gets_its_version_at_one_owner_and_succeeds_with_w_copies() -> None:
    put = new_put()
    assert put.start() == [Send(A, MINT)]
    assert put.on_minted(A, MINTED) == [Send(B, MERGE), Send(C, MERGE)]
    assert put.on_merged(C) == [OK]
    assert put.answered and not put.closed
    assert put.on_merged(B) == []
    assert put.closed


def test_put_with_w_1_is_answered_after_the_first_copy_and_keeps_replicating() -> None:
    put = new_put(w=1)
    put.start()
    assert put.on_minted(A, MINTED) == [Send(B, MERGE), Send(C, MERGE), OK]
    assert not put.closed


def test_put_with_w_equal_to_n_waits_for_all_owners() -> None:
    put = new_put(w=3)
    put.start()
    put.on_minted(A, MINTED)
    assert put.on_merged(B) == []
    assert put.on_merged(B) == []  # a duplicate answer counts once
    assert put.on_merged(C) == [OK]


# The minter fails.


def test_put_skips_a_suspected_owner_and_sends_its_copy_to_a_fallback_replica() -> None:
    put = new_put(A)
    assert put.start() == [Send(B, MINT)]
    assert put.on_minted(B, MINTED) == [Send(D, hinted(MERGE, A)), Send(C, MERGE)]


def test_put_refused_by_the_first_owner_goes_to_the_next_with_the_same_put_id() -> None:
    put = new_put()
    put.start()
    assert put.on_refused(A, Code.NOT_READY) == [Send(B, MINT)]
    assert put.on_minted(B, MINTED) == [Send(A, MERGE), Send(C, MERGE)]


def test_fallback_replica_assigns_the_version_if_all_owners_are_suspected() -> None:
    put = new_put(A, B, C)
    assert put.start() == [Send(D, hinted(MINT, A))]
    assert put.on_minted(D, MINTED) == [Send(E, hinted(MERGE, B))]
    assert put.on_merged(E) == [degraded(OK)]


def test_hedged_put_that_created_two_versions_returns_a_context_for_both() -> None:
    put = new_put(C, w=3)
    put.start()
    assert put.on_late(A) == [Send(B, AGAIN)]
    first = Merge([b"k"], [7], [SECOND])
    assert put.on_minted(B, SECOND_MINTED) == [Send(A, first), Send(D, hinted(first, C))]
    assert put.on_minted(A, MINTED) == []
    put.on_merged(A)
    (done,) = put.on_merged(D)
    assert done == Done(PutOutcome([clock_of(merge(HELD, SECOND))], degraded=True))


# The minter is slow.


def test_slow_write_is_hedged_at_the_next_owner_and_its_late_reply_still_counts() -> None:
    put = new_put()
    put.start()
    assert put.may_drop(A)
    assert put.on_late(A) == [Send(B, AGAIN)]
    assert put.on_late(A) == [], "B is already minting"
    assert put.on_late(B) == [Send(C, AGAIN)]
    assert not put.may_drop(C)
    assert put.on_late(C) == [], "a stand-in is no better than a slow owner"
    spread = [Send(node, MARKED_MERGE) for node in (A, B, C)]
    assert put.on_minted(A, MINTED) == spread, "A needs the mark too"
    assert put.on_late(B) == []


def test_put_tries_slow_owners_after_other_owners_and_before_fallback_replicas() -> None:
    put = Put(MINT, Route((A, B, C), (D, E)), 2, slow=frozenset({A, C}))
    assert put.start() == [Send(B, MINT)]
    assert put.on_refused(B, Code.NOT_READY, MINT) == [Send(A, MINT)]
    assert put.on_refused(A, Code.NOT_READY, MINT) == [Send(C, MINT)]
    assert put.on_refused(C, Code.NOT_READY, MINT) == [Send(D, hinted(MINT, A))]


def test_put_waits_for_a_slow_owner_if_all_other_nodes_have_refused() -> None:
    put = new_put(candidates=())
    put.start()
    put.on_late(A)
    assert put.on_refused(B, Code.NOT_READY, MINT) == [Send(C, AGAIN)]
    assert put.on_refused(C, Code.NOT_READY, MINT) == []
    assert put.on_refused(A, Code.EXPIRED, MINT) == [ended(Code.OVERLOADED, text=OVERLOADED_TEXT)]


FULL = Code.TOO_MANY_SIBLINGS
REFUSED = Minted([None], [None], [FULL])
# How the mint at A can end, and what a key that B has refused is then reported as.
ENDS = {
    "refused": (lambda put, reply: put.on_minted(A, reply), FULL),
    "dropped": (lambda put, _: put.on_refused(A, Code.EXPIRED, MINT), FULL),
    "unsent": (lambda put, _: put.on_failure(A, False, MINT), FULL),
    "lost": (lambda put, _: put.on_failure(A, True, MINT), Code.UNKNOWN),
    "suspected": (lambda put, _: put.on_suspected(A), Code.UNKNOWN),
    "deadline": (lambda put, _: put.on_deadline(), Code.UNKNOWN),
}


def hedged(mint: Mint = MINT) -> Put:
    put = Put(mint, Route((A, B, C), ()), 2, strict=True)
    put.start()
    put.on_late(A)
    return put


@pytest.mark.parametrize(("end", "code"), ENDS.values(), ids=list(ENDS))
def test_refusal_of_a_hedged_put_is_final_only_once_no_node_can_mint_it(end, code) -> None:
    put = hedged()
    assert put.on_minted(B, REFUSED) == [] == put.on_late(A)
    assert end(put, REFUSED) == [ended(code)] and put.closed


def test_hedged_put_succeeds_if_only_one_node_refuses_it() -> None:
    put = hedged()
    put.on_minted(B, REFUSED)
    assert put.on_minted(A, MINTED) == [Send(B, MERGE), Send(C, MERGE)]
    assert put.on_merged(C) == [OK]


@pytest.mark.parametrize(
    ("end", "code"),
    [*ENDS.values(), (lambda put, _: put.on_minted(A, Minted([HELD, HELD], ())), Code.UNKNOWN)],
    ids=[*ENDS, "minted"],
)
def test_hedged_batch_with_a_refused_key_waits_for_the_other_node(end, code) -> None:
    put = hedged(Mint([b"x", b"y"], [7, 7], [b"v"] * 2, [CONCURRENT] * 2, [b"i" * 16] * 2, [0] * 2))
    reply = Minted([MARKED, None], [clock_of(MARKED), None], [Code.OK, FULL])
    put.on_minted(B, reply)
    assert put.on_merged(C) == []
    assert end(put, reply) == [Done(PutOutcome(reply.contexts, (Failure(1, code, 2, 0),)))]


def test_put_that_its_only_node_drops_at_the_deadline_was_not_applied() -> None:
    put = new_put()
    put.start()
    assert put.on_expired(A, MINT) == [ended(Code.EXPIRED)] and put.closed
    assert hedged().on_expired(A, MINT) == [ended(Code.UNKNOWN)]


@pytest.mark.parametrize(
    ("count", "ticket", "is_hedged"), [(9, b"", True), (10, b"", False), (10, b"t" * 16, True)]
)
def test_batch_of_many_siblings_is_not_hedged(count, ticket, is_hedged) -> None:
    mint = Mint(*([one] * count for one in (b"k", 7, b"v", b"c", b"i" * 16 + ticket, 0)))
    assert hedged(mint).mints_at(B) == is_hedged


@pytest.mark.parametrize("is_busy", [False, True])
def test_strict_put_returns_to_an_owner_whose_copy_a_stand_in_took(is_busy: bool) -> None:
    put = new_put(strict=True)
    put.start()
    put.on_suspected(A)
    to_a, to_c = put.on_minted(B, SECOND_MINTED)

    def miss() -> list[Any]:
        return put.on_refused(A, Code.OVERLOADED, to_a.message) if is_busy else put.on_unsent(to_a)

    assert miss() == [Send(D, hinted(to_a.message, A))]
    assert put.retry_deferred() == [to_a] and miss() == [], "one stand-in is enough"
    assert put.on_failure(C, True, to_c.message) == [Send(E, hinted(to_c.message, C))]
    assert put.retry_deferred() == [to_a]
    assert put.on_merged(A) == [Done(PutOutcome([clock_of(SECOND)]))]


def test_replica_that_first_rejects_a_put_as_expired_but_later_stores_it_counts_toward_w() -> None:
    put = new_put(w=3)
    put.start()
    put.on_late(A)
    put.on_minted(B, SECOND_MINTED)
    assert put.on_refused(A, Code.EXPIRED, MINT) == []
    put.on_merged(C)
    assert put.on_merged(A) == [Done(PutOutcome([clock_of(SECOND)]))]


def test_put_is_replicated_to_all_owners_if_a_node_presumed_failed_acknowledges_it_late() -> None:
    put = new_put()
    put.start()
    put.on_failure(A)
    assert put.on_minted(A, MINTED) == [Send(node, MARKED_MERGE) for node in (A, B, C)]
    assert put.on_merged(B) == [MARKED_OK]


def test_put_stays_open_until_its_hedged_request_ends_even_if_all_replicas_have_acked() -> None:
    put = new_put()
    put.start()
    put.on_late(A)
    put.on_minted(A, MINTED)
    for node in (A, B, C):
        put.on_merged(node)
    assert not put.closed
    assert put.on_failure(B, True, AGAIN) == [] and put.closed


def test_resent_mint_that_a_node_refuses_as_bad_goes_to_the_next_with_its_flag() -> None:
    put = new_put()
    put.start()
    put.on_failure(A)
    assert put.on_refused(B, Code.BAD_REQUEST, AGAIN) == [Send(C, AGAIN)]


# Outcomes of failed puts (rule known-outcomes).


def test_put_with_fewer_than_w_reachable_nodes_sends_nothing() -> None:
    assert new_put(A, B, C, D).start() == [ended(Code.UNAVAILABLE, 1)]
    assert new_put(A, B, strict=True).start() == [ended(Code.UNAVAILABLE, 1)]
    assert new_put(A, B, candidates=()).start() == [ended(Code.UNAVAILABLE, 1)]


def test_put_that_no_owner_applied_is_unavailable() -> None:
    put = new_put(strict=True)
    put.start()
    put.on_refused(A, Code.READ_ONLY)
    put.on_failure(B, maybe_applied=False)
    assert put.on_refused(C, Code.NOT_READY) == [ended(Code.UNAVAILABLE, text=READ_ONLY_TEXT)]
    assert put.closed
    assert put.on_minted(A, MINTED) == []


def test_put_refused_by_full_nodes_reports_their_memory_usage() -> None:
    put = new_put(strict=True)
    put.start()
    put.on_refused(A, Code.READ_ONLY)
    put.on_refused(B, Code.NO_MEMORY, text="9 of 8 MB")
    assert put.on_failure(C, False) == [ended(Code.NO_MEMORY, text="9 of 8 MB")]
    assert put.closed and put.on_minted(A, MINTED) == []


def test_put_goes_to_fallback_replicas_if_the_owners_are_out_of_memory() -> None:
    put = new_put()
    put.start()
    put.on_refused(A, Code.NO_MEMORY)
    put.on_refused(B, Code.NO_MEMORY)
    assert put.on_refused(C, Code.NO_MEMORY) == [Send(D, hinted(MINT, A))]
    assert put.on_minted(D, MINTED) == [Send(B, MERGE), Send(C, MERGE)]
    assert put.on_refused(B, Code.NO_MEMORY, MERGE) == [Send(E, hinted(MERGE, B))]
    assert put.on_merged(E) == [degraded(OK)]


@pytest.mark.parametrize(
    ("code", "text", "told"),
    [
        (Code.OVERLOADED, "a snapshot frees room", "a snapshot frees room"),
        (Code.OVERLOADED, "", OVERLOADED_TEXT),
        (Code.EXPIRED, "came too late", OVERLOADED_TEXT),
    ],
)
def test_put_that_all_owners_refuse_fails_as_overloaded_if_any_of_them_was_overloaded(
    code: Code, text: str, told: str
) -> None:
    """Overload takes precedence over other refusals. Nothing was applied, so a retry is safe."""
    for at in range(3):
        refusals = [(Code.READ_ONLY, ""), (Code.NO_MEMORY, "9 of 8 MB")]
        refusals.insert(at, (code, text))
        put = new_put(strict=True)
        put.start()
        for node, (why, words) in zip((A, B, C), refusals, strict=True):
            out = put.on_refused(node, why, MINT, words)
            if out == [Send(node, MINT)]:  # it has dropped the put, and gets a second chance
                out = put.on_refused(node, why, MINT, words)
        assert out == [ended(Code.OVERLOADED, text=told)]
        assert put.closed and put.on_minted(A, MINTED) == []


def test_put_goes_to_the_next_owner_if_the_first_is_overloaded() -> None:
    put = new_put()
    put.start()
    assert put.on_refused(A, Code.OVERLOADED, MINT) == [Send(B, MINT)]
    assert put.on_minted(B, MINTED) == [Send(A, MERGE), Send(C, MERGE)]
    assert put.on_merged(C) == [OK]


def test_unanswered_write_followed_by_overload_refusals_has_unknown_outcome() -> None:
    put = new_put(strict=True)
    put.start()
    put.on_refused(A, Code.OVERLOADED, MINT)
    put.on_failure(B, maybe_applied=True)
    assert put.on_refused(C, Code.OVERLOADED, MINT) == [ended(Code.UNKNOWN, text=OVERLOADED_TEXT)]


def test_put_has_unknown_outcome_if_one_owner_never_replied_and_the_others_refuse() -> None:
    put = new_put(strict=True)
    put.start()
    put.on_failure(A, maybe_applied=True)
    put.on_refused(B, Code.NOT_READY)
    assert put.on_refused(C, Code.NOT_READY) == [ended(Code.UNKNOWN)]


@pytest.mark.parametrize(
    ("code", "end"),
    [
        (Code.TOO_MANY_SIBLINGS, Code.UNKNOWN),
        (Code.INVALID_CONTEXT, Code.INVALID_CONTEXT),
        (Code.UNKNOWN, Code.UNKNOWN),
    ],
)
def test_possibly_applied_put_has_an_unknown_outcome_if_its_retry_hits_the_sibling_limit(
    code: Code, end: Code
) -> None:
    put = new_put()
    put.start()
    put.on_failure(A, maybe_applied=True)
    assert put.on_minted(B, Minted([None], [None], [code])) == [ended(end)]


def test_put_refused_by_the_only_node_that_got_it_fails_with_that_nodes_reason() -> None:
    put = new_put()
    put.start()
    refused = Minted([None], [None], [Code.TOO_MANY_SIBLINGS])
    assert put.on_minted(A, refused) == [ended(Code.TOO_MANY_SIBLINGS)]
    assert put.closed


def test_put_stored_by_one_owner_reports_an_unknown_outcome_once_w_becomes_unreachable() -> None:
    put = new_put(w=3, strict=True)
    put.start()
    put.on_minted(A, MINTED)
    assert put.on_refused(B, Code.READ_ONLY) == [
        Send(D, hinted(MERGE, B)),
        ended(Code.UNKNOWN, 1, w=3, text=READ_ONLY_TEXT),
    ]


# Unresponsive or overloaded owners may still be alive.


def test_put_waits_for_a_silent_owner_if_no_fallback_replica_is_left() -> None:
    put = new_put(candidates=())
    put.start()
    put.on_minted(A, MINTED)
    assert put.on_suspected(B) == [] == put.on_suspected(C)
    assert put.on_merged(C) == [OK]


def test_put_stops_waiting_for_a_suspected_owner_once_the_connection_to_it_is_lost() -> None:
    put = new_put(candidates=())
    put.start()
    put.on_minted(A, MINTED)
    put.on_suspected(B)
    assert put.on_failure(C, True, MERGE) == []
    assert put.on_failure(B, True, MERGE) == [ended(Code.UNKNOWN, 1)]


def test_owner_that_falls_silent_and_then_fails_gets_one_fallback_replica() -> None:
    put = new_put()
    put.start()
    put.on_minted(A, MINTED)
    assert put.on_suspected(B) == [Send(D, hinted(MERGE, B))]
    assert put.on_failure(B, True, MERGE) == []


def test_put_fails_as_overloaded_if_every_owner_refuses_it_as_expired_or_overloaded() -> None:
    put = new_put(candidates=())
    put.start()
    assert put.on_suspected(A) == [Send(B, AGAIN)]
    assert put.maybe_applied
    assert put.on_refused(B, Code.OVERLOADED, AGAIN) == [Send(C, AGAIN)]
    assert put.on_suspected(C) == []
    assert put.on_refused(A, Code.EXPIRED, MINT) == []
    assert put.on_refused(C, Code.EXPIRED, MINT) == [ended(Code.OVERLOADED, text=OVERLOADED_TEXT)]


@pytest.mark.parametrize("code", [Code.OVERLOADED, Code.EXPIRED])
def test_replication_to_an_overloaded_owner_is_retried_with_exponential_backoff(code: Code) -> None:
    put = new_put(candidates=())
    put.start()
    put.on_minted(A, MINTED)
    assert not put.has_deferred
    put.on_refused(B, Code.READ_ONLY, MERGE)
    again = []
    for pause in range(1, 17):
        if not put.has_deferred:
            assert put.on_refused(C, code, MERGE) == [] and put.has_deferred
        if effects := put.retry_deferred():
            assert effects == [Send(C, MERGE)]
            again.append(pause)
    assert again == [1, 2, 4, 8, 16]
    assert put.on_merged(C) == [OK]
    assert not put.has_deferred


def test_replication_to_an_overloaded_owner_is_not_retried_once_the_put_has_succeeded() -> None:
    put = new_put(candidates=())
    put.start()
    put.on_minted(A, MINTED)
    assert put.on_refused(B, Code.OVERLOADED, MERGE) == []
    assert put.on_merged(C) == [OK]
    assert put.closed and not put.has_deferred


def test_timeout_before_the_first_copy_is_confirmed_gives_an_unknown_outcome() -> None:
    put = new_put()
    put.start()
    assert put.on_deadline() == [ended(Code.UNKNOWN)]
    assert put.closed


def test_timeout_during_replication_gives_an_unknown_outcome_and_copying_continues() -> None:
    put = new_put()
    put.start()
    put.on_minted(A, MINTED)
    assert put.on_deadline() == [ended(Code.UNKNOWN, 1)]
    assert not put.closed
    assert put.on_failure(B) == [Send(D, hinted(MERGE, B))]
    put.on_deadline()
    assert put.closed
    assert put.on_failure(C) == []


# Stand-ins (Dynamo §4.6).


def test_fallback_replica_of_a_failed_owner_counts_towards_w() -> None:
    put = new_put(w=3)
    put.start()
    put.on_minted(A, MINTED)
    put.on_merged(B)
    assert put.on_failure(C) == [Send(D, hinted(MERGE, C))]
    assert put.on_merged(D) == [degraded(OK)]


def test_owner_and_its_fallback_replica_count_as_one_copy() -> None:
    """After hinted handoff, only the owner would be left of the two."""
    put = new_put(w=3)
    put.start()
    put.on_minted(A, MINTED)
    assert put.on_suspected(B) == [Send(D, hinted(MERGE, B))]
    assert put.on_merged(D) == put.on_merged(B) == []
    assert put.on_merged(C) == [OK]


def test_hinted_copy_does_not_count_toward_w_if_the_intended_node_already_stored_the_put() -> None:
    """The minter must be sent the mark of its retried put, but is unreachable by then."""
    put = new_put(candidates=(D,))
    put.start()
    put.on_late(A)
    assert Send(A, MARKED_MERGE) in put.on_minted(A, MINTED)
    assert put.on_failure(A, True, MARKED_MERGE) == [Send(D, hinted(MARKED_MERGE, A))]
    assert put.on_failure(B, True, MARKED_MERGE) == put.on_failure(C, True, MARKED_MERGE) == []
    assert put.on_merged(D) == [Send(D, hinted(MARKED_MERGE, B))]
    assert put.on_merged(D) == [degraded(MARKED_OK)]


@pytest.mark.parametrize("event", [Put.on_failure, Put.on_suspected])
def test_fallback_replica_is_reused_for_another_owner_once_the_owner_it_stood_in_for_acks(
    event: Any,
) -> None:
    put = new_put(w=3, candidates=(D,))
    put.start()
    put.on_minted(A, MINTED)
    put.on_suspected(B)
    assert put.on_merged(D) == put.on_merged(B) == []
    assert event(put, C) == [Send(D, hinted(MERGE, C))]
    assert put.on_merged(D) == [degraded(OK)]


def test_timed_out_put_counts_acks_from_an_owner_and_its_fallback_replica_as_one_copy() -> None:
    put = new_put(w=3)
    put.start()
    put.on_minted(A, MINTED)
    put.on_suspected(B)
    assert put.on_merged(D) == put.on_merged(B) == []
    assert put.on_deadline() == [ended(Code.UNKNOWN, 2, w=3)]


def test_fallback_replica_that_refuses_is_followed_by_the_next_fallback_replica() -> None:
    put = new_put(w=3)
    put.start()
    put.on_minted(A, MINTED)
    put.on_merged(B)
    put.on_failure(C)
    assert put.on_refused(D, Code.HINTS_FULL) == [Send(E, hinted(MERGE, C))]
    assert put.on_refused(E, Code.HINTS_FULL) == [ended(Code.UNKNOWN, 2, w=3)]


def test_put_sends_a_hinted_copy_if_an_owner_fails_after_the_client_was_answered() -> None:
    put = new_put()
    put.start()
    put.on_minted(A, MINTED)
    put.on_merged(B)
    assert put.on_failure(C) == [Send(D, hinted(MERGE, C))]
    assert put.on_merged(D) == []
    assert put.closed


def test_fallback_replica_gets_a_copy_but_does_not_count_in_a_strict_quorum() -> None:
    put = new_put(w=3, strict=True)
    put.start()
    put.on_minted(A, MINTED)
    put.on_merged(B)
    effects = put.on_failure(C)
    assert effects == [Send(D, hinted(MERGE, C)), ended(Code.UNKNOWN, 2, w=3)]


# Batches.


def test_refused_key_in_a_batch_fails_alone() -> None:
    batch = Mint([b"x", b"y"], [7, 7], [b"v"] * 2, [CONCURRENT] * 2, [b"i" * 16] * 2, [0] * 2)
    put = Put(batch, Route((A, B, C), (D, E)), 2)
    put.start()
    codes = [Code.OK, Code.TOO_MANY_SIBLINGS]
    effects = put.on_minted(A, Minted([HELD, None], [clock_of(HELD), None], codes))
    one = Merge([b"x"], [7], [HELD])
    assert effects == [Send(B, one), Send(C, one)]
    failure = Failure(1, Code.TOO_MANY_SIBLINGS, 2, 0)
    assert put.on_merged(B) == [Done(PutOutcome([clock_of(HELD), None], (failure,)))]


# Any order of events.


class Driver:
    """Feeds a put with answers and failures, and checks its outcome against what happened."""

    def __init__(self, put: Put, w: int, strict: bool) -> None:
        self.machine, self.w, self.strict = put, w, strict
        self.open: list[tuple[bytes, Any]] = []
        self.over: list[tuple[bytes, Any]] = []
        self.done: list[PutOutcome] = []
        self.acked: set[bytes] = set()
        self.maybe_applied = False
        self.candidates: dict[bytes, set[bytes]] = {}
        self.take(put.start)

    def take(self, event: Callable[[], list[Any]]) -> None:
        was_closed = self.machine.closed
        effects = event()
        assert not (was_closed and effects), "a closed put returned effects"
        for effect in effects:
            if isinstance(effect, Done):
                self.done.append(effect.outcome)
                self.judge(effect.outcome)
            else:
                self.open.append((effect.node, effect.message))
                if effect.node in (D, E):
                    # A late mint may cause a second merge for the same owner.
                    hints = self.candidates.setdefault(effect.node, set())
                    earlier = hints - {effect.message.hint_for}
                    assert earlier <= self.acked, "a stand-in holds the only copy for two owners"
                    hints.add(effect.message.hint_for)
                    assert effect.message.hint_for in (A, B, C)

    def judge(self, outcome: PutOutcome) -> None:
        assert len(self.done) == 1
        counted = self.acked & {A, B, C}
        if not self.strict:  # add the owners to which stand-ins will deliver their copies
            counted = counted.union(*(self.candidates[node] for node in self.acked & {D, E}))
        codes = {failure.code for failure in outcome.failures}
        if not codes:
            assert len(counted) >= self.w, "acknowledged without W copies"
        elif codes == {Code.UNKNOWN}:
            is_open = any(isinstance(message, Mint) for _, message in self.open)
            assert self.maybe_applied or is_open, "a put that had no effect was reported as unknown"
        else:
            assert not self.maybe_applied, "a put that may be applied was reported as failed"
            assert not any(isinstance(message, Mint) for _, message in self.open)

    def step(self, what: str, which: int) -> None:
        put = self.machine
        if what == "deadline":
            self.take(put.on_deadline)
        elif what == "again" and self.over:
            node, message = self.over[which % len(self.over)]
            self.answer(node, message)
        elif self.open and what == "suspect":  # the call stays open and may still be answered
            node, message = self.open[which % len(self.open)]
            self.take(lambda: put.on_suspected(node))
        elif what == "pause":
            if put.has_deferred:
                self.take(put.retry_deferred)
        elif self.open and what == "late":
            node, message = self.open[which % len(self.open)]
            if isinstance(message, Mint):
                self.take(lambda: put.on_late(node))
        elif self.open and what in ("ok", "lost", "unsent", "refuse", "busy", "full", "expired"):
            node, message = self.open.pop(which % len(self.open))
            if what == "ok":
                self.over.append((node, message))
                self.answer(node, message)
            elif what == "full" and isinstance(message, Mint):
                self.take(lambda: put.on_minted(node, REFUSED))
            elif what == "expired":
                self.take(lambda: put.on_expired(node, message))
            elif what in ("refuse", "busy"):
                code = Code.NOT_READY if what == "refuse" else Code.OVERLOADED
                self.take(lambda: put.on_refused(node, code, message))
            else:
                lost = what == "lost"
                self.maybe_applied = self.maybe_applied or (lost and isinstance(message, Mint))
                self.take(lambda: put.on_failure(node, lost, message))

    def answer(self, node: bytes, message: Any) -> None:
        self.acked.add(node)
        if isinstance(message, Mint):
            self.maybe_applied = True
            held = state(version(dot(chr(node[0]), 1), b"v"))
            minted = Minted([held], [clock_of(held)])
            self.take(lambda: self.machine.on_minted(node, minted))
        else:
            self.take(lambda: self.machine.on_merged(node))


_steps = st.lists(
    st.tuples(
        st.sampled_from(
            ["ok"] * 3
            + "lost unsent refuse busy full expired suspect late pause again deadline".split()
        ),
        st.integers(0, 4),
    ),
    max_size=25,
)
_suspected = st.frozensets(st.sampled_from([A, B, C, D, E]), max_size=3)


@given(_steps, _suspected, st.integers(1, 3), st.booleans())
def test_put_gets_exactly_one_correct_reply_in_any_event_order(
    steps: list[tuple[str, int]], suspected: frozenset[bytes], w: int, strict: bool
) -> None:
    driver = Driver(new_put(*suspected, w=w, strict=strict), w, strict)
    for what, which in steps:
        driver.step(what, which)
    while driver.open:
        driver.step("unsent", 0)
    driver.step("deadline", 0)
    assert len(driver.done) == 1
    driver.step("deadline", 0)
    assert driver.machine.closed and driver.machine.answered


@pytest.mark.extended
@given(_steps, st.integers(1, 3))
def test_put_without_failures_succeeds_in_any_event_order(
    steps: list[tuple[str, int]], w: int
) -> None:
    driver = Driver(new_put(w=w), w, strict=False)
    for _, which in steps:
        driver.step("ok", which)
        driver.step("again", which)
    while driver.open:
        driver.step("ok", 0)
    (outcome,) = driver.done
    assert not outcome.failures and driver.machine.closed
    assert driver.acked == {A, B, C}


# Owners that are replaced during the put.


def test_put_is_resent_to_a_replacement_node_and_the_old_nodes_ack_no_longer_counts() -> None:
    """The replacement may have copied the other owners' data before they received this put."""
    put = new_put()
    put.start()
    put.on_minted(A, MINTED)
    assert put.on_removed(frozenset({A, E})) == [Send(A, MERGE)], "the copy is sent again"
    assert put.on_merged(B) == []
    assert put.on_merged(A) == [OK]


def test_write_stored_by_an_owner_that_left_the_cluster_does_not_count_as_a_copy() -> None:
    put = new_put(w=1)
    put.start()
    assert put.on_removed(frozenset({A})) == []
    assert put.on_minted(A, MINTED) == [Send(A, MERGE), Send(B, MERGE), Send(C, MERGE)]
    assert put.on_merged(C) == [OK]


def test_fully_replicated_put_sends_nothing_when_an_owner_is_replaced() -> None:
    put = new_put()
    put.start()
    put.on_minted(A, MINTED)
    for node in (B, C):
        put.on_merged(node)
    assert put.closed and put.on_removed(frozenset({A})) == []


# Stand-ins whose hints are full.


def test_refused_copy_beyond_w_goes_to_no_further_stand_in():
    put = new_put(C)
    put.start()
    put.on_minted(A, MINTED)
    assert put.on_refused(D, Code.HINTS_FULL, hinted(MERGE, C)) == []
    assert put.on_merged(B) == [OK] and put.closed


@pytest.mark.parametrize("is_known", [False, True])
def test_put_that_lacks_w_tries_every_full_stand_in(is_known):
    full = frozenset({D, E} if is_known else ())
    put = Put(MINT, Route((A, B, C), (D, E), frozenset({C}), full=full), 2)
    put.start()
    assert len(put.on_minted(A, MINTED)) == (1 if is_known else 2)
    if not is_known:
        put.on_refused(D, Code.HINTS_FULL, hinted(MERGE, C))
    needed = replace(hinted(MERGE, C), is_needed=True)
    assert put.on_failure(B) == [Send(D, needed)]
    assert put.on_refused(D, Code.HINTS_FULL, needed) == [Send(E, needed)]
    assert put.on_merged(E) == [degraded(OK)]


@pytest.mark.parametrize(
    "event, expected",
    [(Put.on_merged, OK), (Put.on_suspected, degraded(OK)), (Put.on_failure, degraded(OK))],
)
def test_stand_in_counts_only_once_no_second_owner_is_expected(event, expected):
    put = new_put(C, candidates=(D,))
    put.start()
    put.on_minted(A, MINTED)
    assert put.on_merged(D) == []
    assert event(put, B) == [expected]
