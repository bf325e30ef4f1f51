"""The coordinator's server, which connects core/coordination/ to clients and storage nodes.

A client's request arrives at `on_message`, is decoded by `submit`, and goes to `ask`. That offers
it to the C fast path (fast_path.py). If C declines, `start` passes the request to a Python state
machine, whose messages to the nodes and answer to the client are sent by effects.py. The C code
also takes most simple requests straight from their connections, before `on_message`.

The server's only state is the requests in flight and caches. With client-driven coordination
(Dynamo §6.4), the same class runs inside the client, listens on no port, and receives requests
through `submit`.
"""

import asyncio
import math
from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from dynamo_ray.core.coordination.activity import client_name_from
from dynamo_ray.core.coordination.coordinator import Coordinator
from dynamo_ray.core.coordination.exact_requests import ExactRequests
from dynamo_ray.core.coordination.nearness import node_ranks
from dynamo_ray.core.coordination.node_conditions import NodeConditions
from dynamo_ray.core.coordination.requests import RoutingContext
from dynamo_ray.core.coordination.steps import TraceRecorder
from dynamo_ray.core.lateness import KEPT_WAITS
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import COORDINATOR_ROLE, NODE_ROLE, MemberRecord, View
from dynamo_ray.core.membership.missed_copies import RELAY_EVERY_S
from dynamo_ray.core.membership.pool import find_leave_record, leave_record
from dynamo_ray.core.membership.protocols import FIRST_REVISION, config_bits, published_configs
from dynamo_ray.core.messages.encoding import (
    BadMessageError,
    from_fields,
    to_fields,
)
from dynamo_ray.core.messages.exact import ClientExact
from dynamo_ray.core.messages.kinds import ACTIVITY, NAME, NOTED, RELAY
from dynamo_ray.core.messages.messages import (
    ClientGet,
    ClientPut,
    ClientTraced,
    Code,
    Refused,
)
from dynamo_ray.core.messages.ranges import ClientRange
from dynamo_ray.core.messages.watches import ClientPoll
from dynamo_ray.core.metrics.families import Rows
from dynamo_ray.core.versions.context import ContextKeys
from dynamo_ray.process import runtime
from dynamo_ray.process.service_port import service_port
from dynamo_ray.server.coordinator.activity_driver import ActivityDriver
from dynamo_ray.server.coordinator.add_ons import add_ons_of
from dynamo_ray.server.coordinator.client_metrics import ClientMetrics, fast_path_keys
from dynamo_ray.server.coordinator.effects import EffectRunner
from dynamo_ray.server.coordinator.fast_path import ClientFrames, SlowPath, fast_path_for
from dynamo_ray.server.coordinator.range_requests import RangeRequests
from dynamo_ray.server.coordinator.ray_clients import RayClient, RayClients
from dynamo_ray.server.coordinator.relay import Relay
from dynamo_ray.server.coordinator.tracing import ask_traced
from dynamo_ray.server.coordinator.watches import WatchRunner
from dynamo_ray.server.listening import listen, take_service_port
from dynamo_ray.server.member_server import reply_to, wall_ms
from dynamo_ray.server.missed_reports import report_missed
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.handshake import Identity
from dynamo_ray.wire.keys import READER

# `leave` keeps the coordinator up for at least this long, within its timeout, so that its clients
# switch to another coordinator. `close` does not wait.
GRACE_S = 0.3
LEAVE_POLL_S = 0.01
MIXED_SETTINGS = "members run with different settings; if a change was interrupted, run it again"
SHUTTING_DOWN = Refused(Code.NOT_READY, "the coordinator is shutting down; use another one")


