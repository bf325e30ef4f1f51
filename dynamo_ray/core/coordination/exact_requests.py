"""Handles requests for exact (linearizable) keys at a coordinator.

Each operation is forwarded to one owner, which acts as its proposer. Gets first try a quorum read.
If the proposer is late and silent, or overdue, the next owner is asked too.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.coordination.base_coordinator import (
    BaseCoordinator,
    CoordinatorEffect,
    KeyGroup,
    ToNode,
)
from dynamo_ray.core.coordination.combined_reply import CallResult, Failed
from dynamo_ray.core.coordination.concurrency_limit import KEY_COST
from dynamo_ray.core.coordination.exact_results import ExactResults
from dynamo_ray.core.coordination.fairness import QueuedRequest
from dynamo_ray.core.coordination.hedging import SilenceOf
from dynamo_ray.core.coordination.quorum_read import QuorumRead, ReadCall
from dynamo_ray.core.coordination.requests import RoutingContext
from dynamo_ray.core.lateness import MAX_KEYS
from dynamo_ray.core.membership.ring import partitions_of
from dynamo_ray.core.messages.exact import ClientExact, ExactDone, Kind, Outcome
from dynamo_ray.core.messages.messages import ALWAYS_REFUSED, TRANSIENT, Code, Failure, Refused
from dynamo_ray.core.messages.unions import NodeReply

PAUSE_S = 0.01
MAX_PAUSE_S = 0.2
MIN_RECHECK_S = 0.001
RETRY_FACTOR = 3  # an owner that takes over must first outbid the previous one, and prepare
OVERDUE_FACTOR = 2  # a needless second proposer would compete with the first
# An owner gets a little less time than the caller, so that its last answer arrives in time.
MARGIN_S = 0.2
# If the first replies to a quorum read disagree, it waits for the others until they are late, or
# the next tick. That needs a time-out of this many ticks, so that a proposer still has time.
MIN_TICKS_TO_WAIT = 5
NOT_DONE = "no owner of the key could complete the operation before the time-out"


class RowGroup(KeyGroup):
    """The operations on linearizable keys that belong to one request and have the same owners."""

    __slots__ = ("epoch", "read")
    results: ExactResults
    epoch: bytes
    """The epoch of `owners`. The ring may change while the group is queued."""
    read: QuorumRead | None
    """The attempt to do without a proposer, if all operations are gets."""


@dataclass(slots=True, eq=False, repr=False)
class OwnerRequest:
    """A coordinator's request that one replica run Paxos for operations on linearizable keys."""

    group: RowGroup
    rows: Sequence[int]
    pauses: int = 0  # the passes over the owners so far
    # These describe the current pass over the owners.
    tried: frozenset[bytes] = frozenset()
    informed: frozenset[bytes] = frozenset()  # owners with which views were exchanged
    reason: Failure | None = None  # the most serious refusal
    may_retry: bool = False  # some owner's refusal was only temporary
    # These are set when the request is sent.
    node: bytes = b""
    again: bool = False  # sent as a possible duplicate
    is_awaited: bool = False  # no reply yet, and not suspected

    def next(self, rows: Sequence[int]) -> OwnerRequest:
        so_far = self.pauses, self.tried, self.informed, self.reason, self.may_retry
        return OwnerRequest(self.group, rows, *so_far)

    def on_refused(self, failure: Failure) -> None:
        """Record why an owner refused, keeping the most serious reason to report to the client."""
        self.may_retry = self.may_retry or failure.code in TRANSIENT
        if self.reason is None or _severity(failure) > _severity(self.reason):
            self.reason = failure


def _severity(why: Failure) -> tuple[bool, int, int]:
    return why.code not in TRANSIENT, why.code, why.received


