"""Persists a node's eventually consistent keys, recent put ids and membership view."""

import logging
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from dynamo_ray.core.membership.cluster_config import ClusterConfig, data_id
from dynamo_ray.core.membership.membership import View, merge_views
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.messages.effects import Grant
from dynamo_ray.core.node.disk_check import Bookmarks, Verdict
from dynamo_ray.core.node.space import DiskSpace
from dynamo_ray.core.replica.recent_put_ids import RecentPuts
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.native import new_map
from dynamo_ray.process import runtime
from dynamo_ray.server.node.durable_log import DurableLog, durably, end_process
from dynamo_ray.server.node.recovery_memory import RecoveryMemory
from dynamo_ray.server.node.recovery_progress import RecoveryProgress
from dynamo_ray.storage import disk as disks
from dynamo_ray.storage.codec import warm_up
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.errors import StorageError, WriteFailedError
from dynamo_ray.storage.markers import FOLDER
from dynamo_ray.storage.old_copies.backed_up import load_backed_up, save_backed_up
from dynamo_ray.storage.old_copies.bookmarks import PATH as BOOKMARKS
from dynamo_ray.storage.old_copies.bookmarks import extent_of, load_bookmarks, save_bookmarks
from dynamo_ray.storage.old_copies.verdicts import apply_verdict
from dynamo_ray.storage.ownership import OpenOptions
from dynamo_ray.storage.puts import PATH as PUTS
from dynamo_ray.storage.puts import load_puts, save_puts
from dynamo_ray.storage.store import Store
from dynamo_ray.storage.views import PATH as VIEW
from dynamo_ray.storage.views import load_view, save_view

# The log is truncated after this multiple of the time for which retries need it. The factor exceeds
# 1 because log positions are sampled only every tenth of that time.
TRUNCATE_AFTER = 1.2
_log = logging.getLogger("dynamo_ray.server")


