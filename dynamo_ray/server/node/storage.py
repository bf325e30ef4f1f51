"""The server's interface to a node's data directory: recovery, log, snapshots and saved view.

It converts storage errors into results for the state machine, and tracks positions in the log. The
methods block; the server decides in which thread they run.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View, merge_views
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.messages.effects import Grant, Persist, PersistVotes
from dynamo_ray.core.metrics.histogram import Histogram
from dynamo_ray.core.node.space import DiskSpace
from dynamo_ray.core.replica.recent_put_ids import RecentPuts
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.native import new_map
from dynamo_ray.process import runtime
from dynamo_ray.server.node.recovery_progress import RecoveryProgress
from dynamo_ray.storage import disk as disks
from dynamo_ray.storage.codec import Columns, warm_up
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.errors import (
    AppendFailedError,
    StorageError,
    SyncFailedError,
    WriteFailedError,
)
from dynamo_ray.storage.log import BorrowedLog
from dynamo_ray.storage.markers import mark_legacy
from dynamo_ray.storage.ownership import OpenOptions
from dynamo_ray.storage.puts import PATH as PUTS
from dynamo_ray.storage.puts import load_puts, save_puts
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.snapshot import SnapshotWriter
from dynamo_ray.storage.store import Store
from dynamo_ray.storage.views import load_view, save_view

SNAPSHOT_BYTES = 64 * 1024 * 1024
# The log is truncated after this multiple of the time for which retries need it. The factor exceeds
# 1 because log positions are sampled only every tenth of that time.
TRUNCATE_AFTER = 1.2
_log = logging.getLogger("dynamo_ray.server")


class SnapshotSchedule:
    """Decides when a node's next snapshot is due.

    Snapshots are normally `snapshot_s` seconds apart. If the recovery at startup (`found`) detected
    damaged files, the first one is due at once. A long log makes one due early, but no sooner than
    `min_interval_s` after the last one began.
    """

    def __init__(self, snapshot_s: float, found: Recovery, min_interval_s: float = 0.0) -> None:
        self._snapshot_s = snapshot_s
        self._min_interval_s = min_interval_s
        self._was_damaged = found.suspect or bool(found.quarantined)
        self._taken_at = runtime.monotonic()

    def begin(self) -> None:
        self._taken_at = runtime.monotonic()

    @property
    def is_overdue(self) -> bool:
        return runtime.monotonic() - self._taken_at >= self._snapshot_s

    def is_due(self, space: DiskSpace | None, log_bytes: int, has_new_records: bool) -> bool:
        """Return whether to take a snapshot now, given the disk space and the size of the log."""
        snapshot_bytes = space.held if space is not None else 0
        if space is not None and space.free <= snapshot_bytes:
            return False
        if self._was_damaged:
            self._was_damaged = False
            return True
        if has_new_records and self.is_overdue:
            return True
        if space is not None and space.wants_snapshot:
            return True
        is_long = log_bytes > max(SNAPSHOT_BYTES, snapshot_bytes)
        return is_long and runtime.monotonic() - self._taken_at >= self._min_interval_s


class NodeStorage:
    def __init__(
        self, disk: RealDisk, store: Store, config: ClusterConfig, recovering: RecoveryProgress
    ) -> None:
        times, limits = config.settings.times, config.settings.limits
        keep_ms = int(times.remember_s * 1000)
        self.puts = RecentPuts(keep_ms, limits.remembered_puts, new_map)
        self.puts.remember(load_puts(disk).items())
        recovering.begin()
        found = store.recover(self._remember, recovering.on_progress)
        recovering.end(found.records, found.bytes)
        self.maps = found.maps
        self.hints = found.hints
        self.recovery: dict[str, Any] = {
            **recovering.to_dict(),
            "torn_bytes": found.torn_bytes,
            "quarantined": sorted(found.quarantined),
            "suspect": found.suspect,
            "notes": found.notes[:20],
        }
        self.saved_view = View()
        self.had_view = False
        """True if a saved membership view was found in the data directory at startup."""
        self.fsyncs = Histogram()
        self.appended = 0
        self._disk = disk
        self._store = store
        # How long log segments are kept, so that a restarted node can recognise retried puts.
        self._keep_s = times.remember_s
        self._positions: deque[tuple[float, int]] = deque()
        # The end of the log if the last snapshot covers all of it; else -1.
        self._covered_to = store.position if not found.frames else -1
        self._view_lock, self._sync_lock = runtime.Lock(), runtime.Lock()
        self._is_closed = False
        # The log is kept for `_keep_s` anyway, so more frequent snapshots would free no space.
        self._snapshots = SnapshotSchedule(times.snapshot_s, found, self._keep_s / 10)
        self._truncated_at = self._puts_saved_at = runtime.monotonic()

    def init_replica(self, replica: Replica) -> None:
        replica.puts = self.puts
        replica.doubted = self._store.doubted
        replica.load_hints(self.hints)
        self.hints = {}

    # ---- the log

    def append(self, batch: Sequence[Persist]) -> AppendFailedError | None:
        try:
            self._store.append_columns(batch[0] if len(batch) == 1 else concat_records(batch))
        except AppendFailedError as error:
            _log.error("%s", error)
            return error
        except Exception as error:
            # After a failed fsync or an unexpected error, the log may lack data that is in memory.
            # Continuing could acknowledge writes that are not persisted (rule durable-release).
            end_process(error)
        self.appended = batch[-1].position
        return None

    def lend_log(self, max_bytes: int, max_changes: int) -> BorrowedLog | None:
        return self._store.lend_log(max_bytes, max_changes)

    def take_back_log(self, size: int, position: int, is_torn: bool) -> None:
        try:
            self._store.take_back_log(size, position, is_torn)
        except Exception as error:  # the log's length is unknown now
            end_process(error)

    def sync(self) -> None:
        """Fsync everything appended to the log so far. If the fsync fails, the process exits."""
        with self._sync_lock:
            if self._is_closed:  # closing has synced everything
                return
            began = runtime.monotonic()
            try:
                self._store.sync()
            except StorageError as error:
                end_process(error)
            self.fsyncs.observe(runtime.monotonic() - began)

    def new_incarnation(self, now_ms: int) -> bytes:
        """Create, save and return a new incarnation id, or b"" if saving fails (rule fresh-ids)."""
        try:
            return self._store.new_incarnation(now_ms, runtime.random_bytes(8))
        except SyncFailedError as error:
            end_process(error)
        except StorageError as error:
            _log.error("could not write a new incarnation: %s", error)
            return b""

    @property
    def earlier_incarnation(self) -> bytes:
        return self._store.earlier_incarnation

    def passing_incarnation(self, now_ms: int) -> bytes:
        """Return a temporary incarnation id for a node whose disk is too full to save a new one.

        With this id the node can serve reads, but it must not mint. Returns b"" on a disk error.
        """
        # Recovered data that cannot be made durable must not be served at all.
        try:
            return self._store.passing_incarnation(now_ms, runtime.random_bytes(8))
        except SyncFailedError as error:
            end_process(error)
        except StorageError as error:
            _log.error("cannot serve the recovered data, as it may not be durable: %s", error)
            return b""

    @property
    def log_bytes(self) -> int:
        return self._store.bytes_since_snapshot

    # ---- snapshots (the log must not be truncated while an append runs)

    def space(self, held: int, nodes: int, is_snapshotting: bool) -> DiskSpace | None:
        """Return the disk's free space and this node's space needs, or None if they are unknown.

        `held` is the expected size of a snapshot in bytes, and `nodes` is the number of nodes that
        share the disk. `is_snapshotting` is True while a snapshot is being written.
        """
        room = self._disk.room()
        if room is None:
            return None
        return DiskSpace(*room, held, self._store.log_bytes, self.log_bytes, nodes, is_snapshotting)

    def wants_snapshot(self, space: DiskSpace | None) -> bool:
        self._sample_position()
        return self._snapshots.is_due(
            space, self.log_bytes, self._store.position > self._covered_to
        )

    @property
    def starts_segment(self) -> bool:
        """True if the next append creates a new log file, which is too slow for the event loop."""
        return self._store.starts_segment

    def begin_snapshot(self) -> SnapshotWriter:
        self._snapshots.begin()
        return self._store.begin_snapshot()

    def on_snapshot(self, taken: SnapshotWriter) -> None:
        self._covered_to = taken.position

    @property
    def needs_truncation(self) -> bool:
        return runtime.monotonic() - self._truncated_at > self._keep_s * TRUNCATE_AFTER

    def cut_log(self) -> int:
        """Delete old log segments whose data is in the last snapshot, and return their number."""
        self._truncated_at = runtime.monotonic()
        horizon = self._truncated_at - self._keep_s
        through = 0
        while self._positions and self._positions[0][0] <= horizon:
            through = self._positions.popleft()[1]
        if self._puts_saved_at <= horizon and self._disk.exists(PUTS):
            self._disk.remove(PUTS)
        return self._store.cut_log(through)

    @property
    def has_covered(self) -> bool:
        return self._store.has_covered

    def release_log(self, puts: Mapping[bytes, bytes]) -> int:
        """Delete all log segments whose data is in the last snapshot, and return their number.

        A restarted node would read recent put ids from those segments to recognise retried puts, so
        these ids (`puts`) are saved to a separate file.
        """
        self._puts_saved_at = runtime.monotonic()
        try:
            with suppress(WriteFailedError):
                save_puts(self._disk, puts)
                return self._store.release_log()
            # The disk is too full even for the put ids, so delete the log first to free space.
            removed = self._store.release_log()
            save_puts(self._disk, puts)
            return removed
        except SyncFailedError as error:
            end_process(error)

    def _sample_position(self) -> None:
        now = runtime.monotonic()
        if not self._positions or now - self._positions[-1][0] > self._keep_s / 10:
            self._positions.append((now, self._store.position))

    # ---- the rest of the directory

    def proved(self, partitions: frozenset[int]) -> bool:
        """Record on disk that these partitions are no longer doubted. Return False on failure."""
        return self._try_write(self._store.proved, partitions)  # rule proven-copies

    def doubt(self, partitions: frozenset[int]) -> bool:
        return self._try_write(self._store.doubt, partitions)

    def persist_view(self, view: View) -> bool:
        """Merge `view` into the view saved on disk. Return False if it could not be written."""
        # Only this node publishes who gets its slots, so if that is not saved, no other member can
        # restore it (rule single-writer). Merging ensures that an older view never replaces a newer
        # one, whichever thread runs first.
        with self._view_lock:
            if self._is_closed:  # another process may use the directory by now
                return False
            newer = merge_views(self.saved_view, view)
            try:
                save_view(self._disk, newer)
            except SyncFailedError as error:
                end_process(error)
            except StorageError as error:
                _log.error("the membership view could not be saved: %s", error)
                return False
            self.saved_view = newer
        return True

    @property
    def granted(self) -> Mapping[int, tuple[int, int]]:
        return self._store.granted

    def grant(self, promises: Sequence[Grant]) -> bool:
        what = {one.partition: (one.slot, one.generation) for one in promises}
        return self._try_write(self._store.grant, what)  # rule sealed-handover

    @property
    def is_held_back(self) -> bool:
        return self._store.is_held_back

    def begin_level(self, level: int) -> bool:
        return self._try_write(self._store.begin_level, level)

    def _try_write(self, write: Callable[..., None], *what: Any) -> bool:
        try:
            write(*what)
        except SyncFailedError as error:
            end_process(error)
        except StorageError as error:
            _log.error("%s", error)
            return False
        return True

    def recover_view(self, view: View) -> View:
        known = load_view(self._disk)
        self.had_view = known is not None
        self.saved_view = known or View()
        return merge_views(view, self.saved_view)

    def close(self, has_unlogged: bool = False) -> None:
        """Wait for other threads to finish their writes to the directory, and close the log.

        Pass `has_unlogged=True` if some acknowledged writes are not in the log. The node then
        doubts its partitions at the next startup.
        """
        with self._view_lock, self._sync_lock:
            self._is_closed = True
            self._store.close(is_complete=not has_unlogged)

    def abandon(self) -> None:
        self._disk.close()

    def _remember(self, key: bytes, before: bytes, after: bytes | None) -> None:
        self.puts.on_replayed(before, after)


def concat_records(batch: Sequence[Persist | PersistVotes]) -> Columns:
    hints: list[bytes] = []
    if any(one.hints for one in batch):
        hints = [hint for one in batch for hint in one.hints or [b""] * len(one.keys)]
    return Columns(
        [p for one in batch for p in one.partitions],
        [key for one in batch for key in one.keys],
        [state for one in batch for state in one.states],
        hints,
    )


def size_of(record: Persist | PersistVotes) -> int:
    return sum(map(len, filter(None, record.states)))


def open_storage(
    config: ClusterConfig,
    member: Member,
    data_dir: str,
    first_start: bool,
    recovering: RecoveryProgress,
) -> NodeStorage:
    """Open a node's data directory and recover its data. Raises StorageError if that fails."""
    warm_up()
    disk = disks.disk_at(Path(data_dir))
    mark_legacy(disk, first_start)
    store = Store.open(disk, opening_of(config, member, first_start))
    return NodeStorage(disk, store, config, recovering)


def opening_of(config: ClusterConfig, member: Member, first_start: bool) -> OpenOptions:
    return OpenOptions(
        config.cluster_id,
        member.node,
        runtime.random_bytes(8),
        member.name,
        config.settings.partitions,
        config.settings.durability,
        disks.boot_id(),
        runtime.wall_ms(),
        first_start,
    )


def end_process(error: Exception) -> NoReturn:
    """Log `error` and exit the process. Used after a failed fsync.

    Continuing is unsafe, because the kernel may have dropped the unwritten data, and a second fsync
    could still report success. After the restart, the node doubts its partitions (rule
    proven-copies).
    """
    text = f"{error}; the node stops now, because it cannot guarantee that data is on disk"
    _log.critical("%s", text)
    runtime.end_process(text)
