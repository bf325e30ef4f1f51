"""The storage node's server, which connects core/node/node.py to the network and the disk.

    a message ─► on_message ─► Node.on_request ─► effects ─► perform ─► a reply, or a request
                                                     ▲          │
                         Node.on_appended, on_synced ┴── log_driver.py ◄─ Persist, Fsync

The server and its drivers pass events into the core, and perform its effects. Most requests skip
`on_message`, because fast_path.py takes their bytes from the connection.
"""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.drained import phase_after, phase_in, record_id, with_phase
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, View, merge_views
from dynamo_ray.core.membership.protocols import FIRST_REVISION, config_bits
from dynamo_ray.core.membership.ring import Member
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
    HELD,
    HOLDINGS,
    LIST,
    MISSED,
    PEEK,
    REPAIR,
    SCAN,
    USAGE,
)
from dynamo_ray.core.messages.messages import AllRefused, Code, Frames, Refused
from dynamo_ray.core.messages.paxos import Accept
from dynamo_ray.core.messages.repair import Confirm, Copy
from dynamo_ray.core.messages.watches import Poll
from dynamo_ray.core.metrics.families import Rows
from dynamo_ray.core.node.capacity import nodes_on_host
from dynamo_ray.core.node.census import Census, scan_states
from dynamo_ray.core.node.command_queue import CommandQueue
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.node.status import counters_of, status_of
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.native.node_path import CompiledNode, compiled_node
from dynamo_ray.process import runtime
from dynamo_ray.server.host import MemoryBudget
from dynamo_ray.server.listening import listen
from dynamo_ray.server.member_requests import ask
from dynamo_ray.server.member_server import MemberServer, monotonic_ms, reply_to, wall_ms
from dynamo_ray.server.node.backup_driver import BackupConnection, BackupDriver
from dynamo_ray.server.node.command_driver import Slice, SliceDriver
from dynamo_ray.server.node.disk_check import CHECKING, DiskCheckDriver
from dynamo_ray.server.node.erasure_driver import ErasureDriver
from dynamo_ray.server.node.exact_keys import ExactKeyDriver
from dynamo_ray.server.node.fast_path import NodeFastPath
from dynamo_ray.server.node.file_watch import FileWatch
from dynamo_ray.server.node.fsync_watch import FsyncWatch
from dynamo_ray.server.node.health_driver import HealthDriver
from dynamo_ray.server.node.housekeeping import Housekeeping
from dynamo_ray.server.node.incoming_connections import IncomingConnections
from dynamo_ray.server.node.inline_writes import InlineWrites
from dynamo_ray.server.node.log_driver import LogDriver
from dynamo_ray.server.node.metrics import NodeMetrics
from dynamo_ray.server.node.rebuild_driver import record_complete
from dynamo_ray.server.node.recovery_memory import RecoveryMemory
from dynamo_ray.server.node.recovery_progress import RecoveryProgress
from dynamo_ray.server.node.register_store import RegisterStore, open_registers
from dynamo_ray.server.node.requests import (
    check_envelope,
    gives_way,
    is_bulk,
    parse_listing,
    partition_to_sort,
)
from dynamo_ray.server.node.storage import NodeStorage, open_storage
from dynamo_ray.server.node.usage_driver import UsageDriver
from dynamo_ray.server.node.view_driver import ViewDriver
from dynamo_ray.storage.errors import StorageError
from dynamo_ray.storage.views import read_view
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.errors import Failure
from dynamo_ray.wire.handshake import Identity
from dynamo_ray.wire.keys import PEER

RENEW_EVERY_S = 1.0
UNSENT = Refused(Code.NOT_READY, "the node is not connected; try another node")
STOPPING = Refused(Code.NOT_READY, "the node is stopping; try another node")


