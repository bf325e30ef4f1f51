"""Patches server internals during a simulated run, so that the checkers can observe them.

The patches wrap the original functions, so production code needs no hooks.
"""

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from dynamo_ray.client.arguments import Columns, Row
from dynamo_ray.client.base import BaseClient
from dynamo_ray.client.transport import operations
from dynamo_ray.client.transport.operations import PutOperations
from dynamo_ray.client.transport.reading_first import Read
from dynamo_ray.core.client import locality
from dynamo_ray.core.coordination.requests import RoutingContext
from dynamo_ray.core.exact import gc
from dynamo_ray.core.exact.registers import Registers
from dynamo_ray.core.membership import rolling
from dynamo_ray.core.messages.effects import Persist
from dynamo_ray.core.messages.messages import Mint
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.node.space import DiskSpace
from dynamo_ray.core.replica import replica as replicas
from dynamo_ray.core.replica.fast_path import fast_record
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.replica.unpersisted import WriteQueue
from dynamo_ray.core.versions import mint as minting
from dynamo_ray.core.versions.mint import PUT_ID_BYTES
from dynamo_ray.errors import DynamoError
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator import server as coordinators
from dynamo_ray.server.node import (
    disk_check,
    log_driver,
    register_store,
    snapshots,
    synced_appends,
)
from dynamo_ray.server.node import server as nodes
from dynamo_ray.server.node.fast_path import NodeFastPath
from dynamo_ray.server.node.housekeeping import Housekeeping
from dynamo_ray.server.node.recovery_memory import RecoveryMemory
from dynamo_ray.server.node.register_store import RegisterStore
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.server.node.storage import NodeStorage
from dynamo_ray.sim.black_box.calls import OK, Put
from dynamo_ray.sim.checkers.history import ClockRead
from dynamo_ray.sim.checkers.mints import PutId
from dynamo_ray.sim.checkers.ticks import check_ticks
from dynamo_ray.sim.checkers.witness import witness_of
from dynamo_ray.sim.hosts import Hosts, NodeHost
from dynamo_ray.sim.network import decode_mint
from dynamo_ray.sim.virtual.patching import Patches
from dynamo_ray.sim.workloads.recorded_calls import outcome_of
from dynamo_ray.storage import recovery, window
from dynamo_ray.storage.log import BorrowedLog
from dynamo_ray.storage.store import Store
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.frames import HEADER, HEADER_BYTES

# For each kind of shortage: the memory usage (in percent) and disk space that the node measures.
SHORTAGES = {
    "memory": (100, None),
    "all memory": (200, None),
    "disk": (0, DiskSpace(80, 1000, 100, 0, 0)),
    "all disk": (0, DiskSpace(10, 1000, 100, 0, 0)),
    "disk for a moment": (0, DiskSpace(80, 1000, 40, 900, 0, 2)),
}
SEGMENT_BYTES = 4096
PART_BYTES = 1024  # of a file, in a plan with `keys_per_pass`
SLOW_US = 1000  # slower appends run in the log's thread, as large appends always do


def install(patches: Patches, cluster: Hosts) -> None:
    plan = cluster.plan
    _report_events(patches, cluster)
    _observe_clients(patches, cluster)
    _observe_clock_reads(patches, cluster)
    _observe_nodes(patches, cluster)
    _observe_logs(patches, cluster)
    check_ticks(patches, cluster)
    patches.set(runtime, end_process=lambda why: _current_node(cluster).fail(why))
    patches.set(disk_check, restart=lambda verdict: _current_node(cluster).restart_for(verdict))
    # Simulated states are small, so lower the size threshold to exercise delta records.
    patches.set(replicas, DELTA_THRESHOLD=0)
    patches.set(minting, MAX_EXTRA_DOTS=plan.extra_dots)
    routing = partial(RoutingContext, digest_above=plan.digest_above)
    patches.set(coordinators, RoutingContext=routing)
    patches.set(gc, ID_RETENTION_MS=plan.tombstone_ms, BUSY_OPERATIONS=plan.busy_operations)
    # Without the files' overhead, snapshots also start on a nearly full disk, and then fail.
    patches.set(register_store, snapshot_bytes=lambda maps, data_bytes: data_bytes)
    patches.set(locality, BUSY_RATE=plan.busy_rate)
    if plan.group_restarts:
        patches.set(rolling, GROUPS=2, GROUPS_FROM=1)
    if plan.append_us > SLOW_US:
        patches.set(log_driver, INLINE_BYTES=0)
    if plan.real_storage or plan.short_segments:
        patches.set(Store, open=staticmethod(partial(Store.open, segment_bytes=SEGMENT_BYTES)))
    if (most := plan.keys_per_pass) is not None:
        patches.set(recovery, WHOLE_BYTES=PART_BYTES, STEP_BYTES=1)
        patches.set(window, CHUNK_BYTES=PART_BYTES)
        patches.set(RecoveryMemory, is_short=lambda _, maps, share: sum(map(len, maps)) > most)

    def if_native(original: Any, *args: Any) -> Any:
        return original(*args) if plan.native else None

    patches.wrap(nodes, "compiled_node")(if_native)
    patches.wrap(coordinators, "fast_path_for")(if_native)
    patches.set(synced_appends, has_descriptor=partial(if_native, lambda tail: True))
    patches.set(nodes, NodeFastPath=_fast_path(cluster))


