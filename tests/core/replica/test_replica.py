"""Tests of a storage node's replica: mints, merges, hints, and what is persisted before answers."""

from dataclasses import replace
from typing import Any
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.messages.effects import Effect, Persist, Renew, Reply, Send
from dynamo_ray.core.messages.messages import Code, Fetch, Fetched, Merge, Merged, Mint, Minted
from dynamo_ray.core.replica import unpersisted
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Limits, Settings
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.deltas import apply_record, is_delta
from dynamo_ray.core.versions.expiry import absolute_ttl
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.core.versions.version import clock_of, decode, digest
from tests.core.histories import (
    dot,
    incarnation,
    node_id,
    read_of,
    seen,
    shown,
    state,
    ticket,
    version,
)
from tests.core.replica.replicas import (
    FOREIGN,
    NOW,
    OWNED,
    SETTINGS,
    A,
    B,
    C,
    merge_of,
    mint,
    minted,
    put,
    replica,
)


def delivered(node: Replica, owner: bytes) -> list[Effect]:
    """Report a successful hint delivery to `owner`, and return the replica's effects."""
    return node.on_delivered(owner, node.owned.__contains__)


# Persist before answering (rules persist-first and durable-release).


def test_write_is_applied_in_memory_then_logged_then_acknowledged() -> None:
    node = replica()
    effects = node.on_mint("co", mint(b"k", b"v"), NOW)
    held = node.maps[OWNED][b"k"]
    assert shown(held) == {dot("a", 1): b"v"}
    assert effects[0] == Persist(1, [OWNED], [b"k"], [held], ())
    assert effects[1:] == [Reply("co", effects[1].message, after=1)]
    assert minted(effects) == Minted([held], [clock_of(held)], [])


def test_replicated_write_is_acknowledged_once_logged_and_a_duplicate_is_not_logged() -> None:
    node, held = replica(), state(version(dot("b", 1), b"v"))
    assert node.on_merge("co", merge_of(b"k", held)) == [
        Persist(1, [OWNED], [b"k"], [held], ()),
        Reply("co", Merged(), after=1),
    ]
    assert node.on_merge("co", merge_of(b"k", held)) == [Reply("co", Merged(), after=1)]
    node.on_persisted(1)
    assert node.on_merge("co", merge_of(b"k", held)) == [Reply("co", Merged(), after=0)]


def test_read_waits_only_until_the_data_it_shows_is_logged() -> None:
    node = replica()
    held = put(node, b"old", b"v")
    node.on_mint("co", mint(b"new", b"v", put_id=b"2"), NOW)
    (reply,) = node.on_fetch("co", Fetch([b"old"], [OWNED]))
    assert reply == Reply("co", Fetched([held], True), after=0)
    (reply,) = node.on_fetch("co", Fetch([b"old", b"new"], [OWNED, OWNED]))
    assert isinstance(reply, Reply) and reply.after == 2


def test_replica_write_that_requests_durability_waits_for_the_log_even_if_it_changes_nothing() -> (
    None
):
    node = replica()
    held = put(node, b"k", b"v")
    (reply,) = node.on_merge("peer", merge_of(b"k", held, durable=True))
    assert reply == Reply("peer", Merged(), after=1, durable=True)


def test_replicated_write_is_still_acknowledged_after_an_earlier_log_append_failed() -> None:
    """Log position 2 was rolled back, so an answer that waited for it would never be sent."""
    node = replica()
    held = put(node, b"k", b"v")
    node.on_mint("co", mint(b"k", b"w", put_id=b"2"), NOW)
    node.on_append_failed(1)
    (reply,) = node.on_merge("peer", merge_of(b"k", held, durable=True))
    assert isinstance(reply, Reply) and reply.after == 1
    assert node.on_merge("peer", merge_of(b"x", held))[-1].after == 3  # positions are not reused