class NodeServer(MemberServer):
    """A running storage node.

    recovered ─► checking its disk (disk_check.py) ─► serving ─► closing

    It refuses requests for data and gives `node` no ticks, except while it is serving.
    `incarnation` is empty until one is on the disk; until then, the node mints nothing.
    """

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
        self.incarnation = b""
        self.risks: list[str] = []
        """Warnings about the node's machine and disk, which its actor sets."""
        self._had_data = bool(storage.store.earlier_incarnation)
        self._renewing = False
        self._close_task: asyncio.Task[None] | None = None
        self._registers = registers
        self.node = self._recovered_node()
        self._census = Census(storage.maps, scan_states)

        # The drivers of the disk.
        self.log = LogDriver(self, self.node, storage, self.perform)
        self._exact_keys = ExactKeyDriver(self, self.log, registers)
        self._views = ViewDriver(self, self.log, self._exact_keys)
        self.disk_check = DiskCheckDriver(self, self.log, registers, self._on_disk_check)
        self._fsyncs = FsyncWatch(self.log, registers)
        self._files = FileWatch(self, self.log, registers)
        self.housekeeping = Housekeeping(self, self.log, registers, budget)
        self.log.on_logged = self.housekeeping.on_logged
        self.erasure = ErasureDriver(
            self,
            self.log,
            registers,
            self.housekeeping,
            self.disk_check,
            self._unreachable,
            self._name,
        )

        # The drivers that deal with other members and with commands.
        is_new_cluster = not self._had_data and not storage.store.doubted
        self._backups = BackupDriver(self, self.log)
        self._commands = SliceDriver(self, CommandQueue[Slice].of(self.node))
        self._bulk = SliceDriver(self, CommandQueue[Slice].without_pauses(self.node))
        self.health = HealthDriver(self, self.node, self._name, is_new_cluster)
        self._usage = UsageDriver(self, self.node, self.health, self._bulk)
        self._follow_time(is_new_cluster)

        compiled = compiled_node(self.node, self.settings)
        self.request_metrics = NodeMetrics(compiled)
        self.fast_path = None if compiled is None else self._fast_path_of(compiled)

    def _recovered_node(self) -> Node:
        storage = self.storage
        replica = Replica(self.me, self.settings, storage.maps, self.placement.owned(self.me))
        storage.init_replica(replica)
        node = Node(replica, self.settings, self.placement, storage.store.granted)
        node.on_view_saved(storage.saved_view)
        return node

    def _follow_time(self, is_new_cluster: bool) -> None:
        if not is_new_cluster:
            times = self.settings.times
            self.time.machine.on_restart(runtime.monotonic(), min(times.purge_s, times.grace_s))
        self.time.on_report = self._backups.on_report
        self.time.on_update = self._on_time
        self._on_time()

    def _fast_path_of(self, compiled: CompiledNode) -> NodeFastPath:
        fast_path = NodeFastPath(
            self, compiled, self.log, self.housekeeping, self._dispatch, self._postpone
        )
        drivers = self.log, self._exact_keys, self._registers, self.housekeeping
        writes = InlineWrites(self, *drivers, self._on_peer, fast_path.bind_replies)
        fast_path.lend_exact = writes.lend
        compiled.speed_up_repair()
        return fast_path

    # ---- requests

    def on_message(self, connection: Any, call: int, kind: int, fields: list[Any]) -> None:
        serve = partial(self._on_request, connection, call, kind, fields)
        if gives_way(connection, kind) and not self._closing:
            self._commands.add(serve, partition_to_sort(kind, fields, self.ring.partitions))
        elif is_bulk(kind, fields) and not self._closing:
            self._bulk.add(serve)
        else:
            serve()

    def _postpone(self, connection: Connection, frame: bytes) -> None:
        """Queue a request that exceeds the slice, once the loop has looked for input."""

        def resume() -> None:
            # Copies count even if their sender has gone, but nothing updates a closed connection.
            self._intercept(connection)
            connection.receive_again(frame)

        asyncio.get_running_loop().call_soon(self._bulk.add, resume)

    def _on_request(self, connection: Any, call: int, kind: int, fields: list[Any]) -> None:
        if self._closing:
            reply_to(connection, call, Refused.KIND, to_fields(STOPPING))
        elif kind == BOOKMARKS:
            self.disk_check.on_request(connection, call, fields)
        elif kind == MISSED:
            self.health.on_report(connection, call, fields)
        elif not self.disk_check.may_serve:
            reply_to(connection, call, Refused.KIND, to_fields(CHECKING))
        elif kind in (SCAN, COPY, LIST, PEEK):
            self._list(connection, call, kind, fields)
        elif kind == HOLDINGS:
            reply_to(connection, call, HELD, (self.node.held_partitions(),))
        elif kind == USAGE:
            self._usage.on_request(connection, call, fields)
        elif kind == REPAIR:
            self.health.on_repair(connection, call, fields, self._unreachable())
        else:
            self._decode_and_serve(connection, call, kind, fields)

    def _decode_and_serve(self, connection: Any, call: int, kind: int, fields: list[Any]) -> None:
        message = check_envelope(connection, kind, fields)
        if message is None:
            try:
                message = from_fields(kind, fields[2:])
            except BadMessageError as error:
                message = Refused(Code.BAD_REQUEST, str(error))
        if isinstance(message, Refused):
            reply_to(connection, call, Refused.KIND, to_fields(message))
        elif isinstance(message, Confirm) and message.needs_bookmarks:
            serve = partial(self._serve, call=call, message=message, fields=fields)
            self.disk_check.on_confirm(connection, call, message, serve)
        else:
            self._serve(connection, call, message, fields)

    def _serve(self, connection: Any, call: int, message: Any, fields: list[Any]) -> None:
        to = self.request_metrics.asked(connection, call, message)
        now_ms = monotonic_ms()
        if isinstance(message, Poll):
            self.perform(self.node.on_poll(to, message, now_ms))
            return
        expires_ms, epoch = fields[:2]
        wall = self.time.wall_ms()
        self.perform(self.node.on_request(to, message, expires_ms, now_ms, wall, epoch))

    def on_open(self, connection: Connection) -> None:
        if connection.role == PEER:
            self._intercept(connection)
            connection.own_condition = self.node.condition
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
        if kind == COPY and len(fields) < 4:  # only a backup sends no prefix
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

    def submit_local(self, sender: Any, message: Any, epoch: bytes | None = None) -> None:
        """Pass a request that has no deadline to the node's state machine, and perform its effects.

        `sender` is the pair (connection, call id) to which the reply is sent.
        """
        connection, call = sender
        timed = self.request_metrics.asked(connection, call, message)
        wall = self.time.wall_ms()
        self.perform(self.node.on_request(timed, message, 0, monotonic_ms(), wall, epoch))

    # ---- effects

    def perform(self, out: Sequence[NodeEffect]) -> None:
        self._dispatch(out)
        if self.log.waiting:
            self.log.write_soon()  # which ends in `DurableLog.append` (durable_log.py)

    def _dispatch(self, out: Sequence[NodeEffect]) -> None:
        # Queue the records first: a send that fails at once may cause later records.
        for effect in out:
            if isinstance(effect, Persist):
                self.log.waiting.append(effect)
            elif isinstance(effect, PersistVotes):
                self._exact_keys.persist(effect)
        for effect in out:
            if isinstance(effect, SendReply):
                self._reply(effect.to, effect.message)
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

    def _reply(self, to: Any, message: Any) -> None:
        connection, call, *_ = to
        self.request_metrics.on_answer(to, message)
        if isinstance(message, Frames):  # the encoded replies to a batch of the C code
            connection.reply_frames(message.frames)
        elif isinstance(message, AllRefused):
            for call in message.calls:
                reply_to(connection, call, Refused.KIND, to_fields(message.refused))
        else:
            reply_to(connection, call, message.KIND, to_fields(message))

    def _wake(self) -> None:
        if not self._closing:
            self.perform(self.node.on_wake(monotonic_ms()))

    def _send(self, node: bytes, message: Any, epoch: bytes) -> None:
        on_end = partial(self._on_peer, node, message)
        if isinstance(message, Confirm) and message.needs_bookmarks:
            self.disk_check.send_confirm(message, node, partial(self._ask, node, epoch), on_end)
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
            await runtime.sleep(RENEW_EVERY_S)
        self.begin(incarnation)
        self._renewing = False

    async def save_view(self, view: View) -> bool:
        """Merge `view` into the view on disk. Return False if that is not possible now."""
        return await self._views.save(view)

    async def _publish(self, effect: Publish) -> None:
        # If the view cannot be saved, the new owners are not announced (rule single-writer).
        view = View(slots=effect.slots)
        known = merge_views(self.view, view)
        doubted = effect.doubted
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
            revision = FIRST_REVISION + config_bits(self.config.revision) + phase_after(self.record)
            self.announce(replace(self.record, incarnation=incarnation, revision=revision))

    def start_voting(self) -> None:
        self._exact_keys.begin()

    def set_config(self, config: ClusterConfig) -> None:
        step = config_bits(config.revision) - config_bits(self.config.revision)
        super().set_config(config)
        self.node.on_settings(config.settings)
        if self.record is not None:
            self.announce(replace(self.record, revision=self.record.revision + step))

    def weigh(self, weight: float, if_record: bytes = b"") -> None:
        """Set the node's weight, unless `if_record` is the id of another record than its own."""
        assert self.record is not None
        if if_record in (b"", record_id(self.record)):
            self.announce(with_phase(replace(self.record, weight=weight), phase_after(self.record)))

    def _publish_phase(self) -> None:
        if self.record and phase_in(self.record) is not self.node.wanted_phase:
            self.announce(with_phase(self.record, self.node.wanted_phase))
            self._spread(widely=True)

    # ---- ticks

    def wake_at(self) -> float:
        drivers = self.disk_check, self.health, self.housekeeping, self._backups
        is_idle = all([one.is_idle for one in drivers]) and self._commands.is_idle
        if not (is_idle and self.node.is_view_saved) or self.log.is_syncing or self._unreachable():
            return 0.0
        at = min(super().wake_at(), max(0, self.node.wake_ms) / 1000)
        if self._has_unsynced:
            passed_s = asyncio.get_running_loop().time() - self.log.synced_at
            at = min(at, runtime.monotonic() + self.settings.times.sync_s - passed_s)
        return at

    @property
    def _has_unsynced(self) -> bool:
        return self.log.wants_sync or (self.fast_path is not None and self.fast_path.has_lent_log)

    def on_awake(self, now: float) -> None:
        super().on_awake(now)
        self.health.on_awake(now)
        self._files.check_holder()
        if self._has_unsynced:
            self._fsyncs.on_written(now)

    def on_tick(self) -> None:
        if self._closing:
            return
        self._fsyncs.on_tick()
        self._files.on_tick()
        self.disk_check.on_tick()
        self.erasure.on_tick()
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
        self.health.measure_load(now)
        self._publish_phase()
        self._views.on_tick(now)
        self.housekeeping.on_tick(now)
        self._exact_keys.on_tick()

    def _prepare_removals(self, unreachable: frozenset[bytes]) -> None:
        now_s = runtime.monotonic()
        self.time.machine.on_serving(now_s)
        self._backups.on_tick(now_s)
        self.node.before_tick(self.time.machine, now_s, self.time.wall_ms(), unreachable)

    def clock_report(self) -> dict[str, Any]:
        return {**super().clock_report(), **self._backups.report()}

    def _on_time(self) -> None:
        self.node.on_time(self.time.machine, runtime.monotonic())

    def snapshot(self) -> asyncio.Future[dict[str, Any]]:
        return self.housekeeping.snapshot()

    # ---- other members

    def on_view(self, ring_changed: bool) -> None:
        self.node.on_placement(self.placement)
        self.health.on_view()
        self._incoming.on_view()
        self.disk_check.on_view()
        if self.disk_check.may_serve and not self._closing:
            self._views.on_view()

    def on_gossip_done(self, node: bytes, view: View | None) -> None:
        if view is not None:
            self.node.on_peer_view(node, view)
            self.disk_check.on_gossip_done(node)

    def _on_up(self, node: bytes) -> None:
        self.node.on_connected(node, monotonic_ms())
        super()._on_up(node)
        self.on_suspicion(frozenset())

    def on_suspicion(self, new: frozenset[bytes]) -> None:
        self.node.on_reachable(self._unreachable())

    def _unreachable(self) -> frozenset[bytes]:
        down = {node for node, peer in self.peers.items() if not peer.connected}
        return self.detector.suspected | down | self.disk_check.unheard

    # ---- the status

    def summary(self) -> dict[str, Any]:
        summary = super().summary()
        summary["advice"] += [*self.disk_check.advice(self._name), *self.risks]
        summary["advice"] += [*self._exact_keys.advice(), *self.housekeeping.advice()]
        summary |= {
            **status_of(self.node, self._name),
            "pid": runtime.process_id(),
            "lane": "Python" if self.fast_path is None else "native",
            "incarnation": self.incarnation.hex(),
            **self._census.count(self.time.wall_ms()).status(),
            "checks_disk": not self.disk_check.may_serve,
            "erasing": self.erasure.is_erasing,
            "had_data": self._had_data,
            "has_logged": self.storage.store.has_logged,
            "weight": self.record.weight if self.record else 0,
            "zone": self.record.zone if self.record else "",
            "log_bytes": self.storage.log_bytes,
            "fsync_ms": self._fsyncs.ms(),
            "unsynced_s": self._fsyncs.unsynced_s(),
            "sync_s": self.settings.times.sync_s,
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
        return {
            **super().metrics(),
            **self.request_metrics.metrics(),
            "dynamo_fsync_seconds": rows,
            **counters_of(self.node),
        }

    # ---- the end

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
    member: Member,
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
    room = RecoveryMemory(partial(_memory_bound, budget, member, data_dir, view))
    storage = await asyncio.to_thread(
        open_storage, config, member, data_dir, first_start, recovering, room
    )
    server = None
    try:
        known = storage.recover_view(view)
        registers = await asyncio.to_thread(open_registers, data_dir, config, member, room)
        server = NodeServer(config, secrets, member.node, known, storage, registers, budget)
        await _start(server, member, data_dir, host, ports)
    except Exception:  # release the directory, or the next attempt would find it locked
        if server is not None:
            await server.close()
        storage.disk.close()
        raise
    return server


def _memory_bound(budget: MemoryBudget, member: Member, data_dir: str, view: View) -> int:
    """Return a node's memory limit before it serves, going by the nodes that shared its host."""
    known = merge_views(view, read_view(Path(data_dir)) or View())
    return budget.bound(nodes_on_host(known, known.nodes().get(member.node))[1])


async def _start(
    server: NodeServer, member: Member, data_dir: str, host: str, ports: Sequence[int]
) -> None:
    """Begin a node's incarnation, listen on `host`, and join the cluster."""
    config = server.config
    storage = server.storage
    before = server.view.nodes().get(member.node)
    await server.disk_check.begin()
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
    revision = FIRST_REVISION + config_bits(config.revision) + phase_after(before)
    record = MemberRecord(incarnation, revision, member.node, NODE_ROLE, member.name, host, port)
    latest = before or member
    server.join(replace(record, zone=latest.zone, weight=latest.weight, machine=member.machine))
    if not server.incarnation:
        server.renew()
