"""Runs the puts and gets of ordinary (eventually consistent) keys in a coordinator (Dynamo §4.5).

A client's request normally takes this way:

1. `on_request` (base_coordinator.py) admits the request, and `_split` divides it into groups of
   keys with the same owners. Each group becomes an `Operation` with a `Put` or `Get` state machine.
2. `_start` starts the state machine, and `_perform` turns its effects into calls to nodes.
3. `_handle` passes each node's reply to the state machine, and performs the new effects.
4. `_on_done` collects each group's outcome. Once all groups have one, the client gets its answer.

A state machine keeps running after the answer, to finish replication or read repair. This module
does no I/O: its methods return effects, which server/coordinator/effects.py performs.

If the C extension is loaded, its fast path serves healthy requests. It reports totals to this
module, and hands over the requests that it cannot finish.
"""

from collections.abc import Callable, Hashable, Mapping, Sequence, Set
from dataclasses import replace
from itertools import takewhile
from math import inf

from dynamo_ray.core.coordination.base_coordinator import (
    BaseCoordinator,
    CoordinatorEffect,
    ToClient,
    ToNode,
)
from dynamo_ray.core.coordination.clock_read import ClockRead
from dynamo_ray.core.coordination.combined_reply import CallResult
from dynamo_ray.core.coordination.delayed_repair import DelayedRepairs, age_ms
from dynamo_ray.core.coordination.fairness import (
    BACKLOG_FACTOR,
    LIGHT_BYTES,
    SMALL_WEIGHT,
    QueuedRequest,
)
from dynamo_ray.core.coordination.fallback_to_python import (
    Allowance,
    FastPathRequest,
    InlineTotals,
    SentCall,
    SentCalls,
)
from dynamo_ray.core.coordination.get import Get
from dynamo_ray.core.coordination.hedging import SilenceOf
from dynamo_ray.core.coordination.late_copies import LateCopies, LateCopy, batches
from dynamo_ray.core.coordination.operation import NodeCall, Operation, calls_of
from dynamo_ray.core.coordination.put import Put
from dynamo_ray.core.coordination.requests import (
    ClocksRequest,
    GetRequest,
    Group,
    PutRequest,
    RoutingContext,
)
from dynamo_ray.core.coordination.row_results import RowResults
from dynamo_ray.core.coordination.staleness import StaleReads
from dynamo_ray.core.lateness import MAX_KEYS, drop_after_s, load_s
from dynamo_ray.core.membership.missed_copies import MissedCopies
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import Done, GetOutcome, OperationEffect, PutOutcome, Send
from dynamo_ray.core.messages.exact import ClientExact
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientGet,
    ClientPut,
    Code,
    Fetched,
    Merge,
    Merged,
    Mint,
    Minted,
    Refused,
)
from dynamo_ray.core.messages.unions import DataRequest
from dynamo_ray.core.versions.digests import is_digest, omitted_bytes

OWNERS_CHANGED = Refused(Code.OTHER_EPOCH, "the owners of the keys have changed; retry the request")
# This takes the place of the client in requests that the coordinator makes for itself, which are
# delayed read repairs and late copies of puts. Nobody waits for an answer to them.
REPAIRER = "delayed repair"


