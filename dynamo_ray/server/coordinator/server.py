"""The coordinator's server, which connects core/coordination/ to clients and storage nodes.

Its only state is the requests in flight and caches. With client-driven coordination (Dynamo §6.4),
the same class runs inside the client, listens on no port, and receives requests through `submit`.
"""

from __future__ import annotations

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
from dynamo_ray.core.membership.levels import FIRST_REVISION, Level, config_bits, published_configs
from dynamo_ray.core.membership.membership import COORDINATOR_ROLE, NODE_ROLE, MemberRecord, View
from dynamo_ray.core.membership.missed_copies import RELAY_EVERY_S
from dynamo_ray.core.membership.pool import find_leave_record, leave_record
from dynamo_ray.core.messages.encoding import (
    NEEDS_UPGRADE,
    NO_KEEP_EXPIRY,
    TOO_OLD,
    BadMessageError,
    from_fields,
    to_fields,
)
from dynamo_ray.core.messages.exact import ClientExact, level_of
from dynamo_ray.core.messages.kinds import ACTIVITY, NAME, NOTED, RELAY
from dynamo_ray.core.messages.messages import (
    ClientGet,
    ClientPut,
    ClientTraced,
    Code,
    GetDone,
    PutDone,
    Refused,
    Traced,
)
from dynamo_ray.core.messages.ranges import ClientRange
from dynamo_ray.core.messages.watches import ClientPoll
from dynamo_ray.core.metrics.families import Rows
from dynamo_ray.core.versions.context import ContextKeys
from dynamo_ray.core.versions.expiry import has_absolute_ttl
from dynamo_ray.process import runtime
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
from dynamo_ray.server.feature_levels import FeatureNegotiation
from dynamo_ray.server.listening import listen
from dynamo_ray.server.member_server import reply_to, wall_ms
from dynamo_ray.server.missed_reports import report_missed
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.handshake import Identity
from dynamo_ray.wire.keys import READER

# Grace period at shutdown, in which clients learn of it and switch to another coordinator.
GRACE_S = 0.3
LEAVE_POLL_S = 0.01
MIXED_SETTINGS = "members run with different settings; if a change was interrupted, run it again"
SHUTTING_DOWN = Refused(Code.NOT_READY, "the coordinator is shutting down; use another one")


