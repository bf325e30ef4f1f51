"""The base class of the storage node server and the coordinator server.

A member listens on one port, keeps a connection to every storage node, and monitors their
heartbeats. It keeps its view of the cluster up to date by gossip (gossip_driver.py). All state
belongs to one asyncio loop, so there are no locks.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from dynamo_ray import native
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.delays import Stalls
from dynamo_ray.core.membership.detector import FailureDetector, Silence
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, View
from dynamo_ray.core.membership.pool import RANDOM_BYTES, refutation
from dynamo_ray.core.membership.ring import Ring, partition_of
from dynamo_ray.core.membership.slots import Placement, placed
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.kinds import (
    DIGESTS,
    LOCATED,
    NEWS,
    REKEY,
    REKEYED,
    STATUS,
    STATUS_ADDRESS,
    STATUS_CLOCK,
    STATUS_SUMMARY,
    STATUSED,
    VIEW,
    VIEWED,
    WHERE,
)
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.read_only import ONLY_READS, only_reads
from dynamo_ray.core.metrics.families import Rows
from dynamo_ray.core.ordered import OrderedSet
from dynamo_ray.core.release import VERSION
from dynamo_ray.process import runtime
from dynamo_ray.server.fail_stop import stop_if_invariant_failed
from dynamo_ray.server.gossip_driver import GossipDriver
from dynamo_ray.server.process_metrics import ProcessMetrics
from dynamo_ray.server.ray_worker import advice
from dynamo_ray.server.time_driver import TimeDriver
from dynamo_ray.server.view_replies import ViewReplies
from dynamo_ray.wire import rekeying
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.errors import FrameError
from dynamo_ray.wire.flush_scheduler import FlushScheduler, scheduler_for
from dynamo_ray.wire.handshake import EncryptionInfo, Identity
from dynamo_ray.wire.keys import (
    PEER,
    READER,
    Credentials,
    key_id,
    keys_by_id,
    peer_credentials,
    rotation_ids,
)
from dynamo_ray.wire.listener import Listener, ListenerConfig, serve
from dynamo_ray.wire.options import Options, ignore
from dynamo_ray.wire.peers import Hooks, Peer
from dynamo_ray.wire.tick_alignment import TickSchedule, phase_of
from dynamo_ray.wire.tls.encryption import ENVIRONMENT, remember

CONNECT_POLL_S = 0.005
# Maximum backoff between connection attempts. An unanswered attempt lasts two seconds and sends two
# requests, a second apart. So a node that becomes reachable again is connected within 2 s.
RETRY_S = 0.5

_log = logging.getLogger("dynamo_ray.server")


def monotonic_ms() -> int:
    """Return this process's monotonic time in milliseconds, the time base of request deadlines."""
    return int(runtime.monotonic() * 1000)


def wall_ms() -> int:
    return runtime.wall_ms()


