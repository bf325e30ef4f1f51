"""The base class of coordinators: it queues client requests and tracks the calls to nodes.

A coordinator holds only the requests in flight, so any coordinator can serve any request, and
losing one loses no data. Callers pass in monotonic seconds (`now`) and wall time (`wall_ms`).
"""

import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from dynamo_ray.core.coordination.admission import EXPIRED, refusal
from dynamo_ray.core.coordination.combined_reply import CallResult, Failed
from dynamo_ray.core.coordination.concurrency_limit import TARGET_QUEUED, ConcurrencyLimit
from dynamo_ray.core.coordination.fairness import FairQueue, QueuedRequest
from dynamo_ray.core.coordination.fallback_to_python import (
    FastPathRequest,
    InlineTotals,
    SentCall,
    SentCalls,
)
from dynamo_ray.core.coordination.hedging import Hedging, SilenceOf
from dynamo_ray.core.coordination.requests import RoutingContext
from dynamo_ray.core.coordination.row_results import RowResults
from dynamo_ray.core.coordination.steps import TracedCall, TraceRecorder
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import ExchangeViews, ReplyTo
from dynamo_ray.core.messages.messages import ClientClocks
from dynamo_ray.core.messages.sizes import size_of
from dynamo_ray.core.messages.unions import (
    ClientReply,
    ClientRequest,
    CoordinatorRequest,
    NodeReply,
)
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.values import value


@value
class ToNode:
    """Effect: send a request to a node, which must start it within `timeout_s` or drop it."""

    node: bytes
    call: int
    message: CoordinatorRequest
    timeout_s: float
    epoch: bytes


@value
class ToClient:
    """Effect: send a client its reply, or the finished trace of its request."""

    to: ReplyTo
    message: ClientReply | TraceRecorder


CoordinatorEffect = ToNode | ToClient | ExchangeViews


@dataclass(slots=True, eq=False, repr=False)
class KeyGroup:
    """Keys of a client's request that are processed together, because they have the same owners.

    results        collects the answer to the whole `request`, in which the keys are at `rows`
    owners         as they were when the request was split
    weight         the bytes that count against the concurrency limit while it `is_waited_for`
    reads          how many of the keys are only read
    deadline       the client's at first. Once the group is answered, the end of its lingering
    calls          the records of the awaited calls, by their numbers
    """

    request: QueuedRequest
    results: RowResults
    rows: Sequence[int]
    owners: tuple[bytes, ...]
    weight: int
    reads: int
    deadline: float
    begun_at: float = 0.0
    is_waited_for: bool = True
    calls: dict[int, Any] = field(default_factory=dict)


class Sent(Protocol):
    """A coordinator's record of a request that it has sent to a node."""

    @property
    def node(self) -> bytes: ...


