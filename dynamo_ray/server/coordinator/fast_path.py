"""The Python side of a coordinator's fast path, which serves simple requests in C.

Normally the C code (native/coordinator/) reads a client's request from its connection, calls the
nodes, counts their replies and answers the client. This module gives it the preference lists, the
connections and the admission limits that it needs for that. A request reaches C in one of three
ways:

- In *inline serving*, the event loop lends its sockets to the C code, which serves requests without
  running any Python. `lend` begins such a period, and `take_back` ends it.
- Python reads from a socket, and offers the bytes to C through `ClientFrames` or `NodeFrames`.
- Python has already decoded the request, and passes it to `CoordinatorFastPath.submit`.

The C code handles only the normal case. When the preference lists change, or a node's reply is late
or unusual, the affected requests *fall back* to the *slow path*: the Python state machines of
core/coordination/, which deal with slow and failed nodes.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Hashable
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any

import msgpack

from dynamo_ray.core.coordination import coordinator as coordination
from dynamo_ray.core.coordination.concurrency_limit import KEY_COST
from dynamo_ray.core.coordination.delayed_repair import IMMEDIATE_REPAIRS, RECENT_MS
from dynamo_ray.core.coordination.exact_requests import MARGIN_S, MIN_TICKS_TO_WAIT, ExactRequests
from dynamo_ray.core.coordination.fallback_to_python import (
    WRITES,
    Allowance,
    FastPathRequest,
    InlineTotals,
    SentCall,
    SentCalls,
)
from dynamo_ray.core.coordination.late_copies import LateCopy
from dynamo_ray.core.coordination.put import MERGED
from dynamo_ray.core.coordination.requests import RoutingContext
from dynamo_ray.core.coordination.routing import Route, stand_ins_of
from dynamo_ray.core.messages.encoding import from_fields, to_fields
from dynamo_ray.core.messages.exact import READS, ClientExact, ExactDone, Operate
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientGet,
    ClientPut,
    Code,
    GetDone,
    PutDone,
    Refused,
)
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.native import compiled_coordinator
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator.activity_driver import Sample, SlowRequest
from dynamo_ray.server.coordinator.client_metrics import OPERATIONS, ClientMetrics, fast_path_op
from dynamo_ray.server.coordinator.effects import EffectRunner
from dynamo_ray.server.coordinator.late_requests import LateRequests
from dynamo_ray.server.fail_stop import stop_if_invariant_failed
from dynamo_ray.server.member_server import MemberServer
from dynamo_ray.wire.errors import FrameError

if TYPE_CHECKING:
    from dynamo_ray.native._compiled import Coordinator, InlineConnection
    from dynamo_ray.wire.connections import Connection
    from dynamo_ray.wire.event_loop import InlineLoop

# A message that the fast path sent to a node: (node index, kind, first key, call number, time of
# the reply or 0 if still pending, reply payload, time within which a mint had to begin).
Message = tuple[int, int, bytes, int, float, bytes | None, float]
_log = logging.getLogger("dynamo_ray.server")
# A request that has waited this long in the C code's queue goes through Python's admission control
# at the next tick. The wait is short because a refusal must reach the client within `GRACE_S` of
# core/client/timeouts.py, however short the request's timeout is.
MAX_BACKLOG_S = 0.12
QUEUE_TIMED_OUT = Refused(
    Code.OVERLOADED, "the request timed out in an overloaded coordinator's queue"
)
# The most bytes, by admission weight, of answered requests that may stay in C to wait for their
# last replies. Python continues the requests beyond that.
MAX_LINGERING = 32 << 20
# The pause between two requests that Python takes from the C code's queue while C is not serving
# it.
RESTART_S = 0.002
ANSWERS = {
    ClientGet.KIND: GetDone,
    ClientClocks.KIND: GetDone,
    ClientPut.KIND: PutDone,
    ClientExact.KIND: ExactDone,
    Operate.KIND: ExactDone,
}


class SlowPath(MemberServer):
    """The interface through which the C fast path passes requests to the Python coordinator."""

    coordinator: coordination.Coordinator
    exact_requests: ExactRequests
    ordinary: EffectRunner
    exact: EffectRunner
    answers: ClientMetrics
    # The nodes that requests avoid: the suspected ones, and those that report that their log has
    # stalled, unless a quorum needs them.
    bypassed: frozenset[bytes] = frozenset()
    requests = 0
    leaving = False

    def admitting(self, kind: int) -> EffectRunner:
        """Return the component that does admission control for requests of this kind."""
        # Only exact writes have their own admission control. Exact gets do not wait for a disk, so
        # they are admitted together with the ordinary requests.
        return self.exact if kind == Operate.KIND else self.ordinary

    def to(self, connection: Any, call: int) -> Callable[[Any], Any]:
        raise NotImplementedError


class CoordinatorFastPath:
    """Keeps the C coordinator supplied with routes, and takes over what it cannot finish.

    was_used         whether the C code may have served a request since the last tick
    usual_allowance  the cached admission limits that most clients share, or None
    _compiled        the C coordinator
    _nodes           the nodes' ids. The C code knows each node by its index in this list
    _indexes         the index of each node, by its id
    _connections     the connection to each node by its index, or None if it has none
    _routing         the routing that was last loaded into the C code
    _has_routes      False if the routes must be loaded again before the next request
    _is_draining     True while all requests are being moved to Python, and C may start none
    _late            finds the requests in C whose nodes are late
    _restarting      the task that serves the C code's queue in Python, while C does not
    """

    def __init__(self, server: SlowPath, compiled: Coordinator) -> None:
        self._server = server
        self._compiled = compiled
        self._indexes: dict[bytes, int] = {}
        self._nodes: list[bytes] = []
        self._connections: list[Connection | None] = []
        self._routing = server.coordinator.routing
        self.was_used = False
        self._has_routes = False
        self._is_draining = False
        # Each tick interrupts inline serving, after which every client needs a new allowance, and a
        # larger cluster has more clients. To keep that cheap, most clients share this cached
        # allowance, which is valid until Python next runs.
        self.usual_allowance: Allowance | None = None
        hedgings = server.coordinator.hedging, server.exact_requests.hedging
        self._late = LateRequests(
            compiled, *hedgings, self._nodes, server.settings.times.tick_s, self.end
        )
        self._restarting: asyncio.Task[None] | None = None
        server.coordinator.on_fast_path(lambda: compiled.load)
        compiled.set_callbacks(runtime.monotonic, server.time.wall_ms, self._finish)
        compiled.recent_ms, compiled.exact_margin_s = RECENT_MS, MARGIN_S
        compiled.repairs_left = IMMEDIATE_REPAIRS
        compiled.max_lingering = MAX_LINGERING

    @property
    def in_flight(self) -> int:
        return self._compiled.in_flight + self._compiled.waiting

    @property
    def deletes(self) -> int:
        """The number of keys deleted on the fast path. `stats()` counts them among the puts."""
        return self._compiled.deletes

    @property
    def degraded(self) -> dict[str, int]:
        """The numbers of puts and of deletes that were degraded."""
        return {"put": self._compiled.degraded_puts, "delete": self._compiled.degraded_deletes}

    def sign_with(self, mac_key: bytes, token_prefix: bytes) -> None:
        self._compiled.sign_with(mac_key, token_prefix)

    def stats(self) -> tuple[Any, ...]:
        """Return the fast path's statistics of completed requests, in the order of `OPERATIONS`.

        Each item is a pair: the number of keys served, and the data of a latency histogram.
        """
        return self._compiled.stats()

    def exact_outcomes(self) -> list[tuple[int, int, int]]:
        """Return (operation type, outcome, count) for the linearizable writes served in C."""
        return self._compiled.exact_outcomes()

    def note_calls_from(self, slow_s: float) -> None:
        """Make the C code report requests as slow if they take `slow_s` seconds or longer."""
        self._compiled.slow_s = slow_s

    def sample(self, is_on: bool) -> None:
        self._compiled.sample_interval = (self._compiled.sample_interval or 1) if is_on else 0

    def take_activity(self) -> tuple[list[Sample], SlowRequest | None]:
        """Return the requests sampled since the last call, and the slowest slow request, if any."""
        samples, slowest, calls = self._compiled.take_activity()
        rows = [(getattr(row[0], "client", None), *row[1:]) for row in samples or ()]
        if slowest is None:
            return rows, None
        origin, kind, operation, key, keys, began, took_s, indexes = slowest
        client, label = getattr(origin, "client", None), fast_path_op(kind, operation)
        nodes = [self._nodes[index] for index in indexes]
        return rows, SlowRequest(client, label, key, keys, began, took_s, nodes, calls)

    def submit(
        self,
        message: ClientPut | ClientGet | ClientExact,
        deadline: float,
        answer: Callable[[Any], None],
        client: Hashable,
        now: float,
    ) -> bool:
        """Try to start a client's request in the C fast path, and return whether it was started.

        If so, `answer` is called with the reply. Otherwise the caller must serve it in Python.
        """
        compiled, kind, wall_ms = self._compiled, message.KIND, self._server.time.wall_ms()
        if isinstance(message, ClientExact):
            options, is_simple = RequestOptions(0, True), not any(message.kinds)
            if READS.isdisjoint(message.kinds):
                kind, is_simple = Operate.KIND, not message.again
        else:
            options, is_simple = message.options, not message.options.again
        machine = self._server.admitting(kind).machine
        reads = 0 if kind in WRITES else len(message.keys)
        if not (
            is_simple and machine.allows_fast_path(client, reads, now) and self.begin(now, wall_ms)
        ):
            return False
        request = FastPathRequest(answer, message, kind, client, deadline, now, wall_ms)
        columns: tuple[Any, ...]
        if isinstance(message, ClientPut):
            put_columns = message.contexts, message.put_ids, message.ttls_ms
            columns = tuple(map(tuple, (message.keys, message.values, *put_columns)))
        elif kind == Operate.KIND:
            columns = (msgpack.packb(to_fields(message)),)
        else:
            columns = (tuple(message.keys),)
        weight = compiled.submit(request, columns, kind, options.strict, options.quorum)
        if weight:
            machine.on_submitted(request, weight, reads)
        self.end()
        return bool(weight)

    def begin(self, now: float, wall_time_ms: int) -> bool:
        """Start a batch of fast-path requests and return True. The caller must then call `end`.

        Returns False, and starts no batch, while the C code's routing cache is being cleared.
        """
        if self._is_draining:
            return False
        self.was_used = True
        self._update_routes()
        self._compiled.begin(now, wall_time_ms)
        return True

    def end(self) -> None:
        """Finish a batch of fast-path requests: send the messages and replies that it produced.

        Requests that the C code could not complete are passed to the slow path.
        """
        results = self._compiled.end()
        if results is not None:
            self._finish(results)

    def lend(self) -> float | None:
        """Prepare the C code for a period of inline serving, in which it runs without Python.

        Returns the longest allowed request timeout in seconds, or None if C must not serve now.
        """
        if self._is_draining:
            return None
        self.was_used = True
        self._update_routes()
        self.usual_allowance = None
        self._compiled.time_offset_s = self._server.time.offset_s
        return self._server.settings.times.timeout_max_s

    def admit_callers(self, loop: InlineLoop, local: InlineConnection) -> bool:
        """Allow application threads to send requests directly to the nodes until `loop` wakes.

        `local` is their connection to this coordinator, which runs in the application's process.
        Returns False if requests must still go through the event loop.
        """
        if self._compiled.unanswered or self.lend() is None:
            return False
        # Lend only idle connections. An application thread may read a reply late, and a late reply
        # to a pending ping would distort the estimate of the node's clock.
        idle = (
            connection
            for connection in self._connections
            if connection is not None and connection.is_idle
        )
        connections = tuple(connection.inline for connection in idle if connection.allows_threads)
        return any(connections) and loop.admit_callers(local, connections, self.in_flight > 0)

    def take_back(self, *by_kind: tuple[Any, ...]) -> None:
        """End a period of inline serving: count C's requests, and resume unfinished ones here.

        `by_kind` holds the counters of gets, puts, linearizable gets and linearizable writes.
        """
        gets, puts, exact, writes = map(InlineTotals._make, by_kind)
        self._server.coordinator.on_inline_ended(gets, puts, exact)
        self._server.exact_requests.on_served_inline(False, writes)
        self._server.requests += gets.requests + puts.requests + exact.requests + writes.requests
        self.end()
        while self._admit_waiting(0.0):
            pass
        self._restart_backlog_if_idle()
        self._late.start_timer()

    def _admit_waiting(self, before: float) -> bool:
        """Move one queued request from the C fast path to Python. Return whether one was moved.

        Requests that C cannot serve go first. To prevent starvation, other requests are moved too
        if they have waited too long: `before` is the cutoff for their monotonic arrival time.
        """
        waiting = self._compiled.take_waiting(before)
        if waiting is not None and waiting[0].connected:
            call, kind, *fields = msgpack.unpackb(waiting[1])
            server, now = self._server, runtime.monotonic()
            if fields[0] <= 1000 * now:
                answer = server.to(waiting[0], call)
                message = from_fields(kind, fields[1:])
                server.answers.instrument(message, now, answer, waiting[0])(QUEUE_TIMED_OUT)
            else:
                server.on_message(waiting[0], call, kind, fields)
        return waiting is not None

    def _restart_backlog_if_idle(self) -> None:
        if self._compiled.waiting and not self._compiled.unanswered and self._restarting is None:
            self._restarting = self._server.spawn(self._restart_backlog())

    async def _restart_backlog(self) -> None:
        """Keep the C fast path's request queue from stalling, by serving its requests in Python.

        While C has no request in flight, no reply will arrive to make it start the next one. This
        task ends when the queue is empty, or when C has a request in flight again.
        """
        try:
            await runtime.sleep(RESTART_S)
            while not self._compiled.unanswered and self._admit_waiting(math.inf):
                await runtime.sleep(RESTART_S)
        finally:
            self._restarting = None

    def _finish(self, results: tuple[list[Any], list[Any]]) -> None:
        """Continue in Python the requests that C has handed over, and deliver C's answers."""
        answers, unfinished = results
        now = runtime.monotonic()
        # Remember the routing and the connections that the C code used. The fallback of one request
        # may change both, but the following requests must still be replayed with the old ones.
        fall_back = partial(
            self._fall_back, self._routing, [*self._connections] if unfinished else []
        )
        for handle, requests in ((fall_back, unfinished), (self._answer, answers)):
            for request in requests:
                try:
                    handle(now, *request)
                except Exception as error:  # the remaining callers must still get their replies
                    stop_if_invariant_failed(error)
                    _log.exception("unexpected error while finishing a fast-path request")
        self._restart_backlog_if_idle()
        self._late.start_timer()

    def _fall_back(
        self,
        routed_by: RoutingContext,
        connections: list[Connection | None],
        now: float,
        request: FastPathRequest,
        is_answered: bool,
        messages: list[Message],
        payload: bytes | None,
        slow: frozenset[bytes] | None,
    ) -> None:
        """Continue in Python a request that the C code has begun but cannot finish.

        The state machine replays the request, given the `messages` that C has sent to nodes and
        their replies so far. Python then waits for the remaining replies on `connections`.
        """
        server, sent, message = self._server, self._sent_calls(messages), request.message
        if payload is not None:
            _, kind, _, *fields = msgpack.unpackb(payload)
            message = from_fields(kind, fields)
        answer = server.answers.instrument(message, request.began, request.to, request.client)
        request = replace(request, message=message, to=answer, slow=slow or frozenset())
        admitting = server.admitting(request.kind)
        admitting.machine.on_fallback(request, is_answered)
        runner = server.exact if isinstance(message, ClientExact) else server.ordinary
        if request.kind == Operate.KIND and not server.exact_requests.can_replay(routed_by):
            # The routing has changed since C began this exact write, during an earlier fallback or
            # answer. A replay would overlook the copies that are in flight, so treat the write as
            # if the client had retried it (rule known-outcomes).
            assert isinstance(message, ClientExact)
            request, sent = replace(request, message=replace(message, again=True), began=now), {}
        take_over = runner.machine.take_over
        if runner is server.ordinary:
            take_over = partial(server.coordinator.take_over_as_routed, routed_by)
        effects, awaited = take_over(request, is_answered, sent, now, self._server.time.wall_ms())
        for effect, call in awaited:
            connection = connections[self._indexes[effect.node]]
            assert connection is not None
            left_s = max(0.0, effect.timeout_s - (now - request.began))
            runner.await_call(connection, call.call, effect, left_s, request.began)
        runner.perform(effects)
        if runner is not admitting:
            admitting.perform(admitting.machine.on_room(now, self._server.time.wall_ms()))

    def _answer(
        self,
        now: float,
        request: FastPathRequest,
        found_bytes: int,
        keys: int,
        done: bytes | tuple[Any, ...],
    ) -> None:
        """Send a client the answer that the C code has computed, and admit waiting requests."""
        # `done` is an encoded reply frame for a remote client, and otherwise the reply's fields.
        admitting = self._server.admitting(request.kind)
        if effects := admitting.machine.on_answered(request, found_bytes, keys, now):
            admitting.perform(effects)
        if type(done) is not bytes:
            request.to(ANSWERS[request.kind](*done))
            return
        connection: Any = request.client
        try:
            connection.reply_frame(done)
        except FrameError as error:
            if request.kind in OPERATIONS:
                self._server.answers.on_too_long(OPERATIONS[request.kind], keys)
            request.to(Refused(Code.TOO_LONG, str(error)))

    def _sent_calls(self, messages: list[Message]) -> SentCalls:
        sent: SentCalls = {}
        for index, kind, key, call, replied_at, payload, drop_s in messages:
            reply = None
            if replied_at:
                reply = MERGED if payload is None else _unpack(payload)
            sent[self._nodes[index], kind, key] = SentCall(call, replied_at, reply, drop_s)
        return sent

    def forget(self) -> None:
        """Discard the preference lists cached in C, and move unfinished requests to Python.

        Call this whenever the ring, the connections or the set of suspected nodes changes.
        """
        if self._compiled.in_flight:
            # Accept no new requests meanwhile. An in-process caller may send its next request as
            # soon as it gets a reply, and that request would use the outdated routes.
            self._is_draining = True
            try:
                self._pass_all_to_python()
            finally:
                self._is_draining = False
        self._has_routes = False
        self._count_puts()

    def _pass_all_to_python(self) -> None:
        compiled, server = self._compiled, self._server
        effects = []
        if compiled.lingering:
            # Some answered requests have waited over a tick for a silent node. The newer answered
            # requests probably wait for that node too, so hand over all their copies in batches.
            compiled.fall_back_if_answered(math.inf)
            copies, now = self._late_copies(math.inf), runtime.monotonic()
            effects = server.coordinator.on_late_copies(
                copies, server.bypassed, now, server.time.wall_ms()
            )
        compiled.fall_back()
        self.end()
        server.ordinary.perform(effects)

    def _late_copies(self, before: float) -> list[LateCopy]:
        """Remove from C the requests that were answered by `before` but still await a node.

        Returns the puts among them, each with the nodes that have stored it.
        """
        holders = cache(lambda indexes: frozenset(self._nodes[index] for index in indexes))
        return [
            LateCopy(holders(row[0]), *row[1:]) for row in self._compiled.take_lingering(before)
        ]

    def _count_puts(self) -> None:
        _, (puts, _), *_ = self.stats()
        self._server.coordinator.on_fast_puts(puts)

    @property
    def is_idle(self) -> bool:
        return not (self.was_used or self._compiled.in_flight or self._compiled.lingering)

    def on_tick(self, now: float) -> None:
        """Move late and long-queued requests to Python, and collect the C code's statistics."""
        if self._server.bypassed:
            self._count_puts()
        tick_s = self._server.settings.times.tick_s
        self._late.find_overdue(now)
        if self._compiled.in_flight:
            self._compiled.fall_back_if_answered(now - tick_s)
            self._compiled.fall_back_if_late(now, tick_s)
            self.end()
        if self._compiled.lingering:
            linger_s = self._server.settings.times.linger_s
            self._server.coordinator.on_lost_copies(self._late_copies(now - linger_s))
        self._compiled.repairs_left = IMMEDIATE_REPAIRS
        while self._admit_waiting(now - MAX_BACKLOG_S):
            pass
        self._server.coordinator.on_stale_reads(*self._compiled.stale_reads())
        self._late.collect(now)
        self.was_used = False

    def update_distance(self, node: bytes) -> None:
        """Give the C code the current round-trip time and rank of `node`."""
        if node in self._indexes:
            self._connect(self._indexes[node])

    def interceptor_for(self, connection: Connection) -> ClientFrames:
        """Return the hook through which the C code takes requests from a client's connection."""
        return ClientFrames(self, self._compiled, self._server, connection)

    def _update_routes(self) -> None:
        if not self._has_routes:
            self._load_routes()
        self._compiled.python_load = self._server.coordinator.load
        self._late.update()

    def _load_routes(self) -> None:
        """Give the C code the current connections, preference lists and quorums."""
        server, compiled = self._server, self._compiled
        routing = self._routing = server.coordinator.routing
        for node, peer in server.peers.items():
            index = self._indexes.setdefault(node, len(self._indexes))
            if index == len(self._nodes):
                self._nodes.append(node)
                self._connections.append(None)
            self._connections[index] = connection = peer.connection
            self._connect(index)
            if connection is not None:
                connection.interceptor = NodeFrames(self, compiled, index)
        epochs = routing.ring.route_epochs
        routes = tuple(map(self._encode_route, routing.routes, epochs, strict=False))
        compiled.set_routes(
            tuple(routing.ring.route_keys_of(range(routing.ring.partitions))), routes
        )
        compiled.exact_quorum = routing.settings.n // 2 + 1
        compiled.min_timeout_to_wait_s = MIN_TICKS_TO_WAIT * routing.settings.times.tick_s
        compiled.digest_above = routing.digest_above
        self._has_routes = True

    def _connect(self, index: int) -> None:
        node, connection = self._nodes[index], self._connections[index]
        distance_s = self._server.coordinator.hedging.lateness.distance_s(node)
        inline = None if connection is None else connection.inline
        rank = self._server.coordinator.routing.ranks.get(node, 0)
        self._compiled.connect(index, connection, distance_s, inline, rank, node)

    def _encode_route(
        self, route: Route, epoch: bytes
    ) -> tuple[bytes, tuple[int, ...], bytes, bool]:
        """Encode a partition's preference list for the C code (native/coordinator/peers.c)."""
        stand_ins = stand_ins_of(route)
        nodes = (*route.healthy_owners, *stand_ins)
        if not all(node in self._indexes for node in nodes):
            # A new node has no connection yet. An empty route sends the requests to the slow path.
            return epoch, (), b"", False
        indexes = tuple(self._indexes[node] for node in nodes)
        has_candidate = len(route.healthy_owners) == 1 and any(route.healthy_candidates)
        return epoch, indexes, b"".join(stand_ins.values()), has_candidate