class Member:
    def __init__(self, config: ClusterConfig, secrets: list[bytes], me: bytes, view: View) -> None:
        self.config = config
        self._view_replies = ViewReplies(config, rotation_ids(secrets))
        self.settings = config.settings
        self.placement = placed(config, view)
        self.me = me
        self.record: MemberRecord | None = None
        # The nodes that have answered this member's gossip since `join`. It is None once most
        # have, and a greater record of this member is then a successor's.
        self._answered: set[bytes] | None = None
        self._refutations = 0
        times, limits = self.settings.times, self.settings.limits
        self.detector = FailureDetector(times)
        self.peers: dict[bytes, Peer] = {}
        self.time = TimeDriver(me, times, self.peers)
        self._followed: object = None  # the membership records from which `peers` was made
        self.listener: Listener | None = None
        self._schedule = TickSchedule()
        self.longest_stall_s = 0.0
        self._stalls = Stalls()
        self.started_at = runtime.wall_s()
        self._process_metrics = ProcessMetrics()
        self._secrets = secrets
        self._deployment_id = config.deployment_id
        self.on_unknown_process: Callable[[], object] = ignore
        """Called when a node of an earlier release is refused because the view lacks its record."""
        encrypt = os.environ.get(ENVIRONMENT, "")
        if encrypt:  # then all members use TLS: skip the first attempt in plaintext
            remember(peer_credentials(secrets[0]), EncryptionInfo(encrypt))
        self._options = Options(
            max_frame_bytes=limits.frame_bytes,
            max_in_flight=limits.in_flight,
            max_out_bytes=limits.queued_bytes,
            interval_s=times.heartbeat_s,
            missed_pings=20,
            backoff_max_s=RETRY_S,
            encrypt=encrypt,
        )
        self._rng = runtime.rng()
        self._gossip = GossipDriver(
            view, self.peers, self._accepted, self._rng, self.learn, self._on_exchanged
        )
        self._tasks = OrderedSet[asyncio.Task[None]]()
        self._closing = False
        self._flusher: FlushScheduler | None = None

    @property
    def fact(self) -> MemberRecord | None:
        """This member's membership record. An alias of `record`, kept for compatibility."""
        return self.record

    @property
    def view(self) -> View:
        return self.placement.view

    @property
    def ring(self) -> Ring:
        return self.placement.ring

    def connected_nodes(self) -> list[MemberRecord]:
        records = self.view.nodes()
        return [records[node] for node, peer in self.peers.items() if peer.connected]

    @property
    def secrets(self) -> list[bytes]:
        return self._secrets

    def set_secrets(self, secrets: list[bytes]) -> None:
        """Use the first of `secrets`, accept all, and close the connections of any other secret."""
        self._secrets = secrets
        self._view_replies = ViewReplies(self.config, rotation_ids(secrets))
        credentials = self._credentials()
        if self._options.encrypt:
            remember(credentials, EncryptionInfo(self._options.encrypt))
        for peer in self.peers.values():
            peer.credentials = credentials
        if self.listener is not None:
            self.listener.set_keys(secrets)
        for connection in self._connections_without(secrets):
            connection.abort("the cluster's secret has changed")

    def _credentials(self) -> Credentials:
        own = peer_credentials(self._secrets[0], self.config.cluster_id, self.config.deployment_id)
        return replace(own, accepts=self._accepts)

    def _accepts(self, node: Identity) -> bool:
        """Return whether a node is this cluster's, and not one of a copy of its data directory."""
        if node.deployment_id:
            # A coordinator in a client stays with the first that it meets, until it is replaced.
            self._deployment_id = self._deployment_id or node.deployment_id
            return node.deployment_id == self._deployment_id
        # An earlier release cannot say where it runs. But only this cluster's processes are ever
        # added to the view, and `start` has checked that the remembered ones have ended.
        known = self.view.records.get((NODE_ROLE, node.server_id))
        if not self.config.deployment_id or (known and node.incarnation <= known.incarnation):
            return True
        self.on_unknown_process()
        return False

    def old_secret_users(self) -> list[str]:
        """Return the other side's host for each connection that depends on an old secret."""
        addresses = [one.address for one in self._connections_without(self._secrets[:1])]
        return [one[0] if isinstance(one, tuple) else "an unknown host" for one in addresses]

    def _connections_without(self, secrets: list[bytes]) -> list[Connection]:
        keys = keys_by_id(secrets)
        opened = [peer.connection for peer in self.peers.values() if peer.connection]
        accepted = self.listener.connections if self.listener is not None else ()
        return [one for one in (*opened, *accepted) if key_id(one.login.key) not in keys]

    # ---- hooks for subclasses

    def on_message(self, connection: Any, call: int, kind: int, fields: list[Any]) -> None:
        raise NotImplementedError

    def on_open(self, connection: Connection) -> None:
        """Called when a connection from another process has been authenticated."""

    def on_suspicion(self, new: frozenset[bytes]) -> None:
        """Called when the set of suspected nodes changes. `new` holds the nodes that were added."""

    def on_tick(self) -> None:
        """Called every `tick_s` seconds, for periodic work."""

    def on_view(self, ring_changed: bool) -> None:
        """Called when the membership view changes. `ring_changed` is True if the ring did too."""

    def on_gossip_done(self, node: bytes, view: View | None) -> None:
        """Called when a gossip exchange with `node` has finished.

        `view` is the view that the node is now known to have, or None if the node did not reply.
        """

    def awaits_exchange(self, node: bytes) -> bool:
        """Return whether `node` counts as down until this member has exchanged views with it."""
        return False

    def status(self) -> dict[str, Any]:
        """Return this server's full status, including its heartbeat statistics for each node."""
        now, silence_of = runtime.monotonic(), self.detector.silence_of
        return {
            **self.summary(),
            "heard": {self._name(node): _rounded(silence_of(node, now)) for node in self.peers},
            "connected": sorted(self._name(n) for n, p in self.peers.items() if p.connected),
        }

    def summary(self) -> dict[str, Any]:
        """Return this server's status without per-node details, which grow with the cluster."""
        now, silence_s = runtime.monotonic(), self.detector.silence_s
        suspected = sorted(self.detector.suspected)
        return {
            **self._address(),
            "version": VERSION,
            "suspected": {self._name(node): round(silence_s(node, now), 3) for node in suspected},
            "longest_hold_ms": round(self.longest_stall_s * 1000, 1),
            "stall_ms": self._stalls.ms(now),
            "uptime_s": round(runtime.wall_s() - self.started_at, 1),
            "clock_offset_s": self.time.error_s,
            "epoch": self.ring.epoch.hex(),
            "advice": [*advice(), *native.advice(), *self._certificate_advice()],
            "metrics": self.metrics(),
            "tls": {} if self.listener is None else self.listener.lock.status(),
        }

    def clock_report(self) -> dict[str, Any]:
        """Return the small part of the status that other members request every few seconds."""
        return self.time.report()

    def _address(self) -> dict[str, Any]:
        return {
            "name": self.record.name if self.record else "",
            "role": self.record.role if self.record else "",
            "address": f"{self.record.host}:{self.record.port}" if self.record else "",
        }

    def _status_for(self, request: list[Any]) -> dict[str, Any]:
        if STATUS_ADDRESS in request:
            return self._address()
        if STATUS_CLOCK in request:
            return self.clock_report()
        return self.summary() if STATUS_SUMMARY in request else self.status()

    def metrics(self) -> dict[str, Rows]:
        return self._process_metrics.metrics()

    def _certificate_advice(self) -> list[str]:
        if self.listener is None or self.record is None:
            return []
        return [f"{self.record.name}: {one}" for one in self.listener.lock.advice(runtime.wall_s())]

    def where(self, key: bytes) -> dict[str, Any]:
        partition = partition_of(key, self.ring.partitions)
        preference = self.ring.preference(partition)
        n = self.settings.n
        return {
            "partition": partition,
            "owners": [self._name(node) for node in preference[:n]],
            "stand_ins": [self._name(node) for node in preference[n:]],
            "suspected": sorted(self._name(node) for node in self.detector.suspected),
        }

    async def open(self, host: str, port: int, identity: Identity) -> tuple[str, int]:
        identity = replace(identity, deployment_id=self.config.deployment_id)
        config = ListenerConfig(identity, self._secrets, self.on_open)
        self.listener = await serve(host, port, self._on_call, config=config, options=self._options)
        return host, self.listener.port

    def join(self, record: MemberRecord) -> None:
        """Join the cluster: publish `record`, connect to all nodes, and start the periodic tick."""
        self._answered = set()
        self._schedule.phase = phase_of(record.name, record.role == NODE_ROLE)
        self._set_record(record)
        self._follow_view(ring_changed=True)
        self._spread()
        self.spawn(self._tick_loop())

    def announce(self, member_record: MemberRecord) -> None:
        before = self.placement
        self._set_record(member_record)
        self._follow_change(before)

    def _set_record(self, record: MemberRecord) -> None:
        """Make `record` this member's record in the view, unless the member has left."""
        # An earlier process of this member has the greater record if its clock was ahead.
        known = self.view.records.get(record.key, record)
        if known > record and (known.host or known.member != self.me):
            record = refutation(record, known, wall_ms(), runtime.random_bytes(RANDOM_BYTES))
        self.record = record
        self.placement = self.placement.learn(View().with_records([record]))

    async def wait_for_nodes(self, timeout_s: float, at_least: int | None = None) -> None:
        self._follow_view()
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while loop.time() < deadline:
            wanted = len(self.peers) if at_least is None else at_least
            if sum(peer.connected for peer in self.peers.values()) >= wanted:
                break
            await asyncio.sleep(CONNECT_POLL_S)

    def start_embedded(self) -> None:
        """Start this member without a listening port, as a coordinator inside a client does."""
        self._follow_view()
        self.spawn(self._tick_loop())

    def learn(self, view: View) -> None:
        before = self.placement
        self.placement = before.learn(view)
        if self._answered is not None and (record := self.record):
            self._set_record(record)
            self._refutations += self.record is not record
            # Each node may hold another old record, but two processes must not take turns for ever.
            if self._refutations >= len(self.ring.members):
                self._answered = None
        self._follow_change(before)

    def _follow_change(self, before: Placement) -> None:
        if self.placement is not before:
            self._follow_view(self.placement.ring is not before.ring)
            self.before_flush(self._spread)

    async def close(self) -> None:
        self._closing = True
        self._gossip.close()
        for task in tuple(self._tasks):
            task.cancel()
        for peer in self.peers.values():
            peer.close()
        if self.listener is not None:
            await self.listener.close()

    def spawn(self, work: Any) -> asyncio.Task[None]:
        """Run a coroutine as a background task that `close` cancels. Its exceptions are logged."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            stop_if_invariant_failed(error)
            _log.error("background task %s failed", task.get_coro(), exc_info=error)

    def before_flush(self, act: Callable[[], None]) -> None:
        if self._flusher is None:
            self._loop = asyncio.get_running_loop()
            self._flusher = scheduler_for(self._loop)
        self._flusher.before_flush(act, self._loop)

    def _on_call(self, connection: Connection, call: int, kind: int, fields: list[Any]) -> None:
        begun = runtime.monotonic()
        self.handle(connection, call, kind, fields)
        self._record_stall(begun)

    def _record_stall(self, blocked_since: float) -> None:
        """Track the longest time for which one callback has blocked the event loop."""
        stall_s = runtime.monotonic() - blocked_since
        if stall_s > self.longest_stall_s:
            self.longest_stall_s = stall_s

    def handle(self, connection: Any, call: int, kind: int, fields: list[Any]) -> None:
        """Handle an incoming request, by passing it to the handler for its message kind."""
        if connection.role == READER and not only_reads(kind, fields):
            connection.reply(call, Refused.KIND, to_fields(ONLY_READS))
        elif kind == VIEW:
            reply = self._view_replies.reply(fields, self.view, self._gossip.digests)
            connection.reply(call, VIEWED, reply)
        elif kind in (NEWS, DIGESTS):
            self._gossip.handle(connection, call, kind, fields)
        elif kind == STATUS:
            if connection.role == PEER:
                self.time.on_asked(fields)
            connection.reply(call, STATUSED, (json.dumps(self._status_for(fields)),))
        elif kind == WHERE:
            self._reply_where(connection, call, fields)
        elif kind == REKEY and self.listener and connection in self.listener.connections:
            proof = rekeying.answer(connection, fields, self.listener.valid_keys)
            connection.reply(call, REKEYED, proof)
        else:
            self.on_message(connection, call, kind, fields)

    def _reply_where(self, connection: Any, call: int, fields: list[Any]) -> None:
        if len(fields) == 1 and type(fields[0]) is bytes:
            connection.reply(call, LOCATED, (json.dumps(self.where(fields[0])),))
        else:
            text = "a WHERE request must contain exactly one key, as bytes"
            connection.reply(call, Refused.KIND, (int(Code.BAD_REQUEST), text))

    def _accepted(self) -> list[Connection]:
        here = self.listener.connections if self.listener is not None else ()
        return [one for one in here if one.role == PEER]

    def _name(self, node: bytes) -> str:
        known = self.view.records.get((NODE_ROLE, node))
        if known is not None:
            return known.name
        found = next((m.name for m in self.config.members if m.node == node), None)
        return found or node.hex()

    def _follow_view(self, ring_changed: bool = False) -> None:
        if self.view.records is not self._followed:
            self._followed = self.view.records
            self._follow_records()
        self.time.on_placement(self.placement)
        self.on_view(ring_changed)
        self._gossip.on_view(self.view)

    def _follow_records(self) -> None:
        for node in self.peers.keys() & self.view.removals.keys():
            self.peers.pop(node).close()
        for node, record in self.view.nodes().items():
            if node == self.me:
                continue
            peer = self.peers.get(node)
            if peer is None:
                self.peers[node] = self._peer(node, record)
                self.peers[node].start()
            else:
                peer.set_address((record.host, record.port))
        self.detector.watch(self.peers, runtime.monotonic())
        for peer in self.peers.values():
            peer.ping_every(self.detector.beat_s)

    def _peer(self, node: bytes, record: MemberRecord) -> Peer:
        hooks = Hooks(
            on_up=lambda connection: self._on_up(node),
            on_down=lambda reason: self._report_suspicion(
                self.detector.on_down(node, runtime.monotonic())
            ),
            on_heard=partial(self._on_heard, node),
            handler=self._on_call,
        )
        return Peer(
            (record.host, record.port),
            self._credentials(),
            rng=self._rng,
            hooks=hooks,
            options=self._options,
            server_id=node,
        )

    def _on_up(self, node: bytes) -> None:
        self.time.ask(node)  # first, so that the time is known before any other answer arrives
        self._on_heard(node, runtime.monotonic())
        self._gossip.on_connected(node)

    def _on_heard(self, node: bytes, at: float) -> None:
        self.time.on_heard(node)
        if not self.awaits_exchange(node):
            self._note_alive(node, at)

    def _note_alive(self, node: bytes, at: float) -> None:
        if self.detector.on_heard(node, at):
            self._report_suspicion(frozenset())

    def _report_suspicion(self, new: frozenset[bytes]) -> None:
        if not self._closing:
            self.on_suspicion(new)

    def exchange(self, node: bytes) -> None:
        self._gossip.exchange(node)

    def _on_exchanged(self, node: bytes, view: View | None) -> None:
        if self._answered is not None and view is not None:
            self._answered.add(node)
            if 2 * len(self._answered) > len(self.ring.members):
                self._answered = None
        if view is not None and self.awaits_exchange(node):
            self._note_alive(node, runtime.monotonic())
        self.on_gossip_done(node, view)

    def _spread(self, widely: bool = False) -> None:
        if not self._closing:
            self._gossip.spread(widely)

    async def _tick_loop(self) -> None:
        tick_s = self.settings.times.tick_s
        while True:
            now = runtime.monotonic()
            try:
                before = self.detector.suspected
                new = self.detector.on_tick(now)
                if self.detector.suspected != before:
                    self._report_suspicion(new)
                begun = runtime.monotonic()
                self.time.on_tick(now)
                self.on_tick()
                self._record_stall(begun)
                self._gossip.on_tick(now)
                self._gossip.try_again(filter(self.awaits_exchange, self.detector.suspected))
            except Exception as error:
                stop_if_invariant_failed(error)
                _log.exception("unexpected error in the periodic tick; retrying at the next tick")
            wait_s = self._schedule.wait_s(tick_s)
            due = runtime.monotonic() + wait_s
            await asyncio.sleep(wait_s)
            self._stalls.on_tick(runtime.monotonic(), due)


def reply_to(connection: Any, call: int, kind: int, fields: Any) -> Refused | None:
    """Send a reply. If it is too long, send a refusal instead and return that refusal."""
    try:
        connection.reply(call, kind, fields)
    except FrameError as error:
        refused = Refused(Code.TOO_LONG, str(error))
        connection.reply(call, Refused.KIND, to_fields(refused))
        return refused
    return None


def _rounded(silence: Silence) -> dict[str, float]:
    return {name: round(number, 3) for name, number in silence._asdict().items()}
