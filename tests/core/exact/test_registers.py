"""Tests of ballots, acceptor ids and registers: encoding, ordering, and waiting for fsync."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.acceptor_recovery import VoteRecovery
from dynamo_ray.core.exact.ballots import (
    ACCEPTOR_ID_BYTES,
    NO_BALLOT,
    Register,
    accepted_in,
    acceptor_id_of,
    ballot_counter,
    decode_register,
    has_acceptor_ids,
    initial_acceptor_ids,
    make_ballot,
    merged_acceptor_ids,
    with_new_acceptor_id,
)
from dynamo_ray.core.exact.content import Content
from dynamo_ray.core.exact.metadata import (
    COMMITTED,
    META_KEY,
    PartitionMeta,
    Watermark,
    decode_meta,
    decode_watermark,
    encode_voting_as,
)
from dynamo_ray.core.exact.proposer import latest_content
from dynamo_ray.core.exact.registers import Registers
from dynamo_ray.core.exact.vote_transfer import on_transfer_registers
from dynamo_ray.core.membership.membership import GENERATION_JUMP, Slot, View
from dynamo_ray.core.messages.effects import Reply, Send
from dynamo_ray.core.messages.paxos import RecoveredRegisters, TransferRegisters, Vote, Voted
from tests.core.exact.world import founded

ME, OTHER = b"node0000", b"node0001"
ACCEPTOR_IDS = initial_acceptor_ids(3)
BALLOTS = st.binary(max_size=60)


# ---- acceptor ids and ballots


def test_replacing_an_acceptor_gives_it_a_higher_id_and_leaves_the_other_ids_unchanged() -> None:
    acceptor_ids = with_new_acceptor_id(ACCEPTOR_IDS, 1, b"12345678")
    assert (
        acceptor_id_of(acceptor_ids, 1)
        == b"\0\0\0\1" + b"12345678"
        > acceptor_id_of(ACCEPTOR_IDS, 1)
    )
    assert [acceptor_id_of(acceptor_ids, copy) for copy in (0, 2)] == [bytes(ACCEPTOR_ID_BYTES)] * 2
    assert with_new_acceptor_id(acceptor_ids, 1, b"00000000") > acceptor_ids


def test_merging_two_views_of_a_partitions_acceptors_keeps_the_newer_id_of_each_acceptor() -> None:
    one, other = (
        with_new_acceptor_id(ACCEPTOR_IDS, 0, b"a" * 8),
        with_new_acceptor_id(ACCEPTOR_IDS, 2, b"b" * 8),
    )
    both = with_new_acceptor_id(one, 2, b"b" * 8)
    assert merged_acceptor_ids(one, other) == merged_acceptor_ids(other, one) == both
    assert merged_acceptor_ids(both, one) is both
    assert merged_acceptor_ids(both, b"") is both
    assert merged_acceptor_ids(b"", both) is both


def test_ballots_are_ordered_by_acceptor_configuration_then_counter_then_proposer() -> None:
    later = with_new_acceptor_id(ACCEPTOR_IDS, 2, b"a" * 8)
    high, low = make_ballot(ACCEPTOR_IDS, 1 << 60, OTHER), make_ballot(later, 1, ME)
    assert NO_BALLOT < high < low < make_ballot(later, 1, OTHER) < make_ballot(later, 2, ME)
    assert (ballot_counter(high), ballot_counter(low), ballot_counter(NO_BALLOT)) == (1 << 60, 1, 0)
    assert has_acceptor_ids(low, later)
    assert not has_acceptor_ids(high, later)
    assert not has_acceptor_ids(NO_BALLOT, later)


@given(BALLOTS, BALLOTS, st.binary(max_size=9))
def test_paxos_state_of_a_key_round_trips_through_its_encoding(
    promised: bytes, accepted: bytes, rest: bytes
) -> None:
    written = Register(promised, accepted, rest).to_bytes()
    assert decode_register(written) == (promised, accepted, rest)
    assert accepted_in(written) == accepted


# ---- the Paxos metadata of a partition


@given(BALLOTS, st.binary(min_size=16, max_size=16), st.integers(0, (1 << 64) - 1), BALLOTS)
def test_paxos_metadata_of_a_partition_is_read_as_it_was_written(
    promised: bytes, id_: bytes, version: int, held: bytes
) -> None:
    watermark = Watermark(promised, id_, version)
    assert decode_watermark(watermark.to_bytes()) == watermark
    meta = PartitionMeta(ACCEPTOR_IDS, held, watermark)
    assert decode_meta(meta.to_bytes()) == meta


def test_merging_metadata_of_garbage_collected_keys_keeps_the_maximum_of_each_field() -> None:
    one, other = Watermark(b"b", b"1" * 16, 7), Watermark(b"a", b"2" * 16, 5)
    assert one.merged(other) == other.merged(one) == Watermark(b"b", b"2" * 16, 7)
    assert decode_watermark(b"") == Watermark()


def meta(
    generation: int, how: int = 1, acceptor_id: bytes = bytes(ACCEPTOR_ID_BYTES)
) -> PartitionMeta:
    return PartitionMeta(ACCEPTOR_IDS, encode_voting_as(4, generation, acceptor_id, how))


@pytest.mark.parametrize(
    ("before", "generation", "is_kept"),
    [
        (meta(2), 2, True),
        (meta(2), 3, True),  # this node advanced the generation itself
        (meta(2), 4, False),  # another node had the slot in between
        (meta(2), GENERATION_JUMP, False),  # the slot was inherited
        (meta(3, COMMITTED), 3, True),
        (meta(3, COMMITTED), 2, False),  # the slot has not arrived yet
        (meta(3, COMMITTED), 4, False),  # the transfer failed, and the source kept voting
        (meta(2, acceptor_id=b"x" * ACCEPTOR_ID_BYTES), 2, False),
        (PartitionMeta(ACCEPTOR_IDS), 0, False),
    ],
)
def test_node_remains_a_paxos_voter_only_if_it_owned_its_replica_without_interruption(
    before: PartitionMeta, generation: int, is_kept: bool
) -> None:
    after = before.kept(4, generation, 1)
    assert after.holds(4, generation, 1) == is_kept
    assert is_kept or after is before


def test_node_loses_its_right_to_vote_once_its_replica_moves_to_another_node() -> None:
    held = meta(2)
    for known in ({4: Slot(3, OTHER)}, {4: Slot(2, OTHER)}):
        assert held.given(ME, known) == PartitionMeta(ACCEPTOR_IDS)
    for known in ({}, {4: Slot(3, ME)}, {4: Slot(1, OTHER)}, {5: Slot(3, OTHER)}):
        assert held.given(ME, known) is held


def test_node_may_not_vote_with_paxos_state_received_from_an_acceptor_that_has_been_replaced() -> (
    None
):
    """If the source knows a recovering acceptor's newer id, the target must not vote under it."""
    held = encode_voting_as(0, 0, acceptor_id_of(ACCEPTOR_IDS, 0))
    for acceptor_ids, may_vote in (
        (ACCEPTOR_IDS, True),
        (with_new_acceptor_id(ACCEPTOR_IDS, 0, b"other id"), False),
    ):
        target = Acceptor(b"node0003", Registers([{}]), 3)
        target.on_placement(founded(3, 2, 1, 100))
        page = TransferRegisters(
            0, b"token", True, [], [], PartitionMeta(acceptor_ids, held).to_bytes()
        )
        on_transfer_registers(target, "giver", page, 0, 1, 3)
        assert target.meta(0).acceptor_ids == acceptor_ids
        target.on_placement(founded(3, 2, 1, 100).learn(View(slots={0: Slot(1, b"node0003")})))
        assert target.votes_for(0) is may_vote


