"""Recovers an acceptor's Paxos state (its votes) after its node or disk was lost.

1. The recovering acceptor takes a new acceptor id.
2. It registers the id with one healthy acceptor, which checks that both agree on who owns the
   partition. The check stops a former owner with an outdated ring from displacing the real one.
   It is skipped if N = 1 or an operator has accepted data loss.
3. It copies each key's Paxos state from enough other owners to overlap with every majority. Each
   stores the new id before replying, so that delayed votes of the lost node no longer count.
4. It logs the state, a page at a time, and then starts to vote.

If too many other owners have lost their state too, recovery waits until an operator accepts the
data loss, and then merges what remains. With N = 1 it needs no operator, and uses any backup that
another node kept when the partition moved (retained_votes.py).

See the rule one-vote-history in docs/internals/invariants.md.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import compress
from operator import ne

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.ballots import (
    NO_BALLOT,
    Register,
    accepted_in,
    acceptor_id_of,
    decode_register,
    encode_register,
    make_ballot,
    merged_acceptor_ids,
    split_register,
    with_new_acceptor_id,
)
from dynamo_ray.core.exact.content import decode_content
from dynamo_ray.core.exact.metadata import (
    META_KEY,
    PartitionMeta,
    Watermark,
    decode_meta,
    encode_voting_as,
)
from dynamo_ray.core.exact.recovery_pace import RecoveryPace
from dynamo_ray.core.exact.registers import PAGE_KEYS, Row
from dynamo_ray.core.exact.validity import is_valid_page
from dynamo_ray.core.exact.version_floors import jumped
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import Effect, PersistVotes, ReplyTo, Wake
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.paxos import RecoveredRegisters, RecoverRegisters
from dynamo_ray.core.messages.unions import NodeReply, PeerResult
from dynamo_ray.core.pace import block_keys

MAX_RECOVERIES = 8
RETRY_MS = 500
POLL_MS = 2
STALL_MS = 5000  # a recovery that gets no page for this long is dropped if another one waits
# A dropped recovery must copy all keys again, so it may not displace another one for this long.
STALLED_PAUSE_MS = 300_000
VOTES_MISSING = Refused(
    Code.NOT_READY,
    "this node cannot send the partition's exact keys, because it lacks votes on them itself;"
    " copy them from another owner",
)


Page = RecoveredRegisters


class Recovery:
    """The Paxos state of one partition that a recovering acceptor has copied from other nodes."""

    def __init__(self, acceptor_ids: bytes, now_ms: int) -> None:
        self.acceptor_ids = acceptor_ids
        self.since_ms = now_ms  # when the last page arrived or the last retry began
        self.is_answered = False  # whether any owner has replied, even with a refusal
        self.advanced_ms = now_ms  # when the last page arrived
        self.lacked_sources = False  # whether the last retry left out a node that it needs
        self.after: dict[bytes, bytes] = {}  # owner -> the last key that it sent
        self.open_requests: dict[bytes, RecoverRegisters] = {}
        """The pending request to each owner. Replies to any other request are ignored."""
        self.copied: set[bytes] = set()
        self.registers: dict[bytes, bytes] = {}
        self._holders: dict[bytes, int] = {}  # how many owners sent a key's latest ballot
        self.unlogged: list[bytes] | None = None
        """The keys that remain to be logged, once all have been copied."""
        self.meta: PartitionMeta | None = None
        self._with_cutoff: list[tuple[bytes, Page, bytes]] = []  # `after`, page and cutoff
        self._first_cutoffs: dict[bytes, bytes] = {}
        self.retained: list[tuple[bytes, bytes, Page]] = []  # at N = 1: node, `after` and page

    def add_current_copies(self, own: Watermark) -> bytes:
        """Recover a partition's Paxos state from the copies that other nodes kept after transfers.

        Such copies are used only with replication factor 1, where there is no other replica to ask.
        Outdated copies are skipped, as they could revive deleted keys. A copy is outdated if its
        garbage collection watermark is behind another copy's, or behind this node's (`own`).

        Returns a ballot. Keys last accepted below it were deleted, unless an added copy has them.
        """
        metas, removed_below = [decode_meta(page.meta) for *_, page in self.retained], NO_BALLOT
        watermarks = [meta.watermark for meta in metas]
        for meta, retained in zip(metas, self.retained, strict=True):
            watermark = meta.watermark
            is_behind = any(watermark != other == watermark.merged(other) for other in watermarks)
            if not is_behind and watermark.merged(own) == watermark:
                self.add_page(*retained)
                if meta.voting_as and watermark != own:  # it is complete, and has later deletions
                    removed_below = max(removed_below, watermark.promised)
        return removed_below

    def is_valid(self, page: RecoveredRegisters) -> bool:
        """Return whether a page is well-formed. What another owner has sent was checked then."""
        are_new = map(ne, map(self.registers.get, page.keys), page.registers, strict=False)
        is_even = len(page.keys) == len(page.registers)
        return is_even and is_valid_page(compress(page.registers, are_new), page.meta)

    def add_page(self, node: bytes, after: bytes, page: RecoveredRegisters) -> None:
        registers, holders = self.registers, self._holders
        for key, register in zip(page.keys, page.registers, strict=True):
            held = registers.get(key)
            if held == register:
                holders[key] += 1
            elif (accepted := accepted_in(register)) > (accepted_in(held) if held else NO_BALLOT):
                registers[key], holders[key] = register, 1
            elif held and accepted == accepted_in(held):
                holders[key] += 1
        meta = decode_meta(page.meta)
        before = self.meta or PartitionMeta(self.acceptor_ids)
        # A node that has lost votes may lack a register for another reason than a compaction.
        cutoff = meta.cutoff if meta.voting_as else NO_BALLOT
        if cutoff:
            self._with_cutoff.append((after, page, cutoff))
        watermark = meta.watermark.merged(before.watermark)
        # A cutoff holds only for a copy that began after it was set, and that is complete.
        first = self._first_cutoffs.setdefault(node, cutoff)
        cutoff = max(first, before.cutoff) if page.last else before.cutoff
        self.meta = meta._replace(watermark=watermark, cutoff=cutoff)

    def propose_disputed(self, needed: int, ballot: bytes) -> None:
        """Give `ballot` to the values from before it that fewer than `needed` owners have sent."""
        # A vote under the old ballot could break a lost promise, and complete a majority although
        # an owner that was not read has a later value. The copying was a prepare for `ballot`.
        for key, count in self._holders.items():
            if count < needed and key in self.registers:
                _, accepted, content = split_register(self.registers[key])
                if accepted < ballot:
                    self.registers[key] = encode_register(ballot, ballot, content)

    def drop_removed(self) -> None:
        """Drop the recovered keys that another owner has deleted, so that they are not revived."""
        keys = sorted(self.registers) if self._with_cutoff else []
        while self._with_cutoff:
            after, page, cutoff = self._with_cutoff.pop()
            end = len(keys) if page.last else bisect_right(keys, page.keys[-1])
            rows = zip(page.keys, page.registers, strict=True)
            present = {key for key, register in rows if accepted_in(register)}
            for key in set(keys[bisect_right(keys, after) : end]) - present:
                if key in self.registers and accepted_in(self.registers[key]) < cutoff:
                    del self.registers[key]


class VoteRecovery:
    """Rebuilds the Paxos state that one node has lost, by copying it from the other owners.

    pace           limits how quickly pages of state are requested and logged
    _acceptor      the node's acceptor, whose `without_votes` lists the partitions to recover
    _recoveries    the recoveries in progress, by partition
    _page_bytes    the size of the pages in which the state is copied
    _accepts_loss  the partitions for which an operator has accepted the loss of data
    """

    def __init__(self, me: bytes, acceptor: Acceptor, ring: Ring, page_bytes: int) -> None:
        self._me = me
        self._acceptor = acceptor
        self._ring = ring
        self._page_bytes = page_bytes
        self._recoveries: dict[int, Recovery] = {}
        self._begun: dict[int, tuple[int, bytes]] = {}
        """By partition, the acceptor's index and new id in a recovery that has not finished."""
        self._used: dict[int, dict[int, bytes]] = {}
        """By slot and generation, the acceptor id of the last recovery that finished."""
        self._stalled_ms: dict[int, int] = {}  # by partition, when its recovery was dropped
        self._id = b""
        self._poll_ms = 0
        self.pace = RecoveryPace()
        self._logging: tuple[int, int] | None = None  # a page's log position, and its time
        self._accepts_loss: set[int] = set()

    @property
    def needed(self) -> int:
        """The number of owners to copy Paxos state from: enough to intersect every majority."""
        return self._ring.copies - (self._ring.copies // 2 + 1) + 1

    def on_incarnation(self, incarnation: bytes) -> None:
        self._id = incarnation[-8:]  # the suffix of each new acceptor id

    def on_ring(self, ring: Ring) -> None:
        before, self._ring = self._ring, ring
        for partition in list(self._recoveries):
            if before.owners(partition) != ring.owners(partition):
                del self._recoveries[partition]

    def drop_ended(self) -> None:
        """Forget the recoveries of partitions that this node has given up, or votes for again."""
        without_votes = self._acceptor.without_votes
        for partition in (self._recoveries.keys() | self._begun.keys()) - without_votes:
            self._recoveries.pop(partition, None)
            self._begun.pop(partition, None)  # the slot's next owner may vote with that id
            self._stalled_ms.pop(partition, None)
        self._accepts_loss &= without_votes  # a later loss needs the operator's consent again

    def accept_loss(self, partitions: Iterable[int]) -> set[int]:
        """Accept data loss in `partitions`: recover lost Paxos state from whatever copies remain.

        Returns those of `partitions` whose Paxos state this node has lost.
        """
        lost = self._acceptor.without_votes.intersection(partitions)
        self._accepts_loss |= lost
        for partition in lost:
            self._recoveries.pop(partition, None)
            self._stalled_ms.pop(partition, None)
        return lost

    @property
    def is_idle(self) -> bool:
        return not (self._acceptor.without_votes or self._recoveries or self._begun)

    def on_tick(self, now_ms: int, unreachable: frozenset[bytes]) -> list[Effect]:
        if not self._id:
            return []
        self.drop_ended()
        self.pace.unreachable = unreachable
        out: list[Effect] = []
        waiting = sorted(
            (self._lacks_sources(one, unreachable), self._stalled_ms.get(one, 0), one)
            for one in self._acceptor.without_votes - self._recoveries.keys()
        )
        for lacks_sources, stalled_ms, partition in waiting[:MAX_RECOVERIES]:
            is_due = not stalled_ms or now_ms - stalled_ms > STALLED_PAUSE_MS
            if len(self._recoveries) >= MAX_RECOVERIES and is_due and not lacks_sources:
                self._drop_stalled(now_ms, unreachable)
            if len(self._recoveries) < MAX_RECOVERIES:
                out += self._begin(partition, now_ms)
        for partition, recovery in list(self._recoveries.items()):
            if self._has_all_that_remains(partition, recovery):
                out.append(self._recover_with_loss(partition, recovery, now_ms))
            elif recovery.unlogged is not None:
                recovery.advanced_ms = now_ms  # it needs no other node, so it is not stalled
            # A node that has just started is not yet connected, so it tries at each tick.
            elif not recovery.is_answered or now_ms - recovery.since_ms > RETRY_MS:
                recovery.since_ms = now_ms
                recovery.lacked_sources = self._lacks_sources(partition, unreachable)
                self._request_from_others(partition, recovery, unreachable)
        return out + self.advance(now_ms)

    def advance(self, now_ms: int) -> list[Effect]:
        """Request and log the next pages, as far as the rate limiter allows."""
        out = self.pace.release(now_ms, self._is_open)
        if self._logging is not None and self._acceptor.registers.is_synced(self._logging[0]):
            self.pace.spend(0, now_ms - self._logging[1], now_ms)
            self._logging = None
        for partition, recovery in list(self._recoveries.items()):
            if (
                recovery.unlogged is not None
                and not self._logging
                and self.pace.allows(now_ms, out)
            ):
                out += self._log_page(partition, recovery, now_ms)
        if self._logging is not None and self._poll_ms <= now_ms:  # C code may handle the fsync
            self._poll_ms = now_ms + POLL_MS
            out.append(Wake(POLL_MS + 1))  # a timer may fire early
        return out

    def on_failed(self) -> None:
        """Give up the recoveries whose logged pages may have been rolled back."""
        self._recoveries = {p: one for p, one in self._recoveries.items() if one.unlogged is None}

    def _is_open(self, node: bytes, request: RecoverRegisters) -> bool:
        recovery = self._recoveries.get(request.partition)
        return recovery is not None and recovery.open_requests.get(node) is request

    def _has_new_ids(self, partition: int, recovery: Recovery) -> bool:
        known = self._acceptor.meta(partition).acceptor_ids
        return merged_acceptor_ids(recovery.acceptor_ids, known) != recovery.acceptor_ids

    def _log_page(self, partition: int, recovery: Recovery, now_ms: int) -> list[PersistVotes]:
        acceptor, unlogged = self._acceptor, recovery.unlogged
        if self._has_new_ids(partition, recovery):
            del self._recoveries[partition]
            return []
        if not unlogged:
            return [self._begin_voting(partition, recovery)]
        # The metadata says that the votes are incomplete, in case the node restarts now.
        rows, size = [acceptor.store(partition, acceptor.meta(partition))], 0
        most = block_keys(PAGE_KEYS, self.pace.share)
        while unlogged and len(rows) <= most and size <= self._page_bytes:
            register = recovery.registers[key := unlogged.pop()]
            rows.append(_recovered_row(partition, key, register))
            size += len(register)
        record = acceptor.registers.put(rows)
        self._logging = record.position, now_ms
        return [record]

    def _lacks_sources(self, partition: int, unreachable: frozenset[bytes]) -> bool:
        """Return whether a recovery cannot finish without a node that is unreachable."""
        sources = self._sources(partition) if unreachable else []
        down = len(unreachable.intersection(sources))
        return down > 0 and (self._may_lose(partition) or len(sources) - down < self.needed)

    def _drop_stalled(self, now_ms: int, unreachable: frozenset[bytes]) -> None:
        """Give up one recovery that cannot finish now, such as one that awaits `accept_loss`."""
        for partition, recovery in self._recoveries.items():
            if now_ms - recovery.advanced_ms > STALL_MS and not recovery.open_requests:
                if recovery.lacked_sources and not self._lacks_sources(partition, unreachable):
                    continue  # a node has returned, and the next retry will ask it
                del self._recoveries[partition]
                self._stalled_ms[partition] = now_ms
                return

    def on_peer(
        self, node: bytes, request: RecoverRegisters, reply: PeerResult, now_ms: int
    ) -> list[Effect]:
        self.pace.on_reply(node, request, reply, now_ms)
        out = self._on_page(node, request, reply, now_ms) if self._is_open(node, request) else []
        return out + self.advance(now_ms)

    def _on_page(
        self, node: bytes, request: RecoverRegisters, reply: PeerResult, now_ms: int
    ) -> list[Effect]:
        partition, recovery = request.partition, self._recoveries[request.partition]
        del recovery.open_requests[node]
        recovery.is_answered |= reply is not None
        if not isinstance(reply, Page) or not recovery.is_valid(reply):
            return []
        rows = self._acceptor.merge_acceptor_ids(partition, reply.acceptor_ids)
        if reply.acceptor_ids or self._has_new_ids(partition, recovery):
            del self._recoveries[partition]
            return [self._acceptor.registers.put(rows)] if rows else []
        if self._ring.copies == 1:
            recovery.retained.append((node, request.after, reply))
        else:
            recovery.add_page(node, request.after, reply)
        recovery.since_ms = recovery.advanced_ms = now_ms
        if not reply.last:
            recovery.after[node] = reply.keys[-1]
            self._request(partition, recovery, node)
            return []
        recovery.copied.add(node)
        if self._has_all_that_remains(partition, recovery):
            return [self._recover_with_loss(partition, recovery, now_ms)]
        is_enough = not self._may_lose(partition) and len(recovery.copied) >= self.needed
        return self._on_copied(partition, recovery) if is_enough else []

    def _on_copied(self, partition: int, recovery: Recovery) -> list[Effect]:
        recovery.drop_removed()
        if not recovery.copied.issuperset(self._sources(partition)):
            recovery.propose_disputed(self.needed, make_ballot(recovery.acceptor_ids, 0, self._me))
        # The complete votes of an earlier acceptor id must be replaced in one record.
        if len(recovery.registers) <= PAGE_KEYS or self._acceptor.meta(partition).voting_as:
            return [self._begin_voting(partition, recovery)]
        recovery.open_requests.clear()
        recovery.unlogged = list(recovery.registers)
        return []

    def _may_lose(self, partition: int) -> bool:
        return self._ring.copies == 1 or partition in self._accepts_loss

    def _sources(self, partition: int) -> list[bytes]:
        """Return the other nodes from which to recover the partition's Paxos state."""
        ring = self._ring
        nodes = ring.owners(partition) if ring.copies > 1 else [one.node for one in ring.members]
        return [node for node in nodes if node != self._me]

    def _has_all_that_remains(self, partition: int, recovery: Recovery) -> bool:
        # Wait for all of them: one that was unreachable may have what the others lack.
        return self._may_lose(partition) and recovery.copied.issuperset(self._sources(partition))

    def on_recover_registers(self, to: ReplyTo, message: RecoverRegisters) -> list[Effect]:
        """Send the next batch of this node's Paxos state to an acceptor that has lost its own."""
        # The reply waits until the sender's new id is fsynced, so old votes can no longer count.
        acceptor, partition = self._acceptor, message.partition
        has_votes = acceptor.votes_for(partition) or self._is_sole_holder(partition)
        if not has_votes and not message.accepts_loss:
            return [*acceptor.registers.reply_after_all(to, VOTES_MISSING)]
        rows = acceptor.merge_acceptor_ids(partition, message.acceptor_ids)
        out: list[Effect] = [acceptor.registers.put(rows)] if rows else []
        meta = acceptor.meta(partition)
        if meta.acceptor_ids != message.acceptor_ids:
            reply: NodeReply = RecoveredRegisters([], [], b"", meta.acceptor_ids, True)
        elif self._ring.copies == 1 and not meta.voting_as:  # at most the rest of a failed transfer
            reply = RecoveredRegisters([], [], meta.to_bytes(), b"", True)
        else:
            keys, registers, is_last = self._page(partition, message.after)
            reply = RecoveredRegisters(keys, registers, meta.to_bytes(), b"", is_last)
        return [*out, *acceptor.registers.reply_after_all(to, reply)]

    def _is_sole_holder(self, partition: int) -> bool:
        """Return whether N = 1 and this node has all votes, even if it cannot vote now."""
        owned, meta = self._acceptor.slot_of(partition), self._acceptor.effective_meta(partition)
        return self._ring.copies == 1 and owned is not None and meta.holds(*owned, 0)

    def _page(self, partition: int, after: bytes) -> tuple[list[bytes], list[bytes], bool]:
        stored = self._acceptor.registers.maps[partition]
        most = block_keys(PAGE_KEYS, self.pace.share)
        keys = self._acceptor.registers.keys_after(partition, after, most)
        registers, size = list[bytes](), 0
        for key in keys:
            if size > self._page_bytes:
                return keys[: len(registers)], registers, False
            registers.append(register := stored[key])
            size += len(key) + len(register)
        return keys, registers, len(keys) < most

    def _begin(self, partition: int, now_ms: int) -> Iterator[Effect]:
        assert partition not in self._acceptor.voting
        acceptor, owned = self._acceptor, self._acceptor.slot_of(partition)
        assert owned is not None
        meta, copy = acceptor.meta(partition), owned[0] % self._ring.copies
        acceptor_ids = meta.acceptor_ids
        if (copy, acceptor_id_of(acceptor_ids, copy)) != self._begun.get(partition):
            # After a rollback, the stored id is below one that a transfer may have passed on.
            # Within a generation the id is reused, or a failing log would raise it without end.
            by_generation = self._used.get(owned[0], {})
            used = max((id_ for at, id_ in by_generation.items() if at != owned[1]), default=b"")
            acceptor_ids = with_new_acceptor_id(acceptor_ids, copy, self._id, used)
            self._begun[partition] = copy, acceptor_id_of(acceptor_ids, copy)
            if not meta.is_displaced(owned[0], copy):
                meta = meta._replace(voting_as=b"")
            yield acceptor.registers.put([acceptor.store(partition, meta)])
        self._recoveries[partition] = recovery = Recovery(acceptor_ids, now_ms)
        self._stalled_ms.pop(partition, None)
        if self._has_all_that_remains(partition, recovery):
            yield self._recover_with_loss(partition, recovery, now_ms)
        else:
            self._request_from_others(partition, recovery, frozenset())

    def _request_from_others(
        self, partition: int, recovery: Recovery, unreachable: frozenset[bytes]
    ) -> None:
        # Pending requests are not repeated, because they time out by themselves.
        skipped = {*recovery.copied, *recovery.open_requests, *unreachable}
        for node in self._sources(partition):
            if node not in skipped:
                self._request(partition, recovery, node)

    def _request(self, partition: int, recovery: Recovery, node: bytes) -> None:
        assert node != self._me and node not in recovery.open_requests
        after, accepts_loss = recovery.after.get(node, b""), self._may_lose(partition)
        recovery.open_requests[node] = request = RecoverRegisters(
            partition, recovery.acceptor_ids, after, accepts_loss
        )
        self.pace.add(node, request)

    def _recover_with_loss(self, partition: int, recovery: Recovery, now_ms: int) -> PersistVotes:
        """Rebuild a partition's Paxos state from the surviving copies, which may lack writes."""
        assert self._may_lose(partition)
        # Version numbers jump, so those of lost writes are not reused.
        clock, offset_ms = self._acceptor.clock, self._acceptor.wall_offset_ms or 0
        wall_ms = clock.wall_ms(now_ms) if clock else now_ms + offset_ms
        own = self._acceptor.registers.maps[partition]
        meta = self._acceptor.meta(partition)
        removed_below = recovery.add_current_copies(meta.watermark)
        keys = [
            key
            for key in own
            if key != META_KEY
            and (key in recovery.registers or accepted_in(own[key]) >= removed_below)
        ]
        page = RecoveredRegisters(keys, [own[key] for key in keys], meta.to_bytes(), b"", True)
        recovery.add_page(self._me, b"", page)
        recovery.drop_removed()
        assert recovery.meta is not None
        watermark, ballot = recovery.meta.watermark, make_ballot(recovery.acceptor_ids, 0, self._me)
        recovery.meta = recovery.meta._replace(
            watermark=watermark._replace(version=jumped(watermark.version, wall_ms))
        )
        for key, register in recovery.registers.items():
            content = decode_content(decode_register(register).content)
            later = content._replace(version=jumped(content.version, wall_ms)).to_bytes()
            recovery.registers[key] = Register(ballot, ballot, later).to_bytes()
        return self._begin_voting(partition, recovery)

    def _begin_voting(self, partition: int, recovery: Recovery) -> PersistVotes:
        assert self._may_lose(partition) or len(recovery.copied) >= self.needed
        acceptor, owned = self._acceptor, self._acceptor.slot_of(partition)
        assert owned is not None and recovery.meta is not None
        acceptor_id = acceptor_id_of(recovery.acceptor_ids, owned[0] % self._ring.copies)
        self._used.setdefault(owned[0], {})[owned[1]] = acceptor_id
        voting_as = encode_voting_as(*owned, acceptor_id)
        watermark, cutoff = recovery.meta.watermark, recovery.meta.cutoff
        meta = PartitionMeta(recovery.acceptor_ids, voting_as, watermark, cutoff=cutoff)
        recovery.drop_removed()
        rows = acceptor.deletions(partition, keep=recovery.registers)
        if recovery.unlogged is None:
            rows += [_recovered_row(partition, *one) for one in recovery.registers.items()]
        rows.append(acceptor.store(partition, meta))
        del self._recoveries[partition]
        self._accepts_loss.discard(partition)
        self._begun.pop(partition, None)  # a later recovery must take a new acceptor id
        return acceptor.registers.put(rows)


def _recovered_row(partition: int, key: bytes, register: bytes) -> Row:
    """Return the row of a copied register, whose accepted ballot replaces its promise."""
    rest = register[2 + (register[0] << 8) + register[1] :]
    return partition, key, rest[: 2 + (rest[0] << 8) + rest[1]] + rest
