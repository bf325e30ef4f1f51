"""Runs scripts in Lua 5.1, the version that Redis has, with limits on time and memory."""

from __future__ import annotations

import re
from collections.abc import Callable
from hashlib import sha1
from importlib.resources import files
from typing import Any, NewType

from lupa import lua51

from dynamo_ray import runtime
from dynamo_ray.core.redis.cell import Cell, CommandError, NeedsRead
from dynamo_ray.core.redis.jobs import Words
from dynamo_ray.redis.introspection import REDIS_VERSION
from dynamo_ray.redis.lua_values import ConversionError, LuaValues
from dynamo_ray.redis.replies import Reply, text_of

Script = NewType("Script", object)
Call = Callable[[Words], Reply]
MAX_MEMORY_BYTES = 64 * 1024 * 1024
# A script blocks its coordinator. After one was stopped, others get less time for a while, so that
# a pipeline of such scripts cannot block it for long.
MAX_CPU_S, SHORT_CPU_S, SHORT_FOR_S = 0.25, 0.005, 1.0
MAX_CHECKS = 100_000  # a second limit, for the simulator, in which computing takes no time
STOPPED = (
    f"ERR the script used more than {MAX_CPU_S} s or {MAX_MEMORY_BYTES >> 20} MiB, and was stopped"
    " without effect; move the work to the client"
)
OUT_OF_MEMORY = b"not enough memory"
# The flags that change nothing here.
_SHEBANG = re.compile(
    rb"#!lua(?: +flags=(?:(?:allow-oom|allow-stale|no-cluster|allow-cross-slot-keys),?)*)? *\r?"
)


def _deny_attributes(target: Any, name: Any, is_setting: bool) -> None:
    raise AttributeError("scripts cannot use Python objects")


class Interpreter:
    """One Lua state, in which all scripts run. They share no variables."""

    def __init__(self) -> None:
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
        source = files(__package__).joinpath("sandbox.lua").read_bytes()
        functions = map(self._wrap, (_sha1hex, values.to_json, values.from_json))
        imports = (
            self._call_command,
            self._is_overdue,
            *functions,
            values.null,
            REDIS_VERSION.encode(),
        )
        self._compile, self._run = self._lua.execute(source, *imports, name="@sandbox")
        self._call: Call | None = None
        self._needed: NeedsRead | None = None
        self._is_stopped = False
        self._checks, self._cpu_limit, self._short_until = 0, 0.0, 0.0

    def compile(self, source: bytes) -> Script:
        if source.startswith(b"#!"):
            shebang = source.partition(b"\n")[0]
            if not _SHEBANG.fullmatch(shebang):
                raise CommandError(
                    "ERR the script's shebang is not supported; remove it, and use EVAL_RO instead"
                    " of the flag no-writes"
                )
            source = source[len(shebang) :]
        # The space keeps Lua from loading bytecode, which could escape from the sandbox.
        script, problem = self._compile(b" " + source)
        if script is None:
            raise CommandError(
                f"ERR Error compiling script (new function): {text_of(problem, 512)}"
            )
        return Script(script)

    def run(
        self, script: Script, keys: Words, arguments: Words, cell: Cell | None, call: Call
    ) -> Reply:
        """Run a script and return its reply. `call` runs the script's commands on `cell`.

        As in Redis, the writes of a script that fails stay. Those of a stopped script do not.
        """
        saved = None if cell is None else cell.save()
        is_short = runtime.monotonic() < self._short_until
        self._cpu_limit = runtime.thread_s() + (SHORT_CPU_S if is_short else MAX_CPU_S)
        self._call, self._needed, self._is_stopped, self._checks = call, None, False, 0
        try:
            reply = self._run_with_limits(script, keys, arguments)
        except ConversionError as error:
            reply = CommandError(f"ERR the script's reply is invalid: {error}")
        self._call = None
        if self._needed is not None:
            raise self._needed
        if not self._is_stopped:
            return reply
        self._short_until = runtime.monotonic() + SHORT_FOR_S
        self._collect_garbage()
        if cell is not None and saved is not None:
            cell.restore(saved)
        return CommandError(STOPPED)

    def _run_with_limits(self, script: Script, keys: Words, arguments: Words) -> Reply:
        tables = self._lua.table_from(keys), self._lua.table_from(arguments)
        self._limit_memory(True)
        try:
            is_ok, result = self._run(script, *tables)
        except lua51.LuaError:  # raised outside the script, so only by the limits
            is_ok, result = False, OUT_OF_MEMORY
        finally:
            self._limit_memory(False)
        if self._is_stopped or (not is_ok and result == OUT_OF_MEMORY):
            self._is_stopped = True
            return None
        return self._values.to_reply(result) if is_ok else self._values.to_error(result)

    def _limit_memory(self, is_limited: bool) -> None:
        # Only Lua code may hit the limit. In Python's calls to Lua, that would abort the process.
        self._lua.set_max_memory(MAX_MEMORY_BYTES if is_limited else 0)

    def _is_overdue(self) -> bool:
        self._checks += 1
        if self._checks > MAX_CHECKS or runtime.thread_s() > self._cpu_limit:
            self._is_stopped = True
        return self._is_stopped or self._needed is not None

    def _call_command(self, *arguments: Any) -> Any:
        self._limit_memory(False)
        try:
            return self._values.from_reply(self._reply_to(arguments))
        finally:
            self._limit_memory(True)

    def _reply_to(self, arguments: tuple[Any, ...]) -> Reply:
        if self._call is None or self._is_overdue():
            return CommandError(STOPPED)
        try:
            return self._call(self._values.to_words(arguments))
        except CommandError as error:
            return error
        except NeedsRead as needed:
            self._needed = needed
            return CommandError(STOPPED)

    def _wrap(self, function: Callable[[Any], Any]) -> Callable[..., tuple[bool, Any]]:
        """Adapt a function to `checked` in sandbox.lua."""

        def wrapped(argument: Any = None, *_: Any) -> tuple[bool, Any]:
            self._limit_memory(False)
            try:
                return (
                    (False, STOPPED.encode()) if self._is_overdue() else (True, function(argument))
                )
            except ConversionError as error:
                return False, str(error).encode()
            finally:
                self._limit_memory(True)

        return wrapped


def _sha1hex(text: Any) -> bytes:
    if not isinstance(text, bytes):
        raise ConversionError("redis.sha1hex takes a string")
    return sha1(text, usedforsecurity=False).hexdigest().encode()