class Coordinator(BaseCoordinator[Operation, NodeCall]):
    """Tracks the puts and gets in flight, and addresses and times their messages to nodes.

    repaired         the number of keys that were sent to nodes as read repairs
    missed           statistics of stale reads: how many missed a write, and how old the write was
    skipped          for each owner, the partitions in which it has missed a copy of a put. An entry
                     stays until the owner has been told
    delayed_repairs  the keys that will be read again shortly, in order to repair them
    _fast_path_puts  the number of puts that the C code has served, as last reported
    _removed         the nodes that have left the ring, whose replies no longer count
    _awaited         the clients' requests that run in Python and have no answer yet
    _fast_path_load  returns the number of unanswered requests in the C code
    """

    def __init__(self, routing: RoutingContext) -> None:
        super().__init__(routing)
        self.repaired = 0
        self.missed = StaleReads()
        self.skipped = MissedCopies(may_relay=True)
        self._fast_path_puts = 0
        self.delayed_repairs = DelayedRepairs(self._limits.batch_bytes)
        self._removed: frozenset[bytes] = frozenset()
        self._awaited: set[RowResults] = set()
        self._fast_path_load: Callable[[], int] = lambda: 0

    @property
    def load(self) -> int:
        """The number of clients' requests that are in progress in Python."""
        return len(self._awaited)

    def on_fast_path(self, load: Callable[[], int]) -> None:
        """Register `load`, a function that returns the number of requests in progress in C."""
        self._fast_path_load = load

    def allowance(self, client: Hashable, now: float, exact_weight: int = 0) -> Allowance:
        """Return how many requests, keys and bytes the C fast path may admit from `client`.

        The fast path bypasses Python's admission control, and enforces these limits instead.
        `exact_weight` is the byte limit for linearizable writes.
        """
        # These limits are so low that requests within them cannot affect admission control or
        # fairness between clients. The C code therefore need not report each request, and only
        # reports totals to `on_inline_ended`.
        fairness, has_room = self._fairness, self._has_room_for(client, now)
        if fairness.is_heavy_reader(client):
            # This client reads large values, so `allows_fast_path` must admit each of its requests.
            return Allowance(0, 0, 0)
        weight = self._limit.light_room if has_room else 0
        max_requests = self._limits.in_flight
        requests, small_keys = max_requests - self._unanswered, fairness.small_room(client)
        keys, backlog = self._limit.inline_keys, max_requests * BACKLOG_FACTOR
        return Allowance(
            weight,
            requests,
            LIGHT_BYTES,
            small_keys,
            SMALL_WEIGHT,
            keys,
            backlog,
            exact_weight,
            self._limits.largest_frame,
        )

    def has_usual_allowance(self, client: Hashable) -> bool:
        """Return whether `client` gets the default allowance, which can be cached for others."""
        # While only one client is known to be active, no allowance may be cached. The call of
        # `allowance` for a second client is what switches the concurrency limit to shared use.
        return self._limit.is_shared and not self._fairness.knows(client)

    def on_inline_ended(self, gets: InlineTotals, puts: InlineTotals, exact: InlineTotals) -> None:
        """Add the requests that the C code has served without Python to the statistics."""
        self.missed.reads += gets.keys
        for is_read, totals in ((True, gets), (False, puts), (True, exact)):
            self.on_served_inline(is_read, totals)

    def on_answered(
        self, request: FastPathRequest, found: int, count: int, now: float
    ) -> list[CoordinatorEffect]:
        self.missed.reads += count if request.kind == ClientGet.KIND else 0
        return super().on_answered(request, found, count, now)

    def on_fallback(self, request: FastPathRequest, is_answered: bool) -> None:
        super().on_fallback(request, is_answered)
        if is_answered and type(request.message) is ClientGet:
            self.missed.reads -= len(request.message.keys)

    def take_over_as_routed(
        self,
        routed_by: RoutingContext,
        request: FastPathRequest,
        is_answered: bool,
        sent: SentCalls,
        now: float,
        wall_ms: int,
    ) -> tuple[list[CoordinatorEffect], list[tuple[ToNode, SentCall]]]:
        """Continue in Python a request that the C code began under the routing `routed_by`.

        Normally the routing is unchanged, and this is just `take_over`. Otherwise the request is
        replayed under the old routing, and then told which nodes were removed or suspected since.
        """
        current = self.routing
        if routed_by.ring is current.ring and routed_by.suspected == current.suspected:
            return self.take_over(request, is_answered, sent, now, wall_ms)
        # A replay under the current routing could choose other nodes than the C code did. It could
        # then overlook a mint that is in flight, or send another mint after the client has its
        # answer (rule known-outcomes).
        removed = self._removed
        gone = removed.intersection(member.node for member in routed_by.ring.members)
        self.routing, self._removed = routed_by, removed - gone
        try:
            awaited = self._catch_up(request, is_answered, sent, now, wall_ms)
        finally:
            self.routing, self._removed = current, removed
        # The replayed request's groups are the last in `_groups`. Only they need to be told of the
        # removed and suspected nodes, because all other groups already know.
        groups = list(
            takewhile(lambda group: group.request.to is request.to, reversed(self._groups))
        )
        for operation in groups if gone else ():
            self._perform(operation, operation.state_machine.on_removed(gone))
        for operation in groups:
            self._suspect(operation, current.suspected - routed_by.suspected)
        return self._effects(), awaited

    def on_stale_reads(self, keys: Sequence[tuple[bytes, int]], missed_ms: Sequence[int]) -> None:
        """Schedule read repairs and update staleness metrics for gets that C code has served.

        `keys` lists the (key, size in bytes) to repair.
        `missed_ms` holds the age of each write that a read failed to return.
        """
        # Skip duplicates, because a hot key can be listed thousands of times in one tick.
        for key, size in dict.fromkeys(keys):
            self.delayed_repairs.add(key, size)
        for age in missed_ms:
            self.missed.add(age)

    def on_fast_puts(self, total: int) -> None:
        """Record that suspected owners have missed copies, if the C code has served new puts.

        `total` is the C code's count of puts. Call this also just before the set of suspected nodes
        changes, so that the missed copies are attributed to the right nodes.
        """
        # The C code reports each missed copy, except those of suspected owners, which it skips
        # silently. So assume that a suspected owner has missed copies in all of its partitions.
        before, self._fast_path_puts = self._fast_path_puts, total
        ring = self.routing.ring
        for node in sorted(self.routing.suspected) if total != before else ():
            self.skipped.add(node, (slot // ring.copies for slot in ring.slots_of(node)))

    def on_late_copies(
        self, copies: Sequence[LateCopy], suspected: Set[bytes], now: float, wall_ms: int
    ) -> list[CoordinatorEffect]:
        """Take over the replication of puts that the C code has answered but not fully copied.

        Call this before the routing changes.
        """
        self._now, self._wall_ms = now, wall_ms
        routing = self.routing
        no_results = PutRequest(ClientPut((), (), (), (), ()), routing)
        for batch in batches(copies, routing.ring, self._limits.batch_bytes):
            _, keys, partitions, states, deadlines = zip(*batch, strict=True)
            route = routing.routes[routing.ring.route_key(partitions[0])]
            epoch = routing.ring.epoch_of(partitions[0])
            group = Group([], LateCopies(batch, route, suspected), route.owners, epoch, 0)
            # The batch gets the earliest deadline of its puts, because no copy may take effect
            # later than its own put allows (rule joint-removal).
            request = QueuedRequest(
                REPAIRER, (), ClientPut(keys, states, (), (), ()), min(deadlines)
            )
            self._begin(Operation(request, no_results, group, routing))
        return self._effects()

    def on_lost_copies(self, copies: Sequence[LateCopy]) -> None:
        """Record which owners have missed these puts, whose copies the C code has given up on."""
        for holders, partition in dict.fromkeys((copy.holders, copy.partition) for copy in copies):
            self._note_missed_copy(partition, holders)

    def on_ranks(self, ranks: Mapping[bytes, int]) -> None:
        """Read large values at the owner with the lowest rank from now on."""
        self.routing = replace(self.routing, ranks=ranks)

    def on_full(self, nodes: frozenset[bytes]) -> None:
        """Record the nodes whose storage for hints is full.

        As stand-ins, they now get only the copies without which a put would not reach W.
        """
        self.routing = replace(self.routing, full=nodes)

    def on_secrets(self, secrets: list[bytes]) -> None:
        """Sign contexts with the first of `secrets` from now on."""
        self.routing.contexts.set_secrets(secrets)

    def on_ring(self, ring: Ring, now: float, wall_ms: int) -> list[CoordinatorEffect]:
        """Switch to a new ring, and stop counting replies from nodes that it no longer contains."""
        before = {member.node for member in self.routing.ring.members}
        gone = before.difference(member.node for member in ring.members)
        self._removed |= gone
        effects = super().on_ring(ring, now, wall_ms)
        for operation in list(self._groups) if gone else ():
            self._perform(operation, operation.state_machine.on_removed(frozenset(gone)))
        return effects + self._effects()

    @property
    def is_idle(self) -> bool:
        return super().is_idle and self.delayed_repairs.is_idle and not self.skipped.owners

    def on_tick(self, now: float, wall_ms: int) -> list[CoordinatorEffect]:
        """Handle deadlines, resend deferred copies, and start repairs."""
        effects = super().on_tick(now, wall_ms)
        for operation in list(self._groups):
            put = operation.state_machine
            if isinstance(put, Put) and put.has_deferred:
                self._perform(operation, put.retry_deferred())
        for keys in self.delayed_repairs.on_tick():
            self._read_for_repair(keys)
        return effects + self._effects()

    def _read_for_repair(self, keys: Sequence[bytes]) -> None:
        """Start a get of `keys` for which no client waits, so that it repairs stale owners."""
        get, deadline = ClientGet(keys), self._now + self._times.linger_s
        for operation in self._split(QueuedRequest(REPAIRER, (), get, deadline))[1]:
            self._begin(operation)

    def _without_recent_repairs(
        self, operation: Operation, effects: Sequence[OperationEffect]
    ) -> list[OperationEffect]:
        """Return a get's effects, minus read repairs of writes that may still be in flight."""
        kept: list[OperationEffect] = []
        for effect in effects:
            if not isinstance(effect, Send) or not isinstance(effect.message, Merge):
                kept.append(effect)
            elif repair := self.delayed_repairs.filter(effect.message, operation.begun_ms):
                kept.append(Send(effect.node, repair))
        return kept

    def _split(self, request: QueuedRequest) -> tuple[RowResults, list[Operation]]:
        """Return a collector of the request's results, and an operation for each group of keys."""
        message, routing = request.message, self.routing
        assert not isinstance(message, ClientExact)
        results: GetRequest | PutRequest
        if isinstance(message, ClientGet):
            kind = ClocksRequest if isinstance(message, ClientClocks) else GetRequest
            results = kind(message, routing, self._slow)
        else:
            results = PutRequest(message, routing, self._slow)
        if request.client is not REPAIRER:
            self._awaited.add(results)
        return results, [Operation(request, results, group, routing) for group in results.groups]

    def _answer_if_done(self, request: QueuedRequest, results: RowResults) -> None:
        if not results.left:
            self._awaited.discard(results)
        super()._answer_if_done(request, results)

    def _start(self, operation: Operation) -> None:
        operation.begun_ms = self._wall_ms
        self._perform(operation, operation.state_machine.start())

    def _begin_all(self, before: Operation, groups: Sequence[Group]) -> None:
        """Start an operation for each of `groups`, as part of the same request as `before`."""
        for group in groups:
            self._begin(Operation(before.request, before.results, group, self.routing))

    def _split_put(self, operation: Operation, send: Send[DataRequest]) -> None:
        """Split a batch of puts whose keys no longer share their owners after a ring change."""
        put, results = operation.state_machine, operation.results
        assert isinstance(put, Put) and isinstance(results, PutRequest)
        # Do not split while another node is minting these puts: a second mint would add siblings.
        if put.on_split(send.node):
            self._close(operation)
            groups = results.split_again(operation.group, self.routing, self.hedging.slow)
            self._begin_all(operation, groups)

    def _on_done(self, operation: Operation, outcome: PutOutcome | GetOutcome) -> None:
        """Record a group's outcome, and answer the client if this was the request's last group.

        A failed put is first retried if its owners have changed, or another node may accept it.
        """
        results, group = operation.results, operation.group
        if operation.request.client is REPAIRER:
            return
        if isinstance(outcome, PutOutcome):
            assert isinstance(results, PutRequest)
            if outcome.failures:
                if operation.may_restart(outcome, self.routing, self._now):
                    self._begin_all(
                        operation, results.restart(group, self.routing, operation.minter)
                    )
                    return
                ask_last = self.hedging.slow | {operation.minter}
                if retries := results.retry_elsewhere(group, outcome, self.routing, ask_last):
                    self._begin_all(operation, retries)
                    return
            results.on_outcome(group, outcome)
        else:
            assert isinstance(results, GetRequest)
            results.on_outcome(group, outcome)
            if not isinstance(results, ClocksRequest):
                self.missed.reads += len(group.rows)
                found_bytes = sum(map(len, filter(None, outcome.states)))
                self._fairness.on_found(operation.request.client, found_bytes, len(group.rows))
        self._answer_if_done(operation.request, results)

    def _perform(self, operation: Operation, effects: Sequence[OperationEffect]) -> None:
        """Carry out a state machine's effects: send its messages, and record its outcome.

        Afterwards, close the operation if the state machine has finished.
        """
        machine, now = operation.state_machine, self._now
        ring = self.routing.ring
        is_closed, may_send = machine.closed, now < operation.end
        if is_closed and isinstance(machine, Get) and operation.request.client is not REPAIRER:
            effects = self._without_recent_repairs(operation, effects)
        unsent: list[Send[DataRequest]] = []
        for effect in effects:
            if isinstance(effect, Done):
                self._on_done(operation, effect.outcome)
            elif may_send and operation.must_split(effect, ring):
                self._split_put(operation, effect)
            elif not is_closed and operation.is_newly_suspected(effect, self.routing):
                # This node is already suspected, so no `on_suspected` event would end a wait for
                # its reply. Tell the state machine instead that the request was not sent.
                unsent.append(effect)
            elif may_send:
                for call in calls_of(effect, operation.parts(effect, ring)):
                    self._send(operation, call, is_awaited=not is_closed)
        if is_closed:
            self._close(operation)
            steps = operation.request.steps
            if steps is not None and steps.is_over:
                self._out.append(ToClient(operation.request.to, steps))
        elif machine.answered and operation.is_waited_for:
            # This group of keys has its outcome, and the client's deadline may be near. The group's
            # remaining replication or read repair therefore gets a new deadline.
            self._on_answered(operation)
            operation.deadline = now + self._times.linger_s
        elif operation.has_digests:
            self._time_values(operation)
        for send in unsent:
            self._perform(operation, machine.on_unsent(send))

    def _on_deadline(self, operation: Operation) -> None:
        self._perform(operation, operation.state_machine.on_deadline())

    def _close(self, operation: Operation) -> None:
        if isinstance(operation.state_machine, Put) and operation in self._groups:
            self._note_skipped(operation, operation.state_machine)
        super()._close(operation)

    def _note_skipped(self, operation: Operation, put: Put) -> None:
        """Record which owners have not stored `put`, so that they can be told to catch up."""
        holders = put.holders
        if holders is None or holders.issuperset(operation.owners):
            return
        for partition in set(put.partitions):
            self._note_missed_copy(partition, holders)

    def _note_missed_copy(self, partition: int, holders: Set[bytes]) -> None:
        for owner in self.routing.ring.owners(partition):
            if owner not in holders:
                self.skipped.add(owner, (partition,))

    def _send(self, operation: Operation, sent: NodeCall, is_awaited: bool = True) -> None:
        """Register a call to a node, choose its timeout, and add the effect that sends it."""
        operation.on_sent(sent)
        is_get, message = isinstance(operation.state_machine, Get), sent.part.message
        is_merge = isinstance(message, Merge)
        kind = "repair" if is_merge and is_get else type(message).__name__.lower()
        is_owner = sent.send.node in operation.owners
        call = self._new_call(operation, sent, kind, message, is_awaited, is_owner)
        timeout_s = max(0.0, operation.deadline - self._now)
        if is_merge:
            timeout_s += self._times.linger_s
            self.repaired += len(message.keys) if is_get else 0
        drop_s = self._time_write(operation, call, sent) if is_awaited and not is_get else inf
        if isinstance(operation.state_machine, ClockRead) and is_awaited:
            self._time_clocks(operation, call, sent, operation.state_machine.minter)
        timeout_s = min(timeout_s, drop_s, operation.end - self._now)
        self._out.append(ToNode(sent.node, call, message, timeout_s, sent.part.epoch))

    def _time_clocks(self, operation: Operation, call: int, sent: NodeCall, minter: bytes) -> None:
        """Start timing a read of clocks, so that a node that hangs delays the put no longer."""
        hedging, size = self.hedging, self._size_of(operation.request)
        hedging.on_write(call, sent.node, self._now, size)
        if len(operation.request.message.keys) <= MAX_KEYS:
            hedging.on_sent(call, sent.node, self._now, size, needs_budget=False)
            if sent.send.node == minter:
                hedging.start_timer(call)

    def _time_write(self, operation: Operation, call: int, sent: NodeCall) -> float:
        """Start timing a mint or merge, so that the coordinator notices if its reply is late.

        Returns the seconds within which the node must begin the write or else drop it. They are
        infinite for a merge.
        """
        message, hedging = sent.part.message, self.hedging
        size, keys = self._size_of(operation.request), len(operation.request.message.keys)
        is_small, lateness = keys <= MAX_KEYS, hedging.lateness
        hedging.on_write(call, sent.node, self._now, size)
        if is_small:
            hedging.on_sent(call, sent.node, self._now, size)
        if isinstance(message, Merge):
            return inf
        late_s = hedging.start_timer(call) if is_small else lateness.late_s(sent.node, size)
        sent_in_c = self._sent_in_c.get((sent.node, message.KIND, message.keys[0]))
        return sent_in_c.drop_s if sent_in_c else self._drop_s(operation, sent.send.node, late_s)

    def _drop_s(self, operation: Operation, node: bytes, late_s: float) -> float:
        """Return the seconds within which `node` must begin a mint, or else drop it.

        The mint counts as late after `late_s`, and may then be hedged at another node. The limit
        makes a stalled node drop the put when it wakes, instead of creating a duplicate version.
        `mint_drop_s` in native/coordinator/hedging.c has the same calculation.
        """
        put, hedging = operation.state_machine, self.hedging
        assert isinstance(put, Put)
        if not put.may_drop_if_overdue(node):
            return inf
        keys = len(operation.request.message.keys)
        after_s = drop_after_s(hedging.lateness.overdue_s, operation.deadline - self._now)
        if keys <= MAX_KEYS and put.may_drop(node) and hedging.has_budget:
            # The limit grows with the coordinator's load. Each request in progress counts as only
            # one key here, because otherwise one large batch would delay the hedges of all puts.
            after_s = min(after_s, load_s(max(self.load + self._fast_path_load(), keys)))
        return late_s + after_s

    def _note_digests(self, operation: Operation, node: bytes, fetched: Fetched) -> None:
        """Update a get's expected size and timing if `node` has replied with digests.

        A digest is a key's state without its values. It gives their size, from which the
        coordinator estimates how long another owner may take to send them.
        """
        digests = [state for state in fetched.states if state and is_digest(state)]
        if not digests:
            return
        request = operation.request
        if not operation.has_digests:
            operation.has_digests = True
            request.size = self._size_of(request) + sum(map(omitted_bytes, digests))
        if len(request.message.keys) <= MAX_KEYS:
            took_s = self._now - operation.begun_at
            self.hedging.lateness.on_answer(node, took_s, self._now, request.size)
        # Allow the get to ask this node for the values even if it is suspected, because it has just
        # replied.
        operation.suspected |= self.routing.suspected & {node}

    def _time_values(self, operation: Operation) -> None:
        """Start a hedging timer for each call from which a get still expects the full values."""
        get, hedging = operation.state_machine, self.hedging
        assert isinstance(get, Get)
        for call, sent in operation.calls.items():
            if get.waits_for_values(sent.send.node) and not hedging.is_measured(call):
                # These hedges ignore the hedging budget. Otherwise an empty budget could make a get
                # fail although other owners have its values.
                hedging.on_sent(call, sent.node, self._now, 0, needs_budget=False)
                hedging.start_timer(call)

    def _values_late_at(self, operation: Operation, call: int, silence_s: float) -> float:
        """Return the time at which the values that a get expects from `call` count as late.

        An owner that keeps sending data gets more time than a silent one, up to a limit that
        depends on the values' size and on the get's deadline.
        """
        late_s = self.hedging.lateness.late_s
        node, sent_at = operation.calls[call].node, self.hedging.sent_at(call)
        half_timeout_s = (operation.deadline - sent_at) / 2
        latest = sent_at + min(half_timeout_s, late_s(node, operation.request.size))
        return min(latest, self._now - silence_s + late_s(node))

    def _on_late(
        self, operation: Operation, call: int, sent: NodeCall, silence_s: SilenceOf
    ) -> None:
        """Hedge a call whose timer has expired, if the state machine has another node to ask."""
        if type(operation.state_machine) is Get:
            if not operation.state_machine.waits_for_values(sent.send.node):
                # Stop this timer. If another digest arrives, `_time_values` starts a new one.
                self.hedging.on_end(call)
                return
            late_at = self._values_late_at(operation, call, silence_s(sent.node))
            if late_at > self._now + 0.001:
                self.hedging.postpone(call, late_at)
                return
        # A write is hedged even if its node still sends other messages, because a node with a slow
        # disk is late without being silent.
        if effects := operation.state_machine.on_late(sent.send.node):
            self.hedging.on_hedged(call, self._now)
            self._perform(operation, effects)

    def _handle(self, operation: Operation, call: int, sent: NodeCall, result: CallResult) -> None:
        """Handle the end of a call to a node, normally by passing the reply to `_on_answer`.

        If the node has another version of the ring, the two first exchange their membership views,
        and `_resume` then repeats the call.
        """
        is_dropped = isinstance(result, Refused) and result.code == Code.EXPIRED
        if is_dropped or isinstance(result, Minted | Merged):
            self.hedging.on_answer(call, self._now)
        # A dropped mint is sent again, which adds load as a hedge does, so it is charged to the
        # hedging budget. A slow node's mint is not charged, because it was already hedged.
        if is_dropped and isinstance(sent.part.message, Mint) and sent.node not in self._slow:
            self.hedging.budget.spend()
        if isinstance(result, Fetched):
            self._note_digests(operation, sent.node, result)
        if sent.node in self._removed and isinstance(result, Merged | Fetched):
            # The node has left the ring, so its reply must not count. Treat the reply as a refusal,
            # so that the request goes to the node's replacement.
            result = OWNERS_CHANGED
        if isinstance(result, Refused) and result.code == Code.OTHER_EPOCH:
            self._exchange(operation, sent)
            # No hedging timer runs while the views are exchanged, so let a get ask another owner
            # now.
            if type(operation.state_machine) is Get:
                self._perform(operation, operation.state_machine.on_late(sent.send.node))
        else:
            self._on_answer(operation, sent, result)

    def _resume(self, operation: Operation, sent: NodeCall) -> None:
        """Repeat a call that a node refused for its ring version, now that views are exchanged."""
        ring = self.routing.ring
        if self._now >= operation.end:
            return
        if not operation.is_obsolete(sent.send) and operation.must_split(sent.send, ring):
            self._split_put(operation, sent.send)
        elif parts := operation.retry_parts(sent, ring, self.routing.suspected):
            for call in calls_of(sent.send, parts, before=sent):
                self._send(operation, call)
        else:
            self._on_answer(operation, sent, OWNERS_CHANGED)

    def _on_silent(self, operation: Operation, calls: Sequence[NodeCall]) -> None:
        for node in sorted({sent.send.node for sent in calls}):
            self._perform(operation, operation.state_machine.on_suspected(node))

    def _on_overdue(self, operation: Operation, sent: NodeCall) -> None:
        if not operation.is_obsolete(sent.send):
            self.hedging.hedged_writes += isinstance(sent.send.message, Mint)
            if isinstance(operation.state_machine, ClockRead):  # which now drops its calls
                self.hedging.on_read_overdue(sent.node, self._now)
            self._on_silent(operation, [sent])

    def _on_answer(self, operation: Operation, sent: NodeCall, result: CallResult) -> None:
        """Pass the result of a call to the operation's state machine, and perform its effects."""
        if sent.combined is not None:
            if (combined := sent.combined.on_end(sent.part, result)) is None:
                return
            result = combined
        is_expired = isinstance(result, Refused) and result.code == Code.EXPIRED
        is_past_deadline = operation.is_waited_for and operation.deadline <= self._now
        if is_expired and is_past_deadline and not operation.is_obsolete(sent.send):
            # The operation's own deadline has passed, so this refusal does not indicate overload.
            machine = operation.state_machine
            if isinstance(machine, Put):
                effects = machine.on_expired(sent.send.node, sent.send.message)
            else:
                effects = machine.on_deadline()
        else:
            effects = operation.on_end(sent, result)
            if isinstance(operation.state_machine, Get) and operation.state_machine.missed:
                self._count_missed(operation, operation.state_machine)
        self._perform(operation, effects)

    def _count_missed(self, operation: Operation, get: Get) -> None:
        """Add the writes that a client's get has failed to return to the stale-read statistics."""
        for state in get.missed if operation.request.client is not REPAIRER else ():
            if (age := age_ms(state, operation.begun_ms)) is not None:
                self.missed.add(age)
        get.missed.clear()
