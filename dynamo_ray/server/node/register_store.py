"""Stores a node's registers of exact keys, in the subdirectory `exact/` of its data directory.

Paxos is safe only if a node remembers its votes. So a vote is always fsynced before it is sent,
whatever the cluster's durability level. Concurrent votes share one append and one fsync. If
recovery finds the store damaged or missing, it reports the partitions whose votes may be lost.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.messages.effects import PersistVotes
from dynamo_ray.core.metrics.histogram import Histogram
from dynamo_ray.core.node.space import DiskSpace
from dynamo_ray.core.replica.hints import Hints
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.deltas import is_delta
from dynamo_ray.native import new_map
from dynamo_ray.process import runtime
from dynamo_ray.server.node.snapshots import SnapshotTask
from dynamo_ray.server.node.storage import (
    SnapshotSchedule,
    concat_records,
    end_process,
    opening_of,
    size_of,
)
from dynamo_ray.server.node.writer import Writer
from dynamo_ray.storage import disk as disks
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.errors import (
    AppendFailedError,
    StorageError,
    SyncFailedError,
    WriteFailedError,
)
from dynamo_ray.storage.markers import FOLDER, has_voted, mark_voted
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.registers import exact_options, mark_doubted, recovery_advice
from dynamo_ray.storage.snapshot import SnapshotWriter
from dynamo_ray.storage.store import Store

# Minimum time between two checks of the free disk space and of the log's growth.
CHECK_EVERY_S = 0.05
RETRY_S = 5.0
OpenStore = tuple[RealDisk, Store]
_log = logging.getLogger("dynamo_ray.server")


class RegisterStore:
    """The durable store of one node's exact-key registers, recovered from disk on construction.

    The caller sets the callbacks `on_synced` and `on_failed` to learn the outcome of appends. If
    the disk is too full to create the store's directory, construction still succeeds, but appends
    fail until space is freed.
    """

    def __init__(
        self, home: RealDisk, open_store: Callable[[], OpenStore | None], settings: Settings
    ) -> None:
        folder, self._open_store = open_store(), open_store
        self._home = home
        self._folder = folder
        every = range(settings.partitions)
        if folder is not None:
            found, has_begun = folder[1].recover(), has_voted(home) or has_voted(folder[0])
        else:
            found, has_begun = Recovery([new_map() for _ in every]), has_voted(home)
            found.doubted = frozenset(every)
        self.maps = found.maps
        """The {key: register} map of each partition. The key `META_KEY` holds its metadata."""
        self.hints = Hints(0)
        self.is_new = not has_begun
        self._lacks_marker = has_begun and not has_voted(home)
        self.doubted = frozenset() if self.is_new else found.doubted
        """The partitions for which this node may have lost votes, for example to disk damage."""
        mark_doubted(self.maps, self.doubted)
        self.on_synced: Callable[[int], None] = lambda position: None
        """Called with a log position once all records up to that position are fsynced."""
        self.on_logged: Callable[[int], None] = lambda size: None
        """Called with the size in bytes of each append."""
        self.on_failed: Callable[[bool], None] = lambda cut_back: None
        """Called after a failed append, which drops all records that are not fsynced yet.

        The argument is True if the failed append left no partial data in the log.
        """
        self._is_renewed = False
        self._snapshots = SnapshotSchedule(settings.times.snapshot_s, found)
        self._next_check_at = 0.0
        self._covered_to = found.position if not found.frames else -1
        sizes = [sum(map(len, of.values())) for of in self.maps]
        self._logged, self._logged_bytes = sum(map(len, self.maps)), sum(sizes)
        self._fsync_s = 0.0
        self.fsyncs = Histogram()
        self._is_closed = False
        self._writer = Writer[PersistVotes](self._append, self._on_written, size_of)
        self._snapshot_task: asyncio.Task[None] | None = None
        self._snapshot: _RegisterSnapshotTask | None = None
        self._renew()

    def begin(self) -> None:
        """Create the marker file VOTED, which records that this node has begun to vote.

        Call this before the first vote, once all queued records are fsynced. Raises
        WriteFailedError if the disk is full.
        """
        # A restarted node that finds the marker but no registers knows that it has lost votes.
        if self._folder is None and not self._reopen():
            path = f"{self._home.name}/{FOLDER}"
            raise WriteFailedError(path, 0, "the disk is full", "free some disk space")
        try:
            mark_voted(self._disk)
            mark_voted(self._home)
        except SyncFailedError as error:
            end_process(error)

    async def begin_queued(self) -> bool:
        """Wait for all queued writes, and then record on disk that this node has begun to vote.

        Returns False if the store is closed. Raises WriteFailedError if the disk is full.
        """
        if self._is_closed:
            return False
        await self._writer.run(self.begin)
        return True

    def persist(self, records: Sequence[PersistVotes]) -> None:
        """Queue these records to be appended to the log and fsynced, in order and in one batch."""
        # Once a record with a partition's metadata is written, that partition is no longer doubted.
        if any(is_delta(state) for record in records for state in record.states):
            raise ValueError(
                "internal error: an exact key's register cannot be logged, because its first bytes"
                " would make recovery misread it as a delta; please report this as a bug"
            )
        if self._is_closed or not records:
            return
        self._writer.waiting += records
        self._writer.write_soon()

    def on_tick(self) -> None:
        """Take the periodic snapshot even if no writes follow, to free removed keys' space."""
        is_open = self._folder is not None
        if is_open and self._snapshots.is_overdue and self._store.position > self._covered_to:
            self._maybe_snapshot()

    def status(self) -> dict[str, Any]:
        return {
            "keys": sum(len(of) - (META_KEY in of) for of in self.maps),
            "bytes": self._live_bytes(),
            "log_bytes": self._store.bytes_since_snapshot if self._folder is not None else 0,
            "fsync_ms": round(self._fsync_s * 1000, 3),
        }

    async def close(self) -> None:
        self._is_closed = True
        if self._snapshot_task is not None:
            self._snapshot_task.cancel()
            await asyncio.wait([self._snapshot_task])
        await self._writer.close(self._close_store)

    def abandon(self) -> None:
        """Simulate a kill: release the directory without further writes or callbacks."""
        self._is_closed = True
        if self._snapshot is not None:
            self._snapshot.is_killed = True
        if self._snapshot_task is not None:
            self._snapshot_task.cancel()
        self._writer.abandon()
        self._close_disks()

    def _close_store(self) -> None:
        if self._folder is not None:
            with suppress(StorageError):
                self._store.close()
        self._close_disks()

    def _close_disks(self) -> None:
        for disk in (self._home, *(self._folder or ())[:1]):
            disk.close()

    @property
    def _disk(self) -> RealDisk:
        assert self._folder is not None
        return self._folder[0]

    @property
    def _store(self) -> Store:
        assert self._folder is not None
        return self._folder[1]

    def _on_written(
        self, batch: list[PersistVotes], size: int, problem: AppendFailedError | None
    ) -> None:
        if problem is None:
            self._logged += sum(len(record.states) for record in batch)
            self._logged_bytes += size
            self.on_synced(batch[-1].position)
            self.on_logged(size)
            self._maybe_snapshot()
        else:
            self.on_failed(problem.cut_back)

    def _append(self, batch: list[PersistVotes]) -> AppendFailedError | None:
        if self._folder is None and not self._reopen():
            path = f"{self._home.name}/{FOLDER}"
            return AppendFailedError(
                True, f"the disk is too full to store exact keys in {path}; free some disk space"
            )
        try:
            self._renew()
            self._restore_marker()
            self._store.append_columns(batch[0] if len(batch) == 1 else concat_records(batch))
            began = runtime.monotonic()
            self._store.sync()
            self._fsync_s = runtime.monotonic() - began
            self.fsyncs.observe(self._fsync_s)
        except AppendFailedError as error:
            _log.error("could not log votes on exact keys: %s", error)
            return error
        except Exception as error:
            end_process(error)
        self._end_doubt(batch)
        return None

    def _reopen(self) -> bool:
        # If the directory already contains data, only a restart can load that data.
        folder = self._open_store()
        if folder is None or any(folder[1].recover().maps):
            return False
        self._folder = folder
        return True

    def _renew(self) -> None:
        # This must precede the first append, because it makes the recovered records durable.
        if self._is_renewed or self._folder is None:
            return
        try:
            self._store.new_incarnation(runtime.wall_ms(), runtime.random_bytes(8))
            self._is_renewed = True
        except SyncFailedError as error:
            end_process(error)
        except StorageError as error:
            _log.error("exact keys are read-only until the log can be written again: %s", error)

    def _restore_marker(self) -> None:
        # Without the copy of VOTED outside exact/, a node that lost that folder would count as new.
        if not self._lacks_marker:
            return
        try:
            mark_voted(self._home)
        except WriteFailedError as error:
            raise AppendFailedError(True, str(error)) from error
        self._lacks_marker = False

    def _end_doubt(self, batch: list[PersistVotes]) -> None:
        doubted = self._store.doubted
        if not doubted:
            return
        rows = [row for one in batch for row in zip(one.partitions, one.keys, strict=True)]
        proved = {partition for partition, key in rows if key == META_KEY}
        try:
            if proved & doubted:
                self._store.proved(proved)
        except SyncFailedError as error:
            end_process(error)
        except StorageError as error:
            _log.error("could not save that partitions have all their votes again: %s", error)

    def _live_bytes(self) -> int:
        return sum(map(len, self.maps)) * self._logged_bytes // max(1, self._logged)

    def _maybe_snapshot(self) -> None:
        now = runtime.monotonic()
        if self._snapshot_task is not None or self._is_closed or now < self._next_check_at:
            return
        self._next_check_at = now + CHECK_EVERY_S
        log_bytes, room = self._store.bytes_since_snapshot, self._disk.room()
        space = None
        if room is not None:
            space = DiskSpace(*room, self._live_bytes(), self._store.log_bytes, log_bytes)
        if self._snapshots.is_due(space, log_bytes, self._store.position > self._covered_to):
            self._snapshot_task = asyncio.ensure_future(self._take_snapshot())

    async def _take_snapshot(self) -> None:
        self._snapshot = _RegisterSnapshotTask(self)
        try:
            if "problem" in await self._snapshot.take():
                self._next_check_at = runtime.monotonic() + RETRY_S
        finally:
            self._snapshot_task = self._snapshot = None

    async def begin_snapshot(self) -> SnapshotWriter:
        self._snapshots.begin()
        return await self._writer.run(self._store.begin_snapshot)

    async def wait_logged(self) -> None:
        await self._writer.written()

    async def on_snapshot(self, snapshot: SnapshotWriter) -> None:
        self._covered_to = snapshot.position
        try:
            await self._writer.run(self._store.release_log)
        except SyncFailedError as error:
            end_process(error)


