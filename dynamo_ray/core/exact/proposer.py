"""The CASPaxos proposer, which runs clients' operations on exact keys at one of their owners.

A refused Paxos round is retried with a greater ballot, after exponential backoff. The key stores
the ids of applied operations, so the retry applies none of them twice.
"""

from collections import OrderedDict, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple, TypeGuard
from zlib import crc32

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.ballots import (
    NO_BALLOT,
    NO_NODE_ID,
    ballot_counter,
    has_acceptor_ids,
    make_ballot,
)
from dynamo_ray.core.exact.content import (
    Content,
    Result,
    apply,
    decode_content,
    expired,
    is_ahead_of_key,
    pruned,
    remaining_ms,
)
from dynamo_ray.core.exact.metadata import EMPTY_WATERMARK, decode_watermark
from dynamo_ray.core.exact.registers import KeyRef
from dynamo_ray.core.exact.requests import (
    PendingOperation,
    PendingRequest,
    operation_at,
)
from dynamo_ray.core.exact.version_floors import floor_of
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import Effect, Reply, ReplyTo, Send, Wake
from dynamo_ray.core.messages.exact import ExactDone, Operate, Outcome
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.paxos import KeyVote, Vote, Voted
from dynamo_ray.core.messages.unions import AcceptorRequest, PeerResult

MAX_BATCH = 256  # the most operations in one round; the content must remember all of them
MAX_PREPARED = 4096  # the most keys whose next ballot is remembered
BACKOFF_MS = 2
MAX_BACKOFF_MS = 200
UNRESPONSIVE_MS = 100  # how long a phase that one owner has refused waits for the others
OUTBID_MS = 4  # the shortest such wait, if the ballot was too low
TIMED_OUT = "the key's owners did not complete the operation before its time-out"
WITHOUT_VOTES = (
    "{} of the key's {} owners have lost their votes and must first recover them from the other"
    " owners; see `dynamo-ray status`"
)
NOBODY = frozenset[bytes]()
NO_CONTENT = Content()
NONE_REFUSED: Mapping[int, Refused] = {}


class PaxosPhase(Enum):
    READING = 1
    PREPARING = 2
    ACCEPTING = 3
    PAUSED = 4


@dataclass(slots=True, eq=False, repr=False)
class PaxosRound:
    """The attempts to commit a batch of operations on one key.

        READING ──► PREPARING ──► ACCEPTING ──► answered
                       ▲
                     PAUSED ◄── any phase that gets no majority

    The operations are first tried on this node's own copy. If they change nothing, the round starts
    at READING, which needs no ballot. Otherwise it starts at PREPARING, or at ACCEPTING if the
    key's last write left a promised ballot.

    Each phase ends at a majority of `votes`. After a read or a prepare, the operations run again,
    on the latest content among the votes. If they change nothing, and the majority has accepted
    the same ballot, they are answered at once (but see `refuses_proposed_write`).
    """

    place: KeyRef
    partition: int  # that of `place`
    waiting: list[PendingOperation]  # the unanswered operations, in order
    tries: int = 0  # how often the round has paused
    prepares_ms: tuple[int, int] = (0, 0)  # how long the last two successful prepare phases took
    is_large: bool = False  # a reply with this key's vote was too long, so it ends its request
    # From the last run of the operations: each with its result and the ms left of the TTL, those
    # that changed the content, and the content after them.
    results: list[tuple[PendingOperation, Result, int]] = field(default_factory=list)
    applied: list[PendingOperation] = field(default_factory=list)
    content: Content = NO_CONTENT
    following: bytes = NO_BALLOT  # the ballot for the next write, which the accept gets promised
    own_accepted: bytes = NO_BALLOT
    own_content: bytes = b""  # with `own_accepted`, this node's register at the start
    # The current phase, which `begin_step` sets.
    step: PaxosPhase = PaxosPhase.PAUSED
    acceptor_ids: bytes = b""
    ballot: bytes = NO_BALLOT
    began_ms: int = 0
    votes: dict[bytes, KeyVote] = field(init=False)  # the successful replies
    refused: frozenset[bytes] = NOBODY  # owners that voted no
    lost: frozenset[bytes] = NOBODY  # unreachable owners
    without_votes: frozenset[bytes] = NOBODY  # owners that refused because they lack votes
    retry_ms: int | None = None  # set once an owner has refused the ballot as too low

    @property
    def refuses_proposed_write(self) -> bool:
        """Whether a write that was proposed in an earlier Paxos round is rejected in this one.

        An acceptor may still hold the earlier proposal, which could commit later. To supersede it,
        this round must run its accept phase even if the key's value is unchanged.
        """
        return any(
            pending.is_proposed and result.outcome is not Outcome.DONE
            for pending, result, _ in self.results
        )

    def begin_step(self, step: PaxosPhase, ids: bytes, ballot: bytes, now_ms: int) -> None:
        self.step = step
        self.acceptor_ids = ids
        self.ballot = ballot
        self.began_ms = now_ms
        self.votes = {}
        self.retry_ms = None
        self.refused = NOBODY
        self.lost = NOBODY
        self.without_votes = NOBODY


