"""Sends an acceptor's Paxos state to the node that takes over its replica, so no vote is lost.

The source sends all registers in pages, and resends those that change. It then stops voting, and
sends the remaining changes and the partition's metadata. It votes again only if the transfer fails.
"""

from itertools import islice

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.metadata import (
    COMMITTED,
    META_KEY,
    PartitionMeta,
    decode_meta,
    encode_voting_as,
)
from dynamo_ray.core.exact.registers import PAGE_KEYS
from dynamo_ray.core.messages.effects import Effect, Reply, ReplyTo
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.paxos import RegistersTransferred, TransferRegisters
from dynamo_ray.core.messages.unions import PeerResult

MAX_LAG_KEYS = 100
RETAINS_VOTES = Refused(
    Code.NOT_READY,
    "this node keeps a backup of the partition's exact keys until their owner has them all;"
    " try again later",
)


class VoteTransfer:
    def __init__(self, acceptor: Acceptor, partition: int, page_bytes: int) -> None:
        self._acceptor = acceptor
        self._partition = partition
        self._page_bytes = page_bytes
        self._is_first = True
        self._left = acceptor.registers.watch(partition)
        self.keys = self._unsent = len(self._left)
        self.is_complete = False
        """True once the target has fsynced all registers."""

    @property
    def is_caught_up(self) -> bool:
        return not self._is_first and len(self._left) <= MAX_LAG_KEYS

    @property
    def has_sent_all_once(self) -> bool:
        return self._unsent <= 0

    def next(self, token: bytes, is_closed: bool) -> TransferRegisters:
        """Return the next page of Paxos state for the node that takes over this replica.

        `token` is the transfer's id. `is_closed` says whether this node has stopped voting.
        """
        stored, keys = self._acceptor.registers.maps[self._partition], list[bytes]()
        registers, size = list[bytes | None](), 0
        for key in list(islice(self._left, PAGE_KEYS)):
            if size > self._page_bytes:
                break
            del self._left[key]
            self._unsent -= 1
            if key != META_KEY:
                register = stored.get(key)
                keys.append(key)
                registers.append(register)
                size += len(key) + len(register or b"")
        is_first, self._is_first = self._is_first, False
        # While this node still votes, its state can change, so no page can be the last.
        is_last = is_closed and not self._left
        assert not is_last or self._partition in self._acceptor.closed, "voting has stopped"
        # A full disk keeps this node from logging its right to vote, but its votes are complete.
        meta = self._acceptor.effective_meta(self._partition).to_bytes() if is_last else b""
        return TransferRegisters(self._partition, token, is_first, keys, registers, meta)

    def on_page_reply(self, page: TransferRegisters, reply: PeerResult) -> bool:
        is_stored = isinstance(reply, RegistersTransferred)
        self.is_complete = is_stored and bool(page.meta)
        return is_stored

    def end(self) -> None:
        self._acceptor.registers.unwatch(self._partition)


def on_transfer_registers(
    acceptor: Acceptor,
    to: ReplyTo,
    page: TransferRegisters,
    slot: int,
    generation: int,
    copies: int,
) -> list[Effect]:
    """Store a batch of Paxos state for a replica moving to this node; reply after the fsync.

    `slot` identifies the replica, `generation` is its new ownership version, and `copies` is N.
    """
    partition = page.partition
    if partition in acceptor.retained:  # it may be the only copy, and a transfer would overwrite it
        return [Reply(to, RETAINS_VOTES)]
    acceptor.abandoned.discard(partition)
    meta, incoming = acceptor.meta(partition), dict(zip(page.keys, page.registers, strict=True))
    rows: list[tuple[int, bytes, bytes | None]] = []
    if page.first:
        meta = PartitionMeta(meta.acceptor_ids)
        rows += acceptor.deletions(partition, keep=incoming)
        rows.append(acceptor.store(partition, meta))
    else:  # the first page is fsynced, so no rollback can restore the earlier votes
        acceptor.end_doubt(partition)
    rows += [(partition, key, register) for key, register in incoming.items()]
    if page.meta:
        received = decode_meta(page.meta)
        copy, voting_as = slot % copies, b""
        if received.holds(slot, generation - 1, copy) or received.is_displaced(slot, copy):
            voting_as = encode_voting_as(slot, generation, received.voter, COMMITTED)
        acceptor.promise_reserved(partition, received)
        ids = meta.with_acceptor_ids(received.acceptor_ids).acceptor_ids
        meta = received._replace(acceptor_ids=ids, voting_as=voting_as)
        rows.append(acceptor.store(partition, meta))
    changed = [acceptor.registers.put(rows)] if rows else []
    return [*changed, *acceptor.registers.reply_after_all(to, RegistersTransferred())]