def test_read_reply_is_flagged_incomplete_if_the_node_is_no_owner_or_may_have_lost_writes() -> None:
    node = replica()
    assert node.on_fetch("co", Fetch([b"k"], [OWNED]))[0].message.complete
    assert not node.on_fetch("co", Fetch([b"k"], [FOREIGN]))[0].message.complete
    assert not node.on_fetch("co", Fetch([b"k", b"l"], [OWNED, FOREIGN]))[0].message.complete
    node.doubted = frozenset({OWNED})
    assert not node.on_fetch("co", Fetch([b"k"], [OWNED]))[0].message.complete


def test_node_without_a_writer_id_accepts_replicated_writes_but_refuses_new_puts() -> None:
    node = Replica(A, SETTINGS, [{}, {}], frozenset({OWNED}))
    (reply,) = node.on_mint("co", mint(b"k", b"v"), NOW)
    assert reply.message.code == Code.NOT_READY and not node.maps[OWNED]
    assert node.on_merge("co", merge_of(b"k", state(version(dot("b", 1), b"v"))))[-1].after == 1


# A refused key does not fail the rest of its batch.


def test_invalid_context_in_a_batch_fails_alone() -> None:
    node = replica()
    keys, ids = [b"x", b"y", b"z"], [bytes([i]) * 16 for i in range(3)]
    batch = Mint(keys, [OWNED] * 3, [b"v"] * 3, [CONCURRENT, b"no clock", CONCURRENT], ids, [0] * 3)
    persist, reply = node.on_mint("co", batch, NOW)
    assert persist.keys == [b"x", b"z"]
    assert minted([reply]).codes == [Code.OK, Code.INVALID_CONTEXT, Code.OK]
    assert reply.message.states[1] is None and reply.message.clocks[1] is None
    assert b"y" not in node.maps[OWNED]


def test_put_over_the_size_limit_for_siblings_is_refused_unless_it_replaces_them() -> None:
    node = replica(settings=Settings(partitions=2, limits=Limits(sibling_bytes=1_000)))
    put(node, b"k", bytes(500), CONCURRENT, b"1")
    before = put(node, b"k", bytes(200), CONCURRENT, b"2")
    effects = node.on_mint("co", mint(b"k", bytes(500), CONCURRENT, b"3"), NOW)
    assert minted(effects) == Minted([None], [None], [Code.TOO_MANY_SIBLINGS])
    assert [effect.after for effect in effects] == [0]
    assert node.maps[OWNED][b"k"] == before
    assert len(shown(put(node, b"k", bytes(5_000), None, b"4"))) == 1


def test_put_over_the_sibling_limit_is_refused_unless_it_replaces_a_sibling() -> None:
    node = replica(settings=Settings(partitions=2, limits=Limits(siblings=2)))
    put(node, b"k", b"1", CONCURRENT, b"1")
    put(node, b"k", b"2", CONCURRENT, b"2")
    effects = node.on_mint("co", mint(b"k", b"3", CONCURRENT, b"3"), NOW)
    assert minted(effects).codes == [Code.TOO_MANY_SIBLINGS]
    versions = [version(dot("b", n), b"%d" % n) for n in (1, 2, 3, 4)]
    node.on_merge("co", merge_of(b"l", state(*versions)))
    assert len(shown(put(node, b"l", b"r", seen(dot("b", 1)), b"4"))) == 4
    assert len(shown(put(node, b"l", b"r", None, b"5"))) == 1


