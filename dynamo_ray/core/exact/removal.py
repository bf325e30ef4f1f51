"""Garbage-collects expired values and tombstones of linearizable keys, in batched Paxos rounds.

1. A majority of the key's owners replace an expired value with a tombstone. The round skips the
   prepare phase if bulk_rules.py allows.
2. A tombstone is removed once the key's last write is too old for a client to retry. All owners
   must have accepted the tombstone under the same ballot; if not, a round first makes them agree.

A round that finds a newer value at another owner commits that value instead, so that this node
stops treating the key as garbage. Clients' operations never wait for a round: they preempt it with
a higher ballot. gc.py chooses the keys, and retries those that fail.

compaction.py also uses these rounds, to repair keys whose copies differ between owners.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.ballots import NO_BALLOT
from dynamo_ray.core.exact.bulk import BulkProposer
from dynamo_ray.core.exact.content import decode_content, expired, has_value, last_write_ms
from dynamo_ray.core.exact.gc_rules import Garbage, GarbageRules, Tombstones, is_pushed_ahead
from dynamo_ray.core.exact.proposer import PaxosPhase, latest_content
from dynamo_ray.core.exact.registers import KeyRef, Keys
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import Effect, Send
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.paxos import Accept, Accepted, Forget, Vote, Voted
from dynamo_ray.core.messages.unions import NodeRequest, PeerResult

# A key in a round: its place, acceptor ids, the ballot to send, this node's accepted ballot, and a
# content. That is the one to accept, or in the steps before, this node's own.
Item = tuple[KeyRef, bytes, bytes, bytes, bytes]


class PaxosBatch:
    """A Paxos phase that is run together for several keys with the same owners."""

    def __init__(
        self, kind: Garbage, step: PaxosPhase, nodes: Sequence[bytes], items: list[Item]
    ) -> None:
        self.kind, self.step, self.nodes, self.items = kind, step, nodes, items
        places, ids, ballots, accepted, held = map(list, zip(*items, strict=True))
        partitions, keys = map(list, zip(*places, strict=True))
        sent = held if step is PaxosPhase.ACCEPTING else [None] * len(items)
        self.request = Vote(keys, partitions, ids, ballots, sent, [b""] * len(items), accepted)
        self.waits_for = set(nodes)
        self.replies: dict[bytes, Voted] = {}
        self.is_decided = False

    @property
    def may_split(self) -> bool:
        is_open = not self.is_decided and self.step is not PaxosPhase.ACCEPTING
        return is_open and len(self.items) > 1

    def granted(self, me: bytes, needed: int) -> list[int]:
        """Return the indexes of the keys for which `needed` owners, including `me`, voted yes."""
        # This node's vote is needed, because it may be the only one that has timed the lifetime,
        # and because the key comes up again until its own register changes.
        if me not in self.replies or len(self.replies) < needed:
            return []
        own = self.replies[me].done
        counts = map(sum, zip(*[reply.done for reply in self.replies.values()], strict=True))
        return [row for row, count in enumerate(counts) if count >= needed and own[row]]


@dataclass(slots=True, eq=False)
class ExpiryRound:
    """A Paxos round that replaces a batch of expired values with tombstones, skipping prepare."""

    kind = Garbage.EXPIRED
    nodes: Sequence[bytes]
    tombstones: Tombstones
    waits_for: set[bytes]
    replies: set[bytes] = field(default_factory=set)  # the owners that have voted
    refused: Keys = field(default_factory=dict)  # by any of them

    def unrefused(self) -> Tombstones:
        sent = self.tombstones
        return sent.where([key not in self.refused for key in sent.keys]) if self.refused else sent


Round = PaxosBatch | ExpiryRound


class Remover:
    def __init__(
        self, me: bytes, acceptor: Acceptor, proposer: BulkProposer, ring: Ring, page_bytes: int
    ) -> None:
        self.rules = GarbageRules()
        self._me = me
        self._acceptor = acceptor
        self._proposer = proposer
        self._ring = ring
        self._page_bytes = page_bytes
        self._batches: dict[int, PaxosBatch] = {}  # by the id of the request
        self._expiries: dict[bytes, ExpiryRound] = {}  # by `Accept.following`
        self._running: Keys = {}
        self.in_flight: Counter[Garbage] = Counter()
        self._outcomes: dict[tuple[int, Garbage], bool] = {}
        self._cutoffs: dict[int, bytes] = {}  # of each partition's last compaction with repairs
        self._repaired: list[tuple[int, bytes, bool]] = []
        self.old_before_ms = 0
        """A tombstone may be removed if the key's last write was before this wall time."""

    def take_outcomes(self) -> dict[tuple[int, Garbage], bool]:
        """Return and clear the results of the garbage collection done since the last call.

        Results are grouped by (partition, kind of garbage), where a kind is e.g. expired values or
        tombstones. A group maps to True if every attempt to remove its garbage failed.
        """
        outcomes, self._outcomes = self._outcomes, {}
        return outcomes

    def take_repaired(self) -> list[tuple[int, bytes, bool]]:
        """Return and clear the results of the Paxos rounds that reconciled diverged replicas.

        Each result is (partition, key, succeeded), for a key that was passed to `repair`.
        """
        repaired, self._repaired = self._repaired, []
        return repaired

    def repair(
        self, partition: int, ids: bytes, cutoff: bytes, nodes: list[bytes], keys: list[bytes]
    ) -> list[Effect]:
        """Start Paxos rounds that bring all `nodes` up to the latest accepted value of each key.

        `ids` are the partition's acceptor ids. A key is skipped if every node has accepted it with
        a ballot of at least `cutoff`.
        """
        self._cutoffs[partition] = cutoff
        items: list[Item] = []
        for key in keys:
            _, accepted, content = self._acceptor.register(partition, key)
            items.append(((partition, key), ids, NO_BALLOT, accepted, content))
        return self._send(Garbage.DISPUTED, PaxosPhase.READING, nodes, items)

    def on_ring(self, ring: Ring) -> None:
        """Abandon all garbage-removal Paxos rounds, as the keys' owners may have changed."""
        self._ring = ring
        self._acceptor.registers.changed.update(self._running)
        self._batches.clear()
        self._expiries.clear()
        self._running.clear()
        self.in_flight.clear()

    def remove(self, kind: Garbage, keys: Keys, nodes: list[bytes], now_ms: int) -> list[Effect]:
        """Start garbage-collecting `keys`, whose reachable owners are `nodes`.

        `kind` says what the keys hold: expired values, tombstones or unused Paxos promises.
        """
        acceptor, proposer, out = self._acceptor, self._proposer, list[Effect]()
        if kind is Garbage.PROMISE:  # the GC watermark keeps it, so no other owner is needed
            message = Forget(list(keys), list(keys.values()), [NO_BALLOT] * len(keys))
            return [*self.rules.forget(acceptor, message)]
        in_use = keys.keys() & proposer.running_keys | keys.keys() & self._running.keys()
        for key in sorted(in_use):
            acceptor.registers.changed[key] = keys.pop(key)
        if kind is Garbage.EXPIRED and proposer.is_enabled and proposer.quorum == 2:
            tombstones = self.rules.expire(acceptor, keys, proposer.next_ballot(b""), now_ms)
            out += self._begin_expiry(nodes, tombstones)
            if len(tombstones.keys) == len(keys):
                return out
        places = [(partition, key) for key, partition in keys.items() if key not in self._running]
        for step, items in self._first_steps(kind, places, now_ms).items():
            self._running.update(_keys_of(items))
            self.in_flight[kind] += len(items)
            out += self._send(kind, step, nodes, items)
        return out

    def has_sent(self, request: Accept) -> bool:
        return request.following in self._expiries

    def on_accepted(self, node: bytes, request: Accept, reply: PeerResult) -> list[Effect]:
        """Handle a replica's reply to a Paxos accept that turns expired values into tombstones."""
        expiry, out = self._expiries[request.following], list[Effect]()
        expiry.waits_for.remove(node)
        if isinstance(reply, Accepted):
            expiry.replies.add(node)
            expiry.refused |= {request.keys[at]: request.partitions[at] for at in reply.refused}
            self._proposer.on_promised(max(reply.promised, default=NO_BALLOT))
            if len(expiry.replies) == 1:
                out += self._vote_too(expiry, request.following)
        if node == self._me or not (expiry.waits_for or expiry.replies):
            keys = dict(zip(expiry.tombstones.keys, expiry.tombstones.partitions, strict=True))
            self._release(expiry.kind, keys, has_failed=self._me not in expiry.replies)
        if not expiry.waits_for:
            del self._expiries[request.following]
            if len(expiry.replies) >= self._owners_to_forget:
                old = expiry.unrefused()
                if max(old.written_ms, default=0) >= self.old_before_ms:
                    old = old.where([ms < self.old_before_ms for ms in old.written_ms])
                out += self._send_forget(expiry, Forget(old.keys, old.partitions, old.ballots))
        return out

    def _begin_expiry(self, nodes: Sequence[bytes], tombstones: Tombstones) -> list[Effect]:
        keys, count = tombstones.keys, len(tombstones.keys)
        if count > 1 and sum(map(len, keys + tombstones.contents)) > self._page_bytes:
            first = Tombstones._make(column[: count // 2] for column in tombstones)
            second = Tombstones._make(column[count // 2 :] for column in tombstones)
            return self._begin_expiry(nodes, first) + self._begin_expiry(nodes, second)
        if not keys:
            return []
        others = [node for node in nodes if node != self._me]
        assert others, "the collector waits for a majority"
        self._running.update(zip(keys, tombstones.partitions, strict=True))
        self.in_flight[Garbage.EXPIRED] += count
        accept = Accept(self._proposer.next_ballot(b""), *tombstones[:5])
        self._expiries[accept.following] = ExpiryRound(nodes, tombstones, set(others))
        return [Send(node, accept) for node in others]

    def _vote_too(self, expiry: ExpiryRound, following: bytes) -> list[Effect]:
        """Cast this node's Paxos vote for the tombstones that another replica has just accepted.

        The two votes form a majority. This node must vote second: it skipped the prepare phase, so
        only the other replica's vote shows that the keys have no newer writes.

        Keys that the other replica refused start again with a prepare. `following` is the ballot
        to promise for the keys' next write.
        """
        disputed = [self._own_item(partition, key) for key, partition in expiry.refused.items()]
        out = self._prepare(expiry, disputed)
        expiry.tombstones = own = expiry.unrefused()
        if own.keys:
            expiry.waits_for.add(self._me)
            out.append(Send(self._me, Accept(following, *own[:4], [None] * len(own.keys))))
        return out

    def _own_item(self, partition: int, key: bytes) -> Item:
        _, accepted, content = self._acceptor.register(partition, key)
        ids = self._acceptor.meta(partition).acceptor_ids
        return (partition, key), ids, NO_BALLOT, accepted, content

    def on_peer(self, node: bytes, request: NodeRequest, reply: PeerResult) -> list[Effect]:
        batch = self._batches.get(id(request))
        if batch is None:
            return []
        batch.waits_for.discard(node)
        if not batch.waits_for:
            del self._batches[id(request)]
        if isinstance(reply, Voted) and len(reply.done) == len(batch.items):
            batch.replies[node] = reply
            self._proposer.on_promised(max(reply.promised))
        elif _is_too_long(reply) and batch.may_split:
            return self._split(batch)
        out = [] if batch.is_decided else self._decide(batch)
        if batch.step is PaxosPhase.ACCEPTING and not batch.waits_for:
            items = [batch.items[row] for row in batch.granted(self._me, self._owners_to_forget)]
            out += self._forget(batch, [(one[0], one[2]) for one in items if self.is_old(one[4])])
        return out

    @property
    def _owners_to_forget(self) -> int:
        # An owner that missed the tombstone could bring the value back.
        return self._ring.copies

    def _first_steps(
        self, kind: Garbage, places: list[KeyRef], now_ms: int
    ) -> dict[PaxosPhase, list[Item]]:
        """Group keys by the first step needed to garbage-collect them.

        An old tombstone starts with a read of the replicas. An expired value starts with a Paxos
        prepare, or with an accept if a ballot is already promised. Other keys are rescheduled.
        """
        acceptor, proposer = self._acceptor, self._proposer
        reads, prepares, accepts = list[Item](), list[Item](), list[Item]()
        suffix = proposer.next_ballot(b"")
        for place in places:
            _, ids, _, accepted, content = self._own_item(*place)
            if kind is Garbage.TOMBSTONE and self._is_due(place[0], content):
                proposer.take_prepared(place, accepted, ids)
                reads.append((place, ids, NO_BALLOT, accepted, content))
                continue
            held, age_ms = decode_content(content), acceptor.age_ms(*place, content, now_ms)
            if kind is Garbage.TOMBSTONE or not held.is_expired(age_ms):
                acceptor.registers.changed[place[1]] = place[0]
            elif prepared := proposer.take_prepared(place, accepted, ids):
                accepts.append((place, ids, prepared, accepted, expired(held).to_bytes()))
            else:
                prepares.append((place, ids, ids + suffix, accepted, content))
        return {
            PaxosPhase.READING: reads,
            PaxosPhase.PREPARING: prepares,
            PaxosPhase.ACCEPTING: accepts,
        }

    def _is_due(self, partition: int, content: bytes) -> bool:
        """Return whether a key that the collector has queued as a tombstone may be removed."""
        if not content or has_value(content):
            return False
        wall_ms = self._proposer.wall_ms
        return self.is_old(content) or is_pushed_ahead(self._acceptor, partition, content, wall_ms)

    def is_old(self, content: bytes) -> bool:
        """True if `content` is a tombstone whose last write is too old for a client to retry."""
        is_tombstone = bool(content) and not has_value(content)
        return is_tombstone and last_write_ms(content) < self.old_before_ms

    def _send(
        self, kind: Garbage, step: PaxosPhase, nodes: Sequence[bytes], items: list[Item]
    ) -> list[Effect]:
        out: list[Effect] = []
        for page in self._pages(items, has_contents=step is PaxosPhase.ACCEPTING):
            batch = PaxosBatch(kind, step, nodes, page)
            self._batches[id(batch.request)] = batch
            out += [Send(node, batch.request) for node in nodes]
        return out

    def _pages(self, items: list[Item], has_contents: bool) -> list[list[Item]]:
        pages: list[list[Item]] = []
        size = self._page_bytes
        for item in items:
            if size >= self._page_bytes:
                pages.append([])
                size = 0
            pages[-1].append(item)
            size += len(item[0][1]) + (len(item[4]) if has_contents else 0)
        return pages

    def _split(self, batch: PaxosBatch) -> list[Effect]:
        """Retry each half of a batch with a Paxos prepare, after a "reply too long" error."""
        assert len(batch.items) > 1
        batch.is_decided, middle = True, len(batch.items) // 2
        halves = batch.items[:middle], batch.items[middle:]
        return [effect for half in halves for effect in self._prepare(batch, half)]

    def _decide(self, batch: PaxosBatch) -> list[Effect]:
        """Finish the batch's Paxos phase once all keys have enough votes or no reply is pending."""
        assert not batch.is_decided
        is_repair = batch.kind is Garbage.DISPUTED
        needed = len(batch.nodes) if is_repair else batch.kind.owners_needed(self._ring.copies)
        granted = batch.granted(self._me, needed)
        if batch.waits_for and len(granted) < len(batch.items):
            return []
        batch.is_decided = True
        if len(granted) < len(batch.items):
            refused = sorted(set(range(len(batch.items))).difference(granted))
            self._end(batch, [batch.items[row] for row in refused], has_failed=True)
        if batch.step is PaxosPhase.READING:
            return (self._on_repair_read if is_repair else self._on_read)(batch, granted)
        if batch.step is PaxosPhase.PREPARING:
            return self._on_prepared(batch, granted)
        self._end(batch, [batch.items[row] for row in granted], has_failed=False)
        return []

    def _on_read(self, batch: PaxosBatch, rows: list[int]) -> list[Effect]:
        agreed, disputed = list[Item](), list[Item]()
        ballots = list(zip(*[reply.accepted for reply in batch.replies.values()], strict=True))
        for row in rows:
            item = batch.items[row]
            is_agreed = ballots[row].count(item[3]) >= self._owners_to_forget
            (agreed if is_agreed else disputed).append(item)
        self._end(batch, agreed, has_failed=False)
        out = self._forget(batch, [(item[0], item[3]) for item in agreed])
        return out + self._prepare(batch, disputed)

    def _on_repair_read(self, batch: PaxosBatch, rows: list[int]) -> list[Effect]:
        # The lists of a busy key differ because of writes in flight, which need no repair.
        settled, disputed = list[Item](), list[Item]()
        ballots = list(zip(*[reply.accepted for reply in batch.replies.values()], strict=True))
        for row in rows:
            item, least = batch.items[row], min(ballots[row])
            is_settled = least == max(ballots[row]) or least >= self._cutoffs[item[0][0]]
            (settled if is_settled else disputed).append(item)
        self._end(batch, settled, has_failed=False)
        return self._prepare(batch, disputed)

    def _prepare(self, batch: Round, items: list[Item]) -> list[Effect]:
        items = [
            (place, ids, self._proposer.next_ballot(ids), accepted, own)
            for place, ids, _, accepted, own in items
        ]
        return self._send(batch.kind, PaxosPhase.PREPARING, batch.nodes, items)

    def _on_prepared(self, batch: PaxosBatch, rows: list[int]) -> list[Effect]:
        assert not rows or 2 * len(batch.replies) > self._ring.copies
        votes = list(zip(*[reply.rows() for reply in batch.replies.values()], strict=True))
        items: list[Item] = []
        for row in rows:
            place, ids, ballot, accepted, own = batch.items[row]
            held, age_ms = latest_content([vote for vote in votes[row] if vote.done], own)
            content = expired(held) if held.is_expired(age_ms) else held
            if content is held and self._acceptor.is_estimated(place):
                self._acceptor.correct_estimate(place, self._proposer.now_ms - age_ms)
            items.append((place, ids, ballot, accepted, content.to_bytes()))
        return self._send(batch.kind, PaxosPhase.ACCEPTING, batch.nodes, items)

    def _forget(self, batch: PaxosBatch, rows: list[tuple[KeyRef, bytes]]) -> list[Effect]:
        keys, partitions = [place[1] for place, _ in rows], [place[0] for place, _ in rows]
        return self._send_forget(batch, Forget(keys, partitions, [ballot for _, ballot in rows]))

    def _send_forget(self, batch: Round, message: Forget) -> list[Effect]:
        if not message.keys:
            return []
        assert len(batch.replies) >= self._ring.copies, "every owner has the tombstones"
        return [Send(node, message) for node in batch.nodes]

    def _end(self, batch: PaxosBatch, items: Iterable[Item], has_failed: bool) -> None:
        if batch.kind is Garbage.DISPUTED:
            self._repaired += [(*item[0], not has_failed) for item in items]
        else:
            self._release(batch.kind, _keys_of(items), has_failed)

    def _release(self, kind: Garbage, keys: Keys, has_failed: bool) -> None:
        """Record that the Paxos round to garbage-collect `keys` has ended.

        The garbage collector then checks the keys again, and reschedules any that are still
        garbage.
        """
        for key in keys:
            del self._running[key]
        self.in_flight[kind] -= len(keys)
        assert self.in_flight[kind] >= 0
        self._acceptor.registers.changed.update(keys)
        for partition in set(keys.values()):
            id_ = partition, kind
            self._outcomes[id_] = has_failed and self._outcomes.get(id_, True)


def _keys_of(items: Iterable[Item]) -> Keys:
    return {key: partition for (partition, key), *_ in items}


def _is_too_long(reply: PeerResult) -> bool:
    return isinstance(reply, Refused) and reply.code == Code.TOO_LONG
