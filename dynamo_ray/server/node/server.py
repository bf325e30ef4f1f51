"""The storage node's server, which connects core/node/node.py to the network and the log.

All records of one loop iteration are appended to the log in one write (group commit), and their
replies are sent together. A single writer (server/node/writer.py) keeps the records in order. Small
appends run on the event loop, because handing them to a thread costs more than the write.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, get_args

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
    Renew,
    Reply,
    SendReply,
    Wake,
)
from dynamo_ray.core.messages.encoding import BadMessageError, from_fields, to_fields
from dynamo_ray.core.messages.epochs import check_epoch
from dynamo_ray.core.messages.kinds import COPY, LIST, REPAIR, REPAIRED, SCAN
from dynamo_ray.core.messages.messages import AllRefused, Code, Fetch, Frames, Merge, Mint, Refused
from dynamo_ray.core.messages.ranges import Range
from dynamo_ray.core.messages.repair import (
    CommitTransfer,
    Compare,
    CompareSubtrees,
    Confirm,
    Copy,
    CopyWithin,
    Enumerate,
    Offer,
    Reap,
    Scan,
)
from dynamo_ray.core.messages.unions import ExactRequest
from dynamo_ray.core.messages.watches import Poll
from dynamo_ray.core.metrics.families import Rows
from dynamo_ray.core.node.census import Census, scan_states
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.replica.fast_path import FastChanges, FastResults
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.native import compiled_node
from dynamo_ray.process import runtime
from dynamo_ray.server.feature_levels import NodeFeatureNegotiation
from dynamo_ray.server.host import MemoryBudget
from dynamo_ray.server.member import Member, monotonic_ms, reply_to, wall_ms
from dynamo_ray.server.member_requests import ask
from dynamo_ray.server.node.exact_keys import ExactKeyDriver
from dynamo_ray.server.node.fast_path import NodeFastPath
from dynamo_ray.server.node.housekeeping import Housekeeping
from dynamo_ray.server.node.incoming_connections import IncomingConnections
from dynamo_ray.server.node.metrics import NodeMetrics
from dynamo_ray.server.node.rebuild_driver import RebuildDriver
from dynamo_ray.server.node.recovery_progress import RecoveryProgress
from dynamo_ray.server.node.register_store import RegisterStore, open_registers
from dynamo_ray.server.node.storage import NodeStorage, open_storage, size_of
from dynamo_ray.server.node.writer import Writer
from dynamo_ray.storage.errors import AppendFailedError, StorageError
from dynamo_ray.storage.log import PACKED_BYTES_MAX, BorrowedLog
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.errors import Failure, PortInUseError
from dynamo_ray.wire.handshake import Identity
from dynamo_ray.wire.keys import PEER

INLINE_BYTES = PACKED_BYTES_MAX  # larger appends are encoded and written in a thread
MAX_INLINE_CHANGES = (
    1024  # the most that C code logs before it reports, so that recording them takes little time
)
RENEW_EVERY_S = SAVE_VIEW_EVERY_S = 1.0
STOPPING = Refused(Code.NOT_READY, "the node is stopping; try another node")
# Read-only repair requests. Clients may send them, because they can read all data anyway.
_READ_ONLY = (Compare.KIND, CompareSubtrees.KIND, Enumerate.KIND)
_UPKEEP = (Confirm.KIND, Reap.KIND, Offer.KIND, CommitTransfer.KIND)
_EXACT = tuple(request.KIND for request in get_args(ExactRequest))
_FOR_CLIENTS = (Mint.KIND, Merge.KIND, Fetch.KIND, Range.KIND, Poll.KIND)
_NODE_KINDS = (*_FOR_CLIENTS, *_UPKEEP, *_EXACT, *_READ_ONLY)
_log = logging.getLogger("dynamo_ray.server")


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
        self._exact_keys = ExactKeyDriver(self, registers)
        self.node = Node(replica, config.settings, self.placement, storage.granted)
        self.node.on_view_saved(storage.saved_view)
        self._census = Census(replica.maps, scan_states)
        self.incarnation = b""
        self._log = Writer[Persist](
            storage.append,
            self._on_append,
            size_of,
            is_inline=self._may_append_now,
            soon=self.before_flush,
        )
        self._appends = self._log.waiting
        self._syncing: asyncio.Task[None] | None = None
        self._sync_thread = runtime.Executor("fsync")
        self._sync_due = False
        self._close_task: asyncio.Task[None] | None = None
        self._last_sync = 0.0
        self._renewing = False
        self.rebuild = RebuildDriver(self)
        self._features = NodeFeatureNegotiation(self)
        self.housekeeping = Housekeeping(self, budget)
        compiled = compiled_node(self.node, self.settings)
        self.fast_path = NodeFastPath(self, compiled) if compiled is not None else None
        self.request_metrics = NodeMetrics(compiled)
        if compiled is not None:
            replica.forest.hasher = compiled.hasher
        self._saving_view = False
        self._next_save_at = 0.0
        self._grants: list[Grant] = []

    # ---- requests

    def on_message(self, connection: Any, call: int, kind: int, fields: list[Any]) -> None:
        if self._closing:
            reply_to(connection, call, Refused.KIND, to_fields(STOPPING))
            return
        if kind in (SCAN, COPY, LIST):
            self._list(connection, call, kind, fields)
            return
        if kind == REPAIR:
            self._repair(connection, call, fields)
            return
        message = self._check_envelope(connection, kind, fields)
        if message is None:
            try:
                message = from_fields(kind, fields[2:])
            except BadMessageError as error:
                message = Refused(Code.BAD_REQUEST, str(error))
        if isinstance(message, Refused):
            reply_to(connection, call, Refused.KIND, to_fields(message))
            return
        to, now_ms = self.request_metrics.asked(connection, call, message), monotonic_ms()
        if isinstance(message, Poll):
            self.perform(self.node.on_poll(to, message, now_ms))
            return
        self.perform(self.node.on_request(to, message, fields[0], now_ms, wall_ms(), fields[1]))

    def on_open(self, connection: Connection) -> None:
        if connection.role == PEER:
            connection.interceptor = None if self._closing else self.fast_path
            self._incoming.on_open(connection)

    def on_fast_path(self, connection: Connection, done: FastResults) -> bytes:
        """Log the writes of a batch of fast-path requests as one record, and send the replies.

        Returns the encoded replies if they were sent at once, or b"" if they will be sent later.
        """
        if reads := self.node.ready_replies(done):
            connection.reply_now(reads)
            return reads
        record, problem = self.node.fast_log_record(done), None
        size = done.changes.size if done.changes is not None else 0
        if record is not None and self._may_append_now(size):
            problem = self.storage.append([record])
            if problem is None:
                answers = self.node.on_logged(done, record)
                connection.reply_now(answers)
                self.housekeeping.on_logged(size)
                return answers
        self._dispatch(
            self.node.on_fast_path(self.request_metrics.asked(connection, 0, None), done)
        )
        if problem is not None:
            self._log.drop()
            self._on_append([], 0, problem)
        elif self._appends:
            self._log.process()
        return b""

    def lend_log(self) -> BorrowedLog | None:
        """Hand the log to the C code for appending. Return None if only Python may append now."""
        if not self.node.may_log_at_once or not self._may_append_now(1):
            return None
        changes = max(0, min(MAX_INLINE_CHANGES, self.node.replica.puts.room))
        return self.storage.lend_log(self.housekeeping.trusted_bytes, changes)

    def on_inline_logged(self, changes: FastChanges, size: int) -> None:
        self.storage.appended = self.node.on_inline_logged(changes)
        self.housekeeping.on_logged(size)

    def _check_envelope(self, connection: Any, kind: int, fields: list[Any]) -> Refused | None:
        if connection.role != PEER and kind not in _READ_ONLY:
            return Refused(
                Code.FORBIDDEN,
                "storage nodes do not accept this request from clients; send it to a coordinator",
            )
        is_valid = len(fields) >= 2 and isinstance(fields[0], int) and type(fields[1]) is bytes
        if kind not in _NODE_KINDS or not is_valid:
            return Refused(
                Code.BAD_REQUEST,
                f"the node does not support requests of kind {kind}, or the request is malformed;"
                " check that the sender and the node run compatible releases",
            )
        return None

    def _list(self, connection: Any, call: int, kind: int, fields: list[Any]) -> None:
        prefix = b""
        if kind == COPY and len(fields) == 4:
            *fields, prefix = fields
            if fields[2] is None:  # a request to a stand-in has no epoch
                del fields[2]
        arguments: list[Any] = fields if len(fields) in (2, 3) else [None]
        partition, *rest = arguments
        known = range(self.ring.partitions)
        is_valid = all(type(one) is bytes for one in (*rest, prefix))
        if type(partition) is not int or partition not in known or not is_valid:
            refused = Refused(
                Code.BAD_REQUEST,
                "the request to list a partition's keys is malformed: it needs a partition number"
                f" from 0 to {len(known) - 1} and a start key",
            )
            reply_to(connection, call, Refused.KIND, to_fields(refused))
            return
        to, epoch = (connection, call), rest[1] if len(rest) > 1 else None
        if prefix:
            self.submit_local(to, CopyWithin(partition, rest[0], prefix), epoch)
            return
        if kind != LIST:
            self.submit_local(to, (Copy if kind == COPY else Scan)(partition, rest[0]), epoch)
            return
        asked = Copy(partition, rest[0])
        # the answer may have to wait for an fsync
        later = self.request_metrics.asked(connection, call, asked)
        refusal = check_epoch(self.ring, frozenset(), frozenset(), asked, epoch)
        replies = self._exact_keys.page(later, asked) if refusal is None else [Reply(to, refusal)]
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
        self.perform(self.node.on_request(timed, message, 0, monotonic_ms(), wall_ms(), epoch))

    # ---- effects

    def perform(self, out: Sequence[NodeEffect]) -> None:
        self._dispatch(out)
        if self._appends:
            self._log.write_soon()

    def _dispatch(self, out: Sequence[NodeEffect]) -> None:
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
            elif isinstance(effect, Persist):
                self._appends.append(effect)
            elif isinstance(effect, PersistVotes):
                self._exact_keys.persist(effect)
            elif isinstance(effect, Fsync):
                self._sync()
            elif isinstance(effect, Renew):
                self.renew()
            elif isinstance(effect, ExchangeViews):
                self.exchange(effect.node)
            elif isinstance(effect, Publish):
                self.spawn(self._publish(effect))
            elif isinstance(effect, Wake):
                asyncio.get_running_loop().call_later(effect.after_ms / 1000, self._wake)
            elif isinstance(effect, Grant):
                self._grants.append(effect)
                if len(self._grants) == 1:
                    self.spawn(self._grant())
            else:
                self._send(effect.node, effect.message, effect.epoch)

    def _wake(self) -> None:
        if not self._closing:
            self.perform(self.node.on_wake(monotonic_ms()))

    def _send(self, node: bytes, message: Any, epoch: bytes) -> None:
        def on_end(answer: Any) -> None:
            reply = None if isinstance(answer, Failure) else answer
            self.perform(self.node.on_peer(node, message, reply, monotonic_ms()))

        ask(self.peers.get(node), message, epoch, self.settings.times.peer_s, on_end)

    # ---- the log

    def _may_append_now(self, size: int) -> bool:
        return size <= INLINE_BYTES and not self._log.is_busy and not self.storage.starts_segment

    def _on_append(
        self, batch: list[Persist], size: int, problem: AppendFailedError | None
    ) -> None:
        if problem is None:
            self.perform(self.node.on_appended(batch[-1].position))
            self.housekeeping.on_logged(size)
        else:
            self.perform(self.node.on_append_failed(problem.cut_back))

    @property
    def wants_sync(self) -> bool:
        """Whether the log has records for which the state machine has seen no fsync."""
        return self.node.synced < self.storage.appended

    def _sync(self) -> None:
        self._sync_due = True
        if self._syncing is None:
            self._syncing = self.spawn(self._sync_in_thread())

    async def _sync_in_thread(self) -> None:
        try:
            while self._sync_due:
                position = self.storage.appended
                await self._sync_thread.run(self.storage.sync)
                self._last_sync = asyncio.get_running_loop().time()
                self._sync_due = False  # a request for a later position sets it again
                self.perform(self.node.on_synced(position))
        finally:
            self._syncing = None

    def renew(self) -> None:
        """Start a new incarnation after a failed log append, retrying while the disk is full."""
        if not self._renewing:
            self._renewing = True
            self.spawn(self._retry_renew())

    async def _retry_renew(self) -> None:
        renew = self.storage.new_incarnation
        while not (incarnation := await self.run_on_writer(renew, wall_ms())):
            await asyncio.sleep(RENEW_EVERY_S)
        self.begin(incarnation)
        self._renewing = False

    async def clear_doubt(self, partitions: frozenset[int]) -> None:
        """Stop doubting these partitions, whose data is now known to be complete."""

        def still_to_prove() -> frozenset[int]:
            # Exclude partitions that this node has inherited in the meantime.
            return partitions & self.node.to_rebuild

        sure, is_durable = await self._log.run_prepared(still_to_prove, self.storage.proved)
        if is_durable:
            self.node.replica.doubted -= sure & self.node.to_rebuild

    async def save_view(self, view: View) -> bool:
        """Merge `view` into the view on disk. Return False if it could not be written."""
        is_saved = await asyncio.to_thread(self.storage.persist_view, view)
        self.node.on_view_saved(self.storage.saved_view)
        return is_saved

    async def _persist_view(self) -> None:
        # A failure is harmless: after a restart, the node gets the view from other members.
        await self.save_view(self.view)
        self._saving_view = False

    async def _publish(self, effect: Publish) -> None:
        # If the view cannot be saved, the new owners are not announced (rule single-writer).
        view = View(slots=effect.slots)
        known, doubted = merge_views(self.view, view), effect.doubted
        is_durable = not doubted or await self.run_on_writer(self.storage.doubt, doubted)
        is_durable = is_durable and not self._exact_keys.blocks_view_save
        is_durable = is_durable and await self.save_view(known)
        if is_durable:
            self.learn(view)
            self._spread(widely=True)  # forwarding alone often misses a coordinator
        self.perform(self.node.on_published(is_durable))

    async def _grant(self) -> None:
        # A promise to keep received slots is written only after their data is in the log.
        grants: list[Grant] = []

        def still_valid() -> list[Grant]:
            nonlocal grants
            grants, self._grants = self._grants, []
            return [one for one in grants if self.node.target.is_current(one)]

        def save(standing: list[Grant]) -> bool:
            return bool(standing) and self.storage.grant(standing)

        standing, is_durable = await self._log.run_prepared(still_valid, save)
        for one in grants:
            self.perform(self.node.on_granted(one, is_durable and one in standing))

    def begin(self, incarnation: bytes) -> None:
        """Switch to a new incarnation, which must already be on disk, and announce it by gossip."""
        self.incarnation = incarnation
        self.node.on_incarnation(incarnation)
        if self.record is not None:
            revision = FIRST_REVISION + config_bits(self.config.revision)
            self.announce(replace(self.record, incarnation=incarnation, revision=revision))

    def start_voting(self) -> None:
        self._exact_keys.begin()

    def weigh(self, weight: float) -> None:
        assert self.record is not None
        self.announce(replace(self.record, weight=weight, revision=self.record.revision + 1))

    def announce(self, member_record: MemberRecord) -> None:
        self.record = member_record
        self.learn(View().with_records([member_record]))

    # ---- ticks

    def on_tick(self) -> None:
        if self._closing:
            return
        unreachable = self._unreachable()
        self.perform(self.node.on_tick(monotonic_ms(), wall_ms(), unreachable))
        now = asyncio.get_running_loop().time()
        if now - self._last_sync >= self.settings.times.sync_s and self.wants_sync:
            self._sync()
        self.rebuild.on_tick(unreachable, now)
        self._features.on_tick()
        may_save = not self._saving_view and not self._exact_keys.blocks_view_save
        if now >= self._next_save_at and may_save and not self.node.is_view_saved:
            self._saving_view, self._next_save_at = True, now + SAVE_VIEW_EVERY_S
            self.spawn(self._persist_view())
        self.housekeeping.on_tick(now)
        self._exact_keys.on_tick()

    def snapshot(self) -> asyncio.Future[dict[str, Any]]:
        return self.housekeeping.snapshot()

    async def run_on_writer(self, act: Callable[..., Any], *args: Any) -> Any:
        return await self._log.run(act, *args)

    async def wait_logged(self) -> None:
        await self._log.written()

    def on_view(self, ring_changed: bool) -> None:
        self.node.on_placement(self.placement)
        self._incoming.on_view()
        if ring_changed:
            self.rebuild.on_ring(self.ring)

    def on_gossip_done(self, node: bytes, view: View | None) -> None:
        if view is not None:
            self.node.on_peer_view(node, view)

    def _on_up(self, node: bytes) -> None:
        self.node.contact.on_interrupted([node])  # no tick may have seen it as unreachable
        super()._on_up(node)
        self.on_suspicion(frozenset())

    def on_suspicion(self, new: frozenset[bytes]) -> None:
        if self.node.exact is not None:
            self.node.exact.on_reconnected(self._unreachable())

    def _unreachable(self) -> frozenset[bytes]:
        down = {node for node, peer in self.peers.items() if not peer.connected}
        return self.detector.suspected | down

    def summary(self) -> dict[str, Any]:
        replica = self.node.replica
        return {
            **super().summary(),
            "state": self._state(),
            "pid": runtime.process_id(),
            "lane": "Python" if self.fast_path is None else "native",
            "incarnation": self.incarnation.hex(),
            "keys": sum(map(len, replica.maps)),
            **self._census.count(wall_ms()).status(),
            "bytes": replica.queue.held,
            "doubted": len(replica.in_doubt),
            "owned": len(replica.owned),
            "strays": self.node.strays,
            "weight": self.record.weight if self.record else 0,
            "zone": self.record.zone if self.record else "",
            "handover": self.node.source.status(self._name),
            "hints": {self._name(o): replica.hints.count_for(o) for o in replica.hints.owners()},
            "repair": self.node.repair_status(),
            "log_bytes": self.storage.log_bytes,
            "recovery": self.storage.recovery,
            **self._exact_keys.status(),
            **self.housekeeping.status(),
        }

    def metrics(self) -> dict[str, Rows]:
        fsyncs = {"data": self.storage.fsyncs, "exact": self._exact_keys.fsyncs}
        rows = [[log, one.to_row()] for log, one in fsyncs.items() if one.count]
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
        await asyncio.gather(self._exact_keys.close(), self._finish())
        await super().close()
        await self.housekeeping.close()
        with contextlib.suppress(StorageError):
            await self._log.close(partial(self.storage.close, self.node.has_unlogged))
        self._sync_thread.stop(wait=False)

    async def _finish(self) -> None:
        self.perform(self.node.on_stop())
        await self._log.written()
        while self._syncing is not None:
            await asyncio.wait([self._syncing])

    def abandon(self) -> None:
        self._log.abandon()
        self._sync_thread.stop(wait=False)
        self.storage.abandon()


async def open_node(
    config: ClusterConfig,
    secrets: list[bytes],
    member: RingMember,
    data_dir: str,
    host: str,
    view: View,
    first_start: bool = True,
    recovering: RecoveryProgress | None = None,
) -> NodeServer:
    """Recover a storage node from `data_dir`, and start and return its server.

    The server listens on `host`, on the node's previous port if that is free. `recovering` receives
    progress updates.
    """
    budget = MemoryBudget()
    recovering = recovering or RecoveryProgress(member.name)
    storage = await asyncio.to_thread(
        open_storage, config, member, data_dir, first_start, recovering
    )
    known = storage.recover_view(view)
    registers = await asyncio.to_thread(open_registers, data_dir, config, member)
    server = NodeServer(config, secrets, member.node, known, storage, registers, budget)
    if not storage.is_held_back:
        server.start_voting()
    before = known.nodes().get(member.node)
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
    try:
        host, port = await server.open(host, before.port if before else 0, identity)
    except PortInUseError:
        host, port = await server.open(host, 0, identity)
    place = (before.zone, before.weight) if before else (member.zone, member.weight)
    server.join(
        MemberRecord(
            incarnation,
            FIRST_REVISION + config_bits(config.revision),
            member.node,
            NODE_ROLE,
            member.name,
            host,
            port,
            *place,
            member.machine,
        )
    )
    if not server.incarnation:
        server.renew()
    return server
