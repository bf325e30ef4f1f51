"""Appends Paxos votes to a log and fsyncs them in a C thread (native/log/sync_thread.c).

A Python thread must retake the GIL after each system call, which can take longer than the I/O.
Python still creates new log files, writes large records, and retries failed writes.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from dynamo_ray.core.messages.effects import PersistVotes
from dynamo_ray.native import module
from dynamo_ray.server.node.durable_log import DurableLog, concat_records, end_process
from dynamo_ray.server.node.writer import Writer
from dynamo_ray.storage.log import BorrowedLog

if TYPE_CHECKING:
    from dynamo_ray.native._compiled import InlineConnection, Library, SyncThread

Bind = Callable[["InlineConnection"], None]  # makes the node's C code handle replies or signals
SyncResult = tuple[bool, int, float]  # whether all was written, the fsync's errno, its seconds


class BorrowedVoteLog(NamedTuple):
    """The state that C code needs to log Paxos votes without Python (native/exact/vote_log.c)."""

    thread: SyncThread
    tail: BorrowedLog
    writing: list[PersistVotes]  # the records that the thread has now
    writing_bytes: int
    written: list[PersistVotes]  # for the records that the C code has reported as fsynced
    results: list[SyncResult]  # for those that it has taken; only the last may be a failure


class SyncedAppends:
    """Appends batches of Paxos votes to the log, and fsyncs them, in a background C thread."""

    _log: DurableLog

    def __init__(self, writer: Writer[PersistVotes]) -> None:
        self._writer = writer
        self._compiled = module()
        self._thread: SyncThread | None = None
        self._signals: InlineConnection | None = None
        self._writing: list[PersistVotes] = []
        self._writing_bytes = 0
        self._tail: BorrowedLog | None = None  # where that append goes; it keeps the file open

    def start(self, log: DurableLog, batch: list[PersistVotes]) -> bool:
        """Start to append and fsync `batch` in the C thread. Return False if that is impossible."""
        if self._compiled is None or (ready := self._prepare(log, 0)) is None:
            return False
        (thread, tail), rows = ready, batch[0] if len(batch) == 1 else concat_records(batch)
        place = tail.seed, tail.segment, tail.size, tail.position + 1, tail.max_frame_bytes
        frame = self._compiled.record_frame(rows.partitions, rows.keys, rows.states, (), *place)
        if frame is not None:
            self._writing, self._writing_bytes, self._tail = batch, len(frame), tail
            thread.start(tail.fd, frame, tail.lease_end_s)
        return frame is not None

    def lend(self, log: DurableLog, max_bytes: int, bind: Bind) -> BorrowedVoteLog | None:
        """Hand the log of Paxos votes over to the C fast path, until `take_back` is called.

        Returns a handle for appending about `max_bytes`. Returns None if Python has pending work on
        the log, or if C cannot append to it. `bind` is a callback that subscribes the fast path to
        fsync completions; it is called only the first time.
        """
        is_needed = self._writer.has_jobs or (self._writer.is_busy and not self._writing)
        if is_needed or (ready := self._prepare(log, max_bytes)) is None:
            return None
        thread, tail = ready
        if self._signals is None:
            self._signals = self._loop.signal_inline(thread.event)
            bind(self._signals)
        return BorrowedVoteLog(thread, tail, self._writing, self._writing_bytes, [], [])

    def take_back(
        self, lent: BorrowedVoteLog, size: int, position: int, writing_bytes: int
    ) -> None:
        """Update Python's state of the log after the C fast path has appended to it.

        `size` and `position` are the file size and sequence number after the last completed append.
        """
        self._writer.is_busy, self._writing_bytes = bool(self._writing), writing_bytes
        self._tail = lent.tail._replace(size=size, position=position) if self._writing else None
        frames = position - lent.tail.position
        if frames:
            self._on_synced(lent.written, size, position, lent.results[:frames])
        for failure in lent.results[frames:]:
            self._finish(failure)

    def close(self) -> None:
        """Stop the C thread. Waits for any append in progress, and discards its result."""
        thread, self._thread, self._compiled = self._thread, None, None
        if thread is not None:
            if self._signals is not None:
                self._loop.close_inline(self._signals, thread.event)
            self._loop.remove_reader(thread.event)
            thread.close()
        self._signals = self._tail = None

    def _prepare(self, log: DurableLog, max_bytes: int) -> tuple[SyncThread, BorrowedLog] | None:
        """Return (C writer thread, append position in `log`), or None if C code cannot append."""
        tail = log.store.lend_log(max_bytes, 0)
        if tail is None or not has_descriptor(tail):
            return None
        self._log = log
        thread = self._thread or self._open()
        return None if thread is None else (thread, tail)

    def _open(self) -> SyncThread | None:
        self._thread = None if self._compiled is None else new_thread(self._compiled, self._log)
        if self._thread is not None:
            self._loop: Any = asyncio.get_running_loop()
            self._loop.add_reader(self._thread.event, self._on_signal)
        return self._thread

    def _on_signal(self) -> None:
        if self._thread is not None and (result := self._thread.result()) is not None:
            self._finish(result)

    def _finish(self, result: SyncResult) -> None:
        is_written, sync_error, _ = result
        tail, batch, store = self._tail, self._writing, self._log.store
        assert tail is not None
        self._tail, self._writing = None, []
        if sync_error:
            end_process(store.on_sync_failed(tail.segment, os.strerror(sync_error)))
        if is_written:
            self._on_synced(batch, tail.size + self._writing_bytes, tail.position + 1, [result])
        else:
            store.take_back_log(tail.size, tail.position, is_torn=True)
        self._writer.on_background_end(batch, is_written)

    def _on_synced(
        self, records: list[PersistVotes], size: int, position: int, results: list[SyncResult]
    ) -> None:
        log = self._log
        log.store.take_back_log(size, position, is_torn=False)
        log.fsynced_in_c = position
        log.appended, log.last_fsync_s = records[-1].position, results[-1][2]
        for _, _, seconds in results:
            log.fsyncs.observe(seconds)


# The simulator replaces these two functions, because its files have no descriptors.


def has_descriptor(tail: BorrowedLog) -> bool:
    return tail.fd >= 0


def new_thread(compiled: Library, log: DurableLog) -> SyncThread | None:
    """Start the thread that will append to `log`, or return None if that is not possible."""
    with suppress(OSError):  # the process has run out of threads or file descriptors
        return compiled.SyncThread() if hasattr(compiled, "SyncThread") else None
    return None
