"""Patches server internals during a simulated run, so that the checkers can observe them.

The patches wrap the original functions, so production code needs no hooks.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, NoReturn

from dynamo_ray.core.client import locality
from dynamo_ray.core.exact import gc
from dynamo_ray.core.membership.levels import LATEST
from dynamo_ray.core.messages.effects import Persist, PersistVotes
from dynamo_ray.core.messages.messages import Mint
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.replica import replica as replicas
from dynamo_ray.core.replica.fast_path import fast_record
from dynamo_ray.core.replica.replica import MintedRow, Replica
from dynamo_ray.native import compiled_node
from dynamo_ray.process import runtime
from dynamo_ray.server import feature_levels
from dynamo_ray.server.coordinator import server as coordinators
from dynamo_ray.server.coordinator.fast_path import fast_path_for
from dynamo_ray.server.node import server as nodes
from dynamo_ray.server.node import snapshots
from dynamo_ray.server.node.exact_keys import ExactKeyDriver
from dynamo_ray.server.node.fast_path import NodeFastPath
from dynamo_ray.server.node.housekeeping import Housekeeping
from dynamo_ray.server.node.register_store import RegisterStore
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.server.node.storage import NodeStorage
from dynamo_ray.sim.faults.releases import Patches, restrictions
from dynamo_ray.sim.hosts import NodeHost
from dynamo_ray.sim.network import decode_mint
from dynamo_ray.storage.errors import AppendFailedError
from dynamo_ray.storage.log import BorrowedLog
from dynamo_ray.storage.store import Store
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.frames import HEADER, HEADER_BYTES

if TYPE_CHECKING:
    from dynamo_ray.sim.cluster import SimCluster

SEGMENT_BYTES = 4096
SLOW_US = 1000  # slower appends run in the log's thread, as large appends always do


@contextmanager
def installed(cluster: SimCluster) -> Iterator[None]:
    before: Patches = []
    restricted = restrictions(cluster.current_level) if cluster.plan.is_mixed else []
    try:
        # Install the release restrictions first, because the instruments must wrap them.
        for where, new in chain(restricted, _instruments(cluster)):
            before.append((where, {name: vars(where)[name] for name in new}))
            _replace(where, new)
        yield
    finally:
        for where, old in reversed(before):
            _replace(where, old)


def _replace(where: Any, functions: dict[str, Any]) -> None:
    for name, function in functions.items():
        setattr(where, name, function)


def _instruments(cluster: SimCluster) -> Iterator[tuple[Any, dict[str, Any]]]:
    plan = cluster.plan
    yield Node, _machine(cluster)
    yield Replica, _mints(cluster)
    yield NodeStorage, _log(cluster)
    yield NodeServer, _servers(cluster)
    yield snapshots, _snapshots(cluster)
    yield Housekeeping, _housekeeping(cluster)
    yield ExactKeyDriver, _votes(cluster)
    yield RegisterStore, _registers(cluster)
    yield runtime, {"end_process": _exit_handler(cluster)}
    # Simulated states are small, so lower the size threshold to exercise delta records.
    for module in (replicas, feature_levels):
        yield module, {"DELTA_THRESHOLD": 0}
    yield gc, {"ID_RETENTION_MS": plan.tombstone_ms}
    yield locality, {"BUSY_RATE": plan.busy_rate}

    def has_fast_path() -> bool:
        return plan.native and cluster.current_level() == LATEST

    yield (
        nodes,
        {
            "NodeFastPath": _fast_path(cluster),
            "compiled_node": lambda *args: compiled_node(*args) if has_fast_path() else None,
        },
    )
    yield (
        coordinators,
        {"fast_path_for": lambda one: fast_path_for(one) if has_fast_path() else None},
    )
    if plan.append_us > SLOW_US:
        yield nodes, {"INLINE_BYTES": 0}
    if plan.real_storage:
        original = Store.open

        def open_store(disk: Any, opening: Any) -> Store:
            return original(disk, opening, segment_bytes=SEGMENT_BYTES)

        yield Store, {"open": staticmethod(open_store)}


def _current_node(cluster: SimCluster) -> NodeHost:
    host = cluster.current_host()
    assert isinstance(host, NodeHost), host.name
    return host


def _machine(cluster: SimCluster) -> dict[str, Any]:
    def reporting(name: str, event: str) -> Any:
        action = getattr(Node, name)

        def on_event(self: Node, *args: Any) -> Any:
            out = action(self, *args)
            cluster.fire_event(_current_node(cluster).name, event)
            return out

        return on_event

    events = {"on_published": "published", "on_granted": "granted", "on_votes_synced": "voted"}
    return {name: reporting(name, one) for name, one in events.items()}


def _mints(cluster: SimCluster) -> dict[str, Any]:
    original = Replica._mint_one

    def mint_one(self: Replica, mint: Mint, row: int, *more: Any) -> MintedRow:
        states, key = self.maps[mint.partitions[row]], mint.keys[row]
        before, minted = states.get(key), original(self, mint, row, *more)
        _current_node(cluster).witness.record_mint(mint, row, before, states.get(key))
        return minted

    return {"_mint_one": mint_one}


def _fast_path(cluster: SimCluster) -> type[NodeFastPath]:
    class WatchedFastPath(NodeFastPath):
        """A fast path that reports its mints and log appends to the node's witness."""

        def __init__(self, *args: Any) -> None:
            super().__init__(*args)
            self._take, self.take = self.take, self._take_watched
            self._take_all, self.take_frames = self.take_frames, self._take_each

        def lend_log(self) -> BorrowedLog | None:
            borrowed = super().lend_log()
            return borrowed and borrowed._replace(file=partial(self._append_watched, borrowed.file))

        def _append_watched(self, append: Any, frame: bytes) -> bool:
            host, changes = _current_node(cluster), self._compiled.path.changes
            assert changes is not None
            host.witness.record_inline_mints(changes)
            record = fast_record(0, changes)
            rows = host.witness.on_submit([record])
            if not append(frame):
                host.witness.on_append_failed(not host.computer.disk.truncate_fails)
                return False
            host.witness.on_logged(rows)
            cluster.fire_event(host.name, "appended")
            return True

        def take_back(self, longest_s: float, deferred: Connection | None, began: float) -> None:
            if (changes := self._compiled.path.changes) is not None:
                _current_node(cluster).witness.record_inline_mints(changes)
            super().take_back(longest_s, deferred, began)

        def _take_watched(self, payload: memoryview) -> bool:
            is_taken = bool(self._take(payload))
            if is_taken:
                self._on_taken(payload)
            return is_taken

        def _on_taken(self, payload: memoryview) -> None:
            changes = self._compiled.path.changes
            if (mint := decode_mint(payload)) is not None:
                assert changes is not None
                _current_node(cluster).witness.record_fast_mints(mint, changes)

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


