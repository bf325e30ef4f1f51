"""The process between `dynamo-ray lock` and its job, which ends the job before the lease ends.

It does so even if `lock` has been killed or suspended. The job is the command and all that it
starts. This file runs as a script, and imports only the standard library so that it starts quickly.

The two processes exchange lines of a word and numbers over a socket:

- to the supervisor: `lease TERM_AT KILL_AT`, and `signal NUMBER HAS_REACHED_GROUP`;
- from it: `started`, `failed ERRNO`, `exited CODE`, `expired`, and `ended` when nothing is left.

A killed or suspended process cannot end its job. So this one runs in its own session, is the job's
parent, and adopts its orphans. Each of the two processes ends the job if the other dies.
"""

import ctypes
import errno
import fcntl
import os
import select
import signal
import sys
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import NoReturn

SET_PARENT_DEATH_SIGNAL, SET_SUBREAPER = 1, 36  # options of prctl(2)
ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
CHECK_S = 0.1  # timers stand still while the machine sleeps, so the clock is read this often
KILL_AGAIN_S = 0.01
SPARE_DESCRIPTOR = 50  # above those that shell scripts redirect


def now_s() -> float:
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def prctl(option: int, value: int) -> bool:
    """Set an option of this process, and return whether the system has that option."""
    numbers = map(ctypes.c_ulong, (value, 0, 0, 0))
    return sys.platform == "linux" and not ctypes.CDLL(None).prctl(option, *numbers)


def given_environment() -> dict[bytes, bytes]:
    """Return the environment without what Python and `dynamo-ray` have set for themselves."""
    given, own = _proc("self/environ"), (b"LC_CTYPE", b"RAY_")
    if not given:
        return dict(os.environb)
    kept = {name: value for name, value in os.environb.items() if not name.startswith(own)}
    return kept | dict(x.partition(b"=")[::2] for x in given.split(b"\0") if x.startswith(own))


def descendants(spared: Collection[int] = (), group: int = -1) -> list[int]:
    """Return the processes below this one, except `spared` and those below them.

    Without /proc, the members of the process group `group` count too.
    """
    children: dict[int, list[int]] = {}
    me = os.getpid()
    if own := _proc("self/stat"):
        me = int(own.split()[0])
        for name in filter(str.isdigit, os.listdir("/proc")):
            if fields := _proc(f"{name}/stat").rpartition(b")")[2].split():
                children.setdefault(int(fields[1]), []).append(int(name))
    else:
        with os.popen("echo $$; exec /bin/ps -A -o pid= -o ppid= -o pgid=") as listing:
            spared = [*spared, int(listing.readline())]
            for line in listing:
                pid, parent, its_group = map(int, line.split())
                children.setdefault(me if its_group == group else parent, []).append(pid)
    # In a PID namespace, /proc may still show the numbers of an outer one.
    depth = 0 if me == os.getpid() else len(_numbers_of(me)) - 1
    found, parents = [], [me]
    while parents:
        for child in children.pop(parents.pop(), ()):
            for pid in _numbers_of(child)[depth:][:1] if depth else [child]:
                if pid not in spared:
                    found.append(pid)
                    parents.append(child)
    return found


def _numbers_of(pid: int) -> list[int]:
    line = _proc(f"{pid}/status").partition(b"\nNSpid:")[2].partition(b"\n")[0]
    return list(map(int, line.split()))


def _proc(name: str) -> bytes:
    with suppress(OSError), open(f"/proc/{name}", "rb") as file:
        return file.read()
    return b""


def send(signum: int, pids: Iterable[int], lock_group: int, has_reached_it: bool = False) -> None:
    """Signal each process once. `lock_group` is the process group of `lock` and of its caller."""
    targets = []
    for pid in pids:
        with suppress(OSError):
            group = os.getpgid(pid)
            if group != lock_group and group > 1:
                targets.append(-group)  # this also reaches children that were born meanwhile
            elif not has_reached_it:
                targets.append(pid)
    for target in dict.fromkeys(targets):
        with suppress(OSError):
            os.kill(target, signum)


