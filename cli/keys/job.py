"""Runs the job of `dynamo-ray lock` under a supervisor, and passes signals on to it."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import Any

from . import supervisor
from .supervisor import ENDING, KILL_AGAIN_S, SET_SUBREAPER, descendants, prctl

FORWARDED = (*ENDING, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM)
# On a terminal, the job shares our process group, so it gets Ctrl-C itself and must not get it
# twice. This program in the same group answers whether a signal has reached it, too.
WITNESS = """
import os, signal
while asked := os.read(0, 1):
    os.write(0, bytes([asked[0] in signal.sigpending() and signal.sigwait(asked)]))
"""
WITNESS_S = 0.5


class Job:
    """A command and all processes that it starts. `reports` holds what the supervisor has said."""

    def __init__(self) -> None:
        self.reports: dict[str, int] = {}
        self._channel, self._far_end = socket.socketpair()
        self._channel.setblocking(False)
        self._has_terminal = _has_terminal()
        self._witness: socket.socket | None = None
        self._cleanup = ExitStack()

    def end_at(self, term_at: float, kill_at: float) -> None:
        """Set when the job gets SIGTERM and SIGKILL, by the supervisor's clock."""
        self._tell(f"lease {term_at} {kill_at}")

    @asynccontextmanager
    async def running(self, path: str, argv: Sequence[str]) -> AsyncIterator[asyncio.Task[None]]:
        """Start the job, and yield a task that ends with it. No process outlives the block."""
        loop = asyncio.get_running_loop()
        with self._cleanup, self._channel:
            for signum in FORWARDED:
                if signal.getsignal(signum) != signal.SIG_IGN:
                    loop.add_signal_handler(signum, self._forward, signum)
                    self._cleanup.callback(loop.remove_signal_handler, signum)
            prctl(SET_SUBREAPER, 1)  # to inherit the job if the supervisor is killed
            self._cleanup.callback(prctl, SET_SUBREAPER, 0)
            others = descendants()  # a shell's `exec` leaves its children to us
            with self._far_end as far_end:
                far_end.set_inheritable(True)
                terms = str(far_end.fileno()), f"{self._has_terminal:d}", path
                self._spawn(supervisor.__file__, *terms, *argv, close_fds=False)
            listening = asyncio.create_task(self._listen())
            try:
                yield listening
            finally:
                listening.cancel()
                while "ended" not in self.reports and (left := descendants(others)):
                    supervisor.send(signal.SIGKILL, left, os.getpgrp())
                    await asyncio.sleep(KILL_AGAIN_S)
                    for pid in left:
                        with suppress(ChildProcessError):
                            os.waitpid(pid, os.WNOHANG)  # noqa: ASYNC222 (it does not block)

    def _spawn(self, *words: str, **options: Any) -> None:
        """Start a Python process with all signals blocked."""
        argv = [sys.executable, "-I", "-S", *words]
        before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            process = subprocess.Popen(argv, env=supervisor.given_environment(), **options)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
        self._cleanup.callback(process.wait)
        self._cleanup.callback(process.kill)

    async def _listen(self) -> None:
        loop, unread = asyncio.get_running_loop(), b""
        with suppress(ConnectionError):
            while "ended" not in self.reports and (data := await loop.sock_recv(self._channel, 99)):
                *lines, unread = (unread + data).split(b"\n")
                self.reports |= {word.decode(): int(n) for word, n in map(bytes.split, lines)}
                # Not sooner, or it would witness signals that came before the command existed.
                if self._has_terminal and self._witness is None:
                    self._witness, far_end = socket.socketpair()
                    self._cleanup.enter_context(self._witness).settimeout(WITNESS_S)
                    with far_end:
                        self._spawn("-c", WITNESS, stdin=far_end, stderr=subprocess.DEVNULL)

    def _forward(self, signum: int) -> None:
        has_reached_group = False
        if self._witness is not None:
            with suppress(OSError):
                self._witness.send(bytes([signum]))
                has_reached_group = signum in self._witness.recv(64)
        self._tell(f"signal {signum:d} {has_reached_group:d}")

    def _tell(self, line: str) -> None:
        with suppress(OSError):  # the supervisor is dead or suspended
            self._channel.send(f"{line}\n".encode())


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return os.isatty(0)
    return True