class CoordinatorServer(SlowPath):
    def __init__(self, config: ClusterConfig, secrets: list[bytes], me: bytes, view: View) -> None:
        super().__init__(config, secrets, me, view)
        settings, contexts = config.settings, ContextKeys(config.cluster_id, secrets)
        routing = RoutingContext(self.ring, settings, contexts)
        self.coordinator = Coordinator(routing, _finishes_puts)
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
        self._handlers = dict(pair for one in self.add_ons for pair in one.handlers().items())
        self._features = FeatureNegotiation(self)
        self._ranges = RangeRequests(self, self.start)
        self.watches = WatchRunner(self)
        self.activity = ActivityDriver(self, self._late_since)
        self.answers = ClientMetrics(self.activity.on_answered)
        self._ray_clients = RayClients()
        self._relay = Relay(self, self._secrets.credentials)
        self.extra_status: Callable[[], dict[str, Any]] = lambda: {}  # set by the actor
        self._fast_path = self.activity.fast_path = fast_path_for(self)
        self._unawaited_replies = 0
        self._must_rank = True  # the nodes' places or distances have changed since the last tick
        self._ticked_requests = 0
        self._busy_ticks = 0  # until the estimates, which count ticks, have forgotten all requests
        self._check_level()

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
            if not is_direct:  # every call through Ray needs a result
                reply_to(connection, call, NOTED, ())
        elif client is None and kind == ClientPut.KIND and not _finishes_puts(connection):
            self.submit(kind, fields, self.to(connection, call), _OldRayClient)
        else:
            self.submit(kind, fields, self.to(connection, call), client)

    def _late_since(self, at: float, wait_s: float) -> set[bytes]:
        return self.ordinary.late_since(at, wait_s) | self.exact.late_since(at, wait_s)

    def on_open(self, connection: Connection) -> None:
        # The C code knows no roles, so a reader's requests reach it only after `handle`'s check.
        if connection.role != READER:
            connection.interceptor = self.interceptor_for(connection)

    def set_config(self, config: ClusterConfig) -> None:
        super().set_config(config)
        for part in self.coordinator, self.exact_requests, *self.add_ons:
            part.on_settings(config.settings)

    def set_secrets(self, secrets: list[bytes]) -> None:
        self._reset_fast_path()  # first, because a fallback verifies a request's contexts again
        self.coordinator.on_secrets(secrets)
        if self._fast_path is not None:
            self._fast_path.sign_with(*self.coordinator.routing.contexts.signing_params)
        super().set_secrets(secrets)
        for service in self.add_ons:
            service.set_secrets(secrets)

    def old_secret_users(self) -> list[str]:
        others = [host for service in self.add_ons for host in service.old_secret_users()]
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
        if self.leaving or self._closing:
            answer(SHUTTING_DOWN)
        elif not self.has_more_exact:
            answer(NEEDS_UPGRADE)
        else:  # a call through Ray is not held, because it occupies one of the actor's threads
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
        is_exact, levels = isinstance(message, ClientExact), self._features
        later = level_of(message.kinds) if is_exact else 0
        if is_exact and levels.is_missing(Level.EXACT):
            answer(TOO_OLD)
        elif later and levels.is_missing(Level(later)):
            answer(NEEDS_UPGRADE)
        elif has_absolute_ttl(getattr(message, "ttls_ms", ())) and not self.allows_absolute_ttl:
            answer(NO_KEEP_EXPIRY)
        else:
            runner = self.exact if is_exact else self.ordinary
            runner.ask(message, expires, answer, client, steps)

    def _on_up(self, node: bytes) -> None:
        super()._on_up(node)
        self._reset_fast_path()

    def _on_heard(self, node: bytes, at: float) -> None:
        super()._on_heard(node, at)
        took_s = self.peers[node].round_trip_s if node in self.peers else None
        if took_s is not None and (to := self.peers[node].connection) and to.heard_at == at:
            self.activity.on_pong(node, at, took_s)
        record = self.view.records.get((NODE_ROLE, node))
        incarnation = b"" if record is None else record.incarnation
        for hedging in self._hedgings:
            has_changed = hedging.on_heard(node, at, took_s, incarnation)
            self._must_rank |= has_changed
            if has_changed and self._fast_path is not None:
                self._fast_path.update_distance(node)
        connection = self.peers[node].connection if node in self.peers else None
        condition = None if connection is None else connection.condition
        if condition is not None and self._conditions.on_reported(node, condition):
            self._follow_conditions()

    def _follow_conditions(self) -> None:
        conditions = self._conditions
        if conditions.full != self.coordinator.routing.full:
            self._reset_fast_path()
            self.coordinator.on_full(conditions.full)
        if conditions.bypassed(self.ring, self.detector.suspected) != self.bypassed:
            self._report_suspicion(frozenset())
        self.coordinator.hedging.on_behind(conditions.behind)

    def on_suspicion(self, new: frozenset[bytes]) -> None:
        before = self.bypassed
        self.bypassed = self._conditions.bypassed(self.ring, self.detector.suspected)
        new |= self.bypassed - before
        self._reset_fast_path()
        self.ordinary.on_suspicion(self.bypassed, new)
        self.exact.on_suspicion(self.bypassed, new)
        self.watches.on_suspicion()

    def on_view(self, ring_changed: bool) -> None:
        """Apply a new membership view. Refuse requests if it shows this coordinator as removed."""
        self._check_level()
        self._must_rank = True
        if ring_changed:
            self._reset_fast_path()
            # An answer may cause a request, for which the fast path loads `ordinary`'s routes.
            self.ordinary.on_ring(self.ring)
            self.exact.on_ring(self.ring)
        if self.record is None or (left := find_leave_record(self.record.name, self.view)) is None:
            return
        if left.member == self.me:
            self.leaving = True
            for service in self.add_ons:
                service.stop_serving()
            self.watches.stop()
        else:
            # The record is from an earlier process of this name, so publish a newer record.
            self._set_record(self.record)

    def awaits_exchange(self, node: bytes) -> bool:
        # Rule joint-removal: a stand-in may have been replaced meanwhile, which changes no epoch.
        # Nothing else would keep its deleted values from reaching that node.
        return self.detector.is_long_silent(node, runtime.monotonic())

    def on_gossip_done(self, node: bytes, view: View | None) -> None:
        """Retry the requests that `node` had refused because it had another version of the ring.

        Called after this coordinator has exchanged views with `node`, so the rings should match.
        """
        self.ordinary.on_exchanged(node)
        self.exact.on_exchanged(node)

    def wake_at(self) -> float:
        parts = self.coordinator, self.exact_requests, self.watches.machine, self._features
        has_work = self._must_rank or self.bypassed or self._conditions.behind
        if has_work or self._busy_ticks or self._has_served:
            return 0.0
        return super().wake_at() if all([x.is_idle for x in (*parts, *self.add_ons)]) else 0.0

    @property
    def _has_served(self) -> bool:
        is_idle_in_c = self._fast_path is None or self._fast_path.is_idle
        return self.requests != self._ticked_requests or not is_idle_in_c

    def can_wait_for(self, node: bytes) -> bool:
        is_slow = any(node in one.lateness.slow for one in self._hedgings)
        return super().can_wait_for(node) and not is_slow

    def on_tick(self) -> None:
        now = runtime.monotonic()
        self._busy_ticks = KEPT_WAITS if self._has_served else max(0, self._busy_ticks - 1)
        self._ticked_requests = self.requests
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
        self._features.on_tick()
        self.activity.on_tick()
        report_missed(self, self.coordinator.skipped, now)
        self._conditions.on_tick(self.ring, self.bypassed, self.coordinator.skipped.owners)
        self._follow_conditions()
        for service in self.add_ons:
            service.on_tick(now)

    async def leave(self, timeout_s: float) -> None:
        """Shut down gracefully: announce it, refuse new requests, and finish those in flight."""
        for service in self.add_ons:
            await service.drain(timeout_s / 2)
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
        for service in self.add_ons:
            service.close()
        self._reset_fast_path()
        # The last reports cannot wait for their turn.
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
        known = super().summary()
        known["pid"] = runtime.process_id()
        known["lane"] = "Python" if self._fast_path is None else "native"
        known["requests"] = self.requests
        known["in_flight"] = self.in_flight
        known["late_replies"] = self._count_late_replies()
        known["missed"] = self.coordinator.missed.to_dict()
        known["skipped"] = sorted(map(self._name, self.coordinator.skipped.owners))
        known["slow_s"] = self._slow_s()
        known["slow"] = sorted(known["slow_s"])
        if published_configs(self.connected_nodes()) - {config_bits(self.config.revision)}:
            known["advice"].append(MIXED_SETTINGS)
        for service in self.add_ons:
            known |= service.status()
        return known | self.extra_status()

    def _count_late_replies(self) -> int:
        # Only its connection sees the reply to a call that the C code has given up.
        for connection in filter(None, (peer.connection for peer in self.peers.values())):
            self._unawaited_replies += connection.late_replies
            connection.late_replies = 0
        return self.coordinator.late_replies + self._unawaited_replies

    def _slow_s(self) -> dict[str, float]:
        """Return for how long this coordinator has avoided each slow node, by name."""
        now = runtime.monotonic()
        pairs = [pair for one in self._hedgings for pair in one.lateness.slow_s(now).items()]
        up = [pair for pair in sorted(pairs) if pair[0] not in self.detector.suspected]
        return {self._name(node): round(slow_s, 1) for node, slow_s in up}

    def metrics(self) -> dict[str, Rows]:
        machine = self.coordinator
        return {
            **super().metrics(),
            **self.answers.metrics(self._fast_path),
            "dynamo_fast_path_operations_total": [
                [*row] for row in fast_path_keys(self._fast_path).items()
            ],
            **dict(pair for one in self.add_ons for pair in one.metrics().items()),
            "dynamo_watched_keys": [[self.watches.machine.count]],
            "dynamo_read_repairs_total": [[machine.repaired]],
            "dynamo_speculative_mints_total": [[sum(one.hedged_writes for one in self._hedgings)]],
        }

    def _check_level(self) -> None:
        for service in self.add_ons:
            service.on_levels(self._features.nodes_support)
        features, exact = self._features, self.exact_requests
        levels = (
            features.nodes_support(Level.QUORUM_READS),
            features.nodes_support(Level.MORE_EXACT),
            features.all_support(Level.ENDS),
        )
        if levels != (exact.has_quorum_reads, self.has_more_exact, self.allows_absolute_ttl):
            self._reset_fast_path()
            has_quorum_reads, self.has_more_exact, self.allows_absolute_ttl = levels
            exact.on_levels(has_quorum_reads)
        has_reports = features.announced_by_nodes(Level.SURVIVORS)
        has_digests = features.announced_by_nodes(Level.DIGESTS)
        routing = self.coordinator.routing
        if (has_reports, has_digests) != (routing.has_reports, routing.digest_above > 0):
            self._reset_fast_path()
            self.coordinator.on_levels(has_reports, has_digests)

    def _rank_nodes(self) -> None:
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
        if self._fast_path is not None:
            self._fast_path.forget()

    @property
    def in_flight(self) -> int:
        fast = self._fast_path.in_flight if self._fast_path else 0
        return self.coordinator.in_flight + self.exact_requests.in_flight + fast


