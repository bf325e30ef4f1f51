"""A write-ahead log with snapshots. A node has one for ordinary and one for linearizable keys.

A write that fails, as on a full disk, is reported to the caller and may be retried. A failed fsync
ends the process. The methods block; the caller decides in which thread they run.
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from typing import Any, NoReturn

from dynamo_ray.core.membership.failing_writes import FailingWrites
from dynamo_ray.core.messages.effects import Persist, PersistVotes
from dynamo_ray.core.metrics.histogram import Histogram
from dynamo_ray.core.node.erasure import ErasureSchedule
from dynamo_ray.core.node.space import DiskSpace, is_scheduled
from dynamo_ray.errors import parts_of
from dynamo_ray.process import runtime
from dynamo_ray.storage import quarantine
from dynamo_ray.storage.codec import Columns
from dynamo_ray.storage.disk import FileHandle, RealDisk
from dynamo_ray.storage.errors import AppendFailedError, StorageError, SyncFailedError
from dynamo_ray.storage.log import list_segments, segment_path
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.snapshot import SnapshotWriter
from dynamo_ray.storage.store import Store
from dynamo_ray.wire.open_files import shortage

SNAPSHOT_BYTES = 64 * 1024 * 1024
MAX_OPEN = 100
_log = logging.getLogger("dynamo_ray.server")


class DurableLog:
    """A node's write-ahead log and its snapshot schedule. `found` is what `store` recovered.

    Snapshots are normally `snapshot_s` seconds apart. A short log lengthens that interval, and a
    long one shortens it, down to `min_gap_s`. If recovery found damaged files, the first snapshot
    is due at once. A failed snapshot stays due. `erasure` limits all these waits.
    """

    def __init__(
        self, disk: RealDisk, store: Store, found: Recovery, snapshot_s: float, min_gap_s: float = 0
    ) -> None:
        self.disk, self.store = disk, store
        self.appended = 0
        """The sequence number of the last record that was appended to the log."""
        self.fsynced_in_c = 0
        self.fsyncs = Histogram()
        self.last_fsync_s = 0.0
        self.failing = FailingWrites()
        self.is_snapshotting = False
        self.interval_share = 1.0
        """Below 1, this makes snapshots due earlier than those of other nodes."""
        self._older_loss = ""  # a lost file that the next snapshot makes up for
        self._sync_lock = runtime.Lock()
        self._is_closed = False
        self._snapshot_s, self._min_gap_s = snapshot_s, min_gap_s
        self._snapshot_at = runtime.monotonic()
        loaded = found.generation.files.values() if found.generation else ()
        self._snapshot_bytes = sum(entry.size for entry in loaded)
        self._needs_snapshot = found.suspect or bool(found.quarantined)
        # The end of the log if the last snapshot covers all of it; else -1.
        self._covered_to = store.position if not (found.frames or found.damages) else -1
        began_ms = found.generation.began_ms if found.generation else store.identity.created_ms
        age_s = (runtime.wall_ms() - began_ms) / 1000  # negative if a clock was wrong
        self.erasure = ErasureSchedule(
            snapshot_s, self._snapshot_at - (age_s if age_s >= 0 else inf)
        )
        quarantine.move_unfinished_segments(disk)

    @property
    def fsynced(self) -> int:
        """The position of the last frame that is known to be durable."""
        return max(self.store.synced, self.fsynced_in_c)

    def append(self, batch: Sequence[Persist | PersistVotes]) -> AppendFailedError | None:
        """Append all these records and return None, or return the error that prevented it."""
        try:
            self.store.append_columns(batch[0] if len(batch) == 1 else concat_records(batch))
        except AppendFailedError as error:
            if not self.store.loss:  # which is logged once
                _log.error("%s", error)
            return error
        except Exception as error:
            # After a failed fsync or an unexpected error, the log may lack data that is in memory.
            # Continuing could acknowledge writes that are not persisted (rule durable-release).
            end_process(error)
        self.appended = batch[-1].position
        return None

    def sync(self) -> None:
        """Fsync everything appended to the log so far. If the fsync fails, the process exits."""
        with self._sync_lock:
            if self._is_closed:  # closing has synced everything
                return
            began = runtime.monotonic()
            try:
                self.store.sync()
            except Exception as error:
                end_process(error)
            self.last_fsync_s = runtime.monotonic() - began
            self.fsyncs.observe(self.last_fsync_s)

    def new_incarnation(self, now_ms: int) -> bytes:
        """Make the recovered data durable, and save and return a new incarnation id.

        Call this before appending, so that no version id is reused (rule fresh-ids). Returns b"" if
        saving fails.
        """
        try:
            return durably(self.store.new_incarnation, now_ms, runtime.random_bytes(8))
        except StorageError as error:
            if not self.store.loss:
                _log.error("could not write a new incarnation: %s", error)
            return b""

    def proved(self, partitions: frozenset[int]) -> bool:
        """Record on disk that these partitions have been rebuilt. Return False on failure."""
        return self.try_write("identity", "the end of a rebuild", self.store.proved, partitions)

    def try_write(self, kind: str, what: str, write: Callable[..., None], *args: Any) -> bool:
        """Call `write`. Exit on a failed fsync; report any other storage error and return False."""
        if self.store.loss:
            return False
        try:
            durably(write, *args)
        except StorageError as error:
            _log.error("%s could not be saved: %s", what, error)
            self.on_failed(kind, error)
            return False
        self.failing.on_written(kind)
        return True

    def on_failed(self, kind: str, error: BaseException, stays_due: bool = False) -> None:
        """Count a failed write of this `kind` for the node's status."""
        while isinstance(error.__cause__, StorageError):
            error = error.__cause__
        cause = parts_of(error)[0] or repr(error)  # the status has its own advice
        self.failing.on_failed(kind, cause, runtime.monotonic(), stays_due)

    def check_files(self) -> str:
        """Say why a restart would not find all data, or return "". May make a snapshot due."""
        if loss := self.store.check_log():
            return loss
        if not self._older_loss and not self.is_snapshotting:
            self._older_loss = self.store.check_older_files()
            self._needs_snapshot |= bool(self._older_loss)
        return self._older_loss

    def sweep_quarantine(self, now_ms: int, is_rebuilt: bool, keep_ms: int) -> None:
        """Delete the quarantined files that are old, or whose space is needed."""
        with suppress(StorageError):
            free = room[0] if (room := self.disk.room()) else None
            if names := durably(quarantine.sweep, self.disk, now_ms, free, is_rebuilt, keep_ms):
                _log.warning("deleted %d files in %s/quarantine", len(names), self.disk.name)

    def close(self, has_unlogged: bool = False) -> None:
        """Wait for a running fsync, and close the log.

        Pass `has_unlogged=True` if some acknowledged writes are not in the log. The node then
        treats its partitions as possibly incomplete at the next startup.
        """
        with self._sync_lock:
            self._is_closed = True
            self.store.close(is_complete=not has_unlogged)

    # ---- snapshots

    @property
    def log_bytes(self) -> int:
        return self.store.bytes_since_snapshot

    def space(
        self, held: int, nodes: int = 1, is_snapshotting: bool = False, other_held: int = 0
    ) -> DiskSpace | None:
        """Measure the disk and the log, or return None. The arguments are fields of the result."""
        room = self.disk.room()
        if room is None:
            return None
        sizes = held, self.store.log_bytes, self.log_bytes
        return DiskSpace(
            *room, *sizes, nodes, is_snapshotting, other_held, replaced=self._snapshot_bytes
        )

    @property
    def is_snapshot_overdue(self) -> bool:
        now_s, share = runtime.monotonic(), self.interval_share
        if not self.has_changed:
            self.erasure.on_unchanged(now_s)
            return self._needs_snapshot
        age_s, interval_s = now_s - self._snapshot_at, self._snapshot_s * share
        is_old = is_scheduled(age_s, interval_s, self.log_bytes, self._snapshot_bytes)
        return self._needs_snapshot or is_old or self.erasure.is_snapshot_due(now_s, share)

    @property
    def has_changed(self) -> bool:
        """Whether the log has records that the last snapshot does not cover."""
        return self.store.position > self._covered_to

    @property
    def may_hold_old_values(self) -> bool:
        """Whether the files may have values that are no longer in memory."""
        return self.has_changed or self.store.has_covered or self.is_snapshotting

    @property
    def is_release_overdue(self) -> bool:
        return self.erasure.is_release_due(runtime.monotonic()) and self.store.has_covered

    def wants_snapshot(self, space: DiskSpace | None) -> bool:
        """Return whether to take a snapshot now, given the disk space and the size of the log."""
        snapshot_bytes = space.held if space is not None else 0
        if space is not None and space.free <= snapshot_bytes:
            return False
        if self.is_snapshot_overdue or (space is not None and space.wants_snapshot):
            return True
        is_long = self.log_bytes > max(SNAPSHOT_BYTES, snapshot_bytes) * self.interval_share
        # After a mass delete, the last snapshot mostly holds keys that are gone.
        has_shrunk = space is not None and space.replaced > 2 * space.held + SNAPSHOT_BYTES
        is_outdated = has_shrunk and self.has_changed
        return (
            is_long or is_outdated
        ) and runtime.monotonic() - self._snapshot_at >= self._min_gap_s

    def begin_snapshot(self) -> SnapshotWriter:
        """Start a new log segment and a snapshot. Must not run concurrently with an append."""
        self._snapshot_at, self._needs_snapshot = runtime.monotonic(), True
        return durably(self.store.begin_snapshot, runtime.wall_ms())

    def open_segments(self) -> list[FileHandle]:
        """Return handles of the log's oldest files, as far as they can be opened."""
        files: list[FileHandle] = []
        with suppress(StorageError, OSError):
            for number in list_segments(self.disk)[:MAX_OPEN]:
                files.append(self.disk.opened(segment_path(number)))
                if shortage(files[-1].fd):  # the remaining descriptors are for writing
                    return files[:-1]
        return files

    def on_snapshot(self, taken: SnapshotWriter) -> None:
        self._covered_to, self._needs_snapshot = taken.position, False
        self._older_loss = ""
        self.erasure.on_snapshot(self._snapshot_at)
        self.failing.on_written("snapshot")
        self._snapshot_bytes = sum(entry.size for entry in taken.checksums)


def durably[T](write: Callable[..., T], *args: Any) -> T:
    """Call `write`, and end the process if one of its fsyncs fails. Other errors are raised."""
    try:
        return write(*args)
    except SyncFailedError as error:
        end_process(error)


def end_process(error: Exception) -> NoReturn:
    """Log `error` and exit the process after a failed fsync.

    Continuing is unsafe, because the kernel may have dropped the unwritten data, and a second fsync
    could still report success. After the restart, the node treats its partitions as possibly
    incomplete. See the rule proven-copies in docs/internals/invariants.md.
    """
    text = f"{error}; the node stops now, because it cannot guarantee that data is on disk"
    _log.critical("%s", text)
    runtime.end_process(text)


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


def size_of(record: Persist) -> int:
    return sum(map(len, filter(None, record.states)))
