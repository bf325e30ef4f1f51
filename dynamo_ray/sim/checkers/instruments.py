"""Patches server internals during a simulated run, so that the checkers can observe them.

The patches wrap the original functions, so production code needs no hooks.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import chain
from typing import Any, NoReturn
from unittest.mock import patch

from dynamo_ray.core.client import locality
from dynamo_ray.core.exact import gc
from dynamo_ray.core.membership.levels import LATEST
from dynamo_ray.core.messages.effects import Persist, PersistVotes
from dynamo_ray.core.messages.messages import Mint
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.node.space import DiskSpace
from dynamo_ray.core.replica import replica as replicas
from dynamo_ray.core.replica.fast_path import fast_record
from dynamo_ray.core.replica.replica import MintedRow, Replica
from dynamo_ray.native import compiled_node
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator import server as coordinators
from dynamo_ray.server.coordinator.fast_path import fast_path_for
from dynamo_ray.server.node import feature_gate, log_driver, snapshots
from dynamo_ray.server.node import server as nodes
from dynamo_ray.server.node.exact_keys import ExactKeyDriver
from dynamo_ray.server.node.fast_path import NodeFastPath
from dynamo_ray.server.node.housekeeping import Housekeeping
from dynamo_ray.server.node.register_store import RegisterStore
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.server.node.storage import NodeStorage
from dynamo_ray.sim.checkers.witness import witness_of
from dynamo_ray.sim.faults.releases import restrictions
from dynamo_ray.sim.hosts import Hosts, NodeHost
from dynamo_ray.sim.network import decode_mint
from dynamo_ray.storage.errors import AppendFailedError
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
SLOW_US = 1000  # slower appends run in the log's thread, as large appends always do


@contextmanager
def installed(cluster: Hosts) -> Iterator[None]:
    restricted = restrictions(cluster.current_level) if cluster.plan.is_mixed else []
    with ExitStack() as stack:
        # Install the release restrictions first, because the instruments must wrap them.
        for where, new in chain(restricted, _instruments(cluster)):
            stack.enter_context(patch.multiple(where, **new))
        yield


def _instruments(cluster: Hosts) -> Iterator[tuple[Any, dict[str, Any]]]:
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
    for module in (replicas, feature_gate):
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
        yield log_driver, {"INLINE_BYTES": 0}
    if plan.real_storage:
        original = Store.open

        def open_store(disk: Any, opening: Any) -> Store:
            return original(disk, opening, segment_bytes=SEGMENT_BYTES)

        yield Store, {"open": staticmethod(open_store)}


def _current_node(cluster: Hosts) -> NodeHost:
    host = cluster.current_host()
    assert isinstance(host, NodeHost), host.name
    return host


def _machine(cluster: Hosts) -> dict[str, Any]:
    def reporting(name: str, event: str) -> Any:
        action = getattr(Node, name)

        def on_event(self: Node, *args: Any) -> Any:
            out = action(self, *args)
            cluster.fire_event(_current_node(cluster).name, event)
            return out

        return on_event

    events = {"on_published": "published", "on_granted": "granted", "on_votes_synced": "voted"}
    return {name: reporting(name, one) for name, one in events.items()}


def _mints(cluster: Hosts) -> dict[str, Any]:
    original = Replica._mint_one

    def mint_one(self: Replica, mint: Mint, row: int, *more: Any) -> MintedRow:
        states, key = self.maps[mint.partitions[row]], mint.keys[row]
        before, minted = states.get(key), original(self, mint, row, *more)
        witness_of(_current_node(cluster)).record_mint(mint, row, before, states.get(key))
        return minted

    return {"_mint_one": mint_one}


def _fast_path(cluster: Hosts) -> type[NodeFastPath]:
    class WatchedFastPath(NodeFastPath):
        """A fast path that reports its new versions and log appends to the node's checker."""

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

        def _take_watched(self, payload: memoryview) -> bool:
            is_taken = bool(self._take(payload))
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


def _log(cluster: Hosts) -> dict[str, Any]:
    append, sync, renew = NodeStorage.append, NodeStorage.sync, NodeStorage.new_incarnation
    begin_level = NodeStorage.begin_level

    def on_append(self: NodeStorage, batch: Sequence[Persist]) -> AppendFailedError | None:
        host = _current_node(cluster)
        rows = witness_of(host).on_submit(batch)
        problem = append(self, batch)
        if problem is None:
            witness_of(host).on_logged(rows)
            cluster.fire_event(host.name, "appended")
        else:
            witness_of(host).on_append_failed(problem.cut_back)
        return problem

    def on_sync(self: NodeStorage) -> None:
        host = _current_node(cluster)
        covered = witness_of(host).on_sync()
        sync(self)
        witness_of(host).on_synced(covered)
        cluster.fire_event(host.name, "synced")

    def on_renew(self: NodeStorage, now_ms: int) -> bytes:
        incarnation = renew(self, now_ms)
        if incarnation:
            cluster.fire_event(_current_node(cluster).name, "incarnation")
        return incarnation

    def on_level(self: NodeStorage, level: int) -> bool:
        witness_of(_current_node(cluster)).check_level(level, "begins")
        return begin_level(self, level)

    return {
        "append": on_append,
        "sync": on_sync,
        "new_incarnation": on_renew,
        "begin_level": on_level,
    }


def _servers(cluster: Hosts) -> dict[str, Any]:
    begin, on_view = NodeServer.__init__, NodeServer.on_view

    def __init__(self: NodeServer, *args: Any) -> None:
        begin(self, *args)
        witness_of(_current_node(cluster)).on_start(self)

    def on_other_view(self: NodeServer, ring_changed: bool) -> None:
        on_view(self, ring_changed)
        _current_node(cluster).on_view()

    return {"__init__": __init__, "on_view": on_other_view}


def _votes(cluster: Hosts) -> dict[str, Any]:
    original = ExactKeyDriver.persist

    def persist(self: ExactKeyDriver, record: PersistVotes) -> None:
        if cluster.plan.is_mixed:
            witness_of(_current_node(cluster)).check_votes(record)
        original(self, record)

    return {"persist": persist}


def _registers(cluster: Hosts) -> dict[str, Any]:
    original = RegisterStore.begin

    def begin(self: RegisterStore) -> None:
        original(self)
        cluster.fire_event(_current_node(cluster).name, "noted")

    return {"begin": begin}


def _snapshots(cluster: Hosts) -> dict[str, Any]:
    original = snapshots.copy_slice

    def copy_slice(source: Any, partition: int, keys: list[bytes]) -> Any:
        witness_of(_current_node(cluster)).on_snapshot_slice(partition)
        return original(source, partition, keys)

    return {"copy_slice": copy_slice}


def _housekeeping(cluster: Hosts) -> dict[str, Any]:
    original = Housekeeping.check_usage

    def check_usage(self: Housekeeping, now_s: float) -> None:
        original(self, now_s)
        if shortage := _current_node(cluster).shortage:
            used, space = SHORTAGES[shortage]
            self._node.admission.memory.on_sample(used, 0, 100)
            self._node.admission.disk.on_sample(space)

    return {"check_usage": check_usage}


def _exit_handler(cluster: Hosts) -> Any:
    def end_process(why: str) -> NoReturn:
        _current_node(cluster).fail(why)
        raise AssertionError

    return end_process
