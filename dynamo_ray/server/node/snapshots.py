"""Takes a log's snapshots when they are due, while the node keeps serving requests.

The event loop copies small slices of the data between requests. A thread encodes and writes the
slices, and pauses after each one (core/node/snapshot_pace.py). Keys may change meanwhile. That is
safe, because recovery replays all changes that were logged after the snapshot began.
"""

# Unchanged keys must not be missed, so the keys of each partition are listed up front, instead of
# iterating over a changing dict.
#
# A slice may include changes that are not logged yet. So the snapshot is committed only once those
# changes are in the log, and is discarded if an append fails meanwhile.

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Protocol, TypeVar

from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.node.snapshot_pace import SnapshotPace, Turn
from dynamo_ray.core.node.space import DiskSpace
from dynamo_ray.core.pace import IdleTime
from dynamo_ray.core.replica.blocks import BLOCK_BYTES, BLOCK_KEYS, read_block
from dynamo_ray.core.replica.hints import Hints
from dynamo_ray.native import keys_of
from dynamo_ray.process import runtime
from dynamo_ray.server.node.durable_log import DurableLog, durably
from dynamo_ray.server.node.writer import Writer
from dynamo_ray.storage.codec import Columns
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.errors import SnapshotFailedError, StorageError
from dynamo_ray.storage.snapshot import SnapshotWriter

# Encoding a slice also delays the event loop, because it holds the GIL.
SLICE_KEYS, SLICE_BYTES = BLOCK_KEYS, BLOCK_BYTES
LOOP_TIMEOUT_S = 30.0
RETRY_S, LONGEST_RETRY_S = 5.0, 600.0
CANCELLED = (
    "the snapshot was cancelled because the node is stopping; take another snapshot after the node"
    " has restarted"
)
T = TypeVar("T")
_log = logging.getLogger("dynamo_ray.server")


class SnapshotSource(Protocol):
    @property
    def maps(self) -> Sequence[dict[bytes, bytes]]: ...
    @property
    def hints(self) -> Hints: ...