def test_siblings_added_by_one_message_are_persisted_together(monkeypatch) -> None:
    """Otherwise, n new siblings would queue n large states, each with all earlier siblings."""
    monkeypatch.setattr(unpersisted, "COMBINE_BYTES", 16_000)
    node, other = replica(), replica(B)
    put(node, b"k", b"0", CONCURRENT, b"0")
    ids = [bytes([i]) * 16 for i in range(1, 6)]
    contexts = [CONCURRENT] * 5
    contexts[2] = seen(dot("a", 1), dot("a", 2), dot("a", 3))
    batch = Mint([b"k"] * 5, [OWNED] * 5, [bytes(16_000)] * 5, contexts, ids, [0] * 5)
    persist, reply = node.on_mint("co", batch, NOW)
    assert [len(shown(state)) for state in reply.message.states] == [1] * 5
    assert [len(shown(state)) for state in persist.states] == [3, 3]
    assert persist.keys == [b"k", b"k"] and persist.states[1] == node.maps[OWNED][b"k"]
    assert all(reply.message.clocks)
    persist, _ = other.on_merge("co", Merge(batch.keys, batch.partitions, reply.message.states))
    assert other.maps == node.maps and len(persist.keys) == 2
    assert all(other.puts.get(put_id) == node.puts.get(put_id) for put_id in ids)
    put_ids = node.puts.all()
    node.on_append_failed()
    assert len(shown(node.maps[OWNED][b"k"])) == 1 and put_ids and not node.puts.all()


@pytest.mark.parametrize("delta_threshold", [0, 1 << 20])
def test_new_sibling_is_sent_and_logged_without_the_existing_siblings(delta_threshold: int) -> None:
    """Otherwise, each put would send and log all the large siblings of its key."""
    node, other = replica(), replica(B)
    node.delta_threshold = other.delta_threshold = delta_threshold
    logged: dict[bytes, bytes] = {}
    for number in range(9):
        batch = mint(b"k", bytes(1_000), CONCURRENT, b"%d" % number)
        persist, reply = node.on_mint("co", batch, NOW)
        (delta,) = reply.message.states
        assert len(delta) < 1_200 and reply.message.contexts == (), "no separate context is sent"
        merged, _ = other.on_merge("co", merge_of(b"k", delta))
        for record in (persist.states[0], merged.states[0]):
            assert is_delta(record) == (number > 1 and not delta_threshold)
        logged[b"k"] = apply_record(logged.get(b"k"), persist.states[0])
    assert len(shown(node.maps[OWNED][b"k"])) == 9
    assert logged == node.maps[OWNED] == other.maps[OWNED]


def test_put_that_reduces_siblings_is_accepted_even_above_the_sibling_size_limit() -> None:
    """Merges can exceed the limit, and a client must still be able to resolve some siblings."""
    node = replica(settings=Settings(partitions=2, limits=Limits(sibling_bytes=1_000)))
    versions = [version(dot("b", n), bytes((n,)) * 600) for n in (1, 2, 3, 4)]
    node.on_merge("co", merge_of(b"k", state(*versions)))
    part = seen(dot("b", 1), dot("b", 2))
    assert len(shown(put(node, b"k", b"resolved", part))) == 3


def test_delete_stores_a_tombstone_and_put_with_a_ttl_stores_an_expiry_time() -> None:
    node = replica()
    (held,) = decode(put(node, b"k", None)).versions
    assert (held.kind, held.payload, held.expiry_ms) == (1, b"", 0)
    (held,) = decode(put(node, b"l", b"v", ttl_ms=50, put_id=b"2")).versions
    assert (held.wall_ms, held.expiry_ms) == (NOW, NOW + 50)
    (held,) = decode(put(node, b"l", b"w", ttl_ms=absolute_ttl(NOW + 7), put_id=b"3")).versions
    assert (held.wall_ms, held.expiry_ms) == (NOW, NOW + 7)


def test_key_that_occurs_twice_in_a_batch_is_written_twice() -> None:
    node = replica()
    ids = [b"1" * 16 + ticket(1), b"2" * 16 + ticket(2)]
    batch = Mint([b"k", b"k"], [OWNED] * 2, [b"v", b"w"], [CONCURRENT] * 2, ids, [0] * 2)
    persist, _ = node.on_mint("co", batch, NOW)
    assert shown(node.maps[OWNED][b"k"]) == {dot("a", 2): b"w"}
    assert persist.states[-1] == node.maps[OWNED][b"k"]
    node.on_append_failed()
    assert node.maps[OWNED] == {}