def _answer(connection: Any, call: int, message: Any) -> Refused | None:
    is_partial = isinstance(message, GetDone) and not isinstance(message.degraded, bool)
    if is_partial and not connection.supports_rows:  # a client of release 0.5 or earlier
        message = replace(message, degraded=True)
    if isinstance(message, Traced) and message.kind == PutDone.KIND:
        message = replace(message, fields=_known_put_fields(connection, message.fields))
    fields: Sequence[Any] = to_fields(message)
    if isinstance(message, PutDone):
        fields = _known_put_fields(connection, fields)
    return reply_to(connection, call, message.KIND, fields)


class _OldRayClient:
    """Stands for all clients before release 0.8 whose puts arrive through Ray calls."""

    finishes_puts = False


def _finishes_puts(client: Hashable) -> bool:
    return getattr(client, "finishes_puts", True)


def _known_put_fields(connection: Any, fields: Sequence[Any]) -> Sequence[Any]:
    """Return those fields of a PutDone that the client's release can decode."""
    if len(fields) == 2 or connection.knows_degraded_puts:
        return fields
    return fields[: 4 if connection.finishes_puts and any(fields[2:4]) else 2]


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
    me = runtime.random_bytes(8)
    incarnation = wall_ms().to_bytes(6, "big") + runtime.random_bytes(8)
    server = CoordinatorServer(config, secrets, me, view)
    server.activity.start()
    identity = Identity(config.cluster_id, me, incarnation)
    # Connect before listening: an unconnected node looks failed, so a retried put that this node
    # has already minted would be minted a second time elsewhere.
    await server.wait_for_nodes(config.settings.times.suspect_s)
    try:
        host, port = await listen(server, host, port, ports, identity)
    except Exception:  # or each attempt would leave its connections to the nodes open
        await server.close()
        raise
    record = MemberRecord(incarnation, FIRST_REVISION, me, COORDINATOR_ROLE, name, host, port)
    server.join(replace(record, zone=zone, machine=machine))
    return server