def _reads(kind: int, weight: int) -> int:
    """Return how many keys a request reads, or 0 for a write.

    `weight` is the request's cost for admission control, which for a read is KEY_COST per key.
    """
    return 0 if kind in WRITES else weight // KEY_COST


class ClientFrames:
    """Offers the bytes from one client's connection to the C code, before Python decodes them.

    It implements `FrameInterceptor` (wire/connections.py).
    """

    in_order = True

    def __init__(
        self,
        fast_path: CoordinatorFastPath,
        compiled: Coordinator,
        server: SlowPath,
        connection: Connection,
    ) -> None:
        self.take = partial(compiled.submit_payload, self._admit)
        self.take_frames = partial(compiled.submit_frames, self._admit)
        self.end = compiled.end_chunk
        self.lend, self.take_back = fast_path.lend, fast_path.take_back
        self.admit_callers = fast_path.admit_callers
        self._compiled = compiled
        self._fast_path = fast_path
        self._server = server
        self._connection = self.client = connection
        self._max_bytes = connection.max_frame_bytes
        self._now = 0.0
        self._wall_ms = 0

    def begin(self, size: int) -> bool:
        if self._server.leaving:
            return False
        self._now, self._wall_ms = runtime.monotonic(), self._server.time.wall_ms()
        return self._fast_path.begin(self._now, self._wall_ms)

    def _admit(self, call: int, kind: int, weight: int, expires_ms: int) -> FastPathRequest | None:
        """Return the record of a request that C may start, or None to leave it to Python."""
        connection, now, expires = self._connection, self._now, expires_ms / 1000
        machine = self._server.admitting(kind).machine
        if now >= expires or not machine.allows_fast_path(connection, _reads(kind, weight), now):
            return None
        deadline = min(expires, now + self._server.settings.times.timeout_max_s)
        return self.report(call, kind, weight, deadline, now, self._wall_ms, False)

    def report(
        self,
        call: int,
        kind: int,
        weight: int,
        deadline: float,
        began: float,
        began_ms: int,
        is_answered: bool,
    ) -> FastPathRequest:
        """Build the Python record of a client's request that the C fast path started.

        If the request has not been answered yet, it is also counted as in flight.
        """
        server, connection = self._server, self._connection
        to, machine = server.to(connection, call), server.admitting(kind).machine
        weight = machine.weight_of(connection, weight, _reads(kind, weight))
        request = FastPathRequest(to, None, kind, connection, deadline, began, began_ms, weight)
        # A request that C has already answered is counted in the totals that `take_back` gets.
        if not is_answered:
            machine.on_begun(request)
            self._fast_path.usual_allowance = None
            server.requests += 1
        return request

    def bind(self, inline: InlineConnection) -> None:
        inline.bind(self._compiled, self, -1)

    def allowance(self) -> Allowance:
        """Return the limits within which the C code may admit this client's requests by itself."""
        if self._server.leaving:
            return Allowance(0, 0, 0)
        server, max_bytes = self._server, self._max_bytes
        allowed = self._fast_path.usual_allowance
        if allowed is None or not server.coordinator.has_usual_allowance(self._connection):
            exact_room = server.exact_requests.inline_room
            allowed = server.coordinator.allowance(
                self._connection, runtime.monotonic(), exact_room
            )
            if server.coordinator.has_usual_allowance(self._connection):
                self._fast_path.usual_allowance = allowed
        if allowed.reply_bytes > max_bytes or allowed.lone_bytes > max_bytes:
            return allowed._replace(
                reply_bytes=min(max_bytes, allowed.reply_bytes), lone_bytes=max_bytes
            )
        return allowed


class NodeFrames:
    """Offers the replies from one node's connection to the C code, before Python decodes them."""

    in_order = False  # A node's replies may be processed in any order.

    def __init__(self, fast_path: CoordinatorFastPath, compiled: Coordinator, index: int) -> None:
        self.take = partial(compiled.take, index)
        self.take_frames = partial(compiled.take_frames, index)
        self.begin = compiled.begin_chunk
        self.end = compiled.end_chunk
        self._bound = compiled, fast_path, index

    def bind(self, inline: InlineConnection) -> None:
        inline.bind(*self._bound)


def _unpack(payload: bytes) -> Any:
    _, kind, *fields = msgpack.unpackb(payload)
    return from_fields(kind, fields)


def fast_path_for(server: SlowPath) -> CoordinatorFastPath | None:
    """Return a fast path for `server`, or None if the C extension is not in use."""
    compiled = compiled_coordinator(server.coordinator.routing)
    return None if compiled is None else CoordinatorFastPath(server, compiled)