# ---- waiting for fsync


def test_acceptor_reply_waits_only_for_the_fsync_of_the_registers_that_it_reports() -> None:
    registers = Registers([{}])
    first, second = registers.put([(0, b"a", b"1")]), registers.put([(0, b"b", b"2")])
    assert registers.reply("a", "A", [(0, b"a")]) == []
    assert registers.reply("b", "B", [(0, b"a"), (0, b"b")]) == []
    assert registers.reply("c", "C", [(0, b"c")]) == [Reply("c", "C")]
    assert registers.reply_after_all("d", "D") == []
    assert registers.on_synced(first.position) == [Reply("a", "A")]
    assert registers.on_synced(second.position) == [Reply("b", "B"), Reply("d", "D")]
    assert registers.reply("a", "A", [(0, b"a")]) == [Reply("a", "A")]


def test_paxos_state_is_rolled_back_if_its_log_append_fails() -> None:
    registers = Registers([{b"a": b"0"}, {}])
    synced = registers.put([(0, b"a", b"1")])
    registers.on_synced(synced.position)
    registers.put([(0, b"a", b"2"), (1, b"b", b"2")])
    registers.put([(0, b"a", None), (1, b"b", b"3")])
    watched = registers.watch(0)
    assert registers.reply("to", "done", [(0, b"a")]) == []
    waited, touched = registers.on_failed(cut_back=True)
    assert registers.maps == [{b"a": b"1"}, {}]
    assert sorted(touched) == [0, 1]
    assert waited == [Reply("to", "done")]
    assert list(watched) == [b"a"]  # watchers learn of the rollback
    assert registers.reply("to", "held", [(0, b"a")]) == [Reply("to", "held")]


