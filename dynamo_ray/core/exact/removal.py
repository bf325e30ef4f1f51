"""Garbage-collects the expired values and tombstones of exact keys, in batched Paxos rounds.

    expired value ──a majority accepts──► tombstone ──Forget──► no register

A tombstone may go when both of these hold (rule whole-removal):

1. All N owners have accepted it under the same ballot. An owner that missed it could bring the
   value back.
2. The key's last write is a minute old (`ID_RETENTION_MS`). Until then a client may retry that
   write, and the tombstone holds its result. `_is_due` has an exception for wrong clocks.

On `Forget`, an owner deletes the register if it still has that ballot, and raises its GC watermark,
so that no delayed message revives the key.

While an owner is down, tombstones can go only by compaction.py, which first stores a cutoff at a
majority. It uses these rounds too, to repair keys whose copies differ between owners.

gc.py chooses the keys, and retries those that fail. Clients' operations never wait for a round:
they preempt it with a higher ballot.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.ballots import NO_BALLOT
from dynamo_ray.core.exact.bulk import BulkProposer
from dynamo_ray.core.exact.content import decode_content, expired, has_value, last_write_ms
from dynamo_ray.core.exact.gc_rules import (
    Garbage,
    GarbageRules,
    QueueId,
    Tombstones,
    is_pushed_ahead,
)
from dynamo_ray.core.exact.proposer import PaxosPhase, latest_content
from dynamo_ray.core.exact.registers import KeyRef, Keys
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import Effect, Send
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.paxos import Accept, Accepted, Forget, Vote, Voted
from dynamo_ray.core.messages.unions import NodeRequest, PeerResult


class Item(NamedTuple):
    """A key in a `PaxosBatch`."""

    partition: int
    key: bytes
    acceptor_ids: bytes
    ballot: bytes  # to prepare or accept; NO_BALLOT in a read
    own_accepted: bytes  # the ballot that this node had accepted when the round began
    content: bytes  # in an accept, the proposed content; before that, this node's own

    @property
    def place(self) -> KeyRef:
        return self.partition, self.key

    def for_phase(self, ballot: bytes, content: bytes) -> Item:
        """Return this item with the ballot and content of its next phase."""
        return Item(self.partition, self.key, self.acceptor_ids, ballot, self.own_accepted, content)


class RepairResult(NamedTuple):
    partition: int
    key: bytes
    has_succeeded: bool


class PaxosBatch:
    """A Paxos phase that is run together for several keys with the same owners.

    The batch is decided once each key has failed or gone on. It collects replies until `waits_for`
    is empty, because a majority decides an expiry, but only all owners' votes allow a `Forget`.
    """

    def __init__(
        self, kind: Garbage, step: PaxosPhase, nodes: Sequence[bytes], items: list[Item]
    ) -> None:
        self.kind = kind
        self.step = step
        self.nodes = nodes
        self.items = items
        partitions, keys, ids, ballots, accepted, contents = map(list, zip(*items, strict=True))
        sent = contents if step is PaxosPhase.ACCEPTING else [None] * len(items)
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

    def accepted_ballots(self) -> list[tuple[bytes, ...]]:
        """Return, for each key, the ballots that the replying owners have accepted."""
        return list(zip(*[reply.accepted for reply in self.replies.values()], strict=True))


@dataclass(slots=True, eq=False)
class ExpiryRound:
    """A Paxos round that replaces a batch of expired values with tombstones, skipping prepare.

    Its ballots are conditional (bulk_rules.py), so two owners must be a majority.

    1. The other owners get the `Accept`.
    2. At the first vote, this node accepts the same keys. Refused keys leave `tombstones`, and
       start again with a prepare.
    3. At the last vote, `Forget` follows for the old tombstones that all N owners have accepted.
    """

    kind = Garbage.EXPIRED
    nodes: Sequence[bytes]
    tombstones: Tombstones
    waits_for: set[bytes]
    replies: set[bytes] = field(default_factory=set)  # the owners that have voted
    refused: Keys = field(default_factory=dict)  # the keys that any owner has refused

    def unrefused(self) -> Tombstones:
        sent = self.tombstones
        return sent.where([key not in self.refused for key in sent.keys]) if self.refused else sent


Round = PaxosBatch | ExpiryRound


class Remover:
    """The proposer of garbage collection. It takes each key through some of these phases:

        old tombstone ──► READING ──all N owners have its ballot──────────────► Forget
                             │ ballots differ                                     ▲
                             ▼                                                    │
        expired value ──► PREPARING ──► ACCEPTING ──all N accept an old tombstone─┘

    An expired value skips the prepare if it can: by an `ExpiryRound`, or with the ballot that was
    promised at its last write. If a prepare finds a newer value, the round commits that value, so
    that this node stops treating the key as garbage.

    A key from `remove` is in one round at a time. Meanwhile it is in `_running`, and `in_flight`
    counts it. However the round ends, the key goes into `registers.changed`, where gc.py finds it
    again. So a tombstone that is too young comes back when it is old.

    A key from `repair` (`Garbage.DISPUTED`) is not counted there. It starts at READING, needs the
    votes of all nodes in the compaction, and ends in `_repaired`.
    """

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
        self._outcomes: dict[QueueId, bool] = {}  # whether every attempt has failed
        self._cutoffs: dict[int, bytes] = {}  # of each partition's last compaction with repairs
        self._repaired: list[RepairResult] = []
        self.old_before_ms = 0
        """A tombstone may be removed if the key's last write was before this wall time."""

    def take_outcomes(self) -> dict[QueueId, bool]:
        """Return and clear the results of the garbage collection done since the last call.

        Results are grouped by (partition, kind of garbage), where a kind is e.g. expired values or
        tombstones. A group maps to True if every attempt to remove its garbage failed.
        """
        outcomes = self._outcomes
        self._outcomes = {}
        return outcomes

    def take_repaired(self) -> list[RepairResult]:
        """Return and clear the results for the keys that were passed to `repair`."""
        repaired = self._repaired
        self._repaired = []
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
            items.append(Item(partition, key, ids, NO_BALLOT, accepted, content))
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
        acceptor = self._acceptor
        proposer = self._proposer
        out: list[Effect] = []
        if kind is Garbage.PROMISE:  # the GC watermark keeps it, so no other owner is needed
            message = Forget(list(keys), list(keys.values()), [NO_BALLOT] * len(keys))
            return [*self.rules.forget(acceptor, message)]
        in_use = keys.keys() & proposer.running_keys | keys.keys() & self._running.keys()
        for key in sorted(in_use):  # gc.py will offer these keys again
            acceptor.registers.changed[key] = keys.pop(key)
        if kind is Garbage.EXPIRED and proposer.quorum == 2:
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
        """Handle an owner's reply to a Paxos accept that turns expired values into tombstones."""
        expiry = self._expiries[request.following]
        out: list[Effect] = []
        expiry.waits_for.remove(node)
        if isinstance(reply, Accepted):
            expiry.replies.add(node)
            expiry.refused |= {request.keys[at]: request.partitions[at] for at in reply.refused}
            self._proposer.on_promised(max(reply.promised, default=NO_BALLOT))
            if len(expiry.replies) == 1:
                out += self._vote_too(expiry, request.following)
        has_nobody_voted = not expiry.waits_for and not expiry.replies
        if node == self._me or has_nobody_voted:  # this node's vote completes the majority
            keys = dict(zip(expiry.tombstones.keys, expiry.tombstones.partitions, strict=True))
            self._release(expiry.kind, keys, has_failed=self._me not in expiry.replies)
        if not expiry.waits_for:
            del self._expiries[request.following]
            out += self._forget_expired(expiry)
        return out

    def _begin_expiry(self, nodes: Sequence[bytes], tombstones: Tombstones) -> list[Effect]:
        """Send `tombstones` to the other owners, in rounds that each fit into a message."""
        keys = tombstones.keys
        count = len(tombstones.keys)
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
        accept = _accept_of(tombstones, self._proposer.next_ballot(b""), tombstones.bases)
        self._expiries[accept.following] = ExpiryRound(nodes, tombstones, set(others))
        return [Send(node, accept) for node in others]

    def _vote_too(self, expiry: ExpiryRound, following: bytes) -> list[Effect]:
        """Cast this node's Paxos vote for the tombstones that another owner has just accepted.

        The two votes form a majority. This node must vote second: it skipped the prepare phase, so
        only the other owner's vote shows that the keys have no newer writes.

        Keys that the other owner refused start again with a prepare. `following` is the ballot
        to promise for the keys' next write.
        """
        disputed = [self._own_item(partition, key) for key, partition in expiry.refused.items()]
        out = self._prepare(expiry, disputed)
        own = expiry.unrefused()
        expiry.tombstones = own
        if own.keys:
            expiry.waits_for.add(self._me)
            out.append(Send(self._me, _accept_of(own, following, [None] * len(own.keys))))
        return out

    def _own_item(self, partition: int, key: bytes) -> Item:
        """Return a key as this node holds it, ready for a read."""
        _, accepted, content = self._acceptor.register(partition, key)
        ids = self._acceptor.meta(partition).acceptor_ids
        return Item(partition, key, ids, NO_BALLOT, accepted, content)

    def on_peer(self, node: bytes, request: NodeRequest, reply: PeerResult) -> list[Effect]:
        """Handle an owner's reply to a `PaxosBatch`."""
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
            out += self._forget_accepted(batch)
        return out

    @property
    def _owners_to_forget(self) -> int:
        # An owner that missed the tombstone could bring the value back.
        return self._ring.copies

    def _first_steps(
        self, kind: Garbage, places: list[KeyRef], now_ms: int
    ) -> dict[PaxosPhase, list[Item]]:
        """Group keys by the first step needed to garbage-collect them.

        An old tombstone starts with a read of the owners. An expired value starts with a Paxos
        prepare, or with an accept if a ballot is already promised. Other keys are rescheduled.
        """
        acceptor = self._acceptor
        proposer = self._proposer
        reads: list[Item] = []
        prepares: list[Item] = []
        accepts: list[Item] = []
        suffix = proposer.next_ballot(b"")
        for place in places:
            item = self._own_item(*place)
            partition, key, ids, _, accepted, content = item
            if kind is Garbage.TOMBSTONE and self._is_due(partition, content):
                proposer.take_prepared(place, accepted, ids)  # discards the ballot with the key
                reads.append(item)
                continue
            held = decode_content(content)
            age_ms = acceptor.age_ms(*place, content, now_ms)
            if kind is Garbage.TOMBSTONE or not held.is_expired(age_ms):
                acceptor.registers.changed[key] = partition
            elif prepared := proposer.take_prepared(place, accepted, ids):
                accepts.append(item.for_phase(prepared, expired(held).to_bytes()))
            else:
                prepares.append(item.for_phase(ids + suffix, content))
        return {
            PaxosPhase.READING: reads,
            PaxosPhase.PREPARING: prepares,
            PaxosPhase.ACCEPTING: accepts,
        }

    def _is_due(self, partition: int, content: bytes) -> bool:
        """Return whether a key that gc.py has queued is a tombstone, and old enough to go.

        If a wrong clock has pushed the partition's ids into the future, they do not show the age.
        gc.py has then waited for a minute after the key's last change instead.
        """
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
            size += len(item.key) + (len(item.content) if has_contents else 0)
        return pages

    def _split(self, batch: PaxosBatch) -> list[Effect]:
        """Retry each half of a batch with a Paxos prepare, after a "reply too long" error."""
        assert len(batch.items) > 1
        batch.is_decided = True
        middle = len(batch.items) // 2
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
        """Forget the tombstones on which all owners agree, and prepare the other keys."""
        agreed: list[Item] = []
        disputed: list[Item] = []
        ballots = batch.accepted_ballots()
        for row in rows:
            item = batch.items[row]
            is_agreed = ballots[row].count(item.own_accepted) >= self._owners_to_forget
            (agreed if is_agreed else disputed).append(item)
        self._end(batch, agreed, has_failed=False)
        out = self._forget(batch, agreed, [item.own_accepted for item in agreed])
        return out + self._prepare(batch, disputed)

    def _on_repair_read(self, batch: PaxosBatch, rows: list[int]) -> list[Effect]:
        """Prepare the keys on which the owners still differ, with a ballot below the cutoff."""
        # A compaction also disputes keys whose writes were merely in flight. Those need no repair.
        settled: list[Item] = []
        disputed: list[Item] = []
        ballots = batch.accepted_ballots()
        for row in rows:
            item = batch.items[row]
            least = min(ballots[row])
            is_settled = least == max(ballots[row]) or least >= self._cutoffs[item.partition]
            (settled if is_settled else disputed).append(item)
        self._end(batch, settled, has_failed=False)
        return self._prepare(batch, disputed)

    def _prepare(self, batch: Round, items: list[Item]) -> list[Effect]:
        next_ballot = self._proposer.next_ballot
        items = [item.for_phase(next_ballot(item.acceptor_ids), item.content) for item in items]
        return self._send(batch.kind, PaxosPhase.PREPARING, batch.nodes, items)

    def _on_prepared(self, batch: PaxosBatch, rows: list[int]) -> list[Effect]:
        """Propose each key's latest content, or a tombstone if that content has expired."""
        assert not rows or 2 * len(batch.replies) > self._ring.copies
        votes = list(zip(*[reply.rows() for reply in batch.replies.values()], strict=True))
        items: list[Item] = []
        for row in rows:
            item = batch.items[row]
            held, age_ms = latest_content([vote for vote in votes[row] if vote.done], item.content)
            content = expired(held) if held.is_expired(age_ms) else held
            if content is held and self._acceptor.is_estimated(item.place):
                self._acceptor.correct_estimate(item.place, self._proposer.now_ms - age_ms)
            items.append(item.for_phase(item.ballot, content.to_bytes()))
        return self._send(batch.kind, PaxosPhase.ACCEPTING, batch.nodes, items)

    def _forget_expired(self, expiry: ExpiryRound) -> list[Effect]:
        """Forget the old tombstones that all owners have accepted in a finished `ExpiryRound`."""
        if len(expiry.replies) < self._owners_to_forget:
            return []
        old = expiry.unrefused()
        if max(old.written_ms, default=0) >= self.old_before_ms:
            old = old.where([ms < self.old_before_ms for ms in old.written_ms])
        return self._send_forget(expiry, Forget(old.keys, old.partitions, old.ballots))

    def _forget_accepted(self, batch: PaxosBatch) -> list[Effect]:
        """Forget the old tombstones that all owners have accepted in a finished accept phase."""
        accepted = [batch.items[row] for row in batch.granted(self._me, self._owners_to_forget)]
        old = [item for item in accepted if self.is_old(item.content)]
        return self._forget(batch, old, [item.ballot for item in old])

    def _forget(self, batch: PaxosBatch, items: list[Item], ballots: list[bytes]) -> list[Effect]:
        keys = [item.key for item in items]
        partitions = [item.partition for item in items]
        return self._send_forget(batch, Forget(keys, partitions, ballots))

    def _send_forget(self, batch: Round, message: Forget) -> list[Effect]:
        if not message.keys:
            return []
        assert len(batch.replies) >= self._ring.copies, "every owner has the tombstones"
        return [Send(node, message) for node in batch.nodes]

    def _end(self, batch: PaxosBatch, items: Iterable[Item], has_failed: bool) -> None:
        if batch.kind is Garbage.DISPUTED:
            self._repaired += [RepairResult(*item.place, not has_failed) for item in items]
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
            queue_id = partition, kind
            self._outcomes[queue_id] = has_failed and self._outcomes.get(queue_id, True)


def _accept_of(tombstones: Tombstones, following: bytes, bases: Sequence[bytes | None]) -> Accept:
    keys, partitions, ballots, contents, _, _ = tombstones
    return Accept(following, keys, partitions, ballots, contents, bases)


def _keys_of(items: Iterable[Item]) -> Keys:
    return {item.key: item.partition for item in items}


def _is_too_long(reply: PeerResult) -> bool:
    return isinstance(reply, Refused) and reply.code == Code.TOO_LONG