class Supervisor:
    def __init__(self, channel: int) -> None:
        os.set_inheritable(channel, False)
        self._channel, self._unread = channel, b""
        self._lock_group = os.getpgrp()
        self._adopts_orphans = prctl(SET_SUBREAPER, 1)
        self._term_at = self._kill_at = 0.0
        self._signals: list[tuple[int, bool]] = []
        self._command = 0
        self._has_exited = self._is_ending = False
        self._woken, wake = os.pipe()
        self._events = select.poll()
        self._events.register(channel, select.POLLIN)
        self._events.register(self._woken, select.POLLIN)
        os.set_blocking(wake, False)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])  # `lock` has blocked all

    def run(self, has_terminal: bool, path: str, argv: list[str]) -> None:
        self._listen(0)
        if now_s() < self._term_at:
            self._start(has_terminal, path, argv)
            while self._is_running():
                self._act()
                due_at = self._kill_at if self._is_ending else self._term_at
                self._listen(min(CHECK_S, max(KILL_AGAIN_S, due_at - now_s())))
        else:
            self._tell("expired")
        self._tell("ended")

    def _act(self) -> None:
        while self._signals:
            self._send(*self._signals.pop(0))
        is_due = not self._is_ending and now_s() >= self._term_at
        if now_s() >= self._kill_at:
            self._send(signal.SIGKILL)
        elif is_due:
            self._send(signal.SIGTERM)
        if is_due:
            self._is_ending = True
            self._tell("expired")

    def _send(self, signum: int, has_reached_group: bool = False) -> None:
        if signum in (*ENDING, signal.SIGKILL) or self._has_exited:
            send(signum, descendants(group=self._command), self._lock_group, has_reached_group)
        elif not has_reached_group:  # a command may handle SIGUSR1, which would kill its children
            with suppress(OSError):
                os.kill(self._command, signum)

    def _listen(self, timeout_s: float) -> None:
        ready = dict(self._events.poll(timeout_s * 1000))
        if self._woken in ready:
            os.read(self._woken, 4096)
        if self._channel not in ready:
            return
        data = b""
        with suppress(OSError):
            data = os.read(self._channel, 1 << 20)
        if not data:  # `lock` has died
            self._events.unregister(self._channel)
            early_s = max(0.0, self._term_at - now_s())
            self._term_at, self._kill_at = self._term_at - early_s, self._kill_at - early_s
        *lines, self._unread = (self._unread + data).split(b"\n")
        for word, first, second in map(bytes.split, lines):
            if word == b"signal":
                self._signals.append((int(first), second == b"1"))
            elif self._is_ending:
                self._kill_at = min(self._kill_at, float(second))
            else:
                self._term_at, self._kill_at = float(first), float(second)

    def _tell(self, word: str, number: int = 0) -> None:
        with suppress(OSError):
            os.write(self._channel, f"{word} {number}\n".encode())

    def _is_running(self) -> bool:
        try:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self._command and not self._has_exited:
                    self._has_exited, code = True, os.waitstatus_to_exitcode(ended[1])
                    self._tell("exited", 128 - code if code < 0 else code)  # as a shell does
        except ChildProcessError:
            return not self._adopts_orphans and bool(descendants(group=self._command))
        return True

    def _start(self, has_terminal: bool, path: str, argv: list[str]) -> None:
        (wait, go), (watched, alive) = os.pipe(), os.pipe()
        self._command = os.fork()
        if not self._command:
            try:
                os.close(go)
                os.close(alive)
                prctl(SET_PARENT_DEATH_SIGNAL, signal.SIGKILL)
                if not has_terminal:  # only the caller's process group can read its terminal
                    os.setpgid(0, 0)
                    _kill_group_on_close(watched)
                if os.read(wait, 1):
                    _become(path, argv)
            except OSError as error:
                self._tell("failed", error.errno or errno.EINVAL)
            finally:
                os._exit(126)
        os.setsid()  # out of reach of what kills or suspends the process group of `lock`
        self._tell("started")
        os.write(go, b"1")


def _kill_group_on_close(pipe: int) -> None:
    """Make the kernel kill this process group when the pipe's writer, the supervisor, dies."""
    if sys.platform == "linux":
        with suppress(OSError):
            inherited = fcntl.fcntl(pipe, fcntl.F_DUPFD, SPARE_DESCRIPTOR)
            fcntl.fcntl(inherited, fcntl.F_SETOWN, -os.getpid())
            fcntl.fcntl(inherited, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(inherited, fcntl.F_SETFL, os.O_ASYNC)


def _become(path: str, argv: list[str]) -> NoReturn:
    # Undo what Python has set. Signals that the caller ignores, as nohup does, stay ignored.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
    if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    environment = given_environment()
    try:
        os.execve(path, argv, environment)
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
    os.execve("/bin/sh", ["sh", path, *argv[1:]], environment)  # a script without #!


if __name__ == "__main__":
    Supervisor(int(sys.argv[1])).run(sys.argv[2] == "1", sys.argv[3], sys.argv[4:])