class SnapshotScheduler:
    """Starts a log's snapshots and its truncation when due, and retries them after a failure."""

    def __init__(
        self, held: SnapshotSource, writer: Writer[Any], truncate: Callable[[], Awaitable[object]]
    ) -> None:
        self.space: DiskSpace | None = None
        self.running: SnapshotTask | None = None
        self.last: dict[str, Any] = {}
        self.idle_time, self.turn = IdleTime(), Turn()
        self.spawn: Callable[[Any], asyncio.Task[Any]] = asyncio.create_task
        self.on_end: Callable[[float], None] = lambda stall_s: None
        """Called after each snapshot with the longest time that it blocked the event loop."""
        self._result: asyncio.Future[dict[str, Any]]
        self._held, self._writer, self._truncate = held, writer, truncate
        self._tasks: list[asyncio.Task[Any]] = []
        # The pauses are separate, because a deletion may free the space that a snapshot lacked.
        self._snapshot_at = self._urgent_snapshot_at = self._truncate_at = 0.0
        self._failures = 0  # of snapshots, since the last one that succeeded

    def is_tight(self) -> bool:
        return self.space is not None and self.space.is_tight

    @property
    def owes_truncation(self) -> bool:
        """Whether the last attempt to delete old log segments has failed."""
        return bool(self._truncate_at)

    def start_if_due(self, log: DurableLog, needs_truncation: bool = False) -> None:
        if self._tasks or log.store.loss:
            return
        now, log.interval_share = runtime.monotonic(), self.turn.interval_share
        retry_at = self._urgent_snapshot_at if self.is_tight() else self._snapshot_at
        if log.wants_snapshot(self.space) and now >= retry_at:
            self.take(log)
        elif now < self._truncate_at:
            return
        elif (
            needs_truncation
            or self.owes_truncation
            or log.is_release_overdue
            or (self.is_tight() and log.store.has_covered)
        ):
            self._start(self._try_truncate(log))

    def take(self, log: DurableLog) -> asyncio.Future[dict[str, Any]]:
        """Start a snapshot unless one is running. Return its statistics or `{"problem": text}`."""
        if self.running is None:
            truncate, log.is_snapshotting = partial(self._try_truncate, log), True
            task = SnapshotTask(self._held, log, self._writer, truncate, self.is_tight)
            task.pace = SnapshotPace(self.idle_time)
            wait_s = 0.0 if self.idle_time.share >= 1 or self.is_tight() else self.turn.wait_s
            self.running, self._result = task, asyncio.Future()
            # Unlike a `finally`, a callback also runs if the task is cancelled before it starts.
            self._start(task.take(wait_s)).add_done_callback(partial(self._finish, log, task))
        return asyncio.shield(self._result)

    async def erase(
        self, log: DurableLog, release: Callable[[], Awaitable[object]]
    ) -> dict[str, Any]:
        """Replace all of a log's files by a new snapshot, and return what `take` does.

        `release` deletes the whole log that it covers. Raises StorageError if an old file is left.
        """
        if self.running is not None:  # it may have copied a value before its deletion
            await asyncio.shield(self._result)
        written = await self.take(log)
        if "problem" not in written:
            await release()
            await self._writer.run(durably, log.store.finish_erasure)
        return written

    def cancel(self) -> None:
        for task in self._tasks:
            if not task.cancelling():  # a second cancellation would end the wait for its thread
                task.cancel()

    async def close(self) -> None:
        self.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _start(self, work: Awaitable[object]) -> asyncio.Task[Any]:
        self._tasks.append(task := self.spawn(work))
        task.add_done_callback(self._tasks.remove)
        return task

    def _finish(
        self, log: DurableLog, task: SnapshotTask, done: asyncio.Task[dict[str, Any]]
    ) -> None:
        error = CANCELLED if done.cancelled() else done.exception()
        written = done.result() if error is None else {"problem": str(error) or repr(error)}
        if "problem" not in written:
            self.last, self._failures = written, 0
            self._snapshot_at = self._urgent_snapshot_at = 0.0
        elif not done.cancelled():
            # Each attempt may begin a log segment, so the pause grows, unless space runs low.
            self._snapshot_at, self._urgent_snapshot_at = _retry_time(self._failures), _retry_time()
            self._failures += 1
            if failure := done.exception() or task.error:
                log.on_failed("snapshot", failure, stays_due=True)
        self.running, log.is_snapshotting = None, False
        self._result.set_result(written)
        self.on_end(task.stall_s)

    async def _try_truncate(self, log: DurableLog) -> None:
        # Appends wait for the deletion, and freeing a large file takes tens of milliseconds. That
        # is put off until the file is closed, unless the space is needed now.
        frees_later = isinstance(log.disk, RealDisk) and not self.is_tight()
        files = await asyncio.to_thread(log.open_segments) if frees_later else []
        try:
            await self._truncate()
        except StorageError as error:
            _log.warning("old log segments could not be deleted: %s", error)
            self._truncate_at = _retry_time()
            log.on_failed("truncation", error, stays_due=True)
        else:
            self._truncate_at = 0.0
            log.failing.on_written("truncation")
        if files:
            await asyncio.to_thread(files.clear)


def _retry_time(failures: int = 0) -> float:
    # Add jitter, because all nodes on a full disk fail at the same time.
    backoff = Backoff(RETRY_S, LONGEST_RETRY_S, runtime.rng(), jitter=(0.5, 1.5))
    return runtime.monotonic() + backoff.nth_s(failures)