class CoordinatorServer(SlowPath):
    """One coordinator of the pool. It serves clients' requests by calling the storage nodes.

    Its base class `MemberServer` provides the membership view, the ring, the connections to the
    nodes and the failure detector. This class passes their changes on to these parts:

    coordinator     the state machine for ordinary (eventually consistent) keys
    exact_requests  the state machine for exact (linearizable) keys
    ordinary        performs the effects of `coordinator`, as `exact` does for `exact_requests`
    add_ons         the services that stand on the store, such as the Redis port
    watches         serves the clients that wait for keys to change
    activity        samples the requests, for operators
    answers         the metrics of the answers to clients
    _fast_path      the C fast path, or None if the C extension is not in use
    _conditions     tracks which nodes report that they are stalled, behind or full of hints
    """

    def __init__(self, config: ClusterConfig, secrets: list[bytes], me: bytes, view: View) -> None:
        super().__init__(config, secrets, me, view)
        settings, contexts = config.settings, ContextKeys(config.cluster_id, secrets)
        routing = RoutingContext(self.ring, settings, contexts)
        self.coordinator = Coordinator(routing)
        self.exact_requests = ExactRequests(routing)
        self._hedgings = self.coordinator.hedging, self.exact_requests.hedging
        self._conditions = NodeConditions(settings)
        # Each mint is followed by N-1 merges. So mints may fill only 1/N of a send queue, which
        # leaves space for the remaining messages of the requests in flight.
        self.ordinary = EffectRunner(
            self, self.coordinator, settings.limits.queued_bytes // settings.n
        )
        self.exact = EffectRunner(self, self.exact_requests)
        self.add_ons = add_ons_of(self, secrets)
        self._handlers = dict(pair for add_on in self.add_ons for pair in add_on.handlers().items())
        self._ranges = RangeRequests(self, self.start)
        self.watches = WatchRunner(self)
        self.activity = ActivityDriver(self, self._late_since)
        self.answers = ClientMetrics(self.activity.on_answered)
        self._ray_clients = RayClients()
        self._relay = Relay(self, self._secrets.credentials)
        # The actor sets this function, to add its own fields to the coordinator's status.
        self.extra_status: Callable[[], dict[str, Any]] = lambda: {}
        self._fast_path = self.activity.fast_path = fast_path_for(self)
        self._unawaited_replies = 0
        # True if the next tick must rank the nodes by nearness again, because their locations or
        # round-trip times may have changed.
        self._must_rank = True
        self._requests_at_last_tick = 0
        # The number of ticks that must still run after the last request. To find overdue nodes,
        # hedging keeps the waits of the last KEPT_WAITS ticks. Skipping would leave old ones there.
        self._busy_ticks = 0

    def on_message(self, connection: Any, call: int, kind: int, fields: list[Any]) -> None:
        """Handle a client's request, and send the reply on `connection`.

        `fields` holds the request's deadline, in this process's monotonic ms, and then its body.
        """
        # A request that arrives through a Ray call has no real Connection.
        is_direct = isinstance(connection, Connection)
        client: Any = connection if is_direct else self._ray_clients.sender_of(call, kind == NAME)
        if kind == RELAY:
            self._relay.on_request(connection, call, fields)
        elif kind == ACTIVITY:
            self.activity.on_request(connection, call, fields)
        elif kind == NAME and client is not None:
            client.client_name = client_name_from(fields)
            if not is_direct:  # Unlike a TCP message, a Ray call must always get a result.
                reply_to(connection, call, NOTED, ())
        else:
            self.submit(kind, fields, self.to(connection, call), client)

    def _late_since(self, at: float, wait_s: float) -> set[bytes]:
        return self.ordinary.late_since(at, wait_s) | self.exact.late_since(at, wait_s)

    def on_open(self, connection: Connection) -> None:
        # The C code does not check permissions. So it may not take requests straight from a
        # read-only client's connection; they reach it only after `handle` has checked them.
        if connection.role != READER:
            connection.interceptor = self.interceptor_for(connection)

    def set_config(self, config: ClusterConfig) -> None:
        super().set_config(config)
        for part in self.coordinator, self.exact_requests, *self.add_ons:
            part.on_settings(config.settings)

    def set_secrets(self, secrets: list[bytes]) -> None:
        # Move the fast path's requests to Python before the secrets change, because Python verifies
        # their contexts again, and needs the old secrets for that.
        self._reset_fast_path()
        self.coordinator.on_secrets(secrets)
        if self._fast_path is not None:
            self._fast_path.sign_with(*self.coordinator.routing.contexts.signing_params)
        super().set_secrets(secrets)
        for add_on in self.add_ons:
            add_on.set_secrets(secrets)

    def old_secret_users(self) -> list[str]:
        others = [host for add_on in self.add_ons for host in add_on.old_secret_users()]
        return super().old_secret_users() + others

    def interceptor_for(self, connection: Any) -> ClientFrames | None:
        return None if self._fast_path is None else self._fast_path.interceptor_for(connection)

    def to(self, connection: Any, call: int) -> Callable[[Any], Any]:
        """Return a callback that answers a client's request, given its connection and call id."""
        return partial(_answer, connection, call)

    def submit(
        self,
        kind: int,
        fields: Sequence[Any],
        answer: Callable[[Any], None],
        client: Hashable = None,
    ) -> None:
        """Decode and start a client's request, and call `answer` once with the reply."""
        try:
            expires_ms, *body = fields
            message = from_fields(kind, body)
            expires = expires_ms / 1000
        except (BadMessageError, TypeError, ValueError) as error:
            answer(Refused(Code.BAD_REQUEST, str(error)))
            return
        if isinstance(message, ClientPoll):
            self._poll(message, answer, client)
        else:
            self.ask(message, expires, answer, client)

    def _poll(self, poll: ClientPoll, answer: Callable[[Any], None], client: Hashable) -> None:
        """Serve a client's poll for changes of the keys that it watches."""
        if self.leaving or self._closing:
            answer(SHUTTING_DOWN)
        else:
            # A poll normally waits here until a key changes. A poll that came through Ray may not
            # wait, because it occupies one of the actor's threads.
            is_direct = client is not None and not isinstance(client, RayClient)
            self.watches.ask(poll, answer, may_hold=is_direct)

    def ask(
        self,
        message: Any,
        expires: float,
        answer: Callable[[Any], None],
        client: Hashable = None,
    ) -> None:
        """Start a client's request, and call `answer` with the reply by the deadline `expires`.

        `expires` is a monotonic time. `client` identifies the sender, for fairness among clients.
        """
        self.requests += 1
        now, fast_path = runtime.monotonic(), self._fast_path
        if self.leaving:
            self.answers.instrument(message, now, answer)(SHUTTING_DOWN)
            return
        has_keys = isinstance(message, ClientPut | ClientGet | ClientExact)
        if fast_path is not None and now < expires and has_keys:
            deadline = min(expires, now + self.settings.times.timeout_max_s)
            if fast_path.submit(message, deadline, answer, client, now):
                return
        if isinstance(message, ClientTraced):
            ask_traced(self, self.answers, self.start, message, expires, answer, client)
            return
        answer = self.answers.instrument(message, now, answer, client)
        if isinstance(message, ClientRange):
            self._ranges.ask(message, expires, answer)
        elif handler := self._handlers.get(type(message)):
            handler(message, expires, answer, client)
        else:
            self.start(message, expires, answer, client)

    def start(
        self,
        message: Any,
        expires: float,
        answer: Callable[[Any], None],
        client: Hashable = None,
        steps: TraceRecorder | None = None,
    ) -> None:
        """Start a request in the Python state machine for its kind of keys."""
        runner = self.exact if isinstance(message, ClientExact) else self.ordinary
        runner.ask(message, expires, answer, client, steps)

    def _on_up(self, node: bytes) -> None:
        super()._on_up(node)
        self._reset_fast_path()

    def _on_heard(self, node: bytes, at: float) -> None:
        """Record a sign of life from `node`, with its round-trip time and reported condition."""
        super()._on_heard(node, at)
        round_trip_s = self.peers[node].round_trip_s if node in self.peers else None
        if (
            round_trip_s is not None
            and (pinged := self.peers[node].connection)
            and pinged.heard_at == at
        ):
            self.activity.on_pong(node, at, round_trip_s)
        record = self.view.records.get((NODE_ROLE, node))
        incarnation = b"" if record is None else record.incarnation
        for hedging in self._hedgings:
            has_changed = hedging.on_heard(node, at, round_trip_s, incarnation)
            self._must_rank |= has_changed
            if has_changed and self._fast_path is not None:
                self._fast_path.update_distance(node)
        connection = self.peers[node].connection if node in self.peers else None
        condition = None if connection is None else connection.condition
        if condition is not None and self._conditions.on_reported(node, condition):
            self._apply_conditions()

    def _apply_conditions(self) -> None:
        """Update the routing for the nodes that report being stalled, behind or full of hints."""
        conditions = self._conditions
        if conditions.full != self.coordinator.routing.full:
            self._reset_fast_path()
            self.coordinator.on_full(conditions.full)
        if conditions.bypassed(self.ring, self.detector.suspected) != self.bypassed:
            self._report_suspicion(frozenset())
        self.coordinator.hedging.on_behind(conditions.behind)

    def on_suspicion(self, new: frozenset[bytes]) -> None:
        """Route requests around suspected nodes, and around stalled ones that no quorum needs."""
        before = self.bypassed
        self.bypassed = self._conditions.bypassed(self.ring, self.detector.suspected)
        new |= self.bypassed - before
        self._reset_fast_path()
        self.ordinary.on_suspicion(self.bypassed, new)
        self.exact.on_suspicion(self.bypassed, new)
        self.watches.on_suspicion()

    def on_view(self, ring_changed: bool) -> None:
        """Apply a new membership view. Refuse requests if it shows this coordinator as removed."""
        self._must_rank = True
        if ring_changed:
            self._reset_fast_path()
            # Update `ordinary` first. An answer that `exact` gives here may cause a new request,
            # for which the fast path loads its routes from `ordinary`.
            self.ordinary.on_ring(self.ring)
            self.exact.on_ring(self.ring)
        if self.record is None or (leave := find_leave_record(self.record.name, self.view)) is None:
            return
        if leave.member == self.me:
            self.leaving = True
            for add_on in self.add_ons:
                add_on.stop_serving()
            self.watches.stop()
        else:
            # An earlier process with this coordinator's name has announced that it left. Publish a
            # newer record, so that the announcement does not apply to this process.
            self._set_record(self.record)

    def awaits_exchange(self, node: bytes) -> bool:
        """Return whether to exchange membership views with `node` before sending it requests."""
        # While `node` was silent, a stand-in may have been replaced without this coordinator's
        # knowledge. That changes no ring epoch, so `node` would not refuse the outdated requests.
        # Only the exchange keeps deleted values that the stand-in still holds from reaching `node`
        # (rule joint-removal).
        return self.detector.is_long_silent(node, runtime.monotonic())

    def on_gossip_done(self, node: bytes, view: View | None) -> None:
        """Retry the requests that `node` had refused because it had another version of the ring.

        Called after this coordinator has exchanged views with `node`, so the rings should match.
        """
        self.ordinary.on_exchanged(node)
        self.exact.on_exchanged(node)

    def wake_at(self) -> float:
        """Return the time from which a tick has work to do, or 0 if the next tick has."""
        parts = self.coordinator, self.exact_requests, self.watches.machine
        has_work = self._must_rank or self.bypassed or self._conditions.behind
        if has_work or self._busy_ticks or self._has_served_since_tick:
            return 0.0
        return super().wake_at() if all([part.is_idle for part in (*parts, *self.add_ons)]) else 0.0

    @property
    def _has_served_since_tick(self) -> bool:
        is_idle_in_c = self._fast_path is None or self._fast_path.is_idle
        return self.requests != self._requests_at_last_tick or not is_idle_in_c

    def can_wait_for(self, node: bytes) -> bool:
        is_slow = any(node in hedging.lateness.slow for hedging in self._hedgings)
        return super().can_wait_for(node) and not is_slow

    def on_tick(self) -> None:
        now = runtime.monotonic()
        self._busy_ticks = (
            KEPT_WAITS if self._has_served_since_tick else max(0, self._busy_ticks - 1)
        )
        self._requests_at_last_tick = self.requests
        if self._fast_path is not None:
            self._fast_path.on_tick(now)
        else:
            for hedging in self._hedgings:
                hedging.find_overdue(now)
        if self._must_rank:
            self._rank_nodes()
        self.ordinary.on_tick(now)
        self.exact.on_tick(now)
        self.watches.on_tick(now)
        self.activity.on_tick()
        report_missed(self, self.coordinator.skipped, now)
        self._conditions.on_tick(self.ring, self.bypassed, self.coordinator.skipped.owners)
        self._apply_conditions()
        for add_on in self.add_ons:
            add_on.on_tick(now)

    async def leave(self, timeout_s: float) -> None:
        """Shut down gracefully: announce it, refuse new requests, and finish those in flight."""
        for add_on in self.add_ons:
            await add_on.drain(timeout_s / 2)
        self.leaving = True
        if self.record is not None:
            self.learn(View().with_records([leave_record(self.record, wall_ms())]))
        loop = asyncio.get_running_loop()
        begun = loop.time()
        while self.in_flight and loop.time() < begun + timeout_s:
            await runtime.sleep(LEAVE_POLL_S)
        await runtime.sleep(min(timeout_s, begun + GRACE_S - loop.time()))

    async def close(self) -> None:
        """Close all connections at once. Clients cannot tell whether pending requests succeeded."""
        for add_on in self.add_ons:
            add_on.close()
        self._reset_fast_path()
        # Reports of missed copies are rate-limited. Pass a later time, so that the last reports are
        # sent now.
        report_missed(self, self.coordinator.skipped, runtime.monotonic() + RELAY_EVERY_S)
        self.ordinary.close()
        self.exact.close()
        self.watches.stop()
        await super().close()
        # Expire all requests: the first tick answers the callers, the second ends follow-up work.
        for _ in range(2):
            self.ordinary.on_tick(math.inf)
        self.exact.on_tick(math.inf)

    def summary(self) -> dict[str, Any]:
        status = super().summary()
        status["pid"] = runtime.process_id()
        status["lane"] = "Python" if self._fast_path is None else "native"
        status["requests"] = self.requests
        status["in_flight"] = self.in_flight
        status["late_replies"] = self._count_late_replies()
        status["missed"] = self.coordinator.missed.to_dict()
        status["skipped"] = sorted(map(self._name, self.coordinator.skipped.owners))
        status["slow_s"] = self._slow_s()
        status["slow"] = sorted(status["slow_s"])
        if published_configs(self.connected_nodes()) - {config_bits(self.config.revision)}:
            status["advice"].append(MIXED_SETTINGS)
        for add_on in self.add_ons:
            status |= add_on.status()
        return status | self.extra_status()

    def _count_late_replies(self) -> int:
        # If the C code has given up on a call, only the node's connection sees the late reply. So
        # collect the connections' counts too.
        for connection in filter(None, (peer.connection for peer in self.peers.values())):
            self._unawaited_replies += connection.late_replies
            connection.late_replies = 0
        return self.coordinator.late_replies + self._unawaited_replies

    def _slow_s(self) -> dict[str, float]:
        """Return for how long this coordinator has avoided each slow node, by name."""
        now = runtime.monotonic()
        pairs = [
            pair for hedging in self._hedgings for pair in hedging.lateness.slow_s(now).items()
        ]
        unsuspected = [pair for pair in sorted(pairs) if pair[0] not in self.detector.suspected]
        return {self._name(node): round(slow_s, 1) for node, slow_s in unsuspected}

    def metrics(self) -> dict[str, Rows]:
        coordinator = self.coordinator
        return {
            **super().metrics(),
            **self.answers.metrics(self._fast_path),
            "dynamo_fast_path_operations_total": [
                [*row] for row in fast_path_keys(self._fast_path).items()
            ],
            **dict(pair for add_on in self.add_ons for pair in add_on.metrics().items()),
            "dynamo_watched_keys": [[self.watches.machine.count]],
            "dynamo_read_repairs_total": [[coordinator.repaired]],
            "dynamo_speculative_mints_total": [
                [sum(hedging.hedged_writes for hedging in self._hedgings)]
            ],
        }

    def _rank_nodes(self) -> None:
        """Rank the nodes by their nearness to this coordinator, which decides where gets read."""
        self._must_rank = False
        if self.record is not None:
            host, zone = self.record.host, self.record.zone
        else:
            connections = filter(None, (peer.connection for peer in self.peers.values()))
            host, zone = next((connection.own_host for connection in connections), ""), ""
        distance_s = self.coordinator.hedging.lateness.distance_s
        ranks = node_ranks(self.view.nodes().values(), host, zone, distance_s)
        if ranks != self.coordinator.routing.ranks:
            self.coordinator.on_ranks(ranks)
            if self._fast_path is not None:
                for node in ranks:
                    self._fast_path.update_distance(node)

    def _reset_fast_path(self) -> None:
        """Move the C code's requests to Python, and make C reload its routes before the next."""
        if self._fast_path is not None:
            self._fast_path.forget()

    @property
    def in_flight(self) -> int:
        fast = self._fast_path.in_flight if self._fast_path else 0
        return self.coordinator.in_flight + self.exact_requests.in_flight + fast