class OpenRequest(NamedTuple):
    """A request for votes that some owners have not answered yet."""

    request: Vote
    rounds: list[PaxosRound]  # one for each key of the request
    steps: list[PaxosPhase]  # the rounds' phases when it was sent, to recognise late votes
    waits_for: set[bytes]


class Proposer:
    """Runs one `PaxosRound` at a time for each key.

    An operation waits in `_queues` until its key's next round begins, or a paused one resumes. It
    then stays with that round, in `_rounds`, until it is answered or fails. Once it has been sent
    in an accept (`is_proposed`), it can fail only as UNKNOWN (rule final-refusals).

    A round is in `_backoffs` exactly while it is PAUSED. On entering any other phase it goes into
    `_outbox`, which is flushed at the end of the event, so that rounds share their messages.
    """

    def __init__(self, me: bytes, acceptor: Acceptor, ring: Ring, page_bytes: int) -> None:
        self._me = me
        self._acceptor = acceptor
        self._ring = ring
        self._page_bytes = page_bytes
        self._number = 0  # the highest ballot counter that was used or seen
        self._queues: dict[KeyRef, deque[PendingOperation]] = {}
        self._rounds: dict[KeyRef, PaxosRound] = {}
        # The ballots (promised next, accepted) of recently written keys, oldest first.
        self._prepared: OrderedDict[KeyRef, tuple[bytes, bytes]] = OrderedDict()
        self._backoffs: dict[KeyRef, int] = {}  # when each paused round resumes
        self._outbid: list[PaxosRound] = []  # rounds that give up their phase at `retry_ms`
        self._open_requests: dict[int, OpenRequest] = {}  # by the id of the request
        self._outbox: list[PaxosRound] = []
        self._unreachable: frozenset[bytes] = frozenset()
        self.now_ms = 0

    @property
    def wall_ms(self) -> int:
        """The settled time, or 0 if the node has not been told it yet."""
        offset_ms = self._acceptor.wall_offset_ms
        return 0 if offset_ms is None else self.now_ms + offset_ms

    @property
    def quorum(self) -> int:
        return self._ring.copies // 2 + 1

    @property
    def in_flight(self) -> int:
        # A Paxos round that is waiting to retry is in both collections, and so counts twice.
        return len(self._rounds) + len(self._backoffs)

    @property
    def phases_began_ms(self) -> list[int]:
        """The start times of the phases in which owners may still be accepting writes."""
        return [
            round_.began_ms
            for round_ in self._rounds.values()
            if round_.step is PaxosPhase.ACCEPTING
        ]

    def on_operate(
        self,
        to: ReplyTo,
        message: Operate,
        expires_ms: int,
        now_ms: int,
        refused: Mapping[int, Refused] = NONE_REFUSED,
    ) -> list[Effect]:
        self.now_ms = now_ms
        if not message.keys:
            return [Reply(to, ExactDone([], [], [], []))]
        request = PendingRequest(to, message, expires_ms)
        return self._enqueue(request, message, range(len(message.keys)), refused)

    def _enqueue(
        self,
        request: PendingRequest,
        message: Operate,
        rows: Sequence[int],
        refused: Mapping[int, Refused] = NONE_REFUSED,
    ) -> list[Effect]:
        places = [(message.partitions[row], message.keys[row]) for row in rows]
        out: list[Effect] = []
        for row, place in zip(rows, places, strict=True):
            pending = PendingOperation(request, row, operation_at(message, row))
            if row in refused:
                out += pending.fail(Code(refused[row].code), 0, 0, refused[row].text)
            else:
                self._queues.setdefault(place, deque()).append(pending)
        for place in dict.fromkeys(places):
            self._begin_next(place, out)
        return out + self._flush()

    def has_sent(self, request: AcceptorRequest) -> TypeGuard[Vote]:
        sent = self._open_requests.get(id(request))
        return sent is not None and sent.request is request

    def on_peer(self, node: bytes, request: Vote, reply: PeerResult, now_ms: int) -> list[Effect]:
        self.now_ms = max(self.now_ms, now_ms)
        _, rounds, steps, waits_for = self._open_requests[id(request)]
        waits_for.discard(node)
        if not waits_for:
            del self._open_requests[id(request)]
        out: list[Effect] = []
        if not self._rounds:  # the last owner's reply usually comes after the rounds have ended
            return out
        votes: Iterable[KeyVote | None] = [None] * len(rounds)
        if isinstance(reply, Voted) and len(reply.done) == len(rounds):
            votes = reply.rows()
        elif isinstance(reply, Refused) and reply.code == Code.TOO_LONG and len(rounds) > 1:
            # The owner is up, and holds larger values than this node. Retry in separate requests.
            votes = [KeyVote(False)] * len(rounds)
            for round_ in rounds:
                round_.is_large = True
        for round_, step, ballot, vote in zip(rounds, steps, request.ballots, votes, strict=True):
            is_current = self._rounds.get(round_.place) is round_ and round_.step is step
            if is_current and round_.ballot == ballot:
                self._on_vote(round_, node, vote, out)
        return out + self._flush()

    def on_ring(self, ring: Ring, owned: frozenset[int]) -> list[Effect]:
        """Fail the operations in partitions that this node no longer owns."""
        self._ring = ring
        places = {**self._queues, **self._rounds}
        gone = [(partition, key) for partition, key in places if partition not in owned]
        out: list[Effect] = []
        for place in gone:
            current = self._rounds.pop(place, None)
            queue = self._queues.pop(place, deque())
            self._backoffs.pop(place, None)
            for pending in [*(current.waiting if current else ()), *queue]:
                out += pending.fail(Code.OTHER_EPOCH, self.quorum, 0)
        return out

    @property
    def is_idle(self) -> bool:
        return not (self._queues or self._rounds)

    def on_tick(self, now_ms: int, unreachable: frozenset[bytes]) -> list[Effect]:
        """Fail the operations that have timed out, and stop waiting for silent owners."""
        self.now_ms = max(self.now_ms, now_ms)
        self._unreachable = unreachable
        out: list[Effect] = []
        for queue in self._queues.values():
            self._fail_timed_out(queue, out)
        for place, current in list(self._rounds.items()):
            self._fail_timed_out(current.waiting, out)
            if not current.waiting:
                del self._rounds[place]
                self._backoffs.pop(place, None)
                self._begin_next(place, out)
            elif place not in self._backoffs:
                self._check_unresponsive(current, out)
        for place in [place for place, queue in self._queues.items() if not queue]:
            if place not in self._rounds:
                del self._queues[place]
        return out + self.on_wake(now_ms)

    def on_reconnected(self, unreachable: frozenset[bytes]) -> None:
        """Start using reconnected nodes at once. `unreachable` holds the nodes still down."""
        self._unreachable &= unreachable

    def on_wake(self, now_ms: int) -> list[Effect]:
        """Give up the outbid phases, and resume the paused rounds, whose time has come."""
        self.now_ms = max(self.now_ms, now_ms)
        out: list[Effect] = []
        outbid = self._outbid
        self._outbid = []
        for round_ in outbid:
            if round_.retry_ms is None or self._rounds.get(round_.place) is not round_:
                continue
            if round_.retry_ms <= self.now_ms:
                self._on_refused(round_, out)
            else:
                self._outbid.append(round_)
        for place in [place for place, due in self._backoffs.items() if due <= self.now_ms]:
            del self._backoffs[place]
            self._resume(self._rounds[place], out)
        return out + self._flush()

    def is_running(self, place: KeyRef) -> bool:
        return place in self._rounds

    def take_prepared(self, place: KeyRef, accepted: bytes, ids: bytes) -> bytes:
        """Pop the cached ballot that lets a key's next write skip the Paxos prepare phase.

        A majority promised this ballot during the key's previous write. Returns NO_BALLOT if there
        is no usable one, as when the key's `accepted` ballot or its acceptors (`ids`) have changed.
        """
        following, after = self._prepared.pop(place, (NO_BALLOT, NO_BALLOT))
        if self._acceptor.is_estimated(place):  # only the other owners can confirm an expiry
            return NO_BALLOT
        return following if after == accepted and has_acceptor_ids(following, ids) else NO_BALLOT

    def next_ballot(self, ids: bytes) -> bytes:
        """Return a new ballot. With empty `ids`, return only its counter and node id."""
        self._number += 1
        return make_ballot(ids, self._number, self._me)

    def on_promised(self, ballot: bytes) -> None:
        """Make this proposer's future ballots exceed `ballot`, which an owner has promised."""
        self._number = max(self._number, ballot_counter(ballot))

    def _begin_next(self, place: KeyRef, out: list[Effect]) -> None:
        """Begin a round for a key's queued operations, unless the key is in one."""
        queue = self._queues.get(place)
        if not queue or self.is_running(place):
            return
        self._fail_timed_out(queue, out)
        partition, _ = place
        reachable = self._ring.copies
        if self._unreachable:
            reachable -= len(self._unreachable.intersection(self._ring.owners(partition)))
        while queue and reachable < self.quorum:
            pending = queue.popleft()
            out += pending.fail(Code.UNAVAILABLE, self.quorum, reachable)
        if queue:
            together = [queue.popleft() for _ in range(min(len(queue), MAX_BATCH))]
            current = PaxosRound(place, partition, together)
            self._rounds[place] = current
            self._begin_round(current)

    def _begin_round(self, current: PaxosRound) -> None:
        assert 0 < len(current.waiting) <= MAX_BATCH
        acceptor = self._acceptor
        place = current.place
        register = acceptor.register(*place)
        ids = acceptor.meta(current.partition).acceptor_ids
        current.own_accepted = register.accepted
        current.own_content = register.content
        held = decode_content(register.content)
        age_ms = acceptor.age_ms(*place, register.content, self.now_ms)
        if self._apply_batch(current, _after_expiry(held, age_ms), age_ms) == held:
            current.begin_step(PaxosPhase.READING, ids, NO_BALLOT, self.now_ms)
            self._outbox.append(current)
        elif following := self.take_prepared(place, register.accepted, ids):
            self._accept(current, ids, following)
        else:
            self._prepare(current, ids)

    def _resume(self, current: PaxosRound, out: list[Effect]) -> None:
        assert current.step is PaxosPhase.PAUSED
        place = current.place
        queue = self._queues.get(current.place)
        self._fail_timed_out(current.waiting, out)
        while queue and len(current.waiting) < MAX_BATCH:
            current.waiting.append(queue.popleft())
        if not current.waiting:
            del self._rounds[place]
            return
        register = self._acceptor.register(*place)
        current.own_accepted = register.accepted
        current.own_content = register.content
        self._prepare(current, self._acceptor.meta(current.partition).acceptor_ids)

    def _on_vote(
        self, current: PaxosRound, node: bytes, vote: KeyVote | None, out: list[Effect]
    ) -> None:
        """Count an owner's vote in the current phase. `vote` is None if the request failed."""
        assert len(current.votes) < self.quorum, "a phase ends at its quorum"
        if vote is None:
            current.lost |= {node}
        elif not vote.done:
            if vote.acceptor_ids:
                out += self._merge_acceptor_ids(current.partition, vote.acceptor_ids)
            # An owner that refuses despite equal ids lacks votes, or is giving its slot away.
            is_moving = current.partition in self._acceptor.closed
            if vote.acceptor_ids == current.acceptor_ids and not is_moving:
                current.without_votes |= {node}
            self.on_promised(vote.promised)
            current.refused |= {node}
            if vote.promised and current.retry_ms is None:
                current.retry_ms = self._retry_at(current.began_ms, out)
                self._outbid.append(current)
        else:
            current.votes[node] = vote
            if current.lost:
                current.lost -= {node}
            if len(current.votes) == self.quorum:
                self._on_quorum(current, out)
            return
        self._check_refusals(current, out)

    def _retry_at(self, began_ms: int, out: list[Effect]) -> int:
        """Return when to give up a phase whose ballot one owner has just refused as too low.

        The remaining owner may hang, whereas a higher ballot would get the refusing one's vote.
        """
        wait_ms = min(UNRESPONSIVE_MS, max(OUTBID_MS, self.now_ms - began_ms))
        if (wake := Wake(wait_ms + 1)) not in out:  # a timer may fire a millisecond early
            out.append(wake)
        return self.now_ms + wait_ms

    def _check_unresponsive(self, current: PaxosRound, out: list[Effect]) -> None:
        if current.refused and self.now_ms - current.began_ms > UNRESPONSIVE_MS:
            self._on_refused(current, out)  # the owners that refused may be able to vote by now
        elif self._unreachable:
            current.lost |= self._unreachable.intersection(self._ring.owners(current.partition))
            self._check_refusals(current, out)

    def _check_refusals(self, current: PaxosRound, out: list[Effect]) -> None:
        if len(current.refused | current.lost) > self._ring.copies - self.quorum:
            self._on_refused(current, out)

    def _on_quorum(self, current: PaxosRound, out: list[Effect]) -> None:
        assert 2 * len(current.votes) > self._ring.copies, "any two quorums overlap"
        if current.step is PaxosPhase.ACCEPTING:
            self._on_accepted(current, out)
            return
        votes = list(current.votes.values())
        is_agreed = len({vote.accepted for vote in votes}) == 1
        held, age_ms = latest_content(votes, current.own_content)
        self._fail_timed_out(current.waiting, out)
        after = self._apply_batch(current, _after_expiry(held, age_ms), age_ms)
        is_final = after == held and is_agreed and not current.refuses_proposed_write
        if is_final or not current.waiting:
            self._end(current, out)
        elif current.step is PaxosPhase.READING:
            # A stale owner has often restarted, and then refuses all but much higher ballots.
            self._number = max(self._number, *[ballot_counter(vote.promised) for vote in votes])
            self._prepare(current, current.acceptor_ids)
        else:
            assert current.step is PaxosPhase.PREPARING
            current.content = after
            _, previous_ms = current.prepares_ms
            current.prepares_ms = previous_ms, self.now_ms - current.began_ms
            self._accept(current, current.acceptor_ids, current.ballot)

    def _prepare(self, current: PaxosRound, ids: bytes) -> None:
        current.begin_step(PaxosPhase.PREPARING, ids, self.next_ballot(ids), self.now_ms)
        self._outbox.append(current)

    def _accept(self, current: PaxosRound, ids: bytes, ballot: bytes) -> None:
        assert has_acceptor_ids(ballot, ids)
        current.begin_step(PaxosPhase.ACCEPTING, ids, ballot, self.now_ms)
        current.following = self.next_ballot(ids)
        assert ballot < current.following, "acceptors must end with accepted <= promised"
        for pending in current.applied:
            pending.is_proposed = True
        self._outbox.append(current)

    def _on_accepted(self, current: PaxosRound, out: list[Effect]) -> None:
        assert current.ballot != NO_BALLOT
        self._prepared[current.place] = current.following, current.ballot
        if len(self._prepared) > MAX_PREPARED:
            self._prepared.popitem(last=False)
        self._end(current, out)

    def _on_refused(self, current: PaxosRound, out: list[Effect]) -> None:
        """Pause a round whose phase failed. If no majority can vote, fail what is unproposed."""
        able = self._ring.copies - len(current.lost | current.without_votes)
        if able < self.quorum:
            count = len(current.without_votes)
            text = WITHOUT_VOTES.format(count, self._ring.copies) if count else ""
            unproposed = [pending for pending in current.waiting if not pending.is_proposed]
            for pending in unproposed:
                current.waiting.remove(pending)
                out += pending.fail(Code.UNAVAILABLE, self.quorum, able, text)
        if current.waiting:
            self._pause(current, out)
        else:  # all operations have failed
            del self._rounds[current.place]
            self._begin_next(current.place, out)

    def _pause(self, current: PaxosRound, out: list[Effect]) -> None:
        assert current.place not in self._backoffs
        current.tries += 1
        max_pause_ms = min(MAX_BACKOFF_MS, BACKOFF_MS << current.tries)
        # Deterministic jitter: different on each node, reproducible in the simulator.
        pause_ms = 1 + crc32(self._me + current.ballot) % max_pause_ms
        if current.step is PaxosPhase.ACCEPTING:
            # Leave the other proposer time for both phases, or on slow disks neither would finish.
            # One slow phase alone may have been a stall.
            pause_ms += 2 * min(current.prepares_ms)
        current.begin_step(PaxosPhase.PAUSED, b"", NO_BALLOT, self.now_ms)
        self._backoffs[current.place] = self.now_ms + pause_ms
        out.append(Wake(pause_ms))

    def _end(self, current: PaxosRound, out: list[Effect]) -> None:
        assert self._rounds[current.place] is current and len(current.votes) >= self.quorum
        del self._rounds[current.place]
        for pending, answer, left_ms in current.results:
            out += pending.end(answer, left_ms, current.content, self.wall_ms)
        self._begin_next(current.place, out)

    def _apply_batch(self, current: PaxosRound, before: Content, age_ms: int) -> Content:
        """Run the round's operations on `before`, note their results, and return the content."""
        current.results = []
        current.applied = []
        content = before
        floor = floor_of(self._acceptor.meta(current.partition).watermark.version)
        for pending in current.waiting:
            operation = pending.operation
            if floor or operation.ttl_ms:
                operation = operation._replace(floor=floor, date=self._acceptor.date(self.now_ms))
            if is_ahead_of_key(content, operation.id, self.wall_ms):
                after = content
                answer = Result(None)
            else:
                after, answer = apply(content, operation)
            if after is not content:
                current.applied.append(pending)
                content = after
            current.results.append((pending, answer, remaining_ms(before, content, age_ms)))
        assert content.version >= before.version, "version numbers never go back"
        current.content = pruned(content) if current.applied else content
        return current.content

    def _merge_acceptor_ids(self, partition: int, ids: bytes) -> list[Effect]:
        rows = self._acceptor.merge_acceptor_ids(partition, ids)
        return [self._acceptor.registers.put(rows)] if rows else []

    def _fail_timed_out(
        self, waiting: deque[PendingOperation] | list[PendingOperation], out: list[Effect]
    ) -> None:
        for pending in tuple(waiting):
            if pending.request.expires_ms <= self.now_ms:
                waiting.remove(pending)
                out += pending.fail(Code.UNAVAILABLE, self.quorum, 0, TIMED_OUT)

    def _flush(self) -> list[Effect]:
        """Send the phases in `_outbox`, in one request per set of owners and page of values."""
        outbox = self._outbox
        self._outbox = []
        groups: dict[tuple[bytes, ...], list[PaxosRound]] = {}
        for round_ in outbox:
            groups.setdefault(self._ring.owners(round_.partition), []).append(round_)
        out: list[Effect] = []
        for owners, rounds in groups.items():
            start = 0
            size = 0
            for at, round_ in enumerate(rounds):
                if size > self._page_bytes:
                    out += self._requests_for_votes(owners, rounds[start:at])
                    start = at
                    size = 0
                size += (
                    self._page_bytes + 1 if round_.is_large else len(round_.content.value or b"")
                )
            out += self._requests_for_votes(owners, rounds[start:])
        return out

    def _requests_for_votes(
        self, owners: tuple[bytes, ...], rounds: list[PaxosRound]
    ) -> list[Effect]:
        accepting = PaxosPhase.ACCEPTING
        places = [round_.place for round_ in rounds]
        vote = Vote(
            [key for _, key in places],
            [partition for partition, _ in places],
            [round_.acceptor_ids for round_ in rounds],
            [round_.ballot for round_ in rounds],
            [round_.content.to_bytes() if round_.step is accepting else None for round_ in rounds],
            [round_.following if round_.step is accepting else b"" for round_ in rounds],
            [round_.own_accepted for round_ in rounds],
        )
        steps = [round_.step for round_ in rounds]
        self._open_requests[id(vote)] = OpenRequest(vote, rounds, steps, set(owners))
        return [Send(owner, vote) for owner in owners]


def latest_content(votes: list[KeyVote], own_content: bytes) -> tuple[Content, int]:
    """Return the value with the highest ballot in `votes`, and how many ms of its TTL have elapsed.

    An acceptor's vote omits the value if the proposer already has it as `own_content`.
    """
    latest = max([vote.accepted for vote in votes])
    shown = [vote for vote in votes if vote.accepted == latest]
    # The greatest age is safe, because the value was written before any owner saw it.
    age_ms = max([vote.age_ms for vote in shown])
    if age_ms < 0:  # all are estimates, and this is the lowest, so one wrong clock does no harm
        age_ms = ~age_ms
    is_cutoff = shown[0].watermark or latest.endswith(NO_NODE_ID)  # its watermark may be empty
    if latest != NO_BALLOT and not is_cutoff:
        return decode_content(own_content if shown[0].content is None else shown[0].content), age_ms
    # The key is new or was removed, so it continues from the GC watermarks.
    watermark = EMPTY_WATERMARK
    for vote in votes:
        if vote.watermark:
            watermark = watermark.merged(decode_watermark(vote.watermark))
    return watermark.content, age_ms


def _after_expiry(content: Content, age_ms: int) -> Content:
    return expired(content) if content.is_expired(age_ms) else content
