"""Runs scripts in a child process, and their commands in this one.

A single call such as `string.find` can run for hours or overflow the C stack, and nothing can
interrupt it. So Lua has a process of its own (lua_process.py), which the kernel ends at its limits.
"""

from __future__ import annotations

import atexit
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import msgpack

from dynamo_ray import runtime
from dynamo_ray.core.redis.budget import MAX_SCRIPT_S, Budget, OverBudget, size_of
from dynamo_ray.core.redis.cell import Cell, CommandError, NeedsRead, Refusal
from dynamo_ray.core.redis.jobs import Words
from dynamo_ray.redis.introspection import REDIS_VERSION
from dynamo_ray.redis.lua_messages import MAX_MEMORY_BYTES, Channel, Kind
from dynamo_ray.redis.refusals import unsupported
from dynamo_ray.redis.replies import Reply, Status, bytes_of, text_of

Call = Callable[[Words], Reply]
MAX_WAIT_S = 60.0  # for a process that gets no CPU time, for example because it is paused
STOPPED = (
    f"ERR the script, or those of its transaction, used more than {MAX_SCRIPT_S} s or"
    f" {MAX_MEMORY_BYTES >> 20} MiB; move the work to the client"
)
NO_EFFECT = " (the script had no effect)"
NO_PROCESS = "ERR the process for scripts has not started; see the coordinator's log"
LIBRARIES = "scripts have only the libraries redis, cjson, math, string and table, in RESP2"


class LuaProcess:
    """A child process that runs one script at a time. It ends when this process does."""

    def __init__(self) -> None:
        self.parent = os.getpid()
        self._socket, theirs = socket.socketpair()
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-SPm", "dynamo_ray.redis.lua_process", REDIS_VERSION],
                env={**os.environ, "PYTHONPATH": os.pathsep.join([*sys.path, _PACKAGES])},
                stdin=theirs.fileno(),
                start_new_session=True,
            )
        self._socket.settimeout(MAX_WAIT_S)
        self._channel = Channel(self._socket)
        self._is_ready = False

    @property
    def is_alive(self) -> bool:
        return self._process.poll() is None

    def await_start(self) -> None:
        self._is_ready = self._is_ready or self._channel.receive() == [Kind.READY]

    def ask(self, *message: Any) -> list[Any]:
        """Send a message and return the answer. Raises OSError if the process has ended."""
        self._channel.send(*message)
        return self._channel.receive()

    def close(self) -> None:
        self._socket.close()
        self._process.kill()
        self._process.wait()


_PACKAGES = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))
# Scripts leave no state behind, so the many coordinators of a simulation share a process.
_idle: list[LuaProcess] = []


@atexit.register
def close_processes() -> None:
    while _idle:
        if (process := _idle.pop()).parent == os.getpid():
            process.close()


@contextmanager
def _borrowed() -> Iterator[LuaProcess]:
    process = _idle.pop() if _idle else None
    try:
        if process is not None and process.parent != os.getpid():
            process = None
        if process is not None and not process.is_alive:
            process.close()
            process = None
        process = process or LuaProcess()
        process.await_start()
    except OSError as error:
        if process is not None:
            process.close()
        raise Refusal(f"{NO_PROCESS} ({error})") from None
    try:
        yield process
    except BaseException:  # it may be in the middle of a script
        process.close()
        raise
    _idle.append(process)


def check_syntax(source: bytes, budget: Budget) -> None:
    """Raise CommandError if a script does not compile."""
    if isinstance(problem := _Run(None, budget).outcome(Kind.COMPILE, source), CommandError):
        raise problem


def run(
    source: bytes, keys: Words, arguments: Words, cell: Cell | None, call: Call, budget: Budget
) -> Reply:
    """Run a script and return its reply. `call` runs the script's commands on `cell`.

    As in Redis, the writes of a script that fails stay. But a script that exceeds a limit, or
    uses something unsupported, is stopped without effect, and cannot catch that.
    """
    saved = None if cell is None else cell.save()
    try:
        return _Run(call, budget).outcome(Kind.RUN, source, keys, arguments)
    except OverBudget:
        raise
    except Refusal as stop:
        if cell is not None and saved is not None:
            cell.restore(saved)
        return CommandError(f"{stop}{NO_EFFECT}")


class _Run:
    """The exchange of messages for one script."""

    def __init__(self, call: Call | None, budget: Budget) -> None:
        self._call, self._budget = call, budget
        self._left_s = MAX_SCRIPT_S - budget.script_s
        self._commands_s = 0.0
        self._stop: Refusal | NeedsRead | None = None

    def outcome(self, kind: Kind, *fields: Any) -> Reply:
        """Return the script's reply. Raises Refusal or NeedsRead if it has been stopped."""
        if self._left_s <= 0:
            raise Refusal(STOPPED)
        self._budget.check_slow()
        try:
            with _borrowed() as process, self._budget:
                end, result, cpu_s = self._exchange(process, kind, fields)
        except (OSError, msgpack.UnpackException):
            end, result, cpu_s = Kind.EXCEEDED, None, self._left_s
        self._budget.add_script(cpu_s)
        if self._stop is not None:
            raise self._stop
        if end == Kind.EXCEEDED:
            raise Refusal(STOPPED)
        if end == Kind.UNSUPPORTED:
            raise unsupported(text_of(result), f"{LIBRARIES}; do without it")
        if end == Kind.INVALID:
            raise Refusal(f"ERR the script's reply is invalid: {result}")
        return _from_message(result)

    def _exchange(self, process: LuaProcess, kind: Kind, fields: tuple[Any, ...]) -> list[Any]:
        gives_up = runtime.monotonic() + MAX_WAIT_S
        message = process.ask(kind, self._left_s, *fields)
        while message[0] == Kind.CALL:
            if runtime.monotonic() > gives_up:
                raise TimeoutError
            reply = self._reply_to(message[1])
            answer = (Kind.STOP,) if self._stop else (Kind.REPLY, _to_message(reply))
            message = process.ask(*answer)
        return message

    def _reply_to(self, words: Words) -> Reply:
        assert self._call is not None
        began = runtime.thread_s()
        try:
            self._budget.check()
            reply = self._call(words)
        except (Refusal, NeedsRead) as stop:
            self._stop = stop
            return None
        except CommandError as error:
            reply = error
        self._commands_s += runtime.thread_s() - began
        if self._commands_s > self._left_s or size_of(reply, MAX_MEMORY_BYTES) > MAX_MEMORY_BYTES:
            self._stop = Refusal(STOPPED)
        return reply


def _to_message(reply: Reply) -> Any:
    if isinstance(reply, Status):
        return {b"ok": bytes(reply)}
    if isinstance(reply, CommandError):
        return {b"err": bytes_of(str(reply))}
    if isinstance(reply, dict):
        reply = [one for pair in reply.items() for one in pair]
    if isinstance(reply, list):
        return [*map(_to_message, reply)]
    return bytes_of(reply) if isinstance(reply, str) else reply


def _from_message(reply: Any) -> Reply:
    if isinstance(reply, list):
        return [*map(_from_message, reply)]
    if not isinstance(reply, dict):
        return reply
    if b"ok" in reply:
        return Status(reply[b"ok"])
    return CommandError(text_of(reply[b"err"], len(reply[b"err"])))
