"""Batched Paxos: commits all writes of a request with one Accept message to each owner.

The proposer is itself an owner. It skips the prepare phase, and computes each new value from its
own copy. That is safe in two cases (bulk_rules.py):

- A majority already promised the ballot during the key's previous write.
- N <= 3, so the proposer and any other owner form a majority. The proposer picks a new ballot,
  and the other owner accepts only if it has no newer copy. The proposer must accept last, or a
  value computed from a stale copy could replace an acknowledged write.

Other operations get a full Paxos round per key (`Proposer`). A batch (*bulk round*) also falls back
to full rounds if it is refused or times out, or if the owners change.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import inf

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.bulk_rules import BulkRules, Prepared, ProposerState
from dynamo_ray.core.exact.content import Result
from dynamo_ray.core.exact.proposer import (
    MAX_PREPARED,
    NONE_REFUSED,
    UNRESPONSIVE_MS,
    PaxosRound,
    Proposer,
)
from dynamo_ray.core.exact.registers import KeyRef
from dynamo_ray.core.exact.requests import PendingOperation, PendingRequest, operation_at
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import Effect, LocalCaller, Reply, ReplyTo, Send
from dynamo_ray.core.messages.exact import ExactDone, Kind, Operate, Outcome
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.paxos import Accept, Accepted
from dynamo_ray.core.messages.unions import PeerResult

# An owner that refuses a request with one of these codes has not voted on it.
NOT_VOTED = frozenset(
    {Code.OTHER_EPOCH, Code.NOT_READY, Code.EXPIRED, Code.BAD_REQUEST, Code.NO_MEMORY}
)
DONE = int(Outcome.DONE)


@dataclass(slots=True, eq=False, repr=False)
class BulkRound:
    """The single `Accept` for the writes of a request, and the count of its votes.

        sent to the others ──one accepts──► this node votes ──`needed` is 0──► `done` is the reply
                └─────────────────┬───────────────┘
                                  ▼ no majority left, outbid, stuck, timed out, or a new ring
                  abandoned: a paused `PaxosRound` for each key

    This node votes at once if all ballots were promised in advance, or if N = 1. An owner counts
    only if it accepts every key. An abandoned write may still take effect, unless all `asked`
    owners have refused it (rule final-refusals).
    """

    to: ReplyTo
    message: Operate
    accept: Accept
    expires_ms: int
    began_ms: int
    # These four have an entry for each key of the round.
    rows: Sequence[int]  # in `message`
    places: Sequence[KeyRef]
    prepared: Sequence[Prepared]  # the ballots for the next writes, valid if the round succeeds
    done: ExactDone  # the results, computed in advance
    # The count of votes.
    waits_for: set[bytes]  # the owners that may still vote, this node included
    needed: int  # how many more owners must accept all keys
    asked: int  # how many owners have got the Accept
    has_own_vote: bool = False
    refusals: tuple[Sequence[int], ...] = ()  # the keys that each failed owner surely refused
    retry_ms: int | None = None  # set once an owner has refused a ballot as too low
    request: PendingRequest | None = None  # set if `message` also has operations outside the round


class BulkProposer(Proposer):
    """A Paxos proposer that batches a request's writes into one round where possible.

    `_in_bulk` holds the keys of all rounds in `_bulks`. A key is never both there and in `_rounds`:
    further operations on it wait in `_queues`.
    """

    def __init__(self, me: bytes, acceptor: Acceptor, ring: Ring, page_bytes: int) -> None:
        super().__init__(me, acceptor, ring, page_bytes)
        self.rules = BulkRules()
        self.on_unvoted: Callable[[Accept], None] | None = None
        """Called for a round that ends without this node's vote. The others may still accept it."""
        self._bulks: dict[bytes, BulkRound] = {}  # by `Accept.following`
        self._in_bulk: set[KeyRef] = set()

    @property
    def in_flight(self) -> int:
        return super().in_flight + len(self._in_bulk)

    @property
    def running_keys(self) -> list[bytes]:
        """The keys for which a Paxos round is in progress, in no particular order."""
        return [key for _, key in (*self._rounds, *self._in_bulk)]

    @property
    def phases_began_ms(self) -> list[int]:
        return super().phases_began_ms + [bulk.began_ms for bulk in self._bulks.values()]

    def is_running(self, place: KeyRef) -> bool:
        return place in self._rounds or place in self._in_bulk

    def on_operate(
        self,
        to: ReplyTo,
        message: Operate,
        expires_ms: int,
        now_ms: int,
        refused: Mapping[int, Refused] = NONE_REFUSED,
    ) -> list[Effect]:
        self.now_ms = now_ms
        is_usual = message.keys and not (refused or message.again) and now_ms < expires_ms
        out = self._begin_bulk(to, message, expires_ms) if is_usual else None
        return super().on_operate(to, message, expires_ms, now_ms, refused) if out is None else out

    def on_accept(self, to: ReplyTo, message: Accept, now_ms: int) -> list[Effect]:
        """Vote on a batched Paxos Accept, and reply to `to` once the votes are fsynced."""
        registers = self._acceptor.registers
        updates, reply = self.rules.vote(self._acceptor, message, now_ms)
        changed = [registers.apply(updates)] if any(updates) else []
        return [*changed, *registers.reply_after_all(to, reply)]

    def on_accepted(
        self, node: bytes, request: Accept, reply: PeerResult, now_ms: int
    ) -> list[Effect]:
        """Count the vote of `node` on a batched Paxos Accept. `reply` is None if it was lost."""
        self.now_ms = max(self.now_ms, now_ms)
        if not isinstance(reply, Accepted) or reply.refused:
            return self._on_not_accepted(node, request, reply)
        bulk = self._bulks.get(request.following)
        if bulk is None:
            return []
        bulk.waits_for.remove(node)
        bulk.needed -= 1
        if bulk.needed == 0:
            return self._finish(self._bulks.pop(request.following))
        return [] if bulk.has_own_vote else self._vote_too(bulk, request)

    def on_ring(self, ring: Ring, owned: frozenset[int]) -> list[Effect]:
        out = [effect for id_ in list(self._bulks) for effect in self._abandon(id_)]
        return out + super().on_ring(ring, owned)

    @property
    def is_idle(self) -> bool:
        return not self._bulks and super().is_idle

    def on_tick(self, now_ms: int, unreachable: frozenset[bytes]) -> list[Effect]:
        self.now_ms = max(self.now_ms, now_ms)
        out: list[Effect] = []
        for id_, bulk in list(self._bulks.items()):
            is_stuck = self._is_stuck(bulk, now_ms, unreachable)
            is_lost = len(bulk.waits_for - unreachable) < bulk.needed
            if is_stuck or is_lost or bulk.expires_ms <= now_ms:
                out += self._abandon(id_)
        return out + super().on_tick(now_ms, unreachable)

    def on_wake(self, now_ms: int) -> list[Effect]:
        self.now_ms = max(self.now_ms, now_ms)
        due = [id_ for id_, bulk in self._bulks.items() if (bulk.retry_ms or inf) <= self.now_ms]
        return [effect for id_ in due for effect in self._abandon(id_)] + super().on_wake(now_ms)

    def _is_stuck(self, bulk: BulkRound, now_ms: int, unreachable: frozenset[bytes]) -> bool:
        """Return whether a round is slow, and a new one could ask an owner that this one cannot."""
        # An owner that refused, or was left out as unreachable, may be able to vote by now.
        accepted = self.quorum - bulk.needed
        missing = self._ring.copies - accepted - len(bulk.waits_for)
        partition, _ = bulk.places[0]
        down = unreachable.intersection(self._ring.owners(partition)) - bulk.waits_for
        return missing > len(down) and now_ms - bulk.began_ms > UNRESPONSIVE_MS

    def _begin_bulk(self, to: ReplyTo, message: Operate, expires_ms: int) -> list[Effect] | None:
        """Start one Paxos round for all writes that can be batched. Return None if none can."""
        me = self._me
        quorum = self.quorum
        now_ms = self.now_ms
        owners = self._ring.owners(message.partitions[0])
        others = [node for node in owners if node != me and node not in self._unreachable]
        if len(others) + 1 < quorum or me not in owners:
            return None

        # Compute the new contents and the results from this node's own copies.
        conditional = self.next_ballot(b"") if quorum <= 2 else b""
        following = self.next_ballot(b"")
        date = self._acceptor.date(now_ms) if any(message.ttls_ms) else b""
        state = ProposerState(
            self._prepared,
            self._rounds,
            self._in_bulk,
            conditional,
            following,
            now_ms,
            self.wall_ms,
            self._page_bytes,
            date,
        )
        proposals = self.rules.propose(self._acceptor, message, _unique_rows(message.keys), state)
        if not proposals:
            return None
        columns = zip(*proposals, strict=True)
        rows, places, prepared, *sent, versions, values, left_ms, clocks = columns
        accept = Accept(following, *sent)
        done = ExactDone(
            [DONE] * len(rows), list(versions), list(values), list(left_ms), max(clocks)
        )

        # Ask for the votes.
        votes = {me, *others}, quorum, len(others)  # waits_for, needed, asked
        bulk = BulkRound(
            to, message, accept, expires_ms, now_ms, rows, places, prepared, done, *votes
        )
        self._bulks[following] = bulk
        self._in_bulk.update(places)
        out: list[Effect] = [Send(node, accept) for node in others]
        if self._may_vote_first(accept):
            out += self._vote_too(bulk, accept)

        # Give each remaining operation a full round.
        if len(rows) < len(message.keys):
            bulk.request = PendingRequest(to, message, expires_ms)
            rest = sorted(set(range(len(message.keys))).difference(rows))
            out += self._enqueue(bulk.request, message, rest)
        return out

    def _may_vote_first(self, accept: Accept) -> bool:
        """Return whether a majority has already promised all ballots (rule checked-base)."""
        return accept.bases.count(None) == len(accept.bases) or self.quorum == 1

    def _vote_too(self, bulk: BulkRound, sent: Accept) -> list[Effect]:
        """Cast this node's own vote on a batch that it proposed, once a majority has promised."""
        bulk.has_own_vote = True
        bulk.asked += 1
        bases = [None] * len(sent.keys)
        own = Accept(sent.following, sent.keys, sent.partitions, sent.ballots, sent.contents, bases)
        return self.on_accept(LocalCaller(own), own, self.now_ms)

    def _on_not_accepted(self, node: bytes, request: Accept, reply: PeerResult) -> list[Effect]:
        """Handle a refusal or a lost reply, and abandon the round if no majority is left."""
        out: list[Effect] = []
        refused: Sequence[int] = ()
        if isinstance(reply, Accepted):  # also if the round is over, so that the next one succeeds
            refused = reply.refused
            for at, ids, promised in zip(refused, reply.acceptor_ids, reply.promised, strict=True):
                out += self._merge_acceptor_ids(request.partitions[at], ids)
                self.on_promised(promised)
        elif isinstance(reply, Refused) and reply.code in NOT_VOTED:
            refused = range(len(request.keys))
        if bulk := self._bulks.get(request.following):
            bulk.waits_for.remove(node)
            bulk.refusals += (refused,)
            if len(bulk.waits_for) < bulk.needed:
                out += self._abandon(request.following)
            elif isinstance(reply, Accepted) and _is_outbid(request, reply):
                bulk.retry_ms = bulk.retry_ms or self._retry_at(bulk.began_ms, out)
        return out

    def _finish(self, bulk: BulkRound) -> list[Effect]:
        """Answer a round that a majority has accepted, and begin the operations behind it."""
        prepared = self._prepared
        done = bulk.done
        self._in_bulk.difference_update(bulk.places)
        prepared.update(zip(bulk.places, bulk.prepared, strict=True))
        for _ in range(len(prepared) - MAX_PREPARED):
            prepared.popitem(last=False)
        out: list[Effect] = []
        if bulk.request is None:
            out.append(Reply(bulk.to, done))
        else:
            for at, row in enumerate(bulk.rows):
                result = Result(Outcome.DONE, done.versions[at], done.values[at])
                out += bulk.request.on_result(row, result, done.left_ms[at], done.clock)
        if self._queues:
            for place in filter(self._queues.get, bulk.places):
                self._begin_next(place, out)
            out += self._flush()
        return out

    def _abandon(self, id_: bytes) -> list[Effect]:
        """Give up a batched Paxos round, and retry each of its writes in a full round."""
        bulk = self._bulks.pop(id_)
        self._in_bulk.difference_update(bulk.places)
        if not bulk.has_own_vote and self.on_unvoted is not None:
            self.on_unvoted(bulk.accept)
        request = bulk.request or PendingRequest(bulk.to, bulk.message, bulk.expires_ms)
        refusals = Counter(at for refused in bulk.refusals for at in set(refused))
        out: list[Effect] = []
        for at, (row, place) in enumerate(zip(bulk.rows, bulk.places, strict=True)):
            assert place not in self._rounds, "a key is in one round at a time"
            is_proposed = refusals[at] < bulk.asked and bulk.message.kinds[row] != Kind.GET
            write = PendingOperation(request, row, operation_at(bulk.message, row), is_proposed)
            self._rounds[place] = PaxosRound(place, bulk.message.partitions[row], [write])
            self._pause(self._rounds[place], out)
        return list(dict.fromkeys(out))  # the keys share one timer


def _unique_rows(keys: Sequence[bytes]) -> Sequence[int]:
    """Return the indexes of the keys that occur only once, since only those can be batched."""
    if len(set(keys)) == len(keys):
        return range(len(keys))
    counts = Counter(keys)
    return [row for row, key in enumerate(keys) if counts[key] == 1]


def _is_outbid(request: Accept, reply: Accepted) -> bool:
    """Return whether the owner refused for a later ballot, and not because it lacks votes."""
    pairs = zip(reply.refused, reply.promised, strict=True)
    return any(promised > (request.bases[at] or request.ballots[at]) for at, promised in pairs)