# A failed append (rule persist-first).


def test_failed_log_append_rolls_back_its_writes_and_their_version_ids_are_never_reused() -> None:
    node = replica()
    first = put(node, b"k", b"v1", put_id=b"1")
    node.on_mint("co", mint(b"k", b"v2", clock_of(first), b"2"), NOW)
    node.on_mint("co", mint(b"k", b"v3", put_id=b"3"), NOW)
    node.on_mint("co", mint(b"new", b"v", put_id=b"4"), NOW)
    assert node.on_append_failed(1) == [Renew()]
    assert node.maps[OWNED] == {b"k": first}
    assert len(node.puts) == 0
    assert node.on_mint("co", mint(b"k", b"v2", put_id=b"2"), NOW)[0].message.code == Code.NOT_READY
    node.on_incarnation(incarnation(2))
    after = put(node, b"k", b"v2", put_id=b"2")
    assert shown(after) == {dot("a", 1, run=2): b"v2"}


def test_changes_logged_before_a_failed_append_are_kept() -> None:
    node = replica()
    node.on_mint("co", mint(b"k", b"v1", put_id=b"1"), NOW)
    node.on_mint("co", mint(b"k", b"v2", put_id=b"2"), NOW)
    node.on_append_failed(1)
    assert shown(node.maps[OWNED][b"k"]) == {dot("a", 1): b"v1"}


def test_failed_append_undoes_hints_together_with_their_copies() -> None:
    """A copy and its hint share one log record (rule copy-with-hint)."""
    node = replica()
    node.on_mint("co", mint(b"k", b"v", hint_for=B, partition=FOREIGN), NOW)
    assert node.hints.owners() == [B]
    node.on_append_failed()
    assert node.hints.owners() == [] and not node.maps[FOREIGN]


def test_hinted_copy_and_its_hint_are_both_restored_if_logging_their_deletion_fails() -> None:
    """A restored copy without its hint could be deleted without confirmation by its owner."""
    node = replica()
    held = put(node, b"k", b"v", hint_for=B, partition=FOREIGN)
    node.on_tick(NOW, frozenset())
    delivered(node, B)
    assert not node.maps[FOREIGN]
    node.on_append_failed(1)
    assert node.maps[FOREIGN] == {b"k": held}
    assert node.hints.of(b"k") == B
    assert node.on_tick(NOW, frozenset()) == [Send(B, merge_of(b"k", held, b"", FOREIGN, True))]


# Retries (rule known-outcomes).


def test_put_retried_at_the_same_node_creates_no_second_version() -> None:
    node = replica()
    first = node.on_mint("co", mint(b"k", b"v"), NOW)
    (reply,) = again = node.on_mint("co", mint(b"k", b"v"), NOW + 5)
    assert minted(again) == minted(first) and reply.after == first[1].after
    node.on_persisted(1)
    (reply,) = again = node.on_mint("co", mint(b"k", b"v"), NOW + 9)
    assert minted(again) == minted(first) and reply.after == 0


def test_put_retried_at_a_node_that_got_it_by_replication_creates_no_second_version() -> None:
    one, other = replica(A), replica(B)
    held = put(one, b"k", b"v")
    other.on_merge("co", merge_of(b"k", held))
    assert minted(other.on_mint("co", mint(b"k", b"v"), NOW)).states == [held]


@pytest.mark.parametrize(("later_ms", "told_ms"), [(1000, 0), (1001, NOW + 1001)])
def test_owner_tells_its_time_if_a_lifetime_began_over_a_second_ago(later_ms, told_ms) -> None:
    held, other = put(replica(A), b"k", b"v", ttl_ms=5000), replica(B)
    copy, retry = merge_of(b"k", held), mint(b"k", b"v", ttl_ms=5000)
    for handle, message in (other.on_merge, replace(copy, has_ttl=True)), (other.on_mint, retry):
        assert handle("co", message, NOW + later_ms)[-1].message.now_ms == told_ms
    assert not other.on_merge("co", copy, NOW + later_ms)[-1].message.now_ms, "it is a repair"


