"""Tests of how a coordinator uses the owners' reports on a put without a context."""

import pytest

from dynamo_ray.core.coordination.combined_reply import CombinedReply
from dynamo_ray.core.coordination.put import Put
from dynamo_ray.core.coordination.rerouting import Part
from dynamo_ray.core.coordination.routing import Route
from dynamo_ray.core.messages.effects import Done, Send
from dynamo_ray.core.messages.messages import Code, Merge, Merged, Mint, Minted
from dynamo_ray.core.versions.clock import EMPTY, clock
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.mint import stored_put_id
from dynamo_ray.core.versions.survivors import has_seen_more
from dynamo_ray.core.versions.version import (
    Kind,
    State,
    Version,
    clock_of,
    decode,
    encode,
    encode_clock,
)
from tests.core.histories import dot, node_id

A, B, C = (node_id(letter) for letter in "abc")
MINT = Mint([b"k"], [7], [b"v"], [None], [b"i" * 16], [0], overwrites=True)


def written(at, *replaced, put_id=None):
    """Return the state of a version with the dot `at`, whose put has replaced the other dots."""
    version = Version(at, Kind.VALUE, 1, 0, put_id or str(at).encode()[-16:].zfill(16), b"v")
    return encode(State(clock({}, [at, *replaced]), (version,)))


OWN = dot("a", 2)
PUT = written(OWN, dot("a", 1), put_id=stored_put_id(b"i" * 16, b"v", None, 0))
MERGE = Merge([b"k"], [7], [PUT], overwrites=[True])
OLD = written(dot("b", 1))
SUCCESSOR = written(dot("b", 2), dot("b", 1), dot("a", 1), OWN)


def minted(reply=None, strict=True):
    put = Put(MINT, Route((A, B, C), ()), 2, strict)
    put.start()
    return put, put.on_minted(A, reply or Minted([PUT], ()))


def outcome(effects):
    [done] = effects
    assert isinstance(done, Done)
    return done.outcome


def report(*states):
    merged = PUT
    for one in states:
        merged = merge(merged, one)
    return Merged(reports=[(0, merged)])


@pytest.mark.parametrize(
    "held, is_reported",
    [
        (written(dot("a", 1)), False),
        (written(dot("a", 3), dot("a", 1), OWN), False),  # the minter's next put came first
        (written(dot("a", 3)), False),
        (written(dot("a", 1, key_epoch=2)), False),
        (OLD, True),
        (written(dot("a", 3), dot("a", 1), OWN, dot("b", 1)), True),
    ],
)
def test_owner_reports_only_writes_that_may_be_older_than_the_put(held, is_reported):
    assert has_seen_more(held, PUT) == is_reported


def test_put_without_reports_is_finished():
    put, sent = minted()
    assert sent == [Send(B, MERGE), Send(C, MERGE)]
    assert not outcome(put.on_merged(B)).unfinished


@pytest.mark.parametrize("merged", [report(OLD), Merged(reports=[(0, clock_of(merge(PUT, OLD)))])])
def test_put_that_left_a_survivor_gets_a_context_that_covers_it(merged):
    put, _ = minted()
    found = outcome(put.on_merged(B, merged, MERGE))
    assert found.unfinished == (0,)
    assert all(map(decode(found.contexts[0]).clock.covers, (dot("a", 1), dot("b", 1))))


def test_resent_put_finds_a_survivor_at_its_own_minter():
    put, _ = minted(Minted([merge(PUT, OLD)], [encode_clock(EMPTY.with_dot(OWN))]))
    assert outcome(put.on_merged(B)).unfinished == (0,)


@pytest.mark.parametrize(
    "held", [SUCCESSOR, merge(written(dot("a", 3), OWN), written(dot("a", 4)))]
)
def test_resent_put_that_was_replaced_is_not_made_again(held):
    put, _ = minted(Minted([held], [encode_clock(EMPTY.with_dot(OWN))]))
    assert not outcome(put.on_merged(B)).unfinished


def test_duplicate_that_alone_replaced_an_older_value_is_stored_by_a_quorum_first():
    put = Put(MINT, Route((B, A, C), ()), 2, strict=True)
    put.start()
    put.on_late(B)
    first, *_ = put.on_minted(A, Minted([PUT], ()))
    duplicate = written(dot("b", 2), dot("b", 1), put_id=decode(PUT).versions[0].put_id)
    put.on_minted(B, Minted([duplicate], ()))
    second, *_ = put.on_merged(B, report(duplicate), first.message)
    assert not put.answered and decode(second.message.states[0]).clock.covers(dot("b", 1))


def test_write_that_replaced_the_put_and_an_older_value_is_stored_by_a_quorum_first():
    put, _ = minted()
    second = Merge([b"k"], [7], [SUCCESSOR])
    assert put.on_merged(B, report(SUCCESSOR), MERGE) == [Send(one, second) for one in (A, B, C)]
    assert put.on_merged(C, Merged(), MERGE) == []  # which says nothing of the second state
    assert put.on_merged(B, Merged(), second) == []
    assert not outcome(put.on_merged(A, Merged(), second)).unfinished


@pytest.mark.parametrize("strict", [False, True])
def test_put_waits_for_the_third_owner_if_one_doubts_its_data(strict):
    put, _ = minted(Minted([PUT], (), doubted=True), strict)
    assert put.on_merged(B) == []
    assert outcome(put.on_merged(C, report(OLD), MERGE)).unfinished == (0,)


@pytest.mark.parametrize("strict, codes", [(False, []), (True, [Code.UNKNOWN])])
@pytest.mark.parametrize("end", [Put.on_deadline, lambda put: put.on_failure(C, True, MERGE)])
def test_only_a_strict_put_fails_without_the_third_owner(strict, codes, end):
    put, _ = minted(strict=strict)
    assert put.on_merged(B, Merged(doubted=True), MERGE) == []
    assert [failure.code for failure in outcome(end(put)).failures] == codes


def test_put_succeeds_if_all_owners_doubt_their_data():
    put, _ = minted(Minted([PUT], (), doubted=True))
    put.on_merged(B, Merged(doubted=True), MERGE)
    assert not outcome(put.on_merged(C, Merged(doubted=True), MERGE)).failures


def test_reports_of_a_merge_that_a_transfer_has_split_keep_their_rows():
    whole = Merge([b"j", b"k"], [6, 7], [PUT, PUT], overwrites=[True, True])
    parts = [Part([0], B, MERGE, b""), Part([1], C, MERGE, b"")]
    combined = CombinedReply(Send(B, whole))
    combined.add(parts)
    combined.on_end(parts[0], Merged(doubted=True))
    assert combined.on_end(parts[1], Merged(reports=[(0, OLD)])) == Merged(True, ((1, OLD),))