class BaseCoordinator[G: KeyGroup, S: Sent](ABC):
    """The requests for one kind of keys, each split into groups of keys with the same owners.

        queued in `_fairness` ── `_limit` has room ──► waited for ──► lingering ──► closed

    routing       the ring, settings and suspected nodes for the groups that begin from now on
    hedging   which calls are late, and which nodes are slow
    late_replies  how many replies came for calls that were no longer awaited
    _groups       the groups that are waited for or linger, oldest first
    _unanswered   how many are waited for, plus the requests that the C code has reported
    _by_call      the group of each awaited call, by its number. `_last_call` is the highest so far
    _refused      by node, the calls that it refused for their epoch, until views are exchanged
    _replayed     the request that `take_over` is starting anew, and `_sent_in_c` its calls so far
    _now          the time of the present event, as is `_wall_ms`. A replay sets both back
    _out          the effects of the present event, until `_effects` returns them
    """

    def __init__(self, routing: RoutingContext, overdue_factor: int = 1) -> None:
        self.routing = routing
        self.late_replies = 0
        self.hedging = Hedging(overdue_factor)
        self._replayed: FastPathRequest | None = None
        self._sent_in_c: SentCalls = {}
        self._limits, self._times = routing.settings.limits, routing.settings.times
        self._groups: dict[G, None] = {}
        self._unanswered = 0
        self._by_call: dict[int, G] = {}
        self._last_call = 0
        self._refused: dict[bytes, list[tuple[G, S]]] = {}
        self._limit = ConcurrencyLimit()
        self._fairness = FairQueue()
        self._now, self._wall_ms = 0.0, 0
        self._out: list[CoordinatorEffect] = []

    @property
    def in_flight(self) -> int:
        return len(self._groups) + self._fairness.waiting

    @property
    def _slow(self) -> frozenset[bytes]:
        """The owners to ask last. A replay must choose the same owners as the fast path did."""
        return self.hedging.slow if self._replayed is None else self._replayed.slow

    def on_request(
        self,
        to: ReplyTo,
        message: ClientRequest,
        expires: float,
        now: float,
        wall_ms: int,
        client: Hashable = None,
        steps: TraceRecorder | None = None,
    ) -> list[CoordinatorEffect]:
        """Start, queue or refuse a client's request, and return the effects.

        `to` is the reply address, `expires` the deadline, and `steps` an optional trace recorder.
        """
        fairness, limit, most = self._fairness, self._limit, self._limits.in_flight
        limit.is_shared = fairness.is_shared(client, now)
        # Only unanswered requests count against the limit. Answered ones may stay open while a node
        # hangs, but limits on open calls and lingering bound them (rule bounded-resources).
        waiting = self._unanswered + fairness.waiting
        has_share = waiting >= most and fairness.has_share(client, most)
        refused = refusal(message, expires <= now, waiting, self._limits, has_share)
        if refused is not None:
            return [ToClient(to, refused)]
        self._now, self._wall_ms = now, wall_ms
        deadline = min(expires, now + self._times.timeout_max_s)
        start_by = deadline - min(limit.took_s, (deadline - now) / 2)
        request = QueuedRequest(client, to, message, deadline, start_by, steps)
        is_light = bool(fairness.waiting or not limit.has_room) and fairness.is_light(request)
        if is_light or not fairness.waiting:
            while is_light or limit.has_room:
                self._start_next(request, is_light)
                if not request.waiting:
                    return self._effects()
        fairness.add(request)
        return self._effects()

    def on_reply(
        self, call: int, message: NodeReply, now: float, wall_ms: int
    ) -> list[CoordinatorEffect]:
        if call not in self._by_call:
            self.late_replies += 1
            return []
        self._end_call(call, message, now, wall_ms)
        return self._effects()

    def on_failure(
        self, call: int, maybe_applied: bool, now: float, wall_ms: int
    ) -> list[CoordinatorEffect]:
        if call not in self._by_call:
            return []
        self._end_call(call, Failed(maybe_applied), now, wall_ms)
        return self._effects()

    def on_exchanged(self, node: bytes, now: float, wall_ms: int) -> list[CoordinatorEffect]:
        self._now, self._wall_ms = now, wall_ms
        for group, sent in self._refused.pop(node, ()):
            if group in self._groups:
                self._resume(group, sent)
        return self._effects()

    def on_settings(self, settings: Settings) -> None:
        self.routing, self._limits = replace(self.routing, settings=settings), settings.limits

    def on_ring(self, ring: Ring, now: float, wall_ms: int) -> list[CoordinatorEffect]:
        self._now, self._wall_ms = now, wall_ms
        before = {member.node for member in self.routing.ring.members}
        self.hedging.lateness.forget(before.difference(one.node for one in ring.members))
        self.routing = replace(self.routing, ring=ring)
        self._limit.on_ring()
        return self._effects()

    def on_suspected(
        self, suspected: frozenset[bytes], new: frozenset[bytes], now: float, wall_ms: int
    ) -> list[CoordinatorEffect]:
        """Update the set of suspected nodes, and stop awaiting replies from the `new` ones."""
        self._now, self._wall_ms = now, wall_ms
        self.routing = replace(self.routing, suspected=suspected)
        for node in new:
            self.hedging.lateness.on_disconnected(node)
        for group in list(self._groups) if new else ():
            self._suspect(group, new)
        return self._effects()

    def _suspect(self, group: G, new: frozenset[bytes]) -> None:
        if group.request.steps is not None:
            group.request.steps.on_suspected(new, self._now)
        if silent := [sent for sent in group.calls.values() if sent.node in new]:
            self._on_silent(group, silent)

    @property
    def is_idle(self) -> bool:
        lateness = self.hedging.lateness
        return not (self._groups or self.in_flight or lateness.slow or lateness.congested())

    def on_tick(self, now: float, wall_ms: int) -> list[CoordinatorEffect]:
        self._now, self._wall_ms = now, wall_ms
        self.hedging.on_tick(now)
        for request in self._fairness.late(now):
            self._refuse(request)
        for group in [group for group in self._groups if group.deadline <= now]:
            self._on_deadline(group)
        for call in self.hedging.overdue_calls(now):
            if (waiting := self._by_call.get(call)) is not None and waiting.is_waited_for:
                self._on_overdue(waiting, waiting.calls[call])
        return self._effects()

    # ---- requests on the fast path

    def allows_fast_path(self, client: Hashable, reads: int, now: float) -> bool:
        """Return whether a request that reads `reads` keys (0 for a write) may be served in C."""
        if not self._has_room_for(client, now):
            return False
        # The fast path starts all keys at once, but a large read must take turns with others.
        return reads <= 1 or self._fairness.weight(client, 0, reads) <= TARGET_QUEUED

    def weight_of(self, client: Hashable, weight: int, reads: int) -> int:
        """Estimate a request's cost in bytes, including the values that it will read.

        `weight` is the size of the request itself, and `reads` is the number of keys to read.
        """
        return self._fairness.weight(client, weight, reads)

    def _has_room_for(self, client: Hashable, now: float) -> bool:
        fairness, limit = self._fairness, self._limit
        limit.is_shared = fairness.is_shared(client, now)
        return limit.has_room and self._unanswered < self._limits.in_flight and not fairness.waiting

    def on_begun(self, request: FastPathRequest) -> None:
        self._count_begun(request.client, request.weight)

    def on_submitted(self, request: FastPathRequest, weight: int, reads: int) -> None:
        """Count a request that Python has passed to the C code, which has measured its `weight`."""
        # The C code already holds `request`, so a copy with the weight would not do.
        request.weight = self._fairness.weight(request.client, weight, reads)  # type: ignore[misc]
        self.on_begun(request)

    def on_room(self, now: float, wall_ms: int) -> list[CoordinatorEffect]:
        """Start queued client requests, now that a request handled in C has freed capacity."""
        if not self._fairness.waiting:
            return []
        self._now, self._wall_ms = now, wall_ms
        return self._effects()

    def on_answered(
        self, request: FastPathRequest, found: int, count: int, now: float
    ) -> list[CoordinatorEffect]:
        """Count a request that C code has answered, with `found` bytes read from `count` keys."""
        is_read = not request.is_write
        if is_read and request.kind != ClientClocks.KIND:  # clocks say nothing of the values' sizes
            self._fairness.on_found(request.client, found, count)
        self._count_answered(request.client, request.weight, is_read, now - request.began)
        return self.on_room(now, request.wall_ms)

    def on_served_inline(self, is_read: bool, totals: InlineTotals) -> None:
        """Record the latencies of requests that C code has served without Python."""
        if totals.requests:
            mean_s = totals.total_s / totals.requests
            self._limit.on_latencies(is_read, totals.requests, totals.quickest_s, mean_s)

    def on_fallback(self, request: FastPathRequest, is_answered: bool) -> None:
        """Undo the accounting of a request passed from C to Python, to avoid counting it twice."""
        if not is_answered:
            self._count_answered(request.client, request.weight, not request.is_write, 0.0)

    def take_over(
        self, request: FastPathRequest, is_answered: bool, sent: SentCalls, now: float, wall_ms: int
    ) -> tuple[list[CoordinatorEffect], list[tuple[ToNode, SentCall]]]:
        """Continue in Python a client's request that the fast path in C has started.

        `sent` holds the calls to nodes that the fast path has made. `is_answered` is True if the
        client already has its answer. Returns (effects to perform, calls that still await a reply).
        """
        awaited = self._catch_up(request, is_answered, sent, now, wall_ms)
        return self._effects(), awaited

    def _catch_up(
        self, request: FastPathRequest, is_answered: bool, sent: SentCalls, now: float, wall_ms: int
    ) -> list[tuple[ToNode, SentCall]]:
        """Bring a request to where C has left it, and return the calls that await a reply."""
        # The state machines replay the request from the start. A call in `sent` is not sent again,
        # but is paired with the slow-path call that matches it.
        effects = deque(self._replay(request, sent))
        out: list[CoordinatorEffect] = []
        awaited: list[tuple[ToNode, SentCall]] = []
        while effects:
            effect = effects.popleft()
            if isinstance(effect, ToNode) and (earlier := sent.pop(_key_of(effect), None)):
                if earlier.reply is None:
                    awaited.append((effect, earlier))
                elif effect.call in self._by_call:
                    self._end_call(effect.call, earlier.reply, earlier.at, wall_ms)
                    following, self._out = self._out, []
                    effects += following
            elif not (is_answered and isinstance(effect, ToClient)):
                out.append(effect)
        self._now, self._wall_ms, self._out = now, wall_ms, out
        return awaited

    def _replay(self, request: FastPathRequest, sent: SentCalls) -> list[CoordinatorEffect]:
        assert request.message is not None
        self._now, self._wall_ms = request.began, request.wall_ms
        queued = QueuedRequest(request.client, request.to, request.message, request.deadline)
        self._replayed, self._sent_in_c = request, sent
        try:
            queued.waiting = list(reversed(self._split(queued)[1]))
            while queued.waiting:
                self._start_next(queued)
        finally:
            self._replayed, self._sent_in_c = None, {}

        def replied_at(effect: CoordinatorEffect) -> float:
            earlier = sent.get(_key_of(effect)) if isinstance(effect, ToNode) else None
            return math.inf if earlier is None or earlier.reply is None else earlier.at

        effects, self._out = self._out, []
        # Replay the replies in their order of arrival, so that the answer is computed from the same
        # R replies as on the fast path.
        return sorted(effects, key=replied_at)

    # ---- timers

    def wakes_at(self) -> float | None:
        """Return the monotonic time at which to call `on_wake`, or None if no timer is set."""
        return self.hedging.wakes_at()

    def on_wake(self, now: float, wall_ms: int, silence_s: SilenceOf) -> list[CoordinatorEffect]:
        """Handle due timers. `silence_s(node)` gives the seconds since that node's last message."""
        self._now, self._wall_ms = now, wall_ms
        for call in self.hedging.late(now):
            group = self._by_call[call]
            self._on_late(group, call, group.calls[call], silence_s)
        if slow := self.hedging.lateness.slow:  # a call may outlast its node's removal
            self.hedging.lateness.forget(slow - {one.node for one in self.routing.ring.members})
        return self._effects()

    def _size_of(self, request: QueuedRequest) -> int:
        """Return the size by which a call is timed: that of its request, whose parts all queue."""
        request.size = request.size or size_of(request.message)
        return request.size

    # ---- implemented separately for ordinary and exact keys

    @abstractmethod
    def _split(self, request: QueuedRequest) -> tuple[RowResults, Sequence[G]]:
        """Validate a request. Return its result collector, and its keys grouped by owners."""

    @abstractmethod
    def _start(self, group: G) -> None:
        """Send the first calls to the owners of a group of keys."""

    @abstractmethod
    def _handle(self, group: G, call: int, sent: S, result: CallResult) -> None:
        """Handle a finished call to a node. `result` is the node's reply, or a Failed if none came.

        `call` is the call's number, and `sent` is the coordinator's record of what it sent.
        """

    @abstractmethod
    def _resume(self, group: G, sent: S) -> None:
        """Resend a request that a node refused, after syncing membership views with that node."""

    @abstractmethod
    def _on_silent(self, group: G, calls: Sequence[S]) -> None:
        """Try other nodes instead of waiting for `calls`, whose nodes are suspected to be down."""

    @abstractmethod
    def _on_overdue(self, group: G, sent: S) -> None:
        """Give the write `sent` to another node too. Called at each tick while it is overdue."""

    @abstractmethod
    def _on_late(self, group: G, call: int, sent: S, silence_s: SilenceOf) -> None:
        """Ask another owner too, if that can help, because the answer to `call` is late."""

    @abstractmethod
    def _on_deadline(self, group: G) -> None:
        """Stop waiting for a group of keys that has timed out, and record each key's outcome.

        A key that has no result by then is reported to the client with an error.
        """

    def _effects(self) -> list[CoordinatorEffect]:
        """Start queued requests while the nodes have capacity, and return all pending effects."""
        fairness, limit = self._fairness, self._limit
        while fairness.waiting and limit.has_room:
            request, weight = fairness.next(), 0
            if request.is_late(self._now):
                self._refuse(request)
            else:
                weight = self._start_next(request)
            fairness.on_turn(weight, not request.waiting)
        out, self._out = self._out, []
        return out

    def _start_next(self, request: QueuedRequest, is_light: bool = False) -> int:
        """Send a queued request's next group of keys; return its cost in bytes for fair queueing.

        `is_light` marks a small request that skips the queue, and costs 0.
        """
        if request.waiting is None:
            results, groups = self._split(request)
            request.waiting = list(reversed(groups))
            self._answer_if_done(request, results)
        if not request.waiting:
            return 0
        group: G = request.waiting.pop()
        weight = self._fairness.weight(request.client, group.weight, group.reads)
        group.weight = 0 if is_light else weight
        self._begin(group)
        return group.weight

    def _begin(self, group: G) -> None:
        assert group not in self._groups
        group.begun_at = self._now
        self._groups[group] = None
        self._count_begun(group.request.client, group.weight)
        if group.request.steps is not None:
            suspected = self.routing.suspected.intersection(group.owners)
            group.request.steps.on_begun(group, sorted(suspected))
        self._start(group)

    def _refuse(self, request: QueuedRequest) -> None:
        if request.waiting is None:
            self._out.append(ToClient(request.to, EXPIRED))
        while request.waiting:
            group = request.waiting.pop()
            group.results.on_not_started(group.rows, len(group.owners))
            self._answer_if_done(request, group.results)

    def _answer_if_done(self, request: QueuedRequest, results: RowResults) -> None:
        if not results.left:
            self._out.append(ToClient(request.to, results.reply(self._wall_ms)))
            if request.steps is not None:
                request.steps.on_answer(self._now)

    def _count_begun(self, client: Hashable, weight: int) -> None:
        self._unanswered += 1
        self._limit.begin(weight)
        self._fairness.on_begun(client)

    def _count_answered(self, client: Hashable, weight: int, is_read: bool, took_s: float) -> None:
        self._unanswered -= 1
        assert self._unanswered >= 0
        self._fairness.on_answer(client)
        self._limit.on_answer(weight, is_read, took_s)

    def _on_answered(self, group: G) -> None:
        assert group.is_waited_for
        group.is_waited_for = False
        took_s = self._now - group.begun_at
        self._count_answered(group.request.client, group.weight, group.reads > 0, took_s)

    def _new_call(
        self,
        group: G,
        sent: S,
        kind: str,
        message: CoordinatorRequest,
        is_awaited: bool = True,
        is_owner: bool = True,
    ) -> int:
        self._last_call = call = self._last_call + 1
        if is_awaited:
            self._by_call[call] = group
            group.calls[call] = sent
        steps = group.request.steps
        if steps is not None:
            steps.on_sent(call, TracedCall(sent.node, is_owner, group, kind, message, self._now))
        return call

    def _end_call(self, call: int, result: CallResult, now: float, wall_ms: int) -> None:
        self._now, self._wall_ms = now, wall_ms
        group = self._by_call.pop(call)
        if group.request.steps is not None:
            group.request.steps.on_end(call, result, now)
        self._handle(group, call, group.calls.pop(call), result)
        self.hedging.on_end(call)

    def _exchange(self, group: G, sent: S) -> None:
        waiting = self._refused.setdefault(sent.node, [])
        waiting.append((group, sent))
        if len(waiting) == 1:
            self._out.append(ExchangeViews(sent.node))

    def _close(self, group: G) -> None:
        if group.is_waited_for:
            self._on_answered(group)
        self._groups.pop(group, None)
        for call in group.calls:
            del self._by_call[call]
            self.hedging.on_end(call)
        group.calls.clear()
        if group.request.steps is not None:
            group.request.steps.on_closed(group)


def _key_of(effect: ToNode) -> tuple[bytes, int, bytes]:
    return effect.node, effect.message.KIND, effect.message.keys[0]