class _RegisterSnapshotTask(SnapshotTask):
    def __init__(self, registers: RegisterStore) -> None:
        super().__init__(registers)
        self._registers = registers

    async def begin(self) -> SnapshotWriter:
        return await self._registers.begin_snapshot()

    async def wait_logged(self) -> None:
        await self._registers.wait_logged()

    async def on_finished(self, snapshot: SnapshotWriter) -> None:
        await self._registers.on_snapshot(snapshot)

    @property
    def is_tight(self) -> bool:
        return False


def open_registers(data_dir: str, config: ClusterConfig, member: Member) -> RegisterStore:
    """Open and recover a node's store of exact-key registers. Raises StorageError on failure.

    Call `open_storage` first, because that locks the data directory and detects a lost disk.
    """
    home = disks.disk_at(Path(data_dir))

    def open_store() -> OpenStore | None:
        try:
            home.make_dir(FOLDER)
            home.sync_dir("")
            disk = disks.disk_at(Path(data_dir) / FOLDER)
            with recovery_advice(disk):
                store = Store.open(disk, exact_options(home, opening_of(config, member, False)))
        except WriteFailedError as error:
            _log.error("exact keys are unavailable until disk space is freed: %s", error)
            return None
        if has_voted(disk) and not has_voted(home):
            with suppress(WriteFailedError):
                mark_voted(home)  # restore the deleted marker, in case exact/ is deleted next
        return disk, store

    return RegisterStore(home, open_store, config.settings)