class ExactRequests(BaseCoordinator[RowGroup, OwnerRequest | ReadCall]):
    """The operations on exact keys in flight. Each passes over its key's owners until one answers.

    _quorum  a majority of a key's owners
    _paused  the requests that have tried all healthy owners, with the time of their next pass
    """

    def __init__(self, routing: RoutingContext) -> None:
        super().__init__(routing, OVERDUE_FACTOR)
        self._quorum = routing.settings.n // 2 + 1
        self._paused: dict[OwnerRequest, float] = {}

    @property
    def inline_room(self) -> int:
        """The bytes of writes that the C fast path may have in flight without asking Python."""
        is_full = self._fairness.waiting or self._unanswered >= self._limits.in_flight
        return 0 if is_full else self._limit.light_room

    def can_replay(self, routed_by: RoutingContext) -> bool:
        """Return whether a past routing is still valid: ring and suspected nodes are unchanged."""
        return routed_by.ring is self.routing.ring and routed_by.suspected == self.routing.suspected

    def wakes_at(self) -> float | None:
        late_at = super().wakes_at()
        return (
            min(self._paused.values(), default=None)
            if late_at is None
            else min([late_at, *self._paused.values()])
        )

    def on_wake(self, now: float, wall_ms: int, silence_s: SilenceOf) -> list[CoordinatorEffect]:
        self._now, self._wall_ms = now, wall_ms
        for request in [request for request, at in self._paused.items() if at <= now]:
            del self._paused[request]
            self._send_to_next(OwnerRequest(request.group, request.rows, request.pauses))
        return super().on_wake(now, wall_ms, silence_s)

    def on_tick(self, now: float, wall_ms: int) -> list[CoordinatorEffect]:
        """Fail timed-out operations, with "outcome unknown" if they may still take effect."""
        out = super().on_tick(now, wall_ms)
        # If the first replies disagree, wait only briefly for the others: their owners may hang.
        for group in list(self._groups):
            if group.read is not None and group.read.has_majority:
                self._on_read(group, group.read, None)
        self._paused = {one: at for one, at in self._paused.items() if one.group in self._groups}
        return out + self._effects()

    def _split(self, request: QueuedRequest) -> tuple[ExactResults, list[RowGroup]]:
        message, ring = request.message, self.routing.ring
        assert isinstance(message, ClientExact)
        spare_s = min(MARGIN_S, (request.deadline - self._now) / 4)
        partitions = partitions_of(message.keys, ring.partitions)
        results = ExactResults(message, self._limits, partitions, request.deadline - spare_s)
        groups = []
        for epoch, rows in self._rows_by_epoch(results, results.left).items():
            weight = KEY_COST * len(rows) + sum(len(message.values[row] or b"") for row in rows)
            owners, reads = ring.owners(partitions[rows[0]]), sum(map(results.is_read, rows))
            group = RowGroup(request, results, rows, owners, weight, reads, request.deadline)
            group.epoch, group.read = epoch, None
            groups.append(group)
        return results, groups

    def _start(self, group: RowGroup) -> None:
        healthy = [owner for owner in group.owners if owner not in self.routing.suspected]
        kinds = group.results.message.kinds
        has_only_gets = all(kinds[row] == Kind.GET for row in group.rows)
        if has_only_gets and len(healthy) >= self._quorum:
            self._begin_read(group, healthy)
        else:
            self._send_to_next(OwnerRequest(group, group.rows))

    def _begin_read(self, group: RowGroup, owners: Sequence[bytes]) -> None:
        assert len(owners) >= self._quorum
        may_wait = group.deadline - self._now >= MIN_TICKS_TO_WAIT * self._times.tick_s
        group.read = QuorumRead(group.rows, self._quorum, len(owners) if may_wait else self._quorum)
        message = group.results.fetch(group.rows)
        for owner in owners:
            call = self._new_call(group, ReadCall(owner, group.read), "fetch", message)
            self._out.append(ToNode(owner, call, message, group.deadline - self._now, group.epoch))

    def _on_read(self, group: RowGroup, read: QuorumRead, result: CallResult | None) -> None:
        if read.is_over:
            return
        read.on_end(result)
        if not read.is_over:
            for call, sent in group.calls.items() if len(read.replies) == self._quorum else ():
                self.hedging.on_sent(call, sent.node, self._now, 0)
                self.hedging.start_timer(call)
            return
        for row, agreed in read.agreed.items():
            group.results.end_read(row, agreed)
        if group.request.steps is not None and result is not None and read.has_majority:
            for call in group.calls:
                group.request.steps.on_unneeded(call)
        self._send_to_next(OwnerRequest(group, group.rows))

    def _on_deadline(self, group: RowGroup) -> None:
        results, read = group.results, group.read
        received = 0 if read is None or read.has_majority else len(read.replies)
        for row in results.left.intersection(group.rows):
            is_open = results.is_read(row) or results.maybe_applied(row)
            code, text = (Code.UNKNOWN, "") if is_open else (Code.UNAVAILABLE, NOT_DONE)
            results.fail(row, Failure(row, code, self._quorum, received, text))
        self._close_if_done(group)

    def _close_if_done(self, group: RowGroup) -> None:
        results = group.results
        if group not in self._groups or not results.left.isdisjoint(group.rows):
            return
        reads = list(filter(results.is_read, group.rows))
        if reads:
            self._fairness.on_found(group.request.client, results.size(reads), len(reads))
        self._close(group)
        self._answer_if_done(group.request, results)

    def _handle(
        self, group: RowGroup, call: int, request: OwnerRequest | ReadCall, result: CallResult
    ) -> None:
        if isinstance(request, ReadCall):
            self._on_read(group, request.read, result)
            return
        failures: Sequence[Failure]
        if isinstance(result, Failed):
            lost = range(0 if result.maybe_applied else len(request.rows))
            failures = [Failure(at, Code.UNAVAILABLE, self._quorum, 0) for at in lost]
        elif isinstance(result, ExactDone) and len(result.outcomes) == len(request.rows):
            failures = result.failures
            self.hedging.on_answer(call, self._now)
            self._on_results(request, result)
            if not request.is_awaited:
                self._on_hedge_lost(group)
        else:
            failures = _failure_of_all(result, len(request.rows))
        for failure in failures:
            self._on_row_failure(request, failure)
        if request.is_awaited:
            request.is_awaited = False
            is_elsewhere = any(failure.code == Code.OTHER_EPOCH for failure in failures)
            if is_elsewhere and request.node not in request.informed:
                request.informed |= {request.node}
                self._exchange(group, request)
            else:
                request.tried |= {request.node}
                self._send_to_next(request)
        self._close_if_done(group)

    def _on_hedge_lost(self, group: RowGroup) -> None:
        """Count how long the owners that took over have needed, without being quicker."""
        for call, sent in group.calls.items():
            if isinstance(sent, OwnerRequest) and sent.node not in self._slow:
                if group.results.left.isdisjoint(sent.rows):  # or its timer is still needed
                    self.hedging.on_answer(call, self._now)

    def _on_results(self, request: OwnerRequest, done: ExactDone) -> None:
        results = request.group.results
        results.clock = max(results.clock, done.clock)
        failed = {failure.index for failure in done.failures}
        for at, row in enumerate(request.rows):
            if row not in results.left or at in failed:
                continue
            # A failed condition is final only if the owners stored it, which they do for a retry,
            # or if no duplicate of the write is in flight (rule known-outcomes).
            if done.outcomes[at] == Outcome.DONE or request.again or results.copies[row] == 1:
                results.end(row, done, at)
            else:  # another owner may still run the operation, so wait for that owner's reply
                results.copies[row] -= 1

    def _on_row_failure(self, request: OwnerRequest, failure: Failure) -> None:
        results, row, code = request.group.results, request.rows[failure.index], failure.code
        is_long = code == Code.TOO_LONG  # the reply was too long, so the operation has run
        if row not in results.left or code == Code.UNKNOWN:
            return
        if is_long and not results.is_read(row):
            return
        if code == Code.EXPIRED and results.copies[row] > 1:
            if request.is_awaited:
                # The owners no longer remember whether an earlier attempt took effect.
                results.fail(row, failure._replace(code=Code.UNKNOWN))
            else:  # this attempt had no effect, so the reply to the later one decides
                results.copies[row] -= 1
        elif is_long or code == Code.EXPIRED or code in ALWAYS_REFUSED:
            results.fail(row, failure)
        else:
            results.copies[row] -= 1
            request.on_refused(failure)

    def _resume(self, group: RowGroup, request: OwnerRequest | ReadCall) -> None:
        assert isinstance(request, OwnerRequest)
        self._send_to_next(request)

    def _on_silent(self, group: RowGroup, calls: Sequence[OwnerRequest | ReadCall]) -> None:
        for request in calls:
            if isinstance(request, ReadCall):
                self._on_read(group, request.read, None)
            elif request.is_awaited:
                request.is_awaited = False
                request.tried |= {request.node}
                self._send_to_next(request)

    def _on_overdue(self, group: RowGroup, request: OwnerRequest | ReadCall) -> None:
        assert isinstance(request, OwnerRequest)
        if request.is_awaited and self._next_owner(request, request.node) is not None:
            self.hedging.hedged_writes += 1
            self._on_silent(group, [request])

    def _on_late(
        self, group: RowGroup, call: int, request: OwnerRequest | ReadCall, silence_s: SilenceOf
    ) -> None:
        if isinstance(request, ReadCall):
            self._on_read(group, request.read, None)
            return
        if not request.is_awaited or self._next_owner(request, request.node) is None:
            return
        # A proposer that answers other calls is probably waiting for a contended key, and a second
        # proposer would only compete with it.
        left_s = self.hedging.lateness.late_s(request.node) - silence_s(request.node)
        if left_s > 0:
            self.hedging.postpone(call, self._now + max(left_s, MIN_RECHECK_S))
        else:
            self.hedging.on_hedged(call, self._now)
            self._on_silent(group, [request])

    def _next_owner(self, request: OwnerRequest, *without: bytes) -> bytes | None:
        excluded = request.tried.union(self.routing.suspected, without)
        owners = self.routing.ring.owners(request.group.results.partitions[request.rows[0]])
        left = (owner for owner in owners if owner not in excluded)
        return min(left, key=self._slow.__contains__, default=None)

    def _send_to_next(self, request: OwnerRequest) -> None:
        results = request.group.results
        rows = [row for row in request.rows if row in results.left]
        for epoch, some in self._rows_by_epoch(results, rows).items():
            self._send(request.next(some), epoch)
        self._close_if_done(request.group)

    def _rows_by_epoch(self, results: ExactResults, rows: Iterable[int]) -> dict[bytes, list[int]]:
        by_epoch: dict[bytes, list[int]] = {}
        for row in rows:
            epoch = self.routing.ring.epoch_of(results.partitions[row])
            by_epoch.setdefault(epoch, []).append(row)
        return by_epoch

    def _send(self, request: OwnerRequest, epoch: bytes) -> None:
        assert request.rows and not request.is_awaited
        results, rows = request.group.results, request.rows
        if self._now >= results.retry_until:
            self._give_up(request, NOT_DONE)  # writes that may take effect wait for the deadline
            return
        node = self._next_owner(request)
        if node is None:
            self._end_round(request)
            return
        message = results.operate(rows)
        for row in rows:
            results.copies[row] += 1
        request.node, request.again, request.is_awaited = node, message.again, True
        call = self._new_call(request.group, request, "operate", message)
        size = self._size_of(request.group.request)
        self.hedging.on_write(call, node, self._now, size)
        if len(request.group.request.message.keys) <= MAX_KEYS:
            self.hedging.on_sent(call, node, self._now, size)
            self.hedging.start_timer(call, RETRY_FACTOR if request.tried else 1)
        self._out.append(ToNode(node, call, message, results.retry_until - self._now, epoch))

    def _end_round(self, request: OwnerRequest) -> None:
        if not request.may_retry:
            self._give_up(request)
        if not request.group.results.left.isdisjoint(request.rows):
            pause_s = Backoff(PAUSE_S, MAX_PAUSE_S).nth_s(request.pauses)
            request.pauses += 1
            self._paused[request] = self._now + pause_s

    def _give_up(self, request: OwnerRequest, text: str = "") -> None:
        results, why = request.group.results, request.reason
        if why is None or why.code == Code.OTHER_EPOCH:
            why = Failure(0, Code.UNAVAILABLE, self._quorum, 0, text)
        for row in request.rows:
            if row in results.left and not results.maybe_applied(row):
                results.fail(row, why)


def _failure_of_all(message: NodeReply, count: int) -> list[Failure]:
    """Convert a node's refusal or malformed reply into a Failure for each of `count` operations."""
    code, text = int(Code.UNKNOWN), "an owner of the key sent a malformed reply"
    if isinstance(message, Refused):
        code, text = message.code, message.text
    if code in (Code.EXPIRED, Code.BAD_REQUEST):
        # Only this copy of the request has failed, as by arriving late. For a single row, these
        # codes are final, and EXPIRED means that its id is forgotten.
        code = Code.NOT_READY
    return [Failure(at, code, 0, 0, text) for at in range(count)]
