"""The CASPaxos acceptor for exact keys.

The acceptor refuses to vote if it may have lost earlier votes on the partition, or if it disagrees
with the proposer about who the partition's acceptors are. An owner that has lost its state counts
as a new acceptor.

To avoid an fsync for every Paxos promise, it logs an upper limit for the ballots that it may
promise, and keeps the promises themselves in memory. After a restart it treats that limit as
promised for every key of the partition. See the rule fsynced-votes in docs/internals/invariants.md.
"""

from collections.abc import Container, Iterable, Iterator, Mapping
from itertools import chain, compress, groupby, islice
from operator import itemgetter
from typing import NamedTuple

from dynamo_ray.core.exact.ballots import (
    NO_BALLOT,
    Register,
    acceptor_id_of,
    ballot_counter,
    decode_register,
    encode_register,
    has_acceptor_ids,
    initial_acceptor_ids,
    make_ballot,
)
from dynamo_ray.core.exact.content import (
    TIME,
    decode_content,
    has_no_margin,
    lifetime_of,
)
from dynamo_ray.core.exact.lease_dates import LeaseClock, is_dated
from dynamo_ray.core.exact.metadata import (
    META_KEY,
    PartitionMeta,
    Watermark,
    decode_meta,
    encode_voting_as,
)
from dynamo_ray.core.exact.registers import KeyRef, Registers, Updates
from dynamo_ray.core.exact.registers import Row as Row
from dynamo_ray.core.exact.timers import Timers, TtlStart
from dynamo_ray.core.membership.membership import Slot
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.effects import Effect, PersistVotes, Reply, ReplyTo
from dynamo_ray.core.messages.exact import FetchedExact, FetchExact
from dynamo_ray.core.messages.paxos import KeyVote, Vote, Voted
from dynamo_ray.core.messages.read_replies import encode_read_reply

RESERVED_BALLOTS = 1 << 20
RESERVED_PARTITIONS = 64  # how many partitions share the log record of a reservation
LEASES_PER_TICK = 2000
CLOCK_WAIT_MS = 5000
MAX_NODE_ID = b"\xff" * 8  # above every node's id
NOT_TIMED: TtlStart = b"", 0, False
# These two are plain tuples, because they are made in bulk.
Removed = tuple[int, bytes, bytes, int]  # a partition, and the fields of a Watermark
BallotRequest = tuple[bytes, bytes | None, bytes, bytes]  # ballot, content, following, accepted


class OwnedSlot(NamedTuple):
    slot: int
    generation: int


