"""Runs compactions, which remove tombstones of linearizable keys even while a replica is down.

A compaction (compaction.py) stores one Paxos ballot per partition, the *cutoff*. Any absent key
then counts as deleted at that ballot, so individual tombstones are no longer needed.
"""

from collections.abc import Iterable

from dynamo_ray.core.exact.acceptor import Acceptor, Row
from dynamo_ray.core.exact.ballots import NO_NODE_ID, accepted_in, has_acceptor_ids
from dynamo_ray.core.exact.compaction import Compaction, Step
from dynamo_ray.core.exact.metadata import META_KEY, decode_watermark
from dynamo_ray.core.exact.proposer import Proposer
from dynamo_ray.core.exact.registers import PAGE_KEYS
from dynamo_ray.core.exact.removal import Remover
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import Effect, Reply, ReplyTo
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.paxos import Ballots, CutoffSet, ListBallots, SetCutoff
from dynamo_ray.core.messages.unions import NodeReply, PeerResult

MAX_COMPACTIONS = 8  # at once, of different partitions
CANNOT_COMPACT = Refused(
    Code.NOT_READY, "this node cannot take part in the partition's compaction now; try again later"
)


class Compactor:
    def __init__(
        self,
        me: bytes,
        acceptor: Acceptor,
        proposer: Proposer,
        remover: Remover,
        ring: Ring,
        page_bytes: int,
    ) -> None:
        self._me = me
        self._acceptor = acceptor
        self._proposer = proposer
        self._remover = remover
        self._ring = ring
        self._page_bytes = page_bytes
        self._running: dict[int, Compaction] = {}

    def on_ring(self, ring: Ring) -> None:
        self._ring = ring
        self._running.clear()

    def is_running(self, partition: int | None) -> bool:
        return partition in self._running

    @property
    def is_busy(self) -> bool:
        return len(self._running) >= MAX_COMPACTIONS

    def may_begin(self, partition: int, unreachable: frozenset[bytes]) -> bool:
        if len(self._nodes(partition, unreachable)) <= self._ring.copies // 2:
            return False
        is_free = partition not in self._running
        return is_free and self._acceptor.votes_for(partition)

    def _nodes(self, partition: int, unreachable: frozenset[bytes]) -> list[bytes]:
        owners = self._ring.owners(partition)
        return [node for node in owners if node == self._me or node not in unreachable]

    def begin(self, partition: int, unreachable: frozenset[bytes]) -> list[Effect]:
        assert partition not in self._running
        acceptor, copies = self._acceptor, self._ring.copies
        nodes = self._nodes(partition, unreachable)
        stored = acceptor.registers.maps[partition]
        ballots = [accepted_in(stored[key]) for key in stored if key != META_KEY]
        self._proposer.on_promised(max([acceptor.meta(partition).cutoff, *ballots]))
        cutoff = self._proposer.next_ballot(acceptor.meta(partition).acceptor_ids)
        # Before a restart, this node may have proposed a value under that very ballot.
        cutoff = cutoff[: -len(self._me)] + NO_NODE_ID
        self._running[partition] = compaction = Compaction(
            self._me, acceptor, self._remover, partition, cutoff, nodes, copies, self._page_bytes
        )
        return compaction.begin()

    def on_peer(
        self, node: bytes, request: ListBallots | SetCutoff, reply: PeerResult
    ) -> list[Effect]:
        compaction = self._running.get(request.partition)
        out = [] if compaction is None else compaction.on_peer(node, request, reply)
        self._drop_if_ended(request.partition)
        return out

    def on_repaired(self, results: Iterable[tuple[int, bytes, bool]]) -> list[Effect]:
        out: list[Effect] = []
        for partition, key, is_done in results:
            out += self._running[partition].on_repaired(key, is_done)
            self._drop_if_ended(partition)
        return out

    def _drop_if_ended(self, partition: int) -> None:
        if partition in self._running and self._running[partition].step is Step.ENDED:
            del self._running[partition]

    def on_request(self, to: ReplyTo, request: ListBallots | SetCutoff) -> list[Effect]:
        acceptor, partition, ids = self._acceptor, request.partition, request.acceptor_ids
        has_votes = acceptor.votes_for(partition)
        if not (has_votes and has_acceptor_ids(request.cutoff, ids)):
            return [Reply(to, CANNOT_COMPACT)]
        # This node may have missed an owner's recovery, and no vote tells it in an idle partition.
        rows = acceptor.merge_acceptor_ids(partition, ids)
        reply: NodeReply
        if acceptor.voting.get(partition) != ids:
            reply = CANNOT_COMPACT
        elif isinstance(request, ListBallots):
            rows += [] if request.after else acceptor.promise_for_all(partition, request.cutoff)
            reply = self._page(request)
        else:
            rows, reply = rows + self._set_cutoff(request), CutoffSet()
        changed = [acceptor.registers.put(rows)] if rows else []
        return [*changed, *acceptor.registers.reply_after_all(to, reply)]

    def _page(self, request: ListBallots) -> Ballots:
        stored = self._acceptor.registers.maps[request.partition]
        watermark = self._acceptor.meta(request.partition).watermark.to_bytes()
        keys, ballots, size = list[bytes](), list[bytes](), 0
        after, keys_after = request.after, self._acceptor.registers.keys_after
        while page := keys_after(request.partition, after, PAGE_KEYS):
            after = page[-1]
            for key in page:
                if size > self._page_bytes:
                    return Ballots(keys, ballots, watermark, False)
                if ballot := accepted_in(stored[key]):
                    keys.append(key)
                    ballots.append(ballot)
                    size += len(key) + len(ballot)
        return Ballots(keys, ballots, watermark, True)

    def _set_cutoff(self, request: SetCutoff) -> list[Row]:
        meta = self._acceptor.meta(request.partition)
        # The GC watermark must cover keys that other owners have removed and this one never had.
        watermark = meta.watermark.merged(decode_watermark(request.watermark))
        cutoff = max(meta.cutoff, request.cutoff)
        if request.has_all_owners:
            cutoff = meta.cutoff if meta.cutoff > request.cutoff else b""
        changed = meta._replace(watermark=watermark, cutoff=cutoff)
        return [] if changed == meta else [self._acceptor.store(request.partition, changed)]