def _log(cluster: SimCluster) -> dict[str, Any]:
    append, sync, renew = NodeStorage.append, NodeStorage.sync, NodeStorage.new_incarnation
    begin_level = NodeStorage.begin_level

    def on_append(self: NodeStorage, batch: Sequence[Persist]) -> AppendFailedError | None:
        host = _current_node(cluster)
        rows = host.witness.on_submit(batch)
        problem = append(self, batch)
        if problem is None:
            host.witness.on_logged(rows)
            cluster.fire_event(host.name, "appended")
        else:
            host.witness.on_append_failed(problem.cut_back)
        return problem

    def on_sync(self: NodeStorage) -> None:
        host = _current_node(cluster)
        covered = host.witness.on_sync()
        sync(self)
        host.witness.on_synced(covered)
        cluster.fire_event(host.name, "synced")

    def on_renew(self: NodeStorage, now_ms: int) -> bytes:
        incarnation = renew(self, now_ms)
        if incarnation:
            cluster.fire_event(_current_node(cluster).name, "incarnation")
        return incarnation

    def on_level(self: NodeStorage, level: int) -> bool:
        _current_node(cluster).witness.check_level(level, "begins")
        return begin_level(self, level)

    return {
        "append": on_append,
        "sync": on_sync,
        "new_incarnation": on_renew,
        "begin_level": on_level,
    }


def _servers(cluster: SimCluster) -> dict[str, Any]:
    begin, on_view = NodeServer.__init__, NodeServer.on_view

    def __init__(self: NodeServer, *args: Any) -> None:
        begin(self, *args)
        _current_node(cluster).witness.on_start(self)

    def on_other_view(self: NodeServer, ring_changed: bool) -> None:
        on_view(self, ring_changed)
        _current_node(cluster).on_view()

    return {"__init__": __init__, "on_view": on_other_view}


def _votes(cluster: SimCluster) -> dict[str, Any]:
    original = ExactKeyDriver.persist

    def persist(self: ExactKeyDriver, record: PersistVotes) -> None:
        if cluster.plan.is_mixed:
            _current_node(cluster).witness.check_votes(record)
        original(self, record)

    return {"persist": persist}


def _registers(cluster: SimCluster) -> dict[str, Any]:
    original = RegisterStore.begin

    def begin(self: RegisterStore) -> None:
        original(self)
        cluster.fire_event(_current_node(cluster).name, "noted")

    return {"begin": begin}


def _snapshots(cluster: SimCluster) -> dict[str, Any]:
    original = snapshots.copy_slice

    def copy_slice(source: Any, partition: int, keys: list[bytes]) -> Any:
        _current_node(cluster).witness.on_snapshot_slice(partition)
        return original(source, partition, keys)

    return {"copy_slice": copy_slice}


def _housekeeping(cluster: SimCluster) -> dict[str, Any]:
    original = Housekeeping.check_usage

    def check_usage(self: Housekeeping, now_s: float) -> None:
        original(self, now_s)
        cluster.set_shortage(_current_node(cluster), self)

    return {"check_usage": check_usage}


def _exit_handler(cluster: SimCluster) -> Any:
    def end_process(why: str) -> NoReturn:
        _current_node(cluster).fail(why)
        raise AssertionError

    return end_process
