"""Proposer and acceptor rules for batched Paxos writes that skip the prepare phase (bulk.py).

Skipping is safe with two kinds of ballot:

- *Prepared*: a majority promised the ballot along with the key's previous write.
- *Conditional* (only if N <= 3, where two replicas are a majority): the proposer prepares only at
  its own replica, and sends the ballot last accepted there (the *base*) with the new value. Another
  replica promises and accepts in one step, after two checks: the new ballot must be higher than
  any it has promised, and it must not have accepted a ballot higher than the base. For a key that
  this replica lacks, there is a third check, against its GC watermark.

native/exact/ implements the same rules in C. This module is their specification.
"""

from collections.abc import Container, Sequence
from typing import NamedTuple

from dynamo_ray.core.exact.acceptor import Acceptor, Row
from dynamo_ray.core.exact.ballots import (
    BALLOT_TAIL_BYTES,
    NO_BALLOT,
    NO_NODE_ID,
    Register,
    encode_register,
    has_acceptor_ids,
)
from dynamo_ray.core.exact.content import (
    ENTRY,
    TIME,
    Content,
    ExactOperation,
    apply,
    decode_content,
    expired,
    is_ahead,
    pruned,
    remaining_ms,
)
from dynamo_ray.core.exact.metadata import PartitionMeta
from dynamo_ray.core.exact.registers import KeyRef, Updates
from dynamo_ray.core.exact.requests import operation_at
from dynamo_ray.core.exact.validity import CORRUPT, is_valid_request
from dynamo_ray.core.exact.version_floors import floor_of
from dynamo_ray.core.messages.exact import Kind, Operate
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.core.messages.paxos import ALL_ACCEPTED, Accept, Accepted
from dynamo_ray.core.versions.expiry import KEEP_TTL

OVERWRITES = frozenset({Kind.PUT, Kind.SET, Kind.DELETE})
BULK_KINDS = OVERWRITES | {Kind.ADD, Kind.EXPIRE, Kind.RENEW, Kind.RESTORE, Kind.GET}
MAX_BULK_IDS = 64  # a key with more stored ids is busy, and gains more from sharing its rounds
Prepared = tuple[bytes, bytes]  # the ballot promised for a key's next write, and that of its last
# A write in a bulk round: its row in the request, the key's place and Prepared; the key, partition,
# ballot, content and base for the Accept; the version, value, ms left and clock for the client.
Proposal = tuple[
    int, KeyRef, Prepared, bytes, int, bytes, bytes, bytes | None, int, bytes | None, int, int
]


class ProposerState(NamedTuple):
    """The state that a Paxos proposer needs to build the proposals for a batch of writes."""

    prepared: dict[KeyRef, Prepared]
    in_rounds: Container[KeyRef]
    in_bulk: Container[KeyRef]
    conditional: bytes  # the counter and node id of conditional ballots; b"" if N is above 3
    following: bytes  # those of the ballots that the owners promise for the next writes
    now_ms: int
    wall_ms: int
    max_bytes: int
    date: bytes = b""  # for leases


class BulkRules:
    def propose(
        self, acceptor: Acceptor, message: Operate, rows: Sequence[int], state: ProposerState
    ) -> list[Proposal]:
        """Build Paxos proposals for those writes of a batch that can safely skip the prepare phase.

        `rows` selects writes from `message`, at most one per key. New values are computed from the
        local `acceptor`'s state. Writes that get no proposal need a full Paxos round.

        If a majority has not promised a key's ballot in advance, `acceptor` promises a new one.
        """
        proposals, size = list[Proposal](), 0
        for row in rows:
            if size <= state.max_bytes and (proposal := _propose(acceptor, message, row, state)):
                proposals.append(proposal)
                size += len(proposal[6])
        return proposals

    def vote(
        self, acceptor: Acceptor, message: Accept, now_ms: int
    ) -> tuple[Updates, Accepted | Refused]:
        """Handle a batch of Paxos accepts. Return (changes to log, reply to send after fsync)."""
        if not is_valid_request(message):
            return acceptor.registers.updates_of([]), CORRUPT
        rows, refusals = list[Row](), list[tuple[int, bytes, bytes]]()
        columns = message.partitions, message.keys, message.ballots, message.contents, message.bases
        for at, (partition, key, ballot, content, base) in enumerate(zip(*columns, strict=True)):
            ids = ballot[:-BALLOT_TAIL_BYTES]
            rows += acceptor.merge_acceptor_ids(partition, ids)
            meta, register = acceptor.meta(partition), acceptor.register(partition, key)
            may_vote = acceptor.votes_for(partition) and meta.acceptor_ids == ids
            if may_vote and _may_accept(meta, register, ballot, content, base):
                following = ids + message.following
                rows.append((partition, key, encode_register(following, ballot, content)))
                acceptor.age_ms(partition, key, content, now_ms, is_new=True)
            else:
                refusals.append((at, meta.acceptor_ids, register.promised))
        reply = Accepted(*map(list, zip(*refusals, strict=True))) if refusals else ALL_ACCEPTED
        return acceptor.registers.updates_of(rows), reply


