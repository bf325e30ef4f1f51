"""Manages the worker processes that run a coordinator's Lua scripts.

    coordinator ─starts─► fork server ─forks─► worker

The fork server (fork_server.py) imports the code once, so replacing a killed worker takes only
milliseconds. It also keeps workers on the coordinator's release if the package is upgraded on disk.
"""

import atexit
import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from dynamo_ray.add_ons.redis.lua.messages import LOADED_CODE, Channel, installed_code

# The coordinator does nothing else while it waits. It counts time-outs instead of reading a clock,
# so that a pause of the whole machine fails no script.
SILENCE_S, MAX_SILENCES = 0.1, 50
UPGRADED = "another release of dynamo-ray has been installed; run `dynamo-ray upgrade`"
_PACKAGES = str(Path(__file__).parents[4])


class WorkerEndedError(Exception):
    """Raised if a Lua worker exits without replying. `code` is its exit code (-N for signal N)."""

    def __init__(self, code: int) -> None:
        super().__init__(f"it ended with signal {-code}" if code < 0 else f"it exited with {code}")
        self.code = code


class ForkServer:
    """A child process that forks one Lua worker at a time. Both exit with the coordinator."""

    def __init__(self) -> None:
        if installed_code() != LOADED_CODE:
            raise OSError(UPGRADED)
        self.parent = os.getpid()
        self.worker_pid = 0
        self._worker: Channel | None = None
        self._silences = 0
        self._control, theirs = self._new_channel()
        paths = [*map(str, sys.path), _PACKAGES]
        with theirs:
            try:
                self._process = subprocess.Popen(
                    [
                        sys.executable,
                        "-SPm",
                        "dynamo_ray.add_ons.redis.lua.fork_server",
                        LOADED_CODE,
                    ],
                    env={**os.environ, "PYTHONPATH": os.pathsep.join(paths)},
                    stdin=theirs.fileno(),
                    start_new_session=True,
                )
            except OSError:
                self._control.socket.close()
                raise

    def ask(self, *request: Any) -> list[Any]:
        """Send a request to the Lua worker, and return the reply.

        After any exception other than WorkerEndedError, the caller must call `close`.
        """
        self._silences = 0
        worker = self._worker or self._new_worker()
        try:
            worker.send(*request)
            return worker.receive()
        except ConnectionError:
            worker.socket.close()
            self._worker = None
            raise WorkerEndedError(*self._control.receive()) from None

    def close(self) -> None:
        for channel in filter(None, (self._control, self._worker)):
            channel.socket.close()
        self._signal(signal.SIGKILL)
        with suppress(subprocess.TimeoutExpired):  # a debugger can delay even that
            self._process.wait(SILENCE_S * 10)

    def _new_worker(self) -> Channel:
        self._worker, theirs = self._new_channel()
        with theirs:
            socket.send_fds(self._control.socket, [b"w"], [theirs.fileno()])
            # macOS loses a socket that is closed on its way, so wait until it has arrived.
            (self.worker_pid,) = self._control.receive()
        return self._worker

    def _new_channel(self) -> tuple[Channel, socket.socket]:
        ours, theirs = socket.socketpair()
        ours.settimeout(SILENCE_S)
        return Channel(ours, self._on_silence), theirs

    def _on_silence(self) -> None:
        self._silences += 1
        if self._silences >= MAX_SILENCES:
            raise TimeoutError(f"it did not answer within {SILENCE_S * MAX_SILENCES:g} s")
        self._signal(signal.SIGCONT)  # in case it has been paused

    def _signal(self, number: int) -> None:
        if self._process.poll() is not None:
            with suppress(ProcessLookupError):  # its workers may remain in its group
                os.getpgid(self._process.pid)
                return  # another process has its id now
        with suppress(ProcessLookupError, PermissionError):  # both mean that all have ended
            os.killpg(self._process.pid, number)


# Scripts leave no state behind, so the many coordinators of a simulation share a process.
_idle: list[ForkServer] = []


def start() -> None:
    """Start a fork server unless there is one, without waiting for it."""
    with suppress(OSError):  # the first script tries again, and reports the error
        _idle.append(_take())


def ask(*request: Any) -> list[Any]:
    """Send a request to a worker, and return its answer. Raises WorkerEndedError or OSError."""
    server = _take()
    try:
        answer = server.ask(*request)
    except WorkerEndedError:
        _idle.append(server)
        raise
    except BaseException:  # the worker may be in the middle of a script
        server.close()
        raise
    _idle.append(server)
    return answer


@atexit.register
def close_processes() -> None:
    while _idle:
        if (server := _idle.pop()).parent == os.getpid():
            server.close()


def _take() -> ForkServer:
    while _idle:
        if (server := _idle.pop()).parent == os.getpid():
            return server
    return ForkServer()
