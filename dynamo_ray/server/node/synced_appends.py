"""Appends Paxos votes to a log and fsyncs them in a C thread (native/log/sync_thread.c).

A Python thread must take the GIL after each system call, which costs more than a fast disk does.
New segments, large records and the retry after a failed write are still left to Python's thread.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from dynamo_ray.core.messages.effects import PersistVotes
from dynamo_ray.server.node.durable_log import DurableLog, concat_records, end_process
from dynamo_ray.storage.log import BorrowedLog

if TYPE_CHECKING:
    from dynamo_ray.native._compiled import Library, SyncThread

OnEnd = Callable[[bool], None]  # gets False if nothing was appended


class SyncedAppends:
    def __init__(self, compiled: Library) -> None:
        self._compiled = compiled
        self._thread: SyncThread | None = None
        self._running: tuple[DurableLog, BorrowedLog, int, int, OnEnd] | None = None

    def start(self, log: DurableLog, batch: Sequence[PersistVotes], on_end: OnEnd) -> bool:
        """Begin to append and fsync `batch`, or return False if Python must do it.

        Nothing else may write to the log until `on_end` is called on the event loop.
        """
        tail = log.store.lend_log(0, 0)
        if tail is None or tail.fd < 0:
            return False
        rows = batch[0] if len(batch) == 1 else concat_records(batch)
        place = tail.seed, tail.segment, tail.size, tail.position + 1, tail.max_frame_bytes
        frame = self._compiled.record_frame(rows.partitions, rows.keys, rows.states, (), *place)
        if frame is None or (thread := self._thread or self._open()) is None:
            return False
        self._running = log, tail, len(frame), batch[-1].position, on_end
        thread.start(tail.fd, frame)
        return True

    def close(self) -> None:
        """Wait for a running append without reporting it, and end the thread."""
        if self._thread is not None:
            self._loop.remove_reader(self._thread.event)
            self._thread.close()
        self._thread = self._running = None

    def _open(self) -> SyncThread | None:
        try:
            self._thread = thread = self._compiled.SyncThread()
        except OSError:  # the process has run out of threads or file descriptors
            return None
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(thread.event, self._on_event, thread)
        return thread

    def _on_event(self, thread: SyncThread) -> None:
        if self._running is None or (result := thread.result()) is None:
            return
        is_written, sync_error, sync_s = result
        (log, tail, size, position, on_end), self._running = self._running, None
        if sync_error:
            end_process(log.store.on_sync_failed(tail.segment, os.strerror(sync_error)))
        if is_written:
            log.store.take_back_log(tail.size + size, tail.position + 1, is_torn=False)
            log.appended, log.last_fsync_s = position, sync_s
            log.fsyncs.observe(sync_s)
        else:
            log.store.take_back_log(tail.size, tail.position, is_torn=True)
        on_end(is_written)
