"""The simulated counterpart of the C thread that appends and fsyncs Paxos votes."""

import errno

from dynamo_ray.server.node.durable_log import DurableLog
from dynamo_ray.server.node.synced_appends import SyncResult
from dynamo_ray.sim.virtual.threads import Event
from dynamo_ray.sim.virtual.world import Process
from dynamo_ray.storage.errors import SyncFailedError, WriteFailedError
from dynamo_ray.storage.log import segment_path


class SimulatedSyncThread:
    """Simulates the C thread that appends to `log` and fsyncs it (native/log/sync_thread.c)."""

    def __init__(self, process: Process, log: DurableLog) -> None:
        self.event = id(self)  # in place of a file descriptor
        self._process, self._log = process, log
        self._started = Event(process.world.threads)
        self._append: tuple[str, bytes] | None = None
        self._result: SyncResult | None = None
        process.run_in_executor(None, self._run).add_done_callback(lambda ended: ended.result())

    def start(self, fd: int, frame: bytes, lease_end_s: float) -> None:
        assert self._append is None and self._result is None, "the thread must be idle"
        self._append = segment_path(self._log.store._ready.number), frame
        self._started.set()

    def result(self) -> SyncResult | None:
        result, self._result = self._result, None
        return result

    def close(self) -> None:
        self._process.world.threads.wait(lambda: self._append is None, [])
        self._started.set()

    def _run(self) -> None:
        while self._started.wait() and self._append is not None:
            self._started.clear()
            self._result, self._append = self._write_and_sync(*self._append), None
            self._process.call_soon(self._process.on_signal, self.event)

    def _write_and_sync(self, path: str, frame: bytes) -> SyncResult:
        try:
            self._log.disk.append(path, frame)
            began = self._process.time()
            self._log.disk.sync(path)
        except SyncFailedError:
            return True, errno.EIO, 0.0
        except WriteFailedError:
            return False, 0, 0.0
        return True, 0, self._process.time() - began