class SnapshotTask:
    """Writes a snapshot of a node's in-memory data (`held`) while appends to its log continue.

    `truncate` deletes the log segments that the snapshot covers. While `is_tight()` reports that
    disk space is low, the snapshot is written without pauses.
    """

    def __init__(
        self,
        held: SnapshotSource,
        log: DurableLog,
        writer: Writer[Any],
        truncate: Callable[[], Awaitable[object]],
        is_tight: Callable[[], bool] = lambda: False,
    ) -> None:
        self._log, self._writer, self._truncate, self._is_tight = log, writer, truncate, is_tight
        self.pace = SnapshotPace(IdleTime())
        self.stall_s = 0.0
        self.error: StorageError | None = None
        self.is_killed = False
        """Set to simulate a kill: the files of an interrupted snapshot are then left on disk."""
        self._source = held
        self._loop = asyncio.get_running_loop()
        self._stopped = runtime.Event()
        self._resumed_at = 0.0
        self._logged_before = 0

    async def take(self, wait_s: float = 0.0) -> dict[str, Any]:
        """Write the snapshot, truncate the log, and return statistics or `{"problem": message}`."""
        began = runtime.monotonic()
        if wait_s:
            await runtime.sleep(wait_s)
        try:
            snapshot = await self._writer.run(self._log.begin_snapshot)
            self._logged_before = self._log.log_bytes
            await self._in_thread(snapshot, self._write)
            await self._writer.written()
            await self._in_thread(snapshot, SnapshotWriter.finish)
            self._log.on_snapshot(snapshot)
            await self._truncate()
        except StorageError as error:
            _log.warning("a snapshot failed: %s", error)
            self.error = error
            return {"problem": str(error)}
        return {
            "generation": snapshot.number,
            "files": len(snapshot.checksums),
            "records": sum(entry.records for entry in snapshot.checksums),
            "bytes": sum(entry.size for entry in snapshot.checksums),
            "seconds": round(runtime.monotonic() - began, 3),
            "hold_ms": round(self.stall_s * 1000, 2),
            "at_ms": runtime.wall_ms(),
        }

    async def _in_thread(
        self, snapshot: SnapshotWriter, act: Callable[[SnapshotWriter], None]
    ) -> None:
        def run_or_abandon() -> None:
            try:
                act(snapshot)
            except BaseException:
                if not self.is_killed:
                    snapshot.abandon()
                raise

        working = asyncio.ensure_future(asyncio.to_thread(run_or_abandon))
        try:
            await runtime.shielded(working)
        except asyncio.CancelledError:
            self._stopped.set()
            await asyncio.wait([working])
            raise

    # ---- in the thread

    def _write(self, snapshot: SnapshotWriter) -> None:
        for partition in range(len(self._source.maps)):
            snapshot.write_columns(partition, self._slices(partition))

    def _slices(self, partition: int) -> Iterator[Columns]:
        held = self._source

        def begin() -> tuple[Sequence[bytes], tuple[Columns, int]]:
            keys = keys_of(held.maps[partition])
            return keys, copy_slice(held, partition, self._some(keys, 0))

        keys, (columns, at) = self._on_loop(begin)
        while columns.keys or at < len(keys):
            if columns.keys:
                yield columns
            size = sum(map(len, filter(None, columns.states)))
            logged = self._log.log_bytes - self._logged_before
            self.pace.on_slice(len(columns.keys), size + sum(map(len, columns.keys)), logged)
            self._pause()
            some = self._some(keys, at)
            if not some:
                break
            columns, consumed = self._on_loop(partial(copy_slice, held, partition, some))
            at += consumed

    def _some(self, keys: Sequence[bytes], at: int) -> list[bytes]:
        most = SLICE_KEYS if self._is_tight() else min(SLICE_KEYS, self.pace.slice_keys)
        return list(keys[at : at + most])

    def _pause(self) -> None:
        if not self._is_tight():
            self._stopped.wait(self.pace.pause_s(runtime.monotonic() - self._resumed_at))

    def _on_loop(self, callback: Callable[[], T]) -> T:
        """Call `callback` on the event loop, which owns the data, and wait for its result."""
        seen: Future[T] = runtime.Answer()
        self._loop.call_soon_threadsafe(self._run_callback, callback, seen)
        try:
            result = seen.result(LOOP_TIMEOUT_S)
        except TimeoutError as error:
            raise SnapshotFailedError(
                "the snapshot was aborted because the event loop was blocked for half a minute;"
                " check whether the node is overloaded, and take another snapshot"
            ) from error
        # The wait for a busy loop is no work. A pause for it would let the log outgrow the data.
        self._resumed_at = runtime.monotonic()
        return result

    # ---- on the loop

    def _run_callback(self, callback: Callable[[], T], seen: Future[T]) -> None:
        if self._stopped.is_set():
            seen.set_exception(SnapshotFailedError(CANCELLED))
            return
        began = runtime.monotonic()
        try:
            seen.set_result(callback())
        except Exception as error:
            seen.set_exception(error)
        self.stall_s = max(self.stall_s, runtime.monotonic() - began)


def copy_slice(source: SnapshotSource, partition: int, keys: list[bytes]) -> tuple[Columns, int]:
    """Copy the stored data of `keys` from memory for a snapshot, up to about SLICE_BYTES.

    Returns (the copied records, the number of keys that were processed).
    """
    block = read_block(source.maps, [partition] * len(keys), keys, SLICE_BYTES)
    hints = list(map(source.hints.of, block.keys)) if len(source.hints) else []
    return Columns(block.partitions, block.keys, block.states, hints), block.consumed
