"""The Store class, which manages a node's data directory: its identity, log and snapshots.

Call `open`, `recover` and `new_incarnation` in that order, then `append` and `sync` as needed, and
finally `close`. After a failed append, call `new_incarnation` again. After a failed sync, restart
the node. The store never sleeps, reads the time or generates random numbers.

The store is not thread-safe, except that other threads may call these during an `append`:

- `sync`, `check_log` and `check_older_files`
- `write` and `finish` of a snapshot
- the methods that rewrite the IDENTITY file (`new_incarnation`, `proved`, `doubt` and `grant`), but
  only one of them at a time
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any

from dynamo_ray.core.settings import Durability
from dynamo_ray.storage import identity as identities
from dynamo_ray.storage.checksummed import read_checksummed, write_checksummed
from dynamo_ray.storage.codec import Record, Records, columns_of
from dynamo_ray.storage.damage import Validator
from dynamo_ray.storage.disk import Disk, RealDisk
from dynamo_ray.storage.errors import (
    AppendFailedError,
    StorageError,
    SyncFailedError,
    WriteFailedError,
)
from dynamo_ray.storage.frames import StoreId
from dynamo_ray.storage.identity import Identity
from dynamo_ray.storage.loader import OnReplaced
from dynamo_ray.storage.log import (
    SEGMENT_BYTES_MAX,
    BorrowedLog,
    Log,
    LogEnd,
    list_segments,
    segment_path,
)
from dynamo_ray.storage.markers import (
    EARLIER,
    REACHED,
    UNSYNCED,
    has_ended,
    mark_unsynced,
)
from dynamo_ray.storage.ownership import LOCK, OpenOptions, check, init_directory
from dynamo_ray.storage.passes import Room
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.recovery import ProgressCallback, Replay
from dynamo_ray.storage.replays import replay_all
from dynamo_ray.storage.snapshot import (
    MANIFEST,
    SnapshotInfo,
    SnapshotWriter,
    directory,
    file_path,
    list_snapshots,
    remove_others,
)

WRITTEN, SYNCED = Durability.written.name, Durability.synced.name
CHECKED_FILES = 16  # of the snapshot, in each call of `check_older_files`


class Store:
    """A node's persistent storage: identity, log and snapshots. Failures raise StorageError."""

    def __init__(
        self, disk: Disk, options: OpenOptions, identity: Identity, segment_bytes: int
    ) -> None:
        self.identity = identity
        self.owner = StoreId(identity.cluster_id, identity.node_id)
        self._disk = disk
        self._options = options
        self._segment_bytes = segment_bytes
        self._log: Log | None = None
        self._is_renewed = False
        self._unsaved_incarnation = b""
        self._closed_at = -1
        self._covered = 0
        self._snapshot: SnapshotWriter | None = None
        self._covered_bytes = self._pending_bytes = 0
        self._failure: SyncFailedError | None = None
        self._last_snapshot: SnapshotInfo | None = None
        self._checked_files = 0  # of that snapshot, in this round of checks
        self.loss = ""
        """Why a restart would not find what is appended now, as `check_log` has last seen it."""

    @classmethod
    def open(
        cls, disk: Disk, options: OpenOptions, *, segment_bytes: int = SEGMENT_BYTES_MAX
    ) -> Store:
        """Lock a data directory and return its store. Raises DirectoryRefusedError if unusable."""
        disk.lock(LOCK)
        try:
            identity = identities.load(disk) or init_directory(disk, options)
            check(disk, options, identity)
        except BaseException:
            disk.close()
            raise
        return cls(disk, options, identity, segment_bytes)

    @property
    def position(self) -> int:
        return self._ready.position

    @property
    def has_logged(self) -> bool:
        """Whether anything was ever appended, even if it has been deleted since."""
        return self._log is not None and self._log.position > 0

    @property
    def synced(self) -> int:
        """A position up to which the log is known to be durable."""
        log = self._log
        return 0 if log is None else log.synced

    @property
    def bytes_since_snapshot(self) -> int:
        """The approximate number of log bytes written since the last finished snapshot began."""
        if self._log is None:  # the status of a closing member can still be requested
            return 0
        self._update_covered()
        return self._log.written - self._covered_bytes

    @property
    def log_bytes(self) -> int:
        return self._ready.held

    @property
    def has_covered(self) -> bool:
        """Whether a log segment can be deleted because the last snapshot includes its records."""
        self._update_covered()
        return self._ready.can_cut(self._covered)

    @property
    def starts_segment(self) -> bool:
        """Whether the next append will create a new log file, which takes several fsyncs."""
        return self._ready.starts_segment

    @property
    def doubted(self) -> frozenset[int]:
        return self.identity.doubted

    @property
    def lost_to(self) -> str:
        """The machine or process that has taken over the directory, or ""."""
        return self._disk.lost_to if isinstance(self._disk, RealDisk) else ""

    def recover(
        self,
        on_replaced: OnReplaced | None = None,
        on_progress: ProgressCallback | None = None,
        validator: Validator | None = None,
        room: Room | None = None,
    ) -> Recovery:
        """Load the snapshot, replay the log, and return the recovered data and any damage found.

        Call this once, right after `open`. `on_replaced` is called with each key state that a later
        write overwrote. `validator` replaces the default check of each record. `room` bounds the
        memory.
        """
        assert self._log is None
        identity, boot_id = self.identity, self._options.boot_id
        # No append can be lost if the machine has not rebooted, or if the watchdog synced the log.
        is_same_boot = bool(boot_id) and identity.boot_id == boot_id
        is_same_boot = is_same_boot or has_ended(self._disk)
        new_replay = partial(
            Replay,
            owner=self.owner,
            partitions=identity.partitions,
            log_end=self._log_end(),
            is_same_boot=is_same_boot,
            on_replaced=on_replaced,
            validator=validator,
        )
        replay = replay_all(self._disk, new_replay, room, on_progress)
        found = replay.found
        if not found.damages:
            # An unfinished snapshot may occupy the disk space that the next one needs.
            remove_others(self._disk, found.generation.number if found.generation else 0)
        doubted = identity.doubted | found.quarantined
        if found.suspect or not self._is_proved(replay, is_same_boot):
            doubted = frozenset(range(identity.partitions))
        found.doubted = doubted
        self.identity = replace(identity, doubted=doubted)
        self._closed_at = found.position if replay.ends_closed else -1
        self._covered = replay.covered
        self._last_snapshot = None if found.damages else found.generation
        self._log = Log(
            self._disk,
            self.owner,
            found.position,
            replay.segment,
            segments=replay.segments,
            on_segment=lambda number: self._save_log_end(LogEnd(number)),
            segment_bytes=self._segment_bytes,
            size=replay.size,
        )
        return found

    def new_incarnation(self, now_ms: int, random8: bytes) -> bytes:
        """Create a new incarnation id for this node, save it durably, and return it.

        `random8` is 8 random bytes for the id. This also syncs the log. An id is never reused; see
        the rule fresh-ids in docs/internals/invariants.md.

        The same write migrates a directory of an earlier release, by raising its level. Nothing is
        appended before it, so a release that would misread the new records refuses the directory.
        """
        self._refuse_if_lost()
        options, last = self._options, max(self.identity.incarnation, self._unsaved_incarnation)
        incarnation = identities.next_incarnation(last, now_ms, random8)
        renewed = replace(
            self.identity,
            incarnation=incarnation,
            boot_id=options.boot_id,
            durability=options.durability,
            level=max(self.identity.level, identities.WRITTEN_LEVEL),
        )
        with self._sync_guard():
            if self._disk.exists(UNSYNCED):
                self._ready.rewrite_tail()
            self._ready.sync()
            if not self._is_renewed and not Durability[options.durability].survives_process:
                self._open_log()
            identities.save(self._disk, renewed)
            # UNSYNCED is no longer needed, because IDENTITY now lists the doubted partitions.
            self._disk.remove(UNSYNCED)
            if self._disk.exists(EARLIER):  # no release heeds it beside a level, so it may reappear
                self._disk.remove(EARLIER)
        self.identity = renewed
        self._is_renewed = True
        return renewed.incarnation

    def _open_log(self) -> None:
        """Start a new segment, so that the log no longer ends with a clean-shutdown marker."""
        # Durability `memory` acknowledges writes before it appends them. If they were lost in a
        # crash, a log that still ended with the old marker would look complete.
        try:
            self._ready.begin_segment()
        except AppendFailedError as error:
            raise WriteFailedError(self._disk.name, 0, str(error)) from error
        self._closed_at = -1

    def passing_incarnation(self, now_ms: int, random8: bytes) -> bytes:
        """Sync the log, and return a temporary incarnation id without saving it.

        With this id, a node whose disk is full may serve reads, but not writes.
        """
        if self._disk.exists(UNSYNCED):
            reason = "an earlier fsync failed, so the log must be rewritten first"
            raise WriteFailedError(f"{self._disk.name}/{UNSYNCED}", 0, reason)
        self.sync()
        last = self.identity.incarnation
        self._unsaved_incarnation = identities.next_incarnation(last, now_ms, random8)
        return self._unsaved_incarnation

    @property
    def earlier_incarnation(self) -> bytes:
        """The incarnation id found on disk at startup, or b"" once a new id has been saved."""
        return b"" if self._is_renewed else self.identity.incarnation

    def append(self, records: Sequence[Record]) -> int:
        """Append all of the records to the log or none. Return the last frame's sequence number.

        The records are not synced. Raises AppendFailedError if the write fails. The caller must
        then undo its in-memory changes, and call `new_incarnation` so that their version ids are
        never reused. See the rule persist-first in docs/internals/invariants.md.
        """
        return self.append_columns(columns_of(records)) if records else self.position

    def append_columns(self, columns: Records) -> int:
        if self._failure is not None:
            raise self._failure
        try:
            if self.loss:
                raise AppendFailedError(True, self.loss)
            if not self._is_renewed:
                raise AppendFailedError(
                    True,
                    "the node cannot write until it has saved a new incarnation id in"
                    f" {self._disk.name}; if that disk is full, free some space",
                )
            return self._ready.append(columns)
        except AppendFailedError:
            self.check_log()
            if self._snapshot is not None:
                self._snapshot.is_aborted = True
            raise
        except SyncFailedError as error:
            self._give_up(error)
            raise

    def lend_log(self, max_bytes: int, max_changes: int) -> BorrowedLog | None:
        """Lend the log to the C fast path for appending, or return None if it cannot be lent."""
        may_write = self._failure is None and self._is_renewed and not self.loss
        return self._ready.lend(max_bytes, max_changes) if may_write else None

    def take_back_log(self, size: int, position: int, is_torn: bool) -> None:
        self._ready.take_back(size, position, is_torn)

    def on_sync_failed(self, segment: int, reason: str) -> SyncFailedError:
        """Record that C code failed to fsync a log segment, and return the error to report."""
        error = SyncFailedError(f"{self._disk.name}/{segment_path(segment)}", reason)
        self._give_up(error)
        return error

    def sync(self) -> int:
        """Make all appended records durable, and return the sequence number of the last log frame.

        Raises SyncFailedError if the fsync fails. The node must then be restarted.
        """
        with self._sync_guard():
            return self._ready.sync()

    def check_log(self) -> str:
        """Update and return `loss`. The store refuses to append while there is one.

        See the rule named-files in docs/internals/invariants.md.
        """
        disk, log = self._disk, self._log
        if isinstance(disk, RealDisk) and log is not None:
            loss, newest = disk.loss_of("") or disk.loss_of(identities.PATH), log.newest
            # Until it is renewed, the store may replace the segment, and appends nothing.
            if not loss and newest and self._is_renewed:
                loss = disk.loss_of(*newest)
                if newest[0] != segment_path(log.segments[-1].number):
                    loss = ""  # another thread has begun a segment, and may have cut this one
            self.loss = loss
        return self.loss

    def check_older_files(self) -> str:
        """Describe a lost file that a new snapshot would make up for, or return "".

        Each call checks some more files of the last snapshot. No snapshot may be running.
        """
        disk, log = self._disk, self._log
        if not isinstance(disk, RealDisk) or log is None:
            return ""
        self._update_covered()
        sizes = log.ended_after(self._covered)
        if (last := self._last_snapshot) is not None:
            start = self._checked_files if self._checked_files < len(last.files) else 0
            self._checked_files = start + CHECKED_FILES
            sizes[f"{directory(last.number)}/{MANIFEST}"] = 0
            for partition, file in islice(last.files.items(), start, self._checked_files):
                sizes[file_path(last.number, partition)] = file.size
        return next(filter(None, map(disk.loss_of, sizes, sizes.values(), strict=False)), "")

    def _refuse_if_lost(self) -> None:
        if loss := self.check_log():
            raise WriteFailedError(self._disk.name, 0, loss, "see `dynamo-ray status`")

    def begin_snapshot(self, now_ms: int = 0) -> SnapshotWriter:
        """Abort any unfinished snapshot, and return a writer for a new snapshot of all data."""
        self._refuse_if_lost()
        if self._snapshot is not None:
            self._snapshot.is_aborted = True
        self._update_covered()
        with self._sync_guard():
            position = self._ready.rotate()
        self._pending_bytes = self._ready.written
        number = max([0, *list_snapshots(self._disk)]) + 1
        # An empty segment stays open and takes later frames, so the snapshot does not replace it.
        ended = self._ready.number - (not self._ready.starts_segment)
        self._snapshot = SnapshotWriter(
            self._disk, self.owner, self.identity.partitions, number, position, ended, now_ms
        )
        self._snapshot.begin()
        return self._snapshot

    def cut_log(self, through: int | None = None) -> int:
        """Delete the log segments whose records are all in the last snapshot. Return their count.

        If `through` is given, segments that hold a frame with a higher sequence number are kept.
        """
        # `through` lets the caller keep recent put ids, which a restarted node reads from the log
        # to recognise retried puts (rule known-outcomes).
        self._update_covered()
        limit = self._covered if through is None else min(through, self._covered)
        return self._ready.cut(limit)

    def release_log(self) -> int:
        """Free disk space by deleting every log segment whose records are in the last snapshot.

        Returns the number deleted. Must not run during an append. The caller must save the
        segments' put ids with `save_puts`, so that the node still detects retries after a restart.
        """
        self._refuse_if_lost()
        removed = self.cut_log()  # first, because a full disk has no space for a new segment
        with self._sync_guard():
            if self.position <= self._covered:
                self._closed_at = -1  # the frame of the last clean stop leaves with its segment
                self._ready.begin_segment()
        return removed + self.cut_log()

    def finish_erasure(self) -> None:
        """Make the deletion of all files before the last snapshot durable, after `release_log`.

        Raises StorageError if one of them is still there.
        """
        self._update_covered()
        newest = self._last_snapshot.number if self._last_snapshot else 0
        left = [directory(one) for one in list_snapshots(self._disk) if one < newest]
        oldest = min((one.number for one in self._ready.segments), default=0)
        left += [segment_path(one) for one in list_segments(self._disk) if one < oldest]
        if left:
            raise StorageError(
                f"{self._disk.name}/{left[0]} is outdated, but the node cannot delete it; check the"
                " disk and its permissions, and delete it yourself"
            )
        with self._sync_guard():
            self._disk.sync_dir("")

    def proved(self, partitions: Iterable[int]) -> None:
        """Durably mark partitions as complete: no longer suspected of missing any writes."""
        self._update_identity(doubted=self.identity.doubted - frozenset(partitions))

    def doubt(self, partitions: Iterable[int]) -> None:
        """Durably record that this node may be missing acknowledged writes in these partitions."""
        if not self.identity.doubted.issuperset(partitions):
            self._update_identity(doubted=self.identity.doubted.union(partitions))

    @property
    def granted(self) -> Mapping[int, tuple[int, int]]:
        """The partitions that were transferred to this node, as recorded by `grant`."""
        return self.identity.granted

    def grant(self, promises: Mapping[int, tuple[int, int]]) -> None:
        """Durably record that partitions were fully transferred to this node and must be kept.

        The sender gives up ownership only after this (rule synced-transfer in
        docs/internals/invariants.md). `promises` maps each partition to the (replica slot,
        generation) that this node will own. A slot's generation increases with each change of
        owner. This also marks the partitions as complete.
        """
        known = self.identity
        doubted, granted = known.doubted.difference(promises), {**known.granted, **promises}
        self._update_identity(doubted=doubted, granted=granted)

    def close(self, is_complete: bool = True) -> None:
        """Mark the log as cleanly closed, sync it, and unlock the directory. Idempotent.

        Pass `is_complete=False` if some records could not be appended to the log. The node will
        then treat all its partitions as possibly incomplete at the next startup.
        """
        log, self._log = self._log, None
        try:
            if self._snapshot is not None and not self._snapshot.is_finished:
                self._snapshot.abandon()
            if log is not None and self._failure is None:
                if not is_complete:
                    reason = "the disk was full, so the node stopped with records still unwritten"
                    mark_unsynced(self._disk, AppendFailedError(True, reason))
                elif self.loss:  # a closing frame could make an incomplete log look whole
                    with self._sync_guard():
                        log.sync()
                elif self._is_renewed:
                    self._mark_closed(log)
        finally:
            self._disk.close()

    def _mark_closed(self, log: Log) -> None:
        with self._sync_guard(), suppress(AppendFailedError, WriteFailedError):
            try:
                if log.position != self._closed_at:
                    log.mark_closed()
            finally:  # sync even if the disk has no space for the closing frame
                log.sync()
            self._save_log_end(LogEnd(log.number, log.position))

    @property
    def _ready(self) -> Log:
        assert self._log is not None
        return self._log

    def _update_covered(self) -> None:
        if self._snapshot is not None and self._snapshot.is_finished:
            self._covered, self._covered_bytes = self._snapshot.position, self._pending_bytes
            self._last_snapshot = self._snapshot.info

    def _update_identity(self, **changes: Any) -> None:
        identity = replace(self.identity, **changes)
        with self._sync_guard():
            identities.save(self._disk, identity)
        self.identity = identity

    def _save_log_end(self, log_end: LogEnd) -> None:
        # This is a separate file, because another thread may be writing IDENTITY.
        write_checksummed(self._disk, REACHED, log_end._asdict())

    def _log_end(self) -> LogEnd | None:
        try:
            stored = read_checksummed(self._disk, REACHED)
            log_end = LogEnd(stored["segment"], stored.get("position", 0))
        except StorageError, KeyError:
            return None
        return log_end if all(type(one) is int and one >= 0 for one in log_end) else None

    def _is_proved(self, replay: Replay, is_same_boot: bool) -> bool:
        if self._disk.exists(UNSYNCED):
            return False
        if replay.ends_closed or not self.identity.incarnation:
            return True
        level = Durability[self.identity.durability or "memory"]
        if level.survives_power:
            return not replay.ends_unclear
        was_used = replay.found.position or replay.segment
        return level.survives_process and (is_same_boot or not was_used)

    @contextmanager
    def _sync_guard(self) -> Iterator[None]:
        if self._failure is not None:
            raise self._failure
        try:
            yield
        except SyncFailedError as error:
            self._give_up(error)
            raise

    def _give_up(self, error: SyncFailedError) -> None:
        self._failure = error
        mark_unsynced(self._disk, error)