def test_retry_of_a_put_that_was_since_overwritten_changes_nothing() -> None:
    node = replica()
    put(node, b"k", b"v1", put_id=b"1")
    held = put(node, b"k", b"v2", put_id=b"2")
    again = minted(node.on_mint("co", mint(b"k", b"v1", put_id=b"1"), NOW))
    assert again.states == [held] and node.maps[OWNED][b"k"] == held
    assert again.contexts == [seen(dot("a", 1))]


def test_put_that_reuses_a_put_id_with_another_value_is_not_deduplicated() -> None:
    node = replica()
    put(node, b"k", b"v1", CONCURRENT)
    assert len(shown(put(node, b"k", b"v2", CONCURRENT))) == 2
    assert len(shown(put(node, b"k", b"v1", None))) == 1


def test_put_retried_at_a_fallback_replica_after_hinted_handoff_has_an_unknown_outcome() -> None:
    """The stand-in has delivered and deleted the key, so it no longer knows the put's result."""
    node = replica()
    put(node, b"k", b"v", hint_for=B, partition=FOREIGN)
    node.on_tick(NOW, frozenset())
    delivered(node, B)
    again = minted(node.on_mint("co", mint(b"k", b"v", hint_for=B, partition=FOREIGN), NOW))
    assert again == Minted([None], [None], [Code.UNKNOWN])
    assert not node.hints.owners()


def test_retry_after_a_failed_append_creates_a_new_version() -> None:
    node = replica()
    node.on_mint("co", mint(b"k", b"v"), NOW)
    node.on_append_failed()
    node.on_incarnation(incarnation(2))
    effects = node.on_mint("co", mint(b"k", b"v"), NOW)
    assert isinstance(effects[0], Persist)
    assert shown(node.maps[OWNED][b"k"]) == {dot("a", 1, run=2): b"v"}


# Hints (rule copy-with-hint).


def test_hinted_copy_and_its_hint_are_logged_in_one_record() -> None:
    node = replica()
    (persist, reply) = node.on_mint("co", mint(b"k", b"v", hint_for=B, partition=FOREIGN), NOW)
    assert (persist.keys[-1], persist.hints[-1]) == (b"k", B)
    assert reply.after == persist.position
    persist, _ = node.on_merge("co", merge_of(b"k", persist.states[-1], C, FOREIGN))
    assert persist.hints == [B + C]  # a new hint is logged even if the copy is unchanged


def test_hinted_write_is_refused_and_not_stored_if_hints_would_exceed_their_byte_limit() -> None:
    node = replica(settings=Settings(partitions=2, limits=Limits(hint_bytes=300)))
    put(node, b"k", b"v", hint_for=B, partition=FOREIGN)
    for effects in (
        node.on_mint("co", mint(b"l", bytes(250), hint_for=B, partition=FOREIGN), NOW),
        node.on_merge("co", merge_of(b"l", state(version(dot("c", 1), bytes(250))), B, FOREIGN)),
    ):
        assert effects[0].message.code == Code.HINTS_FULL and len(effects) == 1
    assert list(node.maps[FOREIGN]) == [b"k"]
    put(node, b"mine", bytes(1_000), put_id=b"2")  # the limit applies only to hinted copies


def test_hinted_copy_is_delivered_to_its_owner_and_then_deleted() -> None:
    node = replica()
    held = put(node, b"k", b"v", hint_for=B, partition=FOREIGN)
    assert node.on_tick(NOW, frozenset({B})) == []
    assert node.on_tick(NOW, frozenset()) == [Send(B, merge_of(b"k", held, b"", FOREIGN, True))]
    assert node.on_tick(NOW, frozenset()) == []  # one delivery at a time
    assert delivered(node, B) == [Persist(2, [FOREIGN], [b"k"], [None], ())]
    assert not node.maps[FOREIGN] and not node.hints.owners()
    assert delivered(node, B) == []