def _may_accept(
    meta: PartitionMeta, register: Register, ballot: bytes, content: bytes, base: bytes | None
) -> bool:
    if base is None:
        return ballot >= register.promised
    # A ballot is promised only once, and a prepare would find the later of the accepted ballots.
    if ballot <= register.promised or (register.accepted or meta.cutoff) > base:
        return False
    if register.accepted:
        return True
    is_written = base != NO_BALLOT and not base.endswith(NO_NODE_ID)  # a cutoff has no node id
    # Repair needs no new ballot, so a tombstone can replace the base at the proposer, and then be
    # removed everywhere, while this message is on its way.
    return base >= meta.watermark.promised if is_written else _follows_watermark(meta, content)


def _follows_watermark(meta: PartitionMeta, content: bytes) -> bool:
    """Return whether `content` is safe to store under a key that may have been removed earlier."""
    new = decode_content(content)
    # The watermark holds the highest version and operation id of the partition's removed keys. No
    # version may repeat, and a late retry of one of their writes must be refused as too old.
    return new.version > meta.watermark.version and new.forgotten >= meta.watermark.id


def _propose(
    acceptor: Acceptor, message: Operate, row: int, state: ProposerState
) -> Proposal | None:
    place = partition, key = message.partitions[row], message.keys[row]
    operation = operation_at(message, row)
    if operation.kind not in BULK_KINDS or is_ahead(operation.id, state.wall_ms):
        return None
    if place in state.in_rounds or place in state.in_bulk or not acceptor.votes_for(partition):
        return None
    meta, register = acceptor.meta(partition), acceptor.register(partition, key)
    held = decode_content(register.content) if register.accepted else meta.watermark.content
    age_ms = observed_age_ms(acceptor, place, held, state.now_ms)
    if age_ms is None or len(held.done) >= MAX_BULK_IDS * ENTRY.size:
        return None
    before = expired(held) if held.is_expired(age_ms) else held
    if (floor := floor_of(meta.watermark.version)) or state.date:
        operation = operation._replace(floor=floor, date=state.date)
    after, result = apply(before, operation)
    # A get must commit the expiry that it finds, so it is a write of the tombstone.
    commits_expiry = operation.kind == Kind.GET and not operation.id and before is not held
    if after is before and not commits_expiry:  # any other result needs a majority's registers
        return None

    ballot, previous = state.prepared.get(place, (NO_BALLOT, NO_BALLOT))
    base = None
    if previous != register.accepted or not has_acceptor_ids(ballot, meta.acceptor_ids):
        ballot, base = meta.acceptor_ids + state.conditional, register.accepted or meta.cutoff
        # Other owners may have timed the value for longer, and only a prepare asks them.
        if not state.conditional or (before.ttl_ms and _depends_on_expiry(operation)):
            return None
        if not promise_unlogged(acceptor, place, register, ballot):
            return None
    state.prepared.pop(place, None)
    after = after if commits_expiry else pruned(after)
    (clock,) = TIME.unpack_from(max(after.forgotten, operation.id))
    prepared = meta.acceptor_ids + state.following, ballot
    answer = result.version, result.value, remaining_ms(before, after, age_ms), clock
    return row, place, prepared, key, partition, ballot, after.to_bytes(), base, *answer


def observed_age_ms(acceptor: Acceptor, place: KeyRef, held: Content, now_ms: int) -> int | None:
    """Return the elapsed ms of a value's TTL, or None if this node cannot tell when it began."""
    if not held.ttl_ms:
        return 0
    since, seen_ms, is_estimate = acceptor.timers.ttl_start(place) or (b"", 0, False)
    is_observed = since == held.since and seen_ms <= now_ms and not is_estimate
    return now_ms - seen_ms if is_observed else None


def _depends_on_expiry(operation: ExactOperation) -> bool:
    is_blind = operation.kind in OVERWRITES and operation.condition is None
    return not is_blind or operation.ttl_ms == KEEP_TTL


def promise_unlogged(acceptor: Acceptor, place: KeyRef, register: Register, ballot: bytes) -> bool:
    """Try to promise a Paxos `ballot` without a log write, and return whether that succeeded.

    The ballot must be in a range already reserved on disk, so that a restart keeps the promise.
    """
    registers, partition = acceptor.registers, place[0]
    return (
        register.promised < ballot <= acceptor.meta(partition).reserved
        and partition not in registers.pending
        and registers.promise(place, encode_register(ballot, register.accepted, register.content))
    )