def _current_node(cluster: Hosts) -> NodeHost:
    host = cluster.current_host()
    assert isinstance(host, NodeHost), host.name
    return host


def _report_events(patches: Patches, cluster: Hosts) -> None:
    def report(event: str, original: Any, *args: Any) -> Any:
        result = original(*args)
        cluster.fire_event(_current_node(cluster).name, event)
        return result

    patches.wrap(Node, "on_published")(partial(report, "published"))
    patches.wrap(Node, "on_granted")(partial(report, "granted"))
    patches.wrap(Registers, "on_synced")(partial(report, "voted"))
    patches.wrap(RegisterStore, "begin")(partial(report, "noted"))


def _observe_clients(patches: Patches, cluster: Hosts) -> None:
    """Tell checkers/mints.py of each put. Its caller gets the result within the same callback."""

    def on_called(rows: Iterable[Row]) -> list[PutId]:
        process, ids = cluster.world.current, []
        assert process is not None
        for key, value, _, put_id, _ in rows:
            ids.append((key, put_id[:PUT_ID_BYTES]))
            cluster.mints.on_called(ids[-1], Put(process.host, key, cluster.now_us, value=value))
        return ids

    @patches.wrap(BaseClient, "_write")
    async def write(original: Any, self: BaseClient, row: Row, *more: Any) -> Any:
        (put,) = on_called([row])
        try:
            written = await original(self, row, *more)
        except DynamoError as error:
            cluster.mints.on_returned(put, cluster.now_us, outcome_of(error))
            raise
        cluster.mints.on_returned(put, cluster.now_us, OK)
        return written

    @patches.wrap(PutOperations, "many")
    async def many(original: Any, self: PutOperations, columns: Columns, *more: Any) -> Any:
        puts = on_called(zip(*columns, strict=True))
        results = await original(self, columns, *more)
        for put, result in zip(puts, results, strict=True):
            cluster.mints.on_returned(put, cluster.now_us, outcome_of(result))
        return results


def _observe_clock_reads(patches: Patches, cluster: Hosts) -> None:
    def on_read(put: Row, read: Read) -> None:
        ticket, context, degraded = read
        record = ClockRead(cluster.now_us, context, ticket or b"", degraded)
        cluster.history.on_clock_read(put[0], put[3], record)

    @patches.wrap(operations, "after_read")
    def after_read(original: Any, put: Row, read: Read) -> Any:
        on_read(put, read)
        return original(put, read)

    @patches.wrap(operations, "after_reads")
    def after_reads(original: Any, puts: Columns, reads: list[Read]) -> Any:
        for put, read in zip(zip(*puts, strict=True), reads, strict=True):
            if put[2] is None:
                on_read(put, read)
        return original(puts, reads)


def _observe_nodes(patches: Patches, cluster: Hosts) -> None:
    @patches.wrap(NodeServer, "__init__")
    def new_server(original: Any, self: NodeServer, *args: Any) -> None:
        original(self, *args)
        witness_of(_current_node(cluster)).on_start(self)

    @patches.wrap(NodeServer, "_on_disk_check")
    def on_disk_check(original: Any, self: NodeServer, has_switched: bool) -> None:
        if self.disk_check.may_serve:
            witness_of(_current_node(cluster)).on_serving()
        original(self, has_switched)

    @patches.wrap(NodeServer, "on_view")
    def on_view(original: Any, self: NodeServer, ring_changed: bool) -> None:
        original(self, ring_changed)
        _current_node(cluster).on_view()

    @patches.wrap(Replica, "_mint_one")
    def mint_one(original: Any, self: Replica, mint: Mint, row: int, *more: Any) -> Any:
        states, key = self.maps[mint.partitions[row]], mint.keys[row]
        before, minted = states.get(key), original(self, mint, row, *more)
        witness_of(_current_node(cluster)).record_mint(mint, row, before, states.get(key))
        return minted

    @patches.wrap(WriteQueue, "undo")
    def undo(original: Any, *args: Any) -> Any:
        undone = original(*args)
        changes = {row for one in undone for row in zip(one.keys, one.before, strict=True)}
        cluster.mints.on_undone(_current_node(cluster).name, changes)
        return undone

    @patches.wrap(Replica, "_ignores")
    def ignores(original: Any, self: Replica, key: bytes, partition: int, state: bytes) -> Any:
        if is_ignored := original(self, key, partition, state):
            witness_of(_current_node(cluster)).record_removal(key, state, None)
        return is_ignored

    @patches.wrap(Housekeeping, "check_usage")
    def check_usage(original: Any, self: Housekeeping, now_s: float) -> None:
        original(self, now_s)
        if shortage := _current_node(cluster).shortage:
            used, space = SHORTAGES[shortage]
            self._capacity._admission.memory.on_sample(used, 0, 100)
            self._capacity._admission.disk.on_sample(space)