def test_paxos_promise_must_be_logged_after_a_torn_log_write_until_the_next_fsync() -> None:
    registers = Registers([{}])
    assert registers.promise((0, b"a"), b"1")
    registers.put([(0, b"b", b"1")])
    registers.on_failed(cut_back=False)
    assert not registers.promise((0, b"b"), b"2")
    registers.on_synced(registers.put([(0, b"b", b"2")]).position)
    assert registers.promise((0, b"b"), b"3")


# ---- votes


def new_acceptor() -> Acceptor:
    acceptor = Acceptor(ME, Registers([{}]), 3)
    acceptor.on_placement(founded(3, 2, 1, 100))
    acceptor.begin_founding()
    acceptor.record_founding()
    return acceptor


def voted(acceptor: Acceptor, ballot: bytes, content: bytes | None = None) -> Voted:
    """Send one prepare or accept under the acceptor's own acceptor ids, and return its answer."""
    acceptor_ids = acceptor.meta(0).acceptor_ids
    vote = Vote([b"k"], [0], [acceptor_ids], [ballot], [content], [b""], [b""])
    effects: list[Any] = acceptor.on_vote("proposer", vote, 0)
    effects += acceptor.registers.on_synced(acceptor.registers._position)
    (reply,) = [effect for effect in effects if isinstance(effect, Reply)]
    assert isinstance(reply.message, Voted)
    return reply.message


def test_acceptor_refuses_ballots_from_an_earlier_configuration_of_the_paxos_group() -> None:
    """An acceptor that has taken a new id does not know the promises made under the old one."""
    acceptor = new_acceptor()
    new = Content(b"new", 1).to_bytes()
    old = make_ballot(acceptor.meta(0).acceptor_ids, 5, OTHER)
    assert voted(acceptor, old).done == [True]
    rows = acceptor.merge_acceptor_ids(0, with_new_acceptor_id(ACCEPTOR_IDS, 2, b"a" * 8))
    acceptor.registers.put(rows)
    assert [row[1] for row in rows] == [META_KEY]
    assert voted(acceptor, old, new).done == [False]
    assert voted(acceptor, make_ballot(acceptor.meta(0).acceptor_ids, 1, OTHER), new).done == [True]


def test_vote_with_an_outdated_time_does_not_report_a_new_lease_as_old() -> None:
    """A proposer's own vote can have such a time. A negative age would stand for an estimate."""
    acceptor = new_acceptor()
    lease = Content(b"holder", 1, ttl_ms=1000).to_bytes()
    acceptor.age_ms(0, b"k", lease, now_ms=1200, is_new=True)
    voted(acceptor, make_ballot(ACCEPTOR_IDS, 1, OTHER), lease)
    prepared = voted(acceptor, make_ballot(ACCEPTOR_IDS, 2, ME))
    assert latest_content([*prepared.rows()], b"")[1] == 0