def test_failed_hint_delivery_is_sent_again() -> None:
    node = replica()
    put(node, b"k", b"v", hint_for=B, partition=FOREIGN)
    sent = node.on_tick(NOW, frozenset())
    node.on_not_delivered(B)
    assert node.on_tick(NOW, frozenset()) == sent


def test_hinted_copy_that_changes_during_delivery_is_sent_again() -> None:
    node = replica()
    put(node, b"k", b"v", hint_for=B, partition=FOREIGN)
    node.on_tick(NOW, frozenset())
    newer = put(node, b"k", b"w", hint_for=B, partition=FOREIGN, put_id=b"2")
    assert delivered(node, B) == []
    assert node.on_tick(NOW, frozenset()) == [Send(B, merge_of(b"k", newer, b"", FOREIGN, True))]


def test_node_keeps_a_key_after_hinted_handoff_if_it_is_itself_a_replica_of_that_key() -> None:
    node = replica()
    held = put(node, b"k", b"v", hint_for=B, partition=OWNED)
    node.on_tick(NOW, frozenset())
    assert delivered(node, B) == [Persist(2, [OWNED], [b"k"], [held], ())]
    assert node.maps[OWNED] == {b"k": held}


def test_copy_hinted_for_two_owners_is_deleted_after_both_have_it() -> None:
    node = replica()
    held = put(node, b"k", b"v", hint_for=B, partition=FOREIGN)
    node.on_merge("co", merge_of(b"k", held, C, FOREIGN))
    node.on_persisted(2)
    assert len(node.on_tick(NOW, frozenset())) == 2
    assert delivered(node, B) == [Persist(3, [FOREIGN], [b"k"], [held], [C])]
    assert delivered(node, C) == [Persist(4, [FOREIGN], [b"k"], [None], ())]


def test_hint_is_not_delivered_before_it_is_persisted() -> None:
    node = replica()
    node.on_mint("co", mint(b"k", b"v", hint_for=B, partition=FOREIGN), NOW)
    assert node.on_tick(NOW, frozenset()) == []
    node.on_persisted(1)
    assert len(node.on_tick(NOW, frozenset())) == 1


def test_hinted_key_with_an_unlogged_change_is_sent_as_logged_and_keeps_its_hint() -> None:
    node = replica()
    hot = put(node, b"hot", b"v", hint_for=B, partition=FOREIGN)
    cold = put(node, b"cold", b"v", hint_for=B, partition=FOREIGN, put_id=b"2")
    node.on_mint("co", mint(b"hot", b"w", put_id=b"3", hint_for=B, partition=FOREIGN), NOW)
    sent = Merge([b"hot", b"cold"], [FOREIGN] * 2, [hot, cold], durable=True)
    assert node.on_tick(NOW, frozenset()) == [Send(B, sent)]
    delivered(node, B)
    assert node.hints.of_key == {b"hot": B} and node.maps[FOREIGN].keys() == {b"hot"}


def test_hinted_key_that_changes_during_its_delivery_lets_the_other_keys_go_first() -> None:
    node = replica(settings=Settings(partitions=2, limits=Limits(batch_bytes=1_000)))
    put(node, b"hot", bytes(2_000), hint_for=B, partition=FOREIGN)
    put(node, b"cold", b"v", hint_for=B, partition=FOREIGN, put_id=b"2")
    node.on_tick(NOW, frozenset())
    put(node, b"hot", bytes(2_000), hint_for=B, partition=FOREIGN, put_id=b"3")
    delivered(node, B)
    assert node.on_tick(NOW, frozenset())[0].message.keys == [b"cold"]


