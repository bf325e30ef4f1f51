"""The base class of the storage node server and the coordinator server.

A member listens on one port, keeps a connection to every storage node, and monitors their
heartbeats. It keeps its view of the cluster up to date by gossip (gossip_driver.py). All state
belongs to one asyncio loop, so there are no locks.
"""

import asyncio
import json
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.detector import FailureDetector
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, View
from dynamo_ray.core.membership.own_record import OwnRecord
from dynamo_ray.core.membership.pool import RANDOM_BYTES, refutation
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.membership.slots import Placement, placed
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.kinds import (
    DIGESTS,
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
from dynamo_ray.core.settings import Settings
from dynamo_ray.process import runtime
from dynamo_ray.server.background_tasks import BackgroundTasks
from dynamo_ray.server.gossip_driver import GossipDriver
from dynamo_ray.server.member_secrets import MemberSecrets
from dynamo_ray.server.member_status import MemberStatus
from dynamo_ray.server.peer_driver import PeerDriver
from dynamo_ray.server.process_metrics import ProcessMetrics
from dynamo_ray.server.ticks import Ticks
from dynamo_ray.server.time_driver import TimeDriver
from dynamo_ray.server.view_replies import ViewReplies
from dynamo_ray.wire import rekeying
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.errors import FrameError
from dynamo_ray.wire.flush_scheduler import FlushScheduler, scheduler_for
from dynamo_ray.wire.handshake import Identity
from dynamo_ray.wire.keys import PEER, READER, rotation_ids
from dynamo_ray.wire.lasting_task import LastingTask
from dynamo_ray.wire.listener import Listener, ListenerConfig, serve
from dynamo_ray.wire.options import Options
from dynamo_ray.wire.peers import Hooks, Peer
from dynamo_ray.wire.tick_alignment import phase_of

# Maximum backoff between connection attempts. An unanswered attempt lasts two seconds and sends two
# requests, a second apart. So a node that becomes reachable again is connected within 2 s.
RETRY_S = 0.5


def monotonic_ms() -> int:
    """Return this process's monotonic time in milliseconds, the time base of request deadlines."""
    return int(runtime.monotonic() * 1000)


def wall_ms() -> int:
    return runtime.wall_ms()


class MemberServer:
    """Passes events between the parts that every member has, and to the hooks of its subclass.

        created ──open──► listening ──join──► in the view, ticking ──close──► closed

    A coordinator inside a client calls `start_embedded` instead, and has no listener or record.

        _peer_driver  keeps `peers`, the connections to the nodes
        detector      suspects the nodes that are silent or disconnected
        _gossip       exchanges views; `learn` merges them into `placement`, which has the ring
        _own_record   decides whether another record of this member must be refuted
        time          keeps the cluster's time
        _secrets      logs in at nodes, and checks that they are this cluster's
        _ticks        calls `on_tick` when `wake_at` has come
        _status       describes the member
        _tasks        holds its background tasks
    """

    def __init__(self, config: ClusterConfig, secrets: list[bytes], me: bytes, view: View) -> None:
        self.config = config
        self.settings = config.settings
        self.me = me
        self.placement = placed(config, view)
        self.listener: Listener | None = None
        self.started_at = runtime.wall_s()
        self.longest_stall_s = 0.0
        self.actor_advice: Callable[[], list[str]] = list  # set by the actor

        self._secrets = MemberSecrets(config, secrets)
        self._options = _connection_options(self.settings, self._secrets.encrypt)
        self.detector = FailureDetector(self.settings.times)
        self._peer_driver = PeerDriver(me, self.detector, self._new_peer)
        self.peers = self._peer_driver.peers
        self.time = TimeDriver(me, self.settings.times, self.peers)

        self._rng = runtime.rng()
        self._own_record = OwnRecord(me)
        self._view_replies = ViewReplies(config, rotation_ids(secrets))
        self._gossip = GossipDriver(
            view, self.peers, self._accepted, self._rng, self.learn, self._on_exchanged
        )

        self._ticks = Ticks(self, self._run_tick)
        self._status = MemberStatus(self, self._ticks.stalls)
        self._process_metrics = ProcessMetrics()
        self._tasks = BackgroundTasks()
        self._lasting: LastingTask | None = None  # only inside a client, whose loop is a program's
        self._closing = False
        self._flusher: FlushScheduler | None = None

    @property
    def record(self) -> MemberRecord | None:
        return self._own_record.record

    @property
    def view(self) -> View:
        return self.placement.view

    @property
    def ring(self) -> Ring:
        return self.placement.ring

    # ---- hooks for subclasses

    def on_message(self, connection: Any, call: int, kind: int, fields: list[Any]) -> None:
        """Handle a request of the member's own role. See NodeServer and CoordinatorServer."""
        raise NotImplementedError

    def on_open(self, connection: Connection) -> None:
        """Called when a connection from another process has been authenticated."""

    def on_suspicion(self, new: frozenset[bytes]) -> None:
        """Called when the set of suspected nodes changes. `new` holds the nodes that were added."""

    def on_tick(self) -> None:
        """Called every `tick_s` seconds from `wake_at` on, and otherwise once a second."""

    def wake_at(self) -> float:
        """Return the monotonic time from which a tick has work; 0 for the next one."""
        # In a client, other threads make requests without waking the loop.
        if self.listener is None or self.time.has_jumped:
            return 0.0
        return self.detector.wake_at

    def on_awake(self, now: float) -> None:
        """Called in place of a tick that is left out, perhaps during inline serving."""
        self.detector.on_awake(now)

    def can_wait_for(self, node: bytes) -> bool:
        """Return whether a usual heartbeat of `node` is no news."""
        return node not in self.detector.suspected

    def on_view(self, ring_changed: bool) -> None:
        """Called when the membership view changes. `ring_changed` is True if the ring did too."""

    def on_gossip_done(self, node: bytes, view: View | None) -> None:
        """Called when a gossip exchange with `node` has finished.

        `view` is the view that the node is now known to have, or None if the node did not reply.
        """

    def awaits_exchange(self, node: bytes) -> bool:
        """Return whether `node` counts as down until this member has exchanged views with it."""
        return False

    # ---- start and end

    async def open(self, host: str, port: int, identity: Identity) -> tuple[str, int]:
        identity = replace(identity, deployment_id=self.config.deployment_id)
        config = ListenerConfig(identity, self.secrets, self.on_open)
        self.listener = await serve(host, port, self._on_call, config=config, options=self._options)
        return host, self.listener.port

    def join(self, record: MemberRecord) -> None:
        """Join the cluster: publish `record`, connect to all nodes, and start the periodic tick."""
        self._own_record.on_join()
        self._ticks.schedule.phase = phase_of(record.name, record.role == NODE_ROLE)
        self._set_record(record)
        self._follow_view(ring_changed=True)
        self._spread()
        self.spawn(self._ticks.run())

    def start_embedded(self) -> None:
        """Start this member without a listening port, as a coordinator inside a client does."""
        self._lasting = LastingTask(lambda: self.spawn(self._ticks.run()), self._peer_driver.pause)
        self._follow_view()

    async def wait_for_nodes(self, timeout_s: float, at_least: int | None = None) -> None:
        self._follow_view()
        await self._peer_driver.wait(timeout_s, at_least)

    async def close(self) -> None:
        self._closing = True
        self._gossip.close()
        if self._lasting is not None:
            self._lasting.cancel()
        self._tasks.cancel()
        self._peer_driver.close()
        if self.listener is not None:
            await self.listener.close()

    # ---- requests

    def _on_call(self, connection: Connection, call: int, kind: int, fields: list[Any]) -> None:
        begun = runtime.monotonic()
        self.handle(connection, call, kind, fields)
        self._record_stall(begun)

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
            self._status.reply_where(connection, call, fields)
        elif kind == REKEY and self.listener and connection in self.listener.connections:
            proof = rekeying.answer(connection, fields, self.listener.valid_keys)
            connection.reply(call, REKEYED, proof)
        else:
            self.on_message(connection, call, kind, fields)

    # ---- the view

    def learn(self, view: View) -> None:
        """Merge `view` into this member's, act on what is new, and pass that on."""
        before = self.placement
        self.placement = before.learn(view)
        if self._own_record.is_joining and (record := self.record):
            self._set_record(record)
            self._own_record.on_learned(self.record is not record, len(self.ring.members))
        self._follow_change(before)

    def announce(self, member_record: MemberRecord) -> None:
        before = self.placement
        self._set_record(member_record)
        self._follow_change(before)

    def exchange(self, node: bytes) -> None:
        self._gossip.exchange(node)

    def _set_record(self, record: MemberRecord) -> None:
        """Make `record` this member's record in the view, unless the member has left."""
        if (rival := self._own_record.rival_of(record, self.view)) is not None:
            record = refutation(record, rival, wall_ms(), runtime.random_bytes(RANDOM_BYTES))
        self._own_record.on_published(record)
        self.placement = self.placement.learn(View().with_records([record]))

    def _follow_change(self, before: Placement) -> None:
        if self.placement is not before:
            self._follow_view(self.placement.ring is not before.ring)
            self.before_flush(self._spread)

    def _follow_view(self, ring_changed: bool = False) -> None:
        self._peer_driver.on_view(self.view)
        self.time.on_placement(self.placement)
        self.on_view(ring_changed)
        self._gossip.on_view(self.view)

    def _on_exchanged(self, node: bytes, view: View | None) -> None:
        if view is not None:
            self._own_record.on_answered(node, len(self.ring.members))
            if self.awaits_exchange(node):
                self._note_alive(node, runtime.monotonic())
        self.on_gossip_done(node, view)

    def _spread(self, widely: bool = False) -> None:
        if not self._closing:
            self._gossip.spread(widely)

    # ---- connections and failure detection

    def connected_nodes(self) -> list[MemberRecord]:
        records = self.view.nodes()
        return [records[node] for node, peer in self.peers.items() if peer.connected]

    def _connections(self) -> list[Connection]:
        opened = [peer.connection for peer in self.peers.values() if peer.connection]
        accepted = self.listener.connections if self.listener is not None else ()
        return [*opened, *accepted]

    def _accepted(self) -> list[Connection]:
        """Return the connections that other members have opened to this one."""
        here = self.listener.connections if self.listener is not None else ()
        return [connection for connection in here if connection.role == PEER]

    def _new_peer(self, node: bytes, record: MemberRecord) -> Peer:
        hooks = Hooks(
            on_up=lambda connection: self._on_up(node),
            on_down=lambda reason: self._on_down(node),
            on_heard=partial(self._on_heard, node),
            handler=self._on_call,
            can_wait=partial(self.can_wait_for, node) if self._lasting is None else None,
        )
        return Peer(
            (record.host, record.port),
            self._secrets.credentials(),
            rng=self._rng,
            hooks=hooks,
            options=self._options,
            server_id=node,
        )

    def _on_up(self, node: bytes) -> None:
        self.time.ask(node)  # first, so that the time is known before any other answer arrives
        self._on_heard(node, runtime.monotonic())
        self._gossip.on_connected(node)
        self._peer_driver.on_connected()

    def _on_down(self, node: bytes) -> None:
        self._report_suspicion(self.detector.on_down(node, runtime.monotonic()))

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

    # ---- settings and secrets

    def set_config(self, config: ClusterConfig) -> None:
        """Adopt a later config whose changes need no restart, and give it to clients."""
        self.config, self.settings = config, config.settings
        self.placement = replace(self.placement, config=config)
        self._view_replies = ViewReplies(config, rotation_ids(self.secrets))

    @property
    def secrets(self) -> list[bytes]:
        return self._secrets.accepted

    def set_secrets(self, secrets: list[bytes]) -> None:
        """Use the first of `secrets`, accept all, and close the connections of any other secret."""
        self._secrets.change(secrets)
        self._view_replies = ViewReplies(self.config, rotation_ids(secrets))
        self._peer_driver.set_credentials(self._secrets.credentials())
        if self.listener is not None:
            self.listener.set_keys(secrets)
        for connection in self._secrets.revoked(self._connections()):
            connection.abort("the cluster's secret has changed")

    def old_secret_users(self) -> list[str]:
        """Return the other side's host for each connection that depends on an old secret."""
        return self._secrets.old_users(self._connections())

    # ---- status, which subclasses extend

    def status(self) -> dict[str, Any]:
        """Return this server's full status, including its heartbeat statistics for each node."""
        return {**self.summary(), **self._status.of_peers()}

    def summary(self) -> dict[str, Any]:
        """Return this server's status without per-node details, which grow with the cluster."""
        return self._status.summary()

    def silences(self) -> dict[bytes, float]:
        """Return for how many seconds each suspected node has been silent. Thread-safe."""
        now = runtime.monotonic()
        return {
            node: self.detector.silence_s(node, now) for node in sorted(self.detector.suspected)
        }

    def clock_report(self) -> dict[str, Any]:
        """Return the small part of the status that other members request every few seconds."""
        return self.time.report()

    def metrics(self) -> dict[str, Rows]:
        return self._process_metrics.metrics()

    def _status_for(self, request: list[Any]) -> dict[str, Any]:
        if STATUS_ADDRESS in request:
            return self._status.address()
        if STATUS_CLOCK in request:
            return self.clock_report()
        return self.summary() if STATUS_SUMMARY in request else self.status()

    def _name(self, node: bytes) -> str:
        return self._status.name(node)

    # ---- the event loop

    def spawn(self, work: Any) -> asyncio.Task[None]:
        """Run a coroutine as a background task that `close` cancels. Its exceptions are logged."""
        return self._tasks.spawn(work)

    def before_flush(self, act: Callable[[], None]) -> None:
        if self._flusher is None:
            self._loop = asyncio.get_running_loop()
            self._flusher = scheduler_for(self._loop)
        self._flusher.before_flush(act, self._loop)

    def _run_tick(self, now: float) -> None:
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

    def _record_stall(self, blocked_since: float) -> None:
        """Track the longest time for which one callback has blocked the event loop."""
        stall_s = runtime.monotonic() - blocked_since
        if stall_s > self.longest_stall_s:
            self.longest_stall_s = stall_s


def _connection_options(settings: Settings, encrypt: str) -> Options:
    return Options(
        max_frame_bytes=settings.limits.largest_frame,
        max_in_flight=settings.limits.in_flight,
        max_out_bytes=settings.limits.queued_bytes,
        interval_s=settings.times.heartbeat_s,
        missed_pings=20,
        backoff_max_s=RETRY_S,
        encrypt=encrypt,
    )


def reply_to(connection: Any, call: int, kind: int, fields: Any) -> Refused | None:
    """Send a reply. If it is too long, send a refusal instead and return that refusal."""
    try:
        connection.reply(call, kind, fields)
    except FrameError as error:
        refused = Refused(Code.TOO_LONG, str(error))
        connection.reply(call, Refused.KIND, to_fields(refused))
        return refused
    return None