# ---- recovering acceptors


def test_recovering_acceptor_ignores_late_replies_to_an_earlier_recovery_attempt() -> None:
    """A stale last page must not make an owner count as fully copied in the new attempt."""
    known = founded(3, 2, 1, 100)
    acceptor = Acceptor(ME, Registers([{}]), 3)
    acceptor.on_placement(known)
    recovering = VoteRecovery(ME, acceptor, known.ring, 100)
    recovering.on_incarnation(b"12345678")
    early = [effect for effect in recovering.on_tick(0, frozenset()) if isinstance(effect, Send)]
    recovering.on_ring(known.learn(View(removals={early[-1].node: b"node0003"})).ring)
    again = [effect for effect in recovering.on_tick(100, frozenset()) if isinstance(effect, Send)]
    page = RecoveredRegisters(
        [], [], PartitionMeta(acceptor.meta(0).acceptor_ids).to_bytes(), b"", True
    )
    for send in early:
        recovering.on_peer(send.node, send.message, page, 200)
    assert not acceptor.votes_for(0)
    for send in again:
        recovering.on_peer(send.node, send.message, page, 200)
    assert acceptor.votes_for(0)


DELETION = [0], [b"removed"], [None], [b"tombstone"]
WATERMARK = [(0, META_KEY, b"higher watermark")]


def must_wait(registers, key):
    return not registers.reply(None, None, [(0, key)])


def test_only_requests_for_a_garbage_collected_key_wait_for_the_fsync_of_its_deletion():
    registers = Registers([{b"removed": b"tombstone"}])
    registers.remove(DELETION, WATERMARK)
    assert must_wait(registers, b"removed") and not registers.promise((0, b"removed"), b"promise")
    assert not must_wait(registers, META_KEY)


def test_read_of_unsynced_paxos_metadata_waits_for_fsync_even_if_gc_runs_in_between():
    registers = Registers([{b"removed": b"tombstone"}])
    registers.put([(0, META_KEY, b"higher reserved ballot")])
    record = registers.remove(DELETION, WATERMARK)
    registers.put([(0, b"later", b"value")])
    assert must_wait(registers, META_KEY)
    assert len(registers.on_synced(record.position)) == 1
    assert not must_wait(registers, META_KEY)


def test_acceptor_reply_waits_until_the_latest_change_of_its_key_is_fsynced():
    registers = Registers([{}])
    first = registers.put([(0, b"once", b"1"), (0, b"twice", b"1"), (0, META_KEY, b"1")])
    registers.put([(0, b"twice", b"2"), (0, META_KEY, b"2")])
    registers.on_synced(first.position)
    assert must_wait(registers, b"twice") and must_wait(registers, META_KEY)
    assert not must_wait(registers, b"once")


def test_removed_keys_and_their_gc_watermark_are_logged_in_one_record():
    record = Registers([{b"removed": b"tombstone"}]).remove(DELETION, WATERMARK)
    assert (record.keys, record.states) == ([b"removed", META_KEY], [None, b"higher watermark"])


def test_failed_log_append_of_two_updates_to_one_key_rolls_back_both():
    registers = Registers([{META_KEY: b"synced"}])
    registers.put([(0, META_KEY, b"new acceptor ids"), (0, META_KEY, b"higher reserved ballot")])
    registers.on_failed(cut_back=True)
    assert registers.maps == [{META_KEY: b"synced"}]


def test_key_is_marked_as_changed_by_a_paxos_promise_or_by_a_rolled_back_deletion():
    registers = Registers([{b"removed": b"tombstone"}, {}])
    registers.remove(DELETION, WATERMARK)
    registers.take_changed()
    registers.on_failed(cut_back=True)
    registers.promise((1, b"promised"), b"promise")
    assert registers.take_changed() == {b"removed": 0, META_KEY: 0, b"promised": 1}
