"""Stores a node's Paxos registers for linearizable keys, in the subdirectory `exact/`.

Paxos is safe only if a node remembers its votes. So a vote is always fsynced before it is sent,
whatever the cluster's durability level. Concurrent votes share one append and one fsync. If
recovery finds the store damaged or missing, it reports the partitions whose votes may be lost.
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from operator import attrgetter
from pathlib import Path
from typing import Any

from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.messages.effects import PersistVotes
from dynamo_ray.core.node.space import DiskSpace, snapshot_bytes
from dynamo_ray.core.replica.hints import Hints
from dynamo_ray.core.replica.unpersisted import size_of
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.deltas import has_delta
from dynamo_ray.native import new_map
from dynamo_ray.process import runtime
from dynamo_ray.server.node.durable_log import DurableLog, durably, end_process
from dynamo_ray.server.node.snapshots import SnapshotScheduler
from dynamo_ray.server.node.storage import opening_of
from dynamo_ray.server.node.synced_appends import Bind, BorrowedVoteLog, SyncedAppends
from dynamo_ray.server.node.writer import Writer
from dynamo_ray.storage import disk as disks
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.errors import AppendFailedError, StorageError, WriteFailedError
from dynamo_ray.storage.markers import FOLDER, has_voted, mark_voted
from dynamo_ray.storage.passes import Room
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.registers import exact_options, mark_doubted, recovery_advice
from dynamo_ray.storage.store import Store

# Minimum time between two checks of the free disk space and of the log's growth.
CHECK_EVERY_S = 0.05
OpenStore = tuple[RealDisk, Store]
_log = logging.getLogger("dynamo_ray.server")


class RegisterStore:
    """The durable store of one node's Paxos registers, recovered from disk on construction.

    The caller sets the callbacks `on_synced` and `on_failed` to learn the outcome of appends. If
    the disk is too full to create the store's directory, construction still succeeds, but appends
    fail until space is freed.
    """

    def __init__(
        self,
        home: RealDisk,
        open_store: Callable[[], OpenStore | None],
        settings: Settings,
        room: Room | None,
    ) -> None:
        self._home, self._open_store = home, open_store
        self._snapshot_s = settings.times.snapshot_s
        every = frozenset(range(settings.partitions))
        opened = open_store()
        found = (
            opened[1].recover(room=room)
            if opened
            else Recovery([new_map() for _ in every], doubted=every)
        )
        has_begun = has_voted(home) or (opened is not None and has_voted(opened[0]))
        self.maps = found.maps
        """The {key: register} map of each partition. The key `META_KEY` holds its metadata."""
        self.hints = Hints(0)
        self.is_new = not has_begun
        self._lacks_marker = has_begun and not has_voted(home)
        self.doubted = frozenset() if self.is_new else found.doubted
        """The partitions for which this node may have lost Paxos votes, as by disk damage."""
        mark_doubted(self.maps, self.doubted)
        self.on_synced: Callable[[int], None] = lambda position: None
        """Called with a log position once all records up to that position are fsynced."""
        self.on_logged: Callable[[int], None] = lambda size: None
        """Called with the size in bytes of each append."""
        self.on_failed: Callable[[bool], None] = lambda cut_back: None
        """Called after a failed append, which drops all records that are not fsynced yet.

        The argument is True if the failed append left no partial data in the log.
        """
        self.log = DurableLog(*opened, found, self._snapshot_s) if opened else None
        self._is_renewed = False
        self._next_check_at = 0.0
        self._nodes, self._other_held, self._data_bytes = 1, 0, size_of(self.maps)
        self.is_closed = False
        self._writer = Writer[PersistVotes](
            self._append, self._on_written, attrgetter("size"), start=self._start_append
        )
        self.unwritten = self._writer.waiting
        self._appends = SyncedAppends(self._writer)
        self.snapshots = SnapshotScheduler(self, self._writer, self._release_log)
        self._renew()

    def begin(self) -> None:
        """Create the marker file VOTED, which records that this node takes part in Paxos.

        Must be called before the node's first vote, and only when all queued records have been
        fsynced. Raises WriteFailedError if the disk is full.
        """
        # A restarted node that finds the marker but no registers knows that it has lost votes.
        if (log := self.log or self._reopen()) is None:
            path = f"{self._home.name}/{FOLDER}"
            raise WriteFailedError(path, 0, "the disk is full", "free some disk space")
        durably(mark_voted, log.disk)
        durably(mark_voted, self._home)

    async def begin_queued(self) -> bool:
        """Record on disk that this node may cast Paxos votes, so a restart can detect lost votes.

        Waits for all queued disk writes first. Returns False if the store is closed. Raises
        WriteFailedError if the disk is full.
        """
        if self.is_closed:
            return False
        await self._writer.run(self.begin)
        return True

    def persist(self, records: Sequence[PersistVotes]) -> None:
        """Queue these records to be appended to the log and fsynced, in order and in one batch."""
        if any(has_delta(one.states) for one in records):
            raise ValueError(
                "internal error: an exact key's register cannot be logged, because its first bytes"
                " would make recovery misread it as a delta; please report this as a bug"
            )
        if self.is_closed or not records:
            return
        self._writer.waiting += records
        self._writer.write_soon()

    def lend_log(self, max_bytes: int, bind: Bind) -> BorrowedVoteLog | None:
        """Lend the log to C code, to append about `max_bytes`. Return None if it cannot be lent."""
        log = self._plain_log()
        return None if log is None else self._appends.lend(log, max_bytes, bind)

    def take_back_log(self, borrowed: BorrowedVoteLog | None, *end: int) -> None:
        """Resume writing the log from Python, and account for what the C fast path has appended."""
        if borrowed is not None:
            self._appends.take_back(borrowed, *end)
            self._on_logged(sum(record.size for record in borrowed.written))
        self._writer.write_soon()

    def measure(self, nodes: int, other_held: int) -> DiskSpace | None:
        """Recount the size of the data, and return the disk space for this log if it is known.

        `nodes` nodes share the disk. `other_held` bytes are needed for a snapshot of ordinary keys.
        """
        self._nodes, self._other_held, self._data_bytes = nodes, other_held, size_of(self.maps)
        return self._check_space()

    def on_tick(self) -> None:
        """Take a snapshot if one is due, so that even an idle node reclaims disk space."""
        log, needs_space = self.log, self.snapshots.is_tight() or self.snapshots.owes_truncation
        if log is not None and (log.is_snapshot_overdue or log.is_release_overdue or needs_space):
            self._maybe_snapshot()

    async def erase(self) -> dict[str, Any]:
        """Replace all files of the exact keys by a new snapshot, and return its statistics."""
        if self.log is None:
            return {"problem": "the disk is too full to open their files; free some disk space"}
        return await self.snapshots.erase(self.log, self._release_log)

    @property
    def is_writing(self) -> bool:
        """Whether a thread is writing to the disk, or fsyncing."""
        return self._writer.is_busy

    def status(self) -> dict[str, Any]:
        return {
            "keys": sum(len(of) - (META_KEY in of) for of in self.maps),
            "bytes": self._data_bytes,
            "log_bytes": self.log.log_bytes if self.log else 0,
            "fsync_ms": round(self.log.last_fsync_s * 1000, 3) if self.log else 0.0,
            "has_lost_log": bool(self.log and self.log.store.loss),
        }

    async def close(self) -> None:
        self.is_closed = True
        await self.snapshots.close()
        await self._writer.close(self._close_store)
        self._appends.close()

    def abandon(self) -> None:
        """Simulate a kill: release the directory without further writes or callbacks."""
        self.is_closed = True
        if self.snapshots.running is not None:
            self.snapshots.running.is_killed = True
        self.snapshots.cancel()
        self._writer.abandon()
        self._appends.close()
        self._close_disks()

    def _close_store(self) -> None:
        if self.log is not None:
            with suppress(StorageError):
                self.log.close()
        self._close_disks()

    def _close_disks(self) -> None:
        self._home.close()
        if self.log is not None:
            self.log.disk.close()

    def _on_written(
        self, batch: list[PersistVotes], size: int, problem: AppendFailedError | None
    ) -> None:
        if problem is None:
            self.on_synced(batch[-1].position)
            self._on_logged(size)
        else:
            if self.log is not None and not self.log.store.loss:
                self.log.on_failed("log", problem)
            self.on_failed(problem.cut_back)

    def _on_logged(self, size: int) -> None:
        if size and self.log is not None:
            self.log.failing.on_written("log")
        self.on_logged(size)
        self._maybe_snapshot()

    def _plain_log(self) -> DurableLog | None:
        """Return the log if C code may append to it, or None."""
        # C only appends. It cannot write the marker file or update the list of doubted partitions.
        return None if not self.log or self._lacks_marker or self.log.store.doubted else self.log

    def _start_append(self, batch: list[PersistVotes]) -> bool:
        try:
            return (log := self._plain_log()) is not None and self._appends.start(log, batch)
        except Exception as error:
            end_process(error)  # for the same reason as in `_append`

    def _append(self, batch: list[PersistVotes]) -> AppendFailedError | None:
        try:
            return self._write_and_sync(batch)
        except Exception as error:
            # The next batch's fsync would acknowledge these votes too (rule fsynced-votes).
            end_process(error)

    def _write_and_sync(self, batch: list[PersistVotes]) -> AppendFailedError | None:
        if (log := self.log or self._reopen()) is None:
            path = f"{self._home.name}/{FOLDER}"
            return AppendFailedError(
                True, f"the disk is too full to store exact keys in {path}; free some disk space"
            )
        self._renew()
        if problem := self._restore_marker(log) or log.append(batch):
            return problem
        log.sync()
        if doubted := log.store.doubted:
            # Once a partition's metadata is written, that partition is no longer doubted.
            rows = [row for one in batch for row in zip(one.partitions, one.keys, strict=True)]
            if proved := doubted & {partition for partition, key in rows if key == META_KEY}:
                log.proved(proved)
        return None

    def _reopen(self) -> DurableLog | None:
        # If the directory already contains data, only a restart can load that data.
        if (opened := self._open_store()) and not any((found := opened[1].recover()).maps):
            self.log = DurableLog(*opened, found, self._snapshot_s)
        return self.log

    def _renew(self) -> None:
        if not self._is_renewed and self.log is not None:
            self._is_renewed = bool(self.log.new_incarnation(runtime.wall_ms()))

    def _restore_marker(self, log: DurableLog) -> AppendFailedError | None:
        # Without the copy of VOTED outside exact/, a node that lost that folder would count as new.
        what = "the file VOTED"
        if self._lacks_marker and not log.try_write("identity", what, mark_voted, self._home):
            return AppendFailedError(True, "the file VOTED is missing; free some disk space")
        self._lacks_marker = False
        return None

    def _check_space(self) -> DiskSpace | None:
        if self.log is None or self.is_closed:
            return None
        held, is_running = snapshot_bytes(self.maps, self._data_bytes), bool(self.snapshots.running)
        self.snapshots.space = self.log.space(held, self._nodes, is_running, self._other_held)
        return self.snapshots.space

    def _maybe_snapshot(self) -> None:
        now = runtime.monotonic()
        if self.log and not (self.snapshots.running or self.is_closed or now < self._next_check_at):
            self._next_check_at = now + CHECK_EVERY_S
            self._check_space()
            self.snapshots.start_if_due(self.log)

    async def _release_log(self) -> None:
        assert self.log is not None
        await self._writer.run(durably, self.log.store.release_log)


def open_registers(
    data_dir: str, config: ClusterConfig, member: Member, room: Room | None = None
) -> RegisterStore:
    """Open and recover a node's store of Paxos registers. Raises StorageError on failure.

    `open_storage` must run first: it locks the data directory and detects a lost disk.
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

    return RegisterStore(home, open_store, config.settings, room)