def _observe_logs(patches: Patches, cluster: Hosts) -> None:
    @patches.wrap(NodeStorage, "append")
    def append(original: Any, self: NodeStorage, batch: Sequence[Persist]) -> Any:
        host = _current_node(cluster)
        rows = witness_of(host).on_submit(batch)
        problem = original(self, batch)
        if problem is None:
            witness_of(host).on_logged(rows)
            cluster.fire_event(host.name, "appended")
        else:
            witness_of(host).on_append_failed(problem.cut_back)
        return problem

    @patches.wrap(NodeStorage, "sync")
    def sync(original: Any, self: NodeStorage) -> None:
        host = _current_node(cluster)
        covered = dict(host.witness.logged)  # appends during the fsync need not become durable
        original(self)
        host.witness.synced, witness_of(host).only_cached = covered, {}
        cluster.fire_event(host.name, "synced")

    @patches.wrap(NodeStorage, "new_incarnation")
    def new_incarnation(original: Any, self: NodeStorage, now_ms: int) -> Any:
        if incarnation := original(self, now_ms):
            host = _current_node(cluster)
            witness_of(host).only_cached = {}
            cluster.fire_event(host.name, "incarnation")
        return incarnation

    @patches.wrap(snapshots, "copy_slice")
    def copy_slice(original: Any, source: Any, partition: int, keys: list[bytes]) -> Any:
        witness_of(_current_node(cluster)).on_snapshot_slice(partition)
        return original(source, partition, keys)


def _fast_path(cluster: Hosts) -> type[NodeFastPath]:
    class WatchedFastPath(NodeFastPath):
        """A node's C request handler, instrumented to report writes to the simulator's checker."""

        def __init__(self, *args: Any) -> None:
            super().__init__(*args)
            self._take_one, self._take = self._take, self._take_watched
            self._take_all, self.take_frames = self.take_frames, self._take_each

        def lend_log(self) -> BorrowedLog | None:
            borrowed = super().lend_log()
            return borrowed and borrowed._replace(file=partial(self._append_watched, borrowed.file))

        def _append_watched(self, append: Any, frame: bytes) -> bool:
            host, changes = _current_node(cluster), self._compiled.path.changes
            assert changes is not None
            witness_of(host).record_inline_mints(changes)
            record = fast_record(0, changes)
            rows = witness_of(host).on_submit([record])
            if not append(frame):
                witness_of(host).on_append_failed(not host.computer.disk.truncate_fails)
                return False
            witness_of(host).on_logged(rows)
            cluster.fire_event(host.name, "appended")
            return True

        def take_back(self, longest_s: float, deferred: Connection | None, began: float) -> None:
            if (changes := self._compiled.path.changes) is not None:
                witness_of(_current_node(cluster)).record_inline_mints(changes)
            super().take_back(longest_s, deferred, began)

        def _take_watched(self, payload: memoryview, /) -> bool | None:
            is_taken = self._take_one(payload)
            if is_taken:
                self._on_taken(payload)
            return is_taken

        def _on_taken(self, payload: memoryview) -> None:
            changes = self._compiled.path.changes
            if (mint := decode_mint(payload)) is not None:
                assert changes is not None
                witness_of(_current_node(cluster)).record_fast_mints(mint, changes)

        def _take_each(self, chunk: bytes) -> int:
            at = 0
            while len(chunk) >= at + HEADER_BYTES:
                end = at + HEADER_BYTES + HEADER.unpack_from(chunk, at)[1]
                if end > len(chunk):
                    break
                frame = bytes(chunk[at:end])
                if not self._take_all(frame):
                    break
                self._on_taken(memoryview(frame)[HEADER_BYTES:])
                at = end
            return at

    return WatchedFastPath
