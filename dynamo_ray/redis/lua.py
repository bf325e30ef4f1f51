"""Runs scripts in Lua 5.1, the version that Redis has, with limits on time and memory."""

from __future__ import annotations

import re
from collections.abc import Callable
from hashlib import sha1
from importlib.resources import files
from typing import Any, NewType

from lupa import lua51

from dynamo_ray import runtime
from dynamo_ray.core.redis.cell import Cell, CommandError, NeedsRead, Refusal
from dynamo_ray.core.redis.jobs import Words
from dynamo_ray.redis.introspection import REDIS_VERSION
from dynamo_ray.redis.lua_values import ConversionError, LuaValues
from dynamo_ray.redis.refusals import unsupported
from dynamo_ray.redis.replies import Reply, text_of
from dynamo_ray.redis.scripts import MAX_CPU_S, CpuBudget

Script = NewType("Script", object)
Call = Callable[[Words], Reply]
MAX_MEMORY_BYTES = 64 * 1024 * 1024
MAX_CHECKS = 100_000  # a second limit on time, for the simulator, in which computing takes none
STOPPED = (
    f"ERR the script, or those of its transaction, used more than {MAX_CPU_S} s or"
    f" {MAX_MEMORY_BYTES >> 20} MiB; move the work to the client"
)
NO_EFFECT = " (the script had no effect)"
OUT_OF_MEMORY = b"not enough memory"
# The flags that change nothing here.
_SHEBANG = re.compile(
    rb"#!lua(?: +flags=(?:(?:allow-oom|allow-stale|no-cluster|allow-cross-slot-keys),?)*)? *\r?"
)


def _deny_attributes(target: Any, name: Any, is_setting: bool) -> None:
    raise AttributeError("scripts cannot use Python objects")


class Interpreter:
    """The Lua state in which all scripts run, without shared variables."""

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
            self._refuse,
            *functions,
            values.null,
            REDIS_VERSION.encode(),
        )
        self._compile, self._run = self._lua.execute(source, *imports, name="@sandbox")
        self._call: Call | None = None
        self._stop: Refusal | NeedsRead | None = None  # why the running script must stop
        self._checks, self._cpu_limit = 0, 0.0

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
        self,
        script: Script,
        keys: Words,
        arguments: Words,
        cell: Cell | None,
        call: Call,
        budget: CpuBudget,
    ) -> Reply:
        """Run a script and return its reply. `call` runs the script's commands on `cell`.

        As in Redis, the writes of a script that fails stay. But a script that exceeds a limit, or
        uses something unsupported, is stopped without effect, and cannot catch that.
        """
        saved = None if cell is None else cell.save()
        self._cpu_limit = runtime.thread_s() + budget.left_s
        self._call, self._stop, self._checks = call, None, 0
        reply = None if self._is_overdue() else self._run_with_limits(script, keys, arguments)
        budget.left_s = self._cpu_limit - runtime.thread_s()
        self._call, stop = None, self._take_stop()
        if stop is None:
            return reply
        if isinstance(stop, NeedsRead):
            raise stop
        if cell is not None and saved is not None:
            cell.restore(saved)
        return CommandError(f"{stop}{NO_EFFECT}")

    def _take_stop(self) -> Refusal | NeedsRead | None:
        stop, self._stop = self._stop, None
        return stop

    def _run_with_limits(self, script: Script, keys: Words, arguments: Words) -> Reply:
        tables = self._lua.table_from(keys), self._lua.table_from(arguments)
        self._limit_memory(True)
        try:
            is_ok, result = self._run(script, *tables)
        except lua51.LuaError:  # raised outside the script, so only by the limits
            is_ok, result = False, OUT_OF_MEMORY
        finally:
            self._limit_memory(False)
        if self._stop is None and not is_ok and result == OUT_OF_MEMORY:
            self._stop = Refusal(STOPPED)
        if self._stop is not None:
            self._collect_garbage()
            return None
        try:
            return self._values.to_reply(result) if is_ok else self._values.to_error(result)
        except ConversionError as error:
            self._stop = Refusal(f"ERR the script's reply is invalid: {error}")
            return None

    def _limit_memory(self, is_limited: bool) -> None:
        # Only Lua code may hit the limit. In Python's calls to Lua, that would abort the process.
        self._lua.set_max_memory(MAX_MEMORY_BYTES if is_limited else 0)

    def _is_overdue(self) -> bool:
        self._checks += 1
        if self._checks > MAX_CHECKS or runtime.thread_s() > self._cpu_limit:
            self._stop = self._stop or Refusal(STOPPED)
        return self._stop is not None

    def _refuse(self, feature: bytes) -> None:
        """Stop the script, because it uses a feature of Redis' Lua that is missing here."""
        reason = "scripts have only the libraries redis, cjson, math, string and table, in RESP2"
        self._stop = self._stop or unsupported(text_of(feature), f"{reason}; do without it")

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
        except (Refusal, NeedsRead) as stop:
            self._stop = stop
            return CommandError(STOPPED)
        except CommandError as error:
            return error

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