class Acceptor:
    """A node's votes on exact keys. `_vote` is the rule of Paxos, and `age_ms` times the TTLs.

    Each partition in which the node owns a slot is in either `without_votes` or `voting`:

        without_votes ──founded, transferred or recovered──► voting
              ▲                                                │
              └───`stop_voting`, or a newer acceptor id────────┘

    `_update_votes` derives that from the partition's metadata, whenever `store` changes it. The
    node votes only in partitions that are in `voting` and not `closed`. When a slot moves away,
    its registers are deleted, or with N = 1 `retained` until the new owner confirms its votes.

    A key's promise is the greater of its register's and `least_promised`. For a key without a
    register, the GC watermark supplies the former. A reply waits for the fsync of the registers
    that it shows. A caller must pass each returned `Row` to `registers.put`, to have it logged.
    """

    def __init__(self, me: bytes, registers: Registers, copies: int) -> None:
        self.registers = registers
        self.closed: frozenset[int] = frozenset()
        """The partitions in which this node has stopped voting, because they are being moved."""
        self._me = me
        self._copies = copies
        self.metadata: dict[int, PartitionMeta] = {}
        """By partition, a cache of the decoded metadata. `meta` fills it."""
        self._invalidated: dict[int, bytes] = {}
        """Each `voting_as` that `stop_voting` revoked, so that a rollback cannot restore it."""
        self.least_promised: dict[int, bytes] = {}
        """By partition, a promise for all keys, made at a restart, transfer or compaction."""
        self._slots: dict[int, OwnedSlot] = {}  # by partition
        self.voting: dict[int, bytes] = {}
        """The acceptor ids of each owned partition for which this node has all its votes."""
        self.without_votes: set[int] = set()
        """The partitions in which this node owns a slot but lacks its earlier votes."""
        self.cutoffs: dict[int, bytes] = {}
        """The cutoff of each partition in `voting` that has one (compaction.py)."""
        self.retained: set[int] = set()
        """The partitions of other nodes whose registers this node keeps (retained_votes.py)."""
        self.abandoned: set[int] = set()
        """Others that it keeps in the same way, although their registers are not all votes."""
        self.founding: dict[int, OwnedSlot] = {}
        """The slots of a new node that never had votes, kept until that fact is fsynced."""
        self.timers = Timers()
        self.wall_offset_ms: int | None = None
        """The settled time minus the monotonic time, or None until it is known."""
        self.clock: LeaseClock | None = None
        """The clock that dates leases, or None unless most machines agree on the time."""
        self.prolonged = 0
        """The number of leases whose age is unknown, since the server last warned of them."""
        self._awaiting_clock: dict[KeyRef, None] = {}
        """The leases whose age can be computed once `clock` is set, as an ordered set."""
        self._clock_due_ms: int | None = None  # when those leases count as `prolonged`
        self._placed: tuple[Mapping[int, Slot], Ring] | None = None  # as last handled

    def on_placement(self, placement: Placement) -> list[PersistVotes]:
        """Start and stop voting as this node's slots change. Return the records to log."""
        if self._placed is not None:
            slots, ring = self._placed
            if slots is placement.view.slots and ring is placement.ring:
                return []
        self._placed = placement.view.slots, placement.ring
        self.retained.clear()
        self.abandoned.clear()
        self._update_slots(placement)
        rows: list[Row] = []
        for partition, stored in compress(enumerate(self.registers.maps), self.registers.maps):
            if partition in self.voting or META_KEY not in stored:
                continue
            if partition in self._slots:
                rows += self._adopt_votes(partition, self._slots[partition])
            else:
                rows += self._give_up_votes(partition, placement)
        return [self.registers.put(rows)] if rows else []

    def _update_slots(self, placement: Placement) -> None:
        before = self._slots
        self._slots = dict(self._owned(placement))
        for partition in before.keys() - self._slots.keys():
            self.voting.pop(partition, None)
            self.without_votes.discard(partition)
            self.cutoffs.pop(partition, None)
        for partition, _ in self._slots.items() - before.items():
            self._update_votes(partition)

    def _adopt_votes(self, partition: int, owned: OwnedSlot) -> list[Row]:
        """Start voting if a transfer, or the slot's previous generation, left all votes here."""
        meta = self.meta(partition)
        adopted = meta.kept(*owned, owned.slot % self._copies)
        return [] if adopted is meta else [self.store(partition, adopted)]

    def _give_up_votes(self, partition: int, placement: Placement) -> list[Row]:
        """Revoke, retain or delete a partition's votes, if their slot has a new owner."""
        meta = self.meta(partition)
        revoked = meta.given(self._me, placement.view.slots)
        if revoked is meta:
            return []
        if self._me in placement.view.removals:  # a replaced node deletes nothing
            return [self.store(partition, revoked)]
        if self._copies == 1:
            self.retained.add(partition)
            return []
        # The new owner has fsynced the registers, or recovers them from the others.
        return self._drop(partition)

    def drop_retained(self, partition: int) -> list[Row]:
        """Delete the Paxos state kept for a partition no longer owned. Return changes to log."""
        return self._drop(partition) if partition in self.retained | self.abandoned else []

    def drop_leftovers(self, partition: int) -> list[Row]:
        """Delete the registers of an abandoned transfer to this node. Return the changes to log.

        The caller must know that the node neither owns the partition nor is receiving it.
        """
        if partition in self.retained or self.meta(partition).has_votes:
            return []
        if self._copies == 1:  # they may be the only copy
            self.abandoned.add(partition)
            return []
        return self._drop(partition)

    def _drop(self, partition: int) -> list[Row]:
        assert partition not in self.voting, "registers that count as votes are never dropped"
        self.abandoned.discard(partition)
        revoked = self.store(partition, self.meta(partition)._replace(voting_as=b""))
        return [*self.deletions(partition), revoked]

    def deletions(self, partition: int, keep: Container[bytes] = ()) -> list[Row]:
        """Return log rows that delete the Paxos state of a partition's keys, except `keep`."""
        stored = self.registers.maps[partition]
        return [(partition, key, None) for key in stored if key != META_KEY and key not in keep]

    def _owned(self, placement: Placement) -> Iterator[tuple[int, OwnedSlot]]:
        """Yield each partition that this node owns, with its slot."""
        for slot in placement.ring.slots_of(self._me):
            published = placement.view.slots.get(slot) or Slot(0, placement.founded.slots[slot])
            # Skip an inherited slot until this node has published it, because until then the view
            # has the previous owner's generation.
            if published.owner == self._me:
                yield slot // self._copies, OwnedSlot(slot, published.generation)

    def begin_founding(self) -> None:
        """Record that this node is new, and may vote without first recovering any Paxos state."""
        self.founding = dict(self._slots)

    def record_founding(self) -> list[PersistVotes]:
        """Make a new node a Paxos acceptor for its initial partitions. Return records to log."""
        rows = [
            self.store(partition, self.effective_meta(partition))
            for partition, owned in self.founding.items()
            if self._slots.get(partition) == owned
        ]
        return [self.registers.put(rows)] if rows else []

    def effective_meta(self, partition: int) -> PartitionMeta:
        """Return a partition's Paxos metadata, updated to say whether this node may vote now.

        The stored metadata can lag behind: a node that is new, or has just received the partition,
        is allowed to vote even before its status as a voter has been written to disk.
        """
        meta = self.meta(partition)
        owned = self._slots.get(partition)
        if owned is None:
            return meta
        index = owned.slot % self._copies
        if self.founding.get(partition) == owned:
            own_id = acceptor_id_of(meta.acceptor_ids, index)
            return meta._replace(voting_as=encode_voting_as(*owned, own_id))
        return meta.kept(*owned, index)

    def meta(self, partition: int) -> PartitionMeta:
        meta = self.metadata.get(partition)
        if meta is None:
            stored = self.registers.maps[partition].get(META_KEY)
            meta = (
                decode_meta(stored) if stored else PartitionMeta(initial_acceptor_ids(self._copies))
            )
            if meta.voting_as and meta.voting_as == self._invalidated.get(partition):
                meta = meta._replace(voting_as=b"")
            self.metadata[partition] = meta
            if partition not in self.least_promised:
                self.promise_reserved(partition, meta)
        return meta

    def promise_reserved(self, partition: int, meta: PartitionMeta) -> None:
        """Treat the ballot `meta.reserved` as promised for every key of the partition.

        That ballot is a durable upper bound on the Paxos promises that were held only in memory,
        so this honours them after a restart or a transfer.
        """
        self.least_promised[partition] = max(
            meta.reserved, self.least_promised.get(partition, NO_BALLOT)
        )

    def promise_for_all(self, partition: int, ballot: bytes) -> list[Row]:
        """Make a Paxos promise of `ballot` for all keys of a partition. Return changes to log."""
        meta = self.meta(partition)
        self.least_promised[partition] = max(ballot, self.least_promised[partition])
        # Logged even if nothing changes, so that an owner whose disk fails drops out at once.
        return [self.store(partition, meta._replace(reserved=max(ballot, meta.reserved)))]

    def stop_voting(self, partitions: Iterable[int]) -> list[PersistVotes]:
        """Stop voting in partitions whose Paxos state may be incomplete. Return records to log."""
        rows: list[Row] = []
        for partition in partitions:
            meta = self.meta(partition)
            if meta.voting_as:
                self._invalidated[partition] = meta.voting_as
                rows.append(self.store(partition, meta._replace(voting_as=b"")))
        return [self.registers.put(rows)] if rows else []

    def end_doubt(self, partition: int) -> None:
        """Forget which votes `stop_voting` revoked. They must already be gone from the disk."""
        self._invalidated.pop(partition, None)

    def store(self, partition: int, meta: PartitionMeta) -> Row:
        if self.retained and meta.voting_as != self.meta(partition).voting_as:
            self.retained.discard(partition)  # the registers were deleted
        self.metadata[partition] = meta
        self._update_votes(partition)
        return partition, META_KEY, meta.to_bytes()

    def _update_votes(self, partition: int) -> None:
        owned = self._slots.get(partition)
        if owned is None:
            return
        meta = self.meta(partition)
        self.cutoffs.pop(partition, None)
        if meta.holds(*owned, owned.slot % self._copies):
            self.voting[partition] = meta.acceptor_ids
            if meta.cutoff:
                self.cutoffs[partition] = meta.cutoff
            self.without_votes.discard(partition)
        else:
            self.voting.pop(partition, None)
            self.without_votes.add(partition)

    def slot_of(self, partition: int) -> OwnedSlot | None:
        return self._slots.get(partition)

    def votes_for(self, partition: int) -> bool:
        return partition in self.voting and partition not in self.closed

    def merge_acceptor_ids(self, partition: int, ids: bytes) -> list[Row]:
        meta = self.meta(partition)
        merged = meta.with_acceptor_ids(ids) if len(ids) == len(meta.acceptor_ids) else meta
        return [] if merged is meta else [self.store(partition, merged)]

    def on_vote(self, to: ReplyTo, message: Vote, now_ms: int) -> list[Effect]:
        """Vote on a Paxos prepare or accept, and reply to `to` once the votes are fsynced."""
        rows: list[Row] = []
        votes: list[KeyVote] = []
        columns = message.ballots, message.contents, message.following, message.accepted
        places = zip(message.partitions, message.keys, strict=True)
        requests = zip(*columns, strict=True)
        for place, ids, request in zip(places, message.acceptor_ids, requests, strict=True):
            partition, _ = place
            meta = self.meta(partition)
            if meta.acceptor_ids != ids:
                rows += self.merge_acceptor_ids(partition, ids)
                meta = self.meta(partition)
            if not self.votes_for(partition) or meta.acceptor_ids != ids:
                votes.append(KeyVote(False, acceptor_ids=meta.acceptor_ids))
            else:
                votes.append(self._vote(place, meta, request, rows, now_ms))
        changed = [self.registers.put(rows)] if rows else []
        voted = Voted(*map(list, zip(*votes, strict=True))) if votes else Voted(*[[]] * 7)
        return [*changed, *self._reply(to, message, voted)]

    def on_fetch(
        self, to: ReplyTo, message: FetchExact, now_ms: int, max_bytes: int
    ) -> list[Reply]:
        """Answer a quorum read once its values are fsynced.

        When the reply has grown beyond `max_bytes`, the remaining values are omitted.
        """
        read_replies: list[bytes | None] = []
        ages_ms: list[int] = []
        size = 0
        for partition, key in zip(message.partitions, message.keys, strict=True):
            read_reply = None
            age_ms = 0
            if self.votes_for(partition) and size <= max_bytes:
                _, accepted, content = self.register(partition, key)
                value, version, ttl_ms, *_ = decode_content(content)
                stamp = self.voting[partition] + accepted
                read_reply = encode_read_reply(stamp, value, version, ttl_ms)
                age_ms = self.age_ms(partition, key, content, now_ms)
                size += len(read_reply or b"")
            read_replies.append(read_reply)
            ages_ms.append(age_ms)
        return self._reply(to, message, FetchedExact(read_replies, ages_ms))

    def _reply(
        self, to: ReplyTo, request: Vote | FetchExact, reply: Voted | FetchedExact
    ) -> list[Reply]:
        shown = chain(
            ((partition, META_KEY) for partition in set(request.partitions)),
            zip(request.partitions, request.keys, strict=True),
        )
        return self.registers.reply(to, reply, shown)

    def register(self, partition: int, key: bytes) -> Register:
        """Return a key's Paxos state. A key that is not stored inherits its partition's promise."""
        encoded = self.registers.maps[partition].get(key)
        meta = self.meta(partition)
        least = self.least_promised[partition]
        if encoded is None:  # the GC watermark keeps the promises for removed keys in force
            return Register(max(meta.watermark.promised, least))
        register = decode_register(encoded)
        if register.promised >= least:
            return register
        return Register(least, register.accepted, register.content)

    def age_ms(
        self, partition: int, key: bytes, content: bytes, now_ms: int, is_new: bool = False
    ) -> int:
        """Return how many ms of a key's TTL have elapsed, or 0 if it has no TTL.

        `content` is the key's encoded value and metadata. The TTL runs from when this node first
        saw the write that set it; pass `is_new` if that write is being accepted now.

        After a restart or transfer, a TTL set by a Redis command is estimated from the wall clock.
        Any other TTL may guard a lock, so only the time that has certainly passed counts.
        """
        place = partition, key
        ttl_ms, since = lifetime_of(content)
        if not ttl_ms:
            self.timers.stop_ttl(place)
            return 0
        timed_write, began_ms, is_estimate = self.timers.ttl_start(place) or NOT_TIMED
        if timed_write != since:
            self._awaiting_clock.pop(place, None)
            if is_new:
                start = since, now_ms, False
            elif not has_no_margin(content):
                start = self._resumed(place, since, now_ms, now_ms)
            elif self.wall_offset_ms is None:
                return 0
            else:  # after a restart or a transfer, only the wall time tells how much has passed
                written_ms = TIME.unpack_from(since)[0] - self.wall_offset_ms
                start = since, min(now_ms, written_ms), True
        elif is_estimate and self.clock and place in self._awaiting_clock:
            start = self._resumed(place, since, began_ms, now_ms)
        else:
            return max(0, now_ms - began_ms)  # this node's own votes can carry an earlier time
        self.timers.start_ttl(place, start)
        _, began_ms, _ = start
        return max(0, now_ms - began_ms)

    def date(self, now_ms: int) -> bytes:
        return self.clock.date(now_ms) if self.clock else b""

    def _resumed(self, place: KeyRef, since: bytes, seen_ms: int, now_ms: int) -> TtlStart:
        """Return the start of a lease that was written some time before this node saw it."""
        self._awaiting_clock.pop(place, None)
        if not is_dated(since):
            self.prolonged += 1
            return since, seen_ms, False
        if self.clock is None:
            if not self._awaiting_clock:
                self._clock_due_ms = now_ms + CLOCK_WAIT_MS
            self._awaiting_clock[place] = None
            return since, seen_ms, True
        age_ms, may_be_older = self.clock.age_ms(since, now_ms)
        self.prolonged += may_be_older
        # A proposer that has just been frozen dates too early, so an owner's own timer overrules.
        return since, min(seen_ms, now_ms - age_ms), True

    @property
    def awaits_clock(self) -> bool:
        """Whether `resume_leases` has work."""
        return bool(self._awaiting_clock)

    def resume_leases(self, now_ms: int) -> None:
        """Correct the timers of some leases that this node met before it knew the time."""
        waiting = self._awaiting_clock
        if self.clock is None:
            if self._clock_due_ms is not None and now_ms >= self._clock_due_ms:
                self.prolonged += len(waiting)
                self._clock_due_ms = None
            return
        for partition, key in list(islice(reversed(waiting), LEASES_PER_TICK)):
            self.age_ms(partition, key, self.register(partition, key).content, now_ms)
            waiting.pop((partition, key), None)
            self.registers.changed[key] = partition
        if not waiting:
            waiting.clear()  # frees the dict's table

    def raise_floor(self, floor: int) -> list[PersistVotes]:
        """Make all later writes exceed the version `floor`. Return the records to log."""
        rows = []
        for partition in list(filter(self.votes_for, self.voting)):
            meta = self.meta(partition)
            watermark = meta.watermark.merged(Watermark(version=floor))
            rows.append(self.store(partition, meta._replace(watermark=watermark)))
        return [self.registers.put(rows)] if rows else []

    def is_estimated(self, place: KeyRef) -> bool:
        """True if a key's TTL start time is a guess, so other owners must confirm its expiry."""
        _, _, is_estimate = self.timers.ttl_start(place) or NOT_TIMED
        return is_estimate

    def correct_estimate(self, place: KeyRef, seen_ms: int) -> None:
        """Move the estimated start of a key's TTL to `seen_ms`, if that is later.

        `seen_ms` is the start according to a quorum read. Does nothing if this node observed the
        start itself, rather than estimating it after a restart or transfer.
        """
        since, estimated_ms, is_estimate = self.timers.ttl_start(place) or NOT_TIMED
        if is_estimate:
            self.timers.start_ttl(place, (since, max(estimated_ms, seen_ms), True))

    def forget(self, deletions: Updates, removed: Iterable[Removed]) -> list[PersistVotes]:
        """Garbage-collect the Paxos state of some keys. Return the records to log.

        The removed keys' highest ballot, operation id and version are saved per partition.
        """
        rows: list[Row] = []
        for partition, group in groupby(sorted(removed, key=itemgetter(0)), itemgetter(0)):
            _, *history = zip(*group, strict=True)
            meta = self.meta(partition)
            watermark = meta.watermark.merged(Watermark(*map(max, history)))
            rows.append(self.store(partition, meta._replace(watermark=watermark)))
        return [self.registers.remove(deletions, rows)] if rows else []

    def _vote(
        self,
        place: KeyRef,
        meta: PartitionMeta,
        request: BallotRequest,
        rows: list[Row],
        now_ms: int,
    ) -> KeyVote:
        """Vote on one key, and add the changes to `rows`.

        A read has no ballot, a prepare has only a ballot, and an accept also has a content. An
        accept promises `following` too, which saves the prepare of the proposer's next write.
        """
        partition, _ = place
        assert partition in self.voting and partition not in self.closed
        ballot, content, following, sender_accepted = request
        promised, accepted, held = self.register(*place)
        if ballot != NO_BALLOT:
            # Each ballot is promised only once, so two proposers may safely create the same one. A
            # ballot with other acceptor ids is refused, because a recovering acceptor does not know
            # their promises.
            is_free = ballot > promised or (ballot == promised and content is not None)
            if not is_free or not has_acceptor_ids(ballot, meta.acceptor_ids):
                return KeyVote(False, promised=promised)
            assert ballot >= promised, "a promise never goes back"
            promised = ballot
            if content is not None:
                accepted = ballot
                held = content
                rows.append((*place, encode_register(following or ballot, accepted, held)))
            else:
                self._promise(place, meta, ballot, encode_register(ballot, accepted, held), rows)
        assert content is None or not ballot or accepted <= promised
        age_ms = self.age_ms(*place, held, now_ms, content is not None)
        if self.is_estimated(place):
            age_ms = ~age_ms  # a negative age marks an estimate
        watermark = meta.watermark.to_bytes() if accepted == NO_BALLOT else b""
        if meta.cutoff and accepted == NO_BALLOT:  # the key's tombstone may have been removed
            accepted = meta.cutoff
            held = meta.watermark.content.to_bytes()
        shown = None if accepted == sender_accepted or content is not None else held
        return KeyVote(True, b"", promised, accepted, shown, age_ms, watermark)

    def _promise(
        self, place: KeyRef, meta: PartitionMeta, ballot: bytes, register: bytes, rows: list[Row]
    ) -> None:
        partition, _ = place
        # A promise up to the reserved ballot normally needs no log record of its own.
        if ballot > meta.reserved:
            rows += self._reserve(partition, ballot_counter(ballot) + RESERVED_BALLOTS)
        assert ballot <= self.metadata[partition].reserved, "a restart must keep the promise"
        if not self.registers.promise(place, register):
            rows.append((*place, register))

    def _reserve(self, partition: int, counter: int) -> list[Row]:
        """Reserve the ballots up to `counter` in a partition and its neighbours. Return the rows.

        A proposer has one counter for all partitions, so the neighbours will soon need them too.
        Their reads wait for the same fsync, and are refused if it fails.
        """
        rows: list[Row] = []
        first = partition - partition % RESERVED_PARTITIONS
        for neighbour in filter(self.votes_for, range(first, first + RESERVED_PARTITIONS)):
            meta = self.meta(neighbour)
            reserved = make_ballot(meta.acceptor_ids, counter, MAX_NODE_ID)
            if reserved > meta.reserved:
                rows.append(self.store(neighbour, meta._replace(reserved=reserved)))
        return rows

    def on_failed(self, partitions: Iterable[int]) -> None:
        """Drop the cached metadata of partitions that were rolled back after a log failure."""
        self._placed = None
        for partition in partitions:
            self.metadata.pop(partition, None)
            self._update_votes(partition)