def test_hinted_handoff_limits_the_batch_size_and_sends_an_oversized_value_alone() -> None:
    """Without a byte limit, 512 keys of 1 MB would exceed the frame size on every attempt."""
    node = replica(settings=Settings(partitions=2, limits=Limits(batch_bytes=1_000)))
    for number, size in enumerate((2_000, 300, 300, 300)):
        put_id = bytes([number])
        put(node, put_id, bytes(size), hint_for=B, partition=FOREIGN, put_id=put_id)
    sizes = []
    while effects := node.on_tick(NOW, frozenset()):
        sizes.append(len(effects[0].message.keys))
        delivered(node, B)
        node.on_persisted(node.queue.last)
    assert sizes == [1, 2, 1]


def test_recovery_loads_a_hint_only_if_the_hinted_key_is_still_stored() -> None:
    held = state(version(dot("b", 1), b"v"))
    node = Replica(A, SETTINGS, [{}, {b"k": held}], frozenset({OWNED}))
    node.load_hints({b"k": B + C, b"gone": B})
    assert node.hints.owners() == [B, C] and node.hints.of(b"gone") == b""


def test_fallback_replica_does_not_reuse_the_version_ids_of_a_key_that_it_has_handed_off() -> None:
    node = replica()
    put(node, b"k", b"v1", hint_for=B, partition=FOREIGN, put_id=b"1")
    home = put(node, b"k", b"v2", hint_for=B, partition=FOREIGN, put_id=b"2")
    node.on_tick(NOW, frozenset())
    delivered(node, B)
    again = put(node, b"k", b"v3", hint_for=B, partition=FOREIGN, put_id=b"3")
    assert shown(merge(home, again)) == {dot("a", 2): b"v2", dot("a", 1, key_epoch=2): b"v3"}


# Random events at three nodes: no acknowledged write is lost, and no dot is minted twice.

_node = st.sampled_from("abc")
_steps = st.lists(
    st.one_of(
        st.tuples(st.just("put"), _node, st.integers(0, 5), st.sampled_from(["", *"abc"])),
        st.tuples(st.just("put"), _node, st.integers(0, 5), st.sampled_from(["", *"abc"])),
        st.tuples(st.just("sync"), _node, _node),
        st.tuples(st.just("persist"), _node),
        st.tuples(st.just("fail"), _node),
        st.tuples(st.just("home"), _node),
    ),
    max_size=30,
)


class Three:
    """Three replicas, of which a and b own the key. Answers are held until they are logged."""

    def __init__(self) -> None:
        self.nodes: dict[str, Replica] = {}
        self.acked: dict[Dot, bytes] = {}
        self.waiting: dict[str, list[tuple[int, bytes]]] = {n: [] for n in "abc"}
        self.minted: set[Dot] = set()
        self.contexts: list[bytes | None] = [None, CONCURRENT]
        self.runs = 1
        for name in "abc":
            owned = (OWNED,) if name in "ab" else ()
            self.nodes[name] = replica(node_id(name), owned=owned)

    def put(self, name: str, which: int, hint_for: str) -> None:
        node, before = self.nodes[name], self.nodes[name].maps[OWNED].get(b"k")
        context = self.contexts[which % len(self.contexts)] or read_of(before)
        hint = node_id(hint_for) if hint_for not in ("", name) and name == "c" else b""
        put_id = b"%d" % len(self.minted)
        effects = node.on_mint("co", mint(b"k", put_id, context, put_id, hint), NOW)
        answer, held = minted(effects), node.maps[OWNED][b"k"]
        delta = answer.states[0]
        assert delta is not None and held == (merge(before, delta) if before else delta)
        (new,) = shown(held).keys() - shown(before).keys()
        assert new not in self.minted, "a dot was minted twice"
        self.minted.add(new)
        self.contexts.append(answer.contexts[0])
        self.waiting[name].append((effects[-1].after, held))

    def sync(self, source: str, taker: str) -> None:
        held = self.nodes[source].maps[OWNED].get(b"k")
        if held is not None and not self.nodes[source].queue.pending_at([b"k"]):
            self.nodes[taker].on_merge("co", merge_of(b"k", held))
            self.persist(taker)

    def persist(self, name: str) -> None:
        node = self.nodes[name]
        node.on_persisted(node.queue.last)
        for _, held in self.waiting[name]:
            self.acked.update(shown(held))
        self.waiting[name].clear()

    def fail(self, name: str) -> None:
        self.waiting[name].clear()
        self.nodes[name].on_append_failed()
        self.runs += 1
        self.nodes[name].on_incarnation(incarnation(self.runs))

    def home(self, name: str) -> None:
        node = self.nodes[name]
        for effect in node.on_tick(NOW, frozenset()):
            assert isinstance(effect, Send) and isinstance(effect.message, Merge)
            owner = chr(effect.node[0])
            self.nodes[owner].on_merge("peer", effect.message)
            self.persist(owner)
            delivered(node, effect.node)
            self.persist(name)


