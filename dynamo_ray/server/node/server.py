"""The storage node's server, which connects core/node/node.py to the network and the disk."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.levels import FIRST_REVISION, config_bits
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, View, merge_views
from dynamo_ray.core.membership.ring import Member as RingMember
from dynamo_ray.core.messages.effects import (
    ExchangeViews,
    Fsync,
    Grant,
    NodeEffect,
    Persist,
    PersistVotes,
    Publish,
    RecordComplete,
    Renew,
    Reply,
    SendReply,
    SendToPeer,
    Wake,
)
from dynamo_ray.core.messages.encoding import BadMessageError, from_fields, to_fields
from dynamo_ray.core.messages.epochs import check_epoch
from dynamo_ray.core.messages.kinds import (
    BOOKMARKS,
    COPY,
    LIST,
    MISSED,
    PEEK,
    REPAIR,
    REPAIRED,
    SCAN,
)
from dynamo_ray.core.messages.messages import AllRefused, Code, Frames, Refused
from dynamo_ray.core.messages.paxos import Accept
from dynamo_ray.core.messages.repair import Confirm, Copy
from dynamo_ray.core.messages.watches import Poll
from dynamo_ray.core.metrics.families import Rows
from dynamo_ray.core.node.census import Census, scan_states
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.native import compiled_node
from dynamo_ray.process import runtime
from dynamo_ray.server.host import MemoryBudget
from dynamo_ray.server.listening import listen
from dynamo_ray.server.member import Member, monotonic_ms, reply_to, wall_ms
from dynamo_ray.server.member_requests import ask
from dynamo_ray.server.node.backup_driver import BackupConnection, BackupDriver
from dynamo_ray.server.node.command_driver import CommandDriver
from dynamo_ray.server.node.disk_check import CHECKING, DiskCheckDriver
from dynamo_ray.server.node.exact_keys import ExactKeyDriver
from dynamo_ray.server.node.fast_path import NodeFastPath
from dynamo_ray.server.node.feature_gate import NodeFeatureNegotiation
from dynamo_ray.server.node.file_watch import FileWatch
from dynamo_ray.server.node.fsync_watch import FsyncWatch
from dynamo_ray.server.node.health_driver import HealthDriver
from dynamo_ray.server.node.housekeeping import Housekeeping
from dynamo_ray.server.node.incoming_connections import IncomingConnections
from dynamo_ray.server.node.inline_writes import InlineWrites
from dynamo_ray.server.node.log_driver import LogDriver
from dynamo_ray.server.node.metrics import NodeMetrics
from dynamo_ray.server.node.rebuild_driver import record_complete
from dynamo_ray.server.node.recovery_progress import RecoveryProgress
from dynamo_ray.server.node.register_store import RegisterStore, open_registers
from dynamo_ray.server.node.requests import check_envelope, gives_way, parse_listing
from dynamo_ray.server.node.storage import NodeStorage, open_storage
from dynamo_ray.storage.errors import StorageError
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.errors import Failure
from dynamo_ray.wire.handshake import Identity
from dynamo_ray.wire.keys import PEER

RENEW_EVERY_S = SAVE_VIEW_EVERY_S = 1.0
UNSENT = Refused(Code.NOT_READY, "the node is not connected; try another node")
STOPPING = Refused(Code.NOT_READY, "the node is stopping; try another node")


class NodeServer(Member):
    def __init__(
        self,
        config: ClusterConfig,
        secrets: list[bytes],
        me: bytes,
        view: View,
        storage: NodeStorage,
        registers: RegisterStore,
        budget: MemoryBudget,
    ) -> None:
        super().__init__(config, secrets, me, view)
        self._incoming = IncomingConnections(me, self.peers)
        self.storage = storage
        self.had_peers = storage.had_view and any(node != me for node in view.nodes())
        """Whether the data directory had the address of another node when the server started."""
        replica = Replica(me, config.settings, storage.maps, self.placement.owned(me))
        storage.init_replica(replica)
        self.node = Node(replica, config.settings, self.placement, storage.store.granted)
        self.node.on_view_saved(storage.saved_view)
        self._census = Census(replica.maps, scan_states)
        self.incarnation = b""
        self._had_data = bool(storage.store.earlier_incarnation)
        self.risks: list[str] = []
        """Warnings about the node's machine and disk, which its actor sets."""
        self.log = log = LogDriver(self, self.node, storage, self.perform)
        self._appends = log.waiting
        self._registers = registers
        self._fsyncs = FsyncWatch(log, registers)
        self._exact_keys = ExactKeyDriver(self, log, registers)
        self.disk_check = DiskCheckDriver(self, log, registers, self._on_disk_check)
        self._close_task: asyncio.Task[None] | None = None
        self._renewing = False
        self._features = NodeFeatureNegotiation(self, log, self.start_voting)
        self._backups = BackupDriver(self, log)
        self._commands = CommandDriver(self, self.node, self._on_request)
        is_new_cluster = not storage.store.earlier_incarnation and not storage.store.doubted
        self.health = HealthDriver(self, self.node, self._name, is_new_cluster)
        if not is_new_cluster:
            times = config.settings.times
            self.time.machine.on_restart(runtime.monotonic(), min(times.purge_s, times.grace_s))
        self.time.on_report, self.time.on_update = self._backups.on_report, self._on_time
        self._on_time()
        self.housekeeping = Housekeeping(self, log, registers, budget)
        self._files = FileWatch(self, log, registers)
        log.on_logged = self.housekeeping.on_logged
        compiled = compiled_node(self.node, self.settings)
        self.request_metrics = NodeMetrics(compiled)
        self.fast_path: NodeFastPath | None = None
        if compiled is not None:
            self.fast_path = NodeFastPath(self, compiled, log, self.housekeeping, self._dispatch)
            parts = log, self._exact_keys, registers, self.housekeeping
            writes = InlineWrites(self, *parts, self._on_peer, self.fast_path.bind_replies)
            self.fast_path.lend_exact = writes.lend
            replica.forest.hasher = compiled.hasher
            replica.fingerprints, replica.importer = compiled.fingerprints, compiled.importer
        self._saving_view = False
        self._next_save_at = 0.0

    # ---- requests

    def on_message(self, connection: Any, call: int, kind: int, fields: list[Any]) -> None:
        if gives_way(connection, kind) and not self._closing:
            self._commands.on_message(connection, call, kind, fields)
        else:
            self._on_request(connection, call, kind, fields)

    def _on_request(self, connection: Any, call: int, kind: int, fields: list[Any]) -> None:
        if self._closing:
            reply_to(connection, call, Refused.KIND, to_fields(STOPPING))
            return
        if kind == BOOKMARKS:
            self.disk_check.on_request(connection, call, fields)
            return
        if kind == MISSED:
            self.health.on_report(connection, call, fields)
            return
        if not self.disk_check.may_serve:
            reply_to(connection, call, Refused.KIND, to_fields(CHECKING))
            return
        if kind in (SCAN, COPY, LIST, PEEK):
            self._list(connection, call, kind, fields)
            return
        if kind == REPAIR:
            self._repair(connection, call, fields)
            return
        message = check_envelope(connection, kind, fields)
        if message is None:
            try:
                message = from_fields(kind, fields[2:])
            except BadMessageError as error:
                message = Refused(Code.BAD_REQUEST, str(error))
        if isinstance(message, Refused):
            reply_to(connection, call, Refused.KIND, to_fields(message))
        elif isinstance(message, Confirm) and message.writers:
            serve = partial(self._serve, call=call, message=message, fields=fields)
            self.disk_check.on_confirm(connection, call, message, serve)
        else:
            self._serve(connection, call, message, fields)

    def _serve(self, connection: Any, call: int, message: Any, fields: list[Any]) -> None:
        to, now_ms = self.request_metrics.asked(connection, call, message), monotonic_ms()
        if isinstance(message, Poll):
            self.perform(self.node.on_poll(to, message, now_ms))
            return
        wall = self.time.wall_ms()
        self.perform(self.node.on_request(to, message, fields[0], now_ms, wall, fields[1]))

    def on_open(self, connection: Connection) -> None:
        if connection.role == PEER:
            self._intercept(connection)
            self._incoming.on_open(connection)
            self.disk_check.check.on_reached(monotonic_ms())

    def _intercept(self, connection: Connection) -> None:
        may_serve = self.disk_check.may_serve and not self._closing
        connection.interceptor = self.fast_path if may_serve else None

    def _on_disk_check(self, has_switched: bool) -> None:
        if has_switched:
            for connection in self._accepted():
                self._intercept(connection)
            if self.disk_check.may_serve:  # the node needs the time before its first request
                self._tick_node()
        self.on_suspicion(frozenset())

    def _list(self, connection: Any, call: int, kind: int, fields: list[Any]) -> None:
        asked, epoch = parse_listing(kind, fields, self.ring.partitions)
        if isinstance(asked, Refused):
            reply_to(connection, call, Refused.KIND, to_fields(asked))
            return
        # Backups of earlier releases do not identify themselves, so other scans do, by a prefix.
        if kind == COPY and len(fields) < 4 and connection.role != PEER:
            connection = BackupConnection(connection, self._backups)
        to = (connection, call)
        if kind not in (LIST, PEEK) or not isinstance(asked, Copy):
            self.submit_local(to, asked, epoch)
            return
        # the answer may have to wait for an fsync
        later = self.request_metrics.asked(connection, call, asked)
        refusal = check_epoch(self.ring, frozenset(), frozenset(), asked, epoch)
        keys = fields[1] if kind == PEEK else None
        replies = [Reply(to, refusal)] if refusal else self._exact_keys.page(later, asked, keys)
        for reply in replies:
            assert not isinstance(reply.message, Frames)
            reply_to(connection, call, reply.message.KIND, to_fields(reply.message))

    def _repair(self, connection: Any, call: int, fields: list[Any]) -> None:
        # `accepts_loss` resumes voting on exact keys although earlier votes were lost.
        # Clients may request a plain repair, since the work is limited and harmless.
        accepts_loss = len(fields) == 2 and fields[1] is True and connection.role == PEER
        partition = fields[0] if len(fields) == 1 or accepts_loss else None
        q = self.ring.partitions
        if type(partition) is not int or not -1 <= partition < q:
            refused = Refused(
                Code.BAD_REQUEST,
                f"a repair request needs a partition number from 0 to {q - 1}, or -1 for all",
            )
            reply_to(connection, call, Refused.KIND, to_fields(refused))
            return
        wanted = range(q) if partition < 0 else (partition,)
        if self.node.healer is not None:
            self.node.healer.on_demand(wanted)
        skipped = self.node.rounds.on_demand(wanted, self._unreachable())
        status = {**self.node.repair_status(), "left_out": sorted(map(self._name, skipped))}
        if accepts_loss and self.node.exact is not None:
            status["without_votes"] = sorted(self.node.exact.accept_loss(wanted))
        reply_to(connection, call, REPAIRED, (json.dumps(status),))

    def submit_local(self, sender: Any, message: Any, epoch: bytes | None = None) -> None:
        """Pass a request that has no deadline to the node's state machine, and perform its effects.

        `sender` is the pair (connection, call id) to which the reply is sent.
        """
        timed = self.request_metrics.asked(sender[0], sender[1], message)
        wall = self.time.wall_ms()
        self.perform(self.node.on_request(timed, message, 0, monotonic_ms(), wall, epoch))

    # ---- effects

    def perform(self, out: Sequence[NodeEffect]) -> None:
        self._dispatch(out)
        if self._appends:
            self.log.write_soon()

    def _dispatch(self, out: Sequence[NodeEffect]) -> None:
        # Queue the records first: a send that fails at once may cause later records.
        for effect in out:
            if isinstance(effect, Persist):
                self._appends.append(effect)
            elif isinstance(effect, PersistVotes):
                self._exact_keys.persist(effect)
        for effect in out:
            if isinstance(effect, SendReply):
                to: Any = effect.to
                (connection, call, *_), message = to, effect.message
                self.request_metrics.on_answer(to, message)
                if isinstance(message, Frames):
                    connection.reply_frames(message.frames)
                elif isinstance(message, AllRefused):
                    for each in message.calls:
                        reply_to(connection, each, Refused.KIND, to_fields(message.refused))
                else:
                    reply_to(connection, call, message.KIND, to_fields(message))
            elif isinstance(effect, Fsync):
                self.log.sync()
            elif isinstance(effect, Renew):
                self.renew()
            elif isinstance(effect, ExchangeViews):
                self.exchange(effect.node)
            elif isinstance(effect, Publish):
                self.spawn(self._publish(effect))
            elif isinstance(effect, Wake):
                asyncio.get_running_loop().call_later(effect.after_ms / 1000, self._wake)
            elif isinstance(effect, Grant):
                self.log.grant(effect)
            elif isinstance(effect, RecordComplete):
                self.spawn(record_complete(self.log, effect))
            elif isinstance(effect, SendToPeer):
                self._send(effect.node, effect.message, effect.epoch)

    def _wake(self) -> None:
        if not self._closing:
            self.perform(self.node.on_wake(monotonic_ms()))

    def _send(self, node: bytes, message: Any, epoch: bytes) -> None:
        on_end = partial(self._on_peer, node, message)
        if isinstance(message, Confirm) and message.writers:
            self.disk_check.send_confirm(message, partial(self._ask, node, epoch), on_end)
        else:
            self._ask(node, epoch, message, on_end)

    def _ask(self, node: bytes, epoch: bytes, message: Any, on_end: Callable[[Any], None]) -> None:
        peer = self.peers.get(node) if self.disk_check.may_serve else None
        ask(peer, message, epoch, self.settings.times.peer_s, on_end)

    def _on_peer(self, node: bytes, message: Any, answer: Any) -> None:
        reply = None if isinstance(answer, Failure) else answer
        if answer is Failure.UNSENT and isinstance(message, Accept):
            reply = UNSENT  # so that its writes can fail as "not applied"
        self.perform(self.node.on_peer(node, message, reply, monotonic_ms()))

    # ---- incarnations and views

    def renew(self) -> None:
        """Save a new incarnation id in the background, so that puts can resume after a log error.

        The save is retried while the disk is full.
        """
        if not self._renewing:
            self._renewing = True
            self.spawn(self._retry_renew())

    async def _retry_renew(self) -> None:
        renew = self.storage.new_incarnation
        while not (incarnation := await self.log.run(renew, wall_ms())):
            await asyncio.sleep(RENEW_EVERY_S)
        self.begin(incarnation)
        self._renewing = False

    async def save_view(self, view: View) -> bool:
        """Merge `view` into the view on disk. Return False if that is not possible now."""
        return not self._exact_keys.blocks_view_save and await self.log.save_view(view)

    async def _persist_view(self) -> None:
        # A failure is harmless: after a restart, the node gets the view from other members.
        await self.log.save_view(self.view)
        self._saving_view = False

    async def _publish(self, effect: Publish) -> None:
        # If the view cannot be saved, the new owners are not announced (rule single-writer).
        view = View(slots=effect.slots)
        known, doubted = merge_views(self.view, view), effect.doubted
        is_durable = not doubted or await self.log.run(self.storage.doubt, doubted)
        is_durable = is_durable and await self.save_view(known)
        if is_durable:
            self.learn(view)
            self._spread(widely=True)  # forwarding alone often misses a coordinator
        self.perform(self.node.on_published(is_durable))

    def begin(self, incarnation: bytes) -> None:
        """Switch the node to a new incarnation id and gossip it. The id must already be on disk."""
        self.incarnation = incarnation
        self.node.on_incarnation(incarnation)
        self._registers.on_logged = self.housekeeping.on_logged  # not while the node is starting
        if self.record is not None:
            revision = FIRST_REVISION + config_bits(self.config.revision)
            self.announce(replace(self.record, incarnation=incarnation, revision=revision))

    def start_voting(self) -> None:
        self._exact_keys.begin(self.incarnation)

    def weigh(self, weight: float) -> None:
        assert self.record is not None
        self.announce(replace(self.record, weight=weight, revision=self.record.revision + 1))

    # ---- ticks

    def on_tick(self) -> None:
        if self._closing:
            return
        self._fsyncs.on_tick()
        self._files.on_tick()
        self.disk_check.on_tick()
        if self.disk_check.may_serve:
            self._tick_node()

    def _tick_node(self) -> None:
        unreachable = self._unreachable()
        self.health.on_tick()
        self._prepare_removals(unreachable)
        settled_ms = self.time.machine.settled_ms(runtime.monotonic())
        self.perform(self.node.on_tick(monotonic_ms(), settled_ms, unreachable))
        now = asyncio.get_running_loop().time()
        if now - self.log.synced_at >= self.settings.times.sync_s and self.log.wants_sync:
            self.log.sync()
        self.node.spare.on_sample(now, sum(runtime.thread_times_s()), self.node.was_quiet)
        self._features.on_tick()
        may_save = not self._saving_view and not self._exact_keys.blocks_view_save
        if now >= self._next_save_at and may_save and not self.node.is_view_saved:
            self._saving_view, self._next_save_at = True, now + SAVE_VIEW_EVERY_S
            self.spawn(self._persist_view())
        self.housekeeping.on_tick(now)
        self._exact_keys.on_tick()

    def _prepare_removals(self, unreachable: frozenset[bytes]) -> None:
        now_s, reaper = runtime.monotonic(), self.node.reaper
        is_mixed = self._features.is_mixed
        self.time.machine.on_serving(now_s, can_compare=not is_mixed)
        if not self.node.replica.knows_time:
            self._on_time()
        self._backups.on_tick(now_s, is_mixed)
        reaper.on_time(self.time.wall_ms(), self.time.machine.passed_ms(now_s), unreachable)

    def clock_report(self) -> dict[str, Any]:
        return {**super().clock_report(), **self._backups.report()}

    def _on_time(self) -> None:
        self.node.on_time(self.time.machine, runtime.monotonic())

    def snapshot(self) -> asyncio.Future[dict[str, Any]]:
        return self.housekeeping.snapshot()

    def on_view(self, ring_changed: bool) -> None:
        self.node.on_placement(self.placement)
        self.health.on_view()
        self._incoming.on_view()
        self._features.on_view()
        self.disk_check.on_view()

    def on_gossip_done(self, node: bytes, view: View | None) -> None:
        if view is not None:
            self.node.on_peer_view(node, view)
            self.disk_check.on_gossip_done(node)

    def _on_up(self, node: bytes) -> None:
        self.node.contact.on_interrupted([node])  # no tick may have seen it as unreachable
        self.node.rounds.on_interrupted(node, monotonic_ms())
        super()._on_up(node)
        self.on_suspicion(frozenset())

    def on_suspicion(self, new: frozenset[bytes]) -> None:
        if self.node.exact is not None:
            self.node.exact.on_reconnected(self._unreachable())

    def _unreachable(self) -> frozenset[bytes]:
        down = {node for node, peer in self.peers.items() if not peer.connected}
        return self.detector.suspected | down | self.disk_check.unheard

    def summary(self) -> dict[str, Any]:
        replica, summary = self.node.replica, super().summary()
        summary["advice"] += [*self.disk_check.advice(self._name), *self.risks]
        summary["advice"] += self._exact_keys.advice()
        summary |= {
            "state": self._state(),
            "pid": runtime.process_id(),
            "lane": "Python" if self.fast_path is None else "native",
            "incarnation": self.incarnation.hex(),
            "keys": sum(map(len, replica.maps)),
            **self._census.count(self.time.wall_ms()).status(),
            "bytes": replica.queue.held,
            "garbage": {
                "removed": replica.removed,
                "kept_for_backups": self.node.sweeper.kept_for_backups,
            },
            "doubted": len(replica.in_doubt),
            "checks_disk": not self.disk_check.may_serve,
            "had_data": self._had_data,
            "owned": len(replica.owned),
            "strays": self.node.strays,
            "weight": self.record.weight if self.record else 0,
            "zone": self.record.zone if self.record else "",
            "handover": self.node.source.status(self._name),
            "hints": {self._name(o): replica.hints.count_for(o) for o in replica.hints.owners()},
            "repair": self.node.repair_status(),
            "log_bytes": self.storage.log_bytes,
            "fsync_ms": self._fsyncs.ms(),
            "recovery": self.storage.recovery,
            **self._files.status(),
            **self._exact_keys.status(),
            **self.housekeeping.status(),
        }
        return self.health.complete(summary)

    def metrics(self) -> dict[str, Rows]:
        logs = {"data": self.storage, "exact": self._registers.log}
        rows = [
            [name, log.fsyncs.to_row()] for name, log in logs.items() if log and log.fsyncs.count
        ]
        replica = self.node.replica
        return {
            **super().metrics(),
            **self.request_metrics.metrics(),
            "dynamo_fsync_seconds": rows,
            "dynamo_hinted_copies_total": [
                ["kept", replica.kept],
                ["delivered", replica.delivered],
            ],
            "dynamo_recognised_puts_total": [[replica.recognised]],
        }

    def _state(self) -> str:
        if self.me in self.view.removals:
            return "removed"
        return "up" if self.node.replica.dots.begun else "read-only"

    async def close(self) -> None:
        """Finish the requests in progress, and close the log. Safe to call more than once."""
        if self._close_task is None:
            self._close_task = asyncio.ensure_future(self._close())
        await asyncio.shield(self._close_task)

    async def _close(self) -> None:
        self._closing = True
        if self.listener is not None:
            for connection in self.listener.connections:
                connection.interceptor = None
        await asyncio.gather(self._registers.close(), self.log.drain(), self.disk_check.close())
        await super().close()
        await self.housekeeping.close()
        with contextlib.suppress(StorageError):
            await self.log.close(partial(self.storage.close, self.node.has_unlogged))
        self.log.sync_thread.stop(wait=False)

    def abandon(self) -> None:
        self.log.abandon()
        self.log.sync_thread.stop(wait=False)
        self.storage.disk.close()


