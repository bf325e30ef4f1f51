"""A watchdog process that fsyncs a storage node's log if the node is killed.

`ray stop` and Kubernetes kill Ray's actors without giving them time to close files. The watchdog
notices the node's exit through a pipe, fsyncs the log, and records that the log is complete.
Without that record, a node that restarts on another machine could not tell whether unsynced writes
were lost, and would have to treat its partitions as possibly incomplete.

The watchdog runs outside Ray and ignores termination signals. It is not a child of the node,
because a Ray worker that loses its raylet kills its children.
"""

import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from dynamo_ray.process.leases import remote_holders
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.errors import DirectoryInUseError, StorageError
from dynamo_ray.storage.markers import mark_ended, sync_log

LOCK_S = 2.0
POLL_S = 0.002
END_S = 5.0
CLOSED = b"."
IGNORED = signal.SIGTERM, signal.SIGINT, signal.SIGHUP
# Shell script that daemonises a command: run it in the background with the shell's stdin, print its
# pid, and exit.
DAEMONIZE = 'exec 3<&0; "$@" <&3 3<&- & echo $!'


class LogSyncWatchdog:
    """Starts and stops the watchdog process, which fsyncs a node's log if the node is killed.

    `lock` names the lock file in `data_dir`. `earlier` is the node's previous incarnation id (hex).
    """

    def __init__(self, data_dir: str, lock: str, earlier: str = "") -> None:
        # The log of `earlier` is never recorded as complete: it may be torn, despite the fsync.
        # With -S, the watchdog skips site-packages, so that it is small and starts fast.
        package = str(Path(__file__).parents[3])
        # The child inherits the signal mask, so it cannot be killed before it installs SIG_IGN.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, IGNORED)
        try:
            self._process = subprocess.Popen(
                ["sh", "-c", DAEMONIZE, "sh", sys.executable, "-S", "-m", __name__]
                + [data_dir, lock, earlier],
                env={**os.environ, "PYTHONPATH": package},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,  # open for as long as the process runs
                stderr=subprocess.DEVNULL,
                cwd="/",
                start_new_session=True,
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
        assert self._process.stdout is not None
        self.pid = int(self._process.stdout.readline())
        self._process.wait()

    def dismiss(self) -> None:
        with suppress(OSError, subprocess.TimeoutExpired):
            self._process.communicate(CLOSED, timeout=END_S)


def finalize_log(data_dir: str, lock: str, earlier: str = "") -> bool:
    """Fsync the log of a node process that has exited, and record on disk that it is complete.

    Returns False if another process holds the lock file `lock`.

    `earlier` is the incarnation id that `data_dir` held when the exited process was launched. If
    that id is still there, the process died during startup. The log is then not marked complete,
    because an older crash may have lost writes.
    """
    disk = RealDisk(data_dir, create=False)
    try:
        synced = sync_log(disk)
        if remote_holders(Path(data_dir)):  # an fsync here does not cover that machine's writes
            return False
        deadline = time.monotonic() + LOCK_S
        while True:  # the kernel may release the dead node's lock with a short delay
            try:
                disk.lock(lock)
                break
            except DirectoryInUseError:
                if time.monotonic() > deadline:
                    return False
                time.sleep(POLL_S)
        mark_ended(disk, synced, earlier)
    finally:
        disk.close()
    return True


def main(data_dir: str, lock: str, earlier: str = "") -> None:
    for signum in IGNORED:
        signal.signal(signum, signal.SIG_IGN)
    if not os.read(0, 1):
        with suppress(StorageError):  # on failure, the node doubts its data when it restarts
            finalize_log(data_dir, lock, earlier)


if __name__ == "__main__":
    main(*sys.argv[1:])