@pytest.mark.extended
@given(_steps)
def test_acknowledged_writes_survive_any_sequence_of_events(steps: list[tuple[Any, ...]]) -> None:
    three = Three()
    for name, *rest in steps:
        getattr(three, name)(*rest)
    for name in "abc":
        three.persist(name)
    held = [n.maps[OWNED][b"k"] for n in three.nodes.values() if b"k" in n.maps[OWNED]]
    if not held:
        assert not three.acked
        return
    together = held[0]
    for one in held:
        together = merge(together, one)
    clock = decode(together).clock
    for at in three.acked:
        assert clock.covers(at), f"{at} was acknowledged, but no node has it"
    assert digest(together) == digest(merge(together, together))


@pytest.mark.parametrize(
    "limits", [Limits(siblings=3), Limits(sibling_bytes=3500, value_bytes=1000)]
)
def test_full_key_refuses_without_a_merge_but_takes_retries_and_replacements(limits) -> None:
    node, value = replica(settings=replace(SETTINGS, limits=limits)), bytes(1000)

    def ask(*puts: tuple[bytes, bytes]) -> Minted:
        rows = [(b"k", OWNED, value, context, name * 16, 0) for name, context in puts]
        return minted(node.on_mint("co", Mint(*zip(*rows, strict=True)), NOW))

    (old,) = ask((b"a", CONCURRENT)).contexts
    first, second, _ = ask((b"b", old), (b"c", old), (b"d", old)).contexts
    full = Code.TOO_MANY_SIBLINGS
    with mock.patch("dynamo_ray.core.replica.replica.mint", side_effect=AssertionError):
        assert ask((b"e", old), (b"f", CONCURRENT)).codes == [full, full]
        assert not ask((b"a", CONCURRENT), (b"c", old)).codes, "both were applied before"
    reply = ask((b"e", old), (b"g", first), (b"h", first), (b"i", second), (b"j", b"corrupt"))
    assert reply.codes == [full, Code.OK, full, Code.OK, Code.INVALID_CONTEXT]
    node.on_merge("co", merge_of(b"k", put(replica(B), b"k", value, CONCURRENT, b"k" * 16)))
    assert not ask((b"k", CONCURRENT)).codes, "it has arrived since the last refusal"


def test_delete_whose_context_was_all_pruned_replaces_nothing():
    """An empty context would be CONCURRENT, with which a delete replaces tombstones."""
    node, old = replica(), state(also_seen=[dot("b", 1), dot("c", 1)])
    node.pruned.add(b"k", old, [dot("b", 1).writer, dot("c", 1).writer])
    node.on_mint("co", mint(b"k", None), NOW)
    node.on_mint("co", mint(b"k", None, old, put_id=b"2"), NOW)
    assert len(decode(node.maps[OWNED][b"k"]).versions) == 2