async def open_node(
    config: ClusterConfig,
    secrets: list[bytes],
    member: RingMember,
    data_dir: str,
    host: str,
    view: View,
    first_start: bool = True,
    recovering: RecoveryProgress | None = None,
    ports: Sequence[int] = (),
) -> NodeServer:
    """Recover a storage node from `data_dir`, and start and return its server.

    It listens on `host`, on its previous port if that is free. `recovering` gets progress updates.
    If `ports` is not empty, the node uses only one of those.
    """
    budget = MemoryBudget()
    recovering = recovering or RecoveryProgress(member.name)
    storage = await asyncio.to_thread(
        open_storage, config, member, data_dir, first_start, recovering
    )
    server = None
    try:
        known = storage.recover_view(view)
        registers = await asyncio.to_thread(open_registers, data_dir, config, member)
        server = NodeServer(config, secrets, member.node, known, storage, registers, budget)
        await _start(server, member, data_dir, host, ports)
    except Exception:  # release the directory, or the next attempt would find it locked
        if server is not None:
            await server.close()
        storage.disk.close()
        raise
    return server


async def _start(
    server: NodeServer, member: RingMember, data_dir: str, host: str, ports: Sequence[int]
) -> None:
    """Begin a node's incarnation, listen on `host`, and join the cluster."""
    config, storage = server.config, server.storage
    before = server.view.nodes().get(member.node)
    await server.disk_check.begin()
    if not storage.is_held_back:
        server.start_voting()
    incarnation = await asyncio.to_thread(storage.new_incarnation, wall_ms())
    if incarnation:
        server.begin(incarnation)
    else:
        # The disk is full. Serve the existing data, but do not mint until an incarnation is saved.
        incarnation = await asyncio.to_thread(storage.passing_incarnation, wall_ms())
        if not incarnation:
            raise OSError(
                f"node {member.name} cannot start, because it cannot write to {data_dir}; free disk"
                " space and restart the node"
            )
    identity = Identity(config.cluster_id, member.node, incarnation)
    host, port = await listen(server, host, before.port if before else 0, ports, identity)
    revision = FIRST_REVISION + config_bits(config.revision)
    record = MemberRecord(incarnation, revision, member.node, NODE_ROLE, member.name, host, port)
    latest = before or member
    server.join(replace(record, zone=latest.zone, weight=latest.weight, machine=member.machine))
    if not server.incarnation:
        server.renew()