class NodeStorage(DurableLog):
    def __init__(
        self,
        disk: RealDisk,
        store: Store,
        config: ClusterConfig,
        recovering: RecoveryProgress,
        room: RecoveryMemory,
    ) -> None:
        times, limits = config.settings.times, config.settings.limits
        keep_ms = int(times.remember_s * 1000)
        self.puts = RecentPuts(keep_ms, limits.remembered_puts, new_map)
        self.puts.remember(load_puts(disk).items())
        recovering.begin()
        room.collect_in(self.puts)
        found = store.recover(
            lambda key, before, after: self.puts.on_replayed(before, after),
            recovering.on_progress,
            room=room,
        )
        room.collect_in(None)
        self.puts.on_loaded()
        recovering.end(found.records, found.bytes)
        # The log is kept for `remember_s` anyway, so more frequent snapshots would free no space.
        super().__init__(disk, store, found, times.snapshot_s, times.remember_s / 10)
        self.maps = found.maps
        self.hints = found.hints
        self.extent, self.bookmarks = extent_of(found), load_bookmarks(disk)
        self.has_bad_bookmarks = self.bookmarks is None and disk.exists(BOOKMARKS)
        self._saved_bookmarks: Bookmarks | None = None
        self.verdict: Verdict | None = None
        """The verdict on an old disk that this start has carried out."""
        self.recovery: dict[str, Any] = {
            **recovering.to_dict(),
            "torn_bytes": found.torn_bytes,
            "quarantined": sorted(found.quarantined),
            "suspect": found.suspect,
            "notes": found.notes[:20],
        }
        self.backed_up = load_backed_up(disk)
        """The incarnation and the record of backups that are on the disk."""
        self.saved_view = View()
        self.had_view = False
        """True if a saved membership view was found in the data directory at startup."""
        # How long log segments are kept, so that a restarted node can recognise retried puts.
        self._keep_s = times.remember_s
        self._positions: deque[tuple[float, int]] = deque()
        self._old_position = 0  # the log up to here is older than `_keep_s`
        self._view_lock, self._bookmarks_lock = runtime.Lock(), runtime.Lock()
        self._truncated_at = self._puts_saved_at = runtime.monotonic()

    def init_replica(self, replica: Replica) -> None:
        replica.on_recovered(self.puts, self.store.doubted, self.hints)
        self.hints = {}

    # ---- the log

    def take_back_log(self, size: int, position: int, is_torn: bool) -> None:
        try:
            self.store.take_back_log(size, position, is_torn)
        except Exception as error:  # the log's length is unknown now
            end_process(error)

    def new_incarnation(self, now_ms: int) -> bytes:
        is_complete = self.backed_up[0] == self.store.identity.incarnation
        incarnation = super().new_incarnation(now_ms)
        if incarnation and is_complete:  # or a crash now would look like a run of an old release
            self.persist_backed_up(incarnation)
        return incarnation

    def passing_incarnation(self, now_ms: int) -> bytes:
        """Return a temporary incarnation id for a node whose disk is too full to save a new one.

        With this id the node can serve reads, but cannot create versions. Returns b"" on an error.
        """
        try:
            return durably(self.store.passing_incarnation, now_ms, runtime.random_bytes(8))
        except StorageError as error:
            _log.error("cannot serve the recovered data, as it may not be durable: %s", error)
            return b""

    # ---- snapshots (the log must not be truncated while an append runs)

    def wants_snapshot(self, space: DiskSpace | None) -> bool:
        now = runtime.monotonic()
        if not self._positions or now - self._positions[-1][0] > self._keep_s / 10:
            self._positions.append((now, self.store.position))
        return super().wants_snapshot(space)

    @property
    def needs_truncation(self) -> bool:
        return runtime.monotonic() - self._truncated_at > self._keep_s * TRUNCATE_AFTER

    def cut_log(self) -> int:
        """Delete old log segments whose data is in the last snapshot, and return their number."""
        self._truncated_at = runtime.monotonic()
        horizon = self._truncated_at - self._keep_s
        while self._positions and self._positions[0][0] <= horizon:
            self._old_position = self._positions.popleft()[1]
        through = self._old_position
        if self._puts_saved_at <= horizon and self.disk.exists(PUTS):
            self.disk.remove(PUTS)
        if through >= self.store.position and self.store.has_covered:
            return durably(self.store.release_log)  # on an idle node, no append ends the segment
        return self.store.cut_log(through)

    def release_log(self, puts: Mapping[bytes, bytes]) -> int:
        """Delete all log segments whose data is in the last snapshot, and return their number.

        Also saves the recent put ids (`puts`) to a separate file. A restarted node needs these ids
        to recognise retried puts, and can no longer read them from the deleted segments.
        """
        self._truncated_at = self._puts_saved_at = runtime.monotonic()
        with suppress(WriteFailedError):
            durably(save_puts, self.disk, puts)
            return durably(self.store.release_log)
        # The disk is too full even for the put ids, so delete the log first to free space.
        removed = durably(self.store.release_log)
        durably(save_puts, self.disk, puts)
        return removed

    # ---- the rest of the directory

    def doubt(self, partitions: frozenset[int]) -> bool:
        return self.try_write("identity", "the partitions to rebuild", self.store.doubt, partitions)

    def persist_view(self, view: View) -> bool:
        """Merge `view` into the view saved on disk. Return False if it could not be written."""
        # Only this node publishes who gets its slots, so if that is not saved, no other member can
        # restore it (rule single-writer). Merging ensures that an older view never replaces a newer
        # one, whichever thread runs first.
        with self._view_lock:
            if self._is_closed:  # another process may use the directory by now
                return False
            newer = merge_views(self.saved_view, view)
            if not self.try_write("view", "the membership view", save_view, self.disk, newer):
                return False
            self.saved_view = newer
        return True

    def persist_backed_up(self, incarnation: bytes, record: bytes | None = None) -> None:
        """Try to save the record of backups. By default, only its incarnation changes."""
        with self._view_lock:
            content = incarnation, record or self.backed_up[1]
            what = "the record of backups"
            if self._is_closed:
                return
            if self.try_write("backups", what, save_backed_up, self.disk, *content):
                self.backed_up = content

    def persist_bookmarks(self, state: Bookmarks | None = None) -> bool:
        """Try to save the bookmarks, by default those that were saved last."""
        with self._bookmarks_lock:
            state, what = state or self._saved_bookmarks, "the nodes' bookmarks"
            if self._is_closed or state is None:
                return False
            if is_saved := self.try_write("bookmarks", what, save_bookmarks, self.disk, state):
                self._saved_bookmarks = state
            return is_saved

    @property
    def lacks_small_files(self) -> bool:
        """Whether the saved view or bookmarks were deleted from an otherwise sound directory."""
        saved = {VIEW: self.saved_view.records, BOOKMARKS: self._saved_bookmarks}
        is_any_gone = any(was and not self.disk.exists(path) for path, was in saved.items())
        return is_any_gone and not self.store.loss

    def rewrite_small_files(self) -> None:
        if self.saved_view.records:
            self.persist_view(View())
        self.persist_bookmarks()

    def grant(self, promises: Sequence[Grant]) -> bool:
        what = {one.partition: (one.slot, one.generation) for one in promises}
        # Rule synced-transfer.
        return self.try_write("identity", "a transfer", self.store.grant, what)

    def recover_view(self, view: View) -> View:
        known = load_view(self.disk)
        self.had_view = known is not None
        self.saved_view = known or View()
        return merge_views(view, self.saved_view)

    def close(self, has_unlogged: bool = False) -> None:
        with self._view_lock, self._bookmarks_lock:  # other threads may be saving these files
            super().close(has_unlogged)


def open_storage(
    config: ClusterConfig,
    member: Member,
    data_dir: str,
    first_start: bool,
    recovering: RecoveryProgress,
    room: RecoveryMemory | None = None,
) -> NodeStorage:
    """Open a node's data directory and recover its data. Raises StorageError if that fails."""
    warm_up()
    disk = disks.disk_at(Path(data_dir))
    options = opening_of(config, member, first_start)
    open_exact = partial(disks.disk_at, Path(data_dir) / FOLDER)
    room = room or RecoveryMemory(lambda: 0)
    verdict = apply_verdict(
        disk, open_exact, options, runtime.random_bytes(8), RecoveryMemory(room.get_bound)
    )
    storage = NodeStorage(disk, Store.open(disk, options), config, recovering, room)
    storage.verdict = verdict
    return storage


def opening_of(config: ClusterConfig, member: Member, first_start: bool) -> OpenOptions:
    return OpenOptions(
        data_id(config.cluster_id),
        member.node,
        runtime.random_bytes(8),
        member.name,
        config.settings.partitions,
        config.settings.durability,
        disks.boot_id(),
        runtime.wall_ms(),
        first_start,
    )