def _answer(connection: Any, call: int, message: Any) -> Refused | None:
    return reply_to(connection, call, message.KIND, to_fields(message))


async def open_coordinator(
    config: ClusterConfig,
    secrets: list[bytes],
    name: str,
    host: str,
    view: View,
    port: int = 0,
    zone: str = "",
    machine: str = "",
    ports: Sequence[int] = (),
) -> CoordinatorServer:
    """Start a coordinator and return its server. `zone` and `machine` tell clients its location."""
    me, fixed_port = runtime.random_bytes(8), service_port()
    incarnation = wall_ms().to_bytes(6, "big") + runtime.random_bytes(8)
    server = CoordinatorServer(config, secrets, me, view)
    server.activity.start()
    identity = Identity(config.cluster_id, me, incarnation)
    # Connect to the nodes before accepting clients. A node without a connection looks failed, so a
    # retried put which that node has already minted would be minted again at another node.
    await server.wait_for_nodes(config.settings.times.suspect_s)
    try:
        host, port = await listen(server, host, port, ports, identity)
    except Exception:
        # Close the server, or each failed start would leave its connections to the nodes open.
        await server.close()
        raise
    record = MemberRecord(incarnation, FIRST_REVISION, me, COORDINATOR_ROLE, name, host, port)
    server.join(replace(record, zone=zone, machine=machine))
    if fixed_port and server.listener is not None:
        server.spawn(take_service_port(server.listener, fixed_port))
    return server
