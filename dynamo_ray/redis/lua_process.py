"""The process that runs a coordinator's scripts in Lua 5.1, the version that Redis has.

Its standard input is a socket to the coordinator (lua.py). A timer of the kernel ends the process
when a script has used up its CPU time, and the coordinator starts another one for the next script.
"""

from __future__ import annotations

import gc
import os
import resource
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from hashlib import sha1
from pathlib import Path
from time import thread_time
from typing import Any

from lupa import lua51

from dynamo_ray.redis.lua_messages import MAX_MEMORY_BYTES, Channel, Kind
from dynamo_ray.redis.lua_values import MAX_BYTES, MAX_JSON_DEPTH, ConversionError, LuaValues

MAX_PROCESS_BYTES = 6 * MAX_MEMORY_BYTES  # Python's copies of Lua's values need room too
MAX_COMPILED_BYTES = 2 * 1024 * 1024  # of the sources of all scripts that stay compiled
SCRIPT_OVERHEAD = 512
OUT_OF_MEMORY = b"not enough memory"


def _deny_attributes(target: Any, name: Any, is_setting: bool) -> None:
    raise AttributeError("scripts cannot use Python objects")


class Interpreter:
    """The Lua state in which all scripts run, without shared variables."""

    def __init__(self, channel: Channel, redis_version: bytes) -> None:
        self._channel = channel
        self._lua = lua51.LuaRuntime(
            encoding=None,
            register_eval=False,
            register_builtins=False,
            unpack_returned_tuples=True,
            attribute_filter=_deny_attributes,
            max_memory=0,
        )
        self._values = values = LuaValues(self._lua)
        self._collect_garbage = self._lua.globals()[b"collectgarbage"]
        folder = Path(__file__).parent
        encode = self._lua.execute(
            (folder / "json_encode.lua").read_bytes(), values.null, MAX_JSON_DEPTH, name="@cjson"
        )
        functions = map(self._wrap, (self._call_command, _sha1hex, values.from_json))
        imports = *functions, encode, values.null, MAX_BYTES, redis_version
        self._compile, self._run = self._lua.execute(
            (folder / "sandbox.lua").read_bytes(), *imports, name="@sandbox"
        )
        self._compiled: dict[bytes, Any] = {}
        self._compiled_bytes = 0

    def timed_answer(self, left_s: float, *fields: Any) -> tuple[Kind, Any, float]:
        """Return the last message for a request. The process ends if that takes over `left_s`."""
        signal.setitimer(signal.ITIMER_PROF, max(left_s, 0.001))
        began = thread_time()
        kind, result = self._answer(*fields)
        cpu_s = thread_time() - began
        signal.setitimer(signal.ITIMER_PROF, 0)
        return kind, result, cpu_s

    def _answer(self, source: bytes, *inputs: list[bytes]) -> tuple[Kind, Any]:
        """Compile a script, and run it if `inputs` has its keys and arguments."""
        script = self._compiled.get(source)
        if script is None:
            # The space keeps Lua from loading bytecode, which could escape from the sandbox.
            script, problem = self._compile(b" " + source)
            if script is None:
                text = b"ERR Error compiling script (new function): %b" % problem[:512]
                return Kind.DONE, {b"err": text}
            self._keep(source, script)
        return self._run_with_limit(script, inputs) if inputs else (Kind.DONE, None)

    def _keep(self, source: bytes, script: Any) -> None:
        if self._compiled_bytes > MAX_COMPILED_BYTES:
            self._compiled, self._compiled_bytes = {}, 0
        self._compiled[source] = script
        self._compiled_bytes += len(source) + SCRIPT_OVERHEAD

    def _run_with_limit(self, script: Any, inputs: tuple[list[bytes], ...]) -> tuple[Kind, Any]:
        tables = [*map(self._lua.table_from, inputs)]
        self._limit_memory(True)
        try:
            is_ok, result, missing = self._run(script, *tables)
        except lua51.LuaError:  # raised outside the script, so only by the limit
            is_ok, result, missing = False, OUT_OF_MEMORY, None
        finally:
            self._limit_memory(False)
        if missing is not None:
            return Kind.UNSUPPORTED, missing[:128]
        if not is_ok and result == OUT_OF_MEMORY:
            self._collect_garbage()
            return Kind.EXCEEDED, None
        try:
            return Kind.DONE, (self._values.to_reply if is_ok else self._values.to_error)(result)
        except ConversionError as error:
            return Kind.INVALID, str(error)

    def _limit_memory(self, is_limited: bool) -> None:
        # Only Lua code may hit the limit. In Python's calls to Lua, that would abort the process.
        self._lua.set_max_memory(MAX_MEMORY_BYTES if is_limited else 0)

    def _call_command(self, *arguments: Any) -> Any:
        """Return a command's reply, or None if the script must stop."""
        try:
            self._channel.send(Kind.CALL, self._values.to_words(arguments))
        except ConversionError as error:
            return self._values.from_reply({b"err": f"ERR {error}".encode()})
        kind, *reply = self._channel.receive()
        return None if kind == Kind.STOP else self._values.from_reply(reply[0])

    def _wrap(self, function: Callable[..., Any]) -> Callable[..., tuple[bool, Any]]:
        """Adapt a function to `checked` in sandbox.lua."""

        def wrapped(*arguments: Any) -> tuple[bool, Any]:
            self._limit_memory(False)
            try:
                return True, function(*arguments)
            except ConversionError as error:
                return False, str(error).encode()
            except (MemoryError, OSError):  # a script must not be able to catch these
                os._exit(1)
            finally:
                self._limit_memory(True)

        return wrapped


def _sha1hex(text: bytes) -> bytes:
    return sha1(text, usedforsecurity=False).hexdigest().encode()


def _set_limits() -> None:
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGPROF])
    sys.setrecursionlimit(4 * MAX_JSON_DEPTH)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with suppress(OSError, ValueError):  # not Linux, or the limit is lower already
        mapped = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, (mapped + MAX_PROCESS_BYTES,) * 2)


def main() -> None:
    channel = Channel(socket.socket(fileno=0))
    interpreter = Interpreter(channel, sys.argv[1].encode())
    _set_limits()
    gc.set_threshold(100_000)  # large JSON makes many objects, and no cycles
    with suppress(ConnectionError, MemoryError):
        channel.send(Kind.READY)
        while True:
            channel.send(*interpreter.timed_answer(*channel.receive()[1:]))


if __name__ == "__main__":
    main()
