"""Compiles and runs scripts in Lua 5.1, the version that Redis has, and counts their memory."""

import os
import traceback
from collections.abc import Callable
from hashlib import sha1
from pathlib import Path
from typing import Any

from lupa import lua51

from dynamo_ray.add_ons.redis.commands.introspection import REDIS_VERSION
from dynamo_ray.add_ons.redis.commands.refusals import unsupported
from dynamo_ray.add_ons.redis.logic.budget import size_of
from dynamo_ray.add_ons.redis.logic.cell import CommandError, NeedsRead, Refusal
from dynamo_ray.add_ons.redis.logic.jobs import Words
from dynamo_ray.add_ons.redis.lua.messages import MAX_MEMORY_BYTES, NO_MEMORY_EXIT, Exit
from dynamo_ray.add_ons.redis.lua.values import (
    MAX_BYTES,
    MAX_JSON_DEPTH,
    ConversionError,
    LuaValues,
    json_string,
)
from dynamo_ray.add_ons.redis.replies import Reply, bytes_of, text_of

RunCommand = Callable[[Words], Reply]
MAX_COMPILED_BYTES = 2 * 1024 * 1024  # of the sources of all scripts that stay compiled
SCRIPT_OVERHEAD = 512
MAX_GARBAGE_BYTES = MAX_MEMORY_BYTES // 4  # of earlier scripts; it counts toward the limit
OUT_OF_MEMORY = b"not enough memory"
LIBRARIES = "scripts have only the libraries redis, cjson, math, string and table, in RESP2"
WRAPPER = b"""
local unlimited, limit = ...
return function(...)
  local ok, result = unlimited(...)
  limit()
  return ok, result
end"""


def _deny_attributes(target: Any, name: Any, is_setting: bool) -> None:
    raise AttributeError("scripts cannot use Python objects")


class Interpreter:
    """A Lua runtime that is reused for all scripts. Scripts cannot see each other's variables."""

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
        folder = Path(__file__).parent
        imports: tuple[Any, ...] = values.null, MAX_JSON_DEPTH, self._wrap(json_string)
        encode = self._lua.execute(
            (folder / "json_encode.lua").read_bytes(), *imports, name="@cjson"
        )
        functions = map(self._wrap, (self._call_command, _sha1hex, values.from_json))
        imports = *functions, encode, values.null, MAX_BYTES, REDIS_VERSION.encode()
        self._compile, self._run = self._lua.execute(
            (folder / "sandbox.lua").read_bytes(), *imports, name="@sandbox"
        )
        self._compiled: dict[bytes, Any] = {}
        self._compiled_bytes = 0
        self._call: RunCommand | None = None
        self._stop: tuple[Exit, Any] | None = None  # why a command has stopped the running script

    def compile(self, source: bytes) -> Any:
        """Compile `source` to a cached Lua function. Raises CommandError on a syntax error."""
        script = self._compiled.get(source)
        if script is None:
            # The space keeps Lua from loading bytecode, which could escape from the sandbox.
            script, problem = self._compile(b" " + source)
            if script is None:
                text = text_of(problem, 512)
                raise CommandError(f"ERR Error compiling script (new function): {text}")
            if self._compiled_bytes > MAX_COMPILED_BYTES:
                self._compiled, self._compiled_bytes = {}, 0
            self._compiled[source] = script
            self._compiled_bytes += len(source) + SCRIPT_OVERHEAD
        return script

    def run(self, script: Any, keys: Words, arguments: Words, call: RunCommand) -> tuple[Exit, Any]:
        """Run a Lua script, with `call` serving its `redis.call`s. Return (status, result)."""
        if self._lua.get_memory_used() > MAX_GARBAGE_BYTES:
            self._collect_garbage()
        tables = self._lua.table_from(keys), self._lua.table_from(arguments)
        self._call = call
        self._lua.set_max_memory(MAX_MEMORY_BYTES)
        try:
            is_ok, result, missing = self._run(script, *tables)
        except lua51.LuaError:  # raised outside the script, so only by the limit
            is_ok, result, missing = False, OUT_OF_MEMORY, None
        finally:
            self._lua.set_max_memory(0)
        stop, self._stop, self._call = self._stop, None, None
        if stop is not None:
            return stop
        if missing is not None:
            return _refused(unsupported(text_of(missing), f"{LIBRARIES}; do without it"))
        if not is_ok and result == OUT_OF_MEMORY:
            return Exit.EXCEEDED, None
        try:
            return Exit.DONE, (self._values.to_reply if is_ok else self._values.to_error)(result)
        except ConversionError as error:
            return _refused(Refusal(f"ERR the script's reply is invalid: {error}"))

    def _call_command(self, *arguments: Any) -> Any:
        """Run a script's Redis command. Return the reply for Lua, or None to stop the script."""
        assert self._call is not None
        try:
            reply = self._call(self._values.to_words(arguments))
        except (Refusal, NeedsRead) as stop:
            self._stop = _refused(stop) if isinstance(stop, Refusal) else (Exit.NEEDS_READ, None)
            return None
        except CommandError as error:
            # Stored in `reply`, it would form a cycle that keeps the key's value in memory.
            return self._values.from_reply(error)
        if type(reply) is list and size_of(reply, MAX_MEMORY_BYTES) > MAX_MEMORY_BYTES:
            raise MemoryError
        return self._values.from_reply(reply)

    def _wrap(self, function: Callable[..., Any]) -> Any:
        """Return a Lua wrapper of `function` that returns (true, result) or (false, error text)."""
        set_max_memory, memory_used = self._lua.set_max_memory, self._lua.get_memory_used

        def unlimited(*arguments: Any) -> tuple[bool, Any]:
            # The Lua binding, lupa, aborts or hangs if it hits the memory limit outside Lua code.
            # So lift the limit until the result has reached Lua, which then calls `limit`.
            set_max_memory(0)
            try:
                return True, function(*arguments)
            except ConversionError as error:
                return False, str(error).encode()
            except MemoryError:  # a script must not be able to catch it
                os._exit(NO_MEMORY_EXIT)
            except Exception:  # nor a bug, which may have left the key half changed
                traceback.print_exc()
                os._exit(1)

        def limit() -> None:
            if memory_used() > MAX_MEMORY_BYTES:
                os._exit(NO_MEMORY_EXIT)
            set_max_memory(MAX_MEMORY_BYTES)

        return self._lua.execute(WRAPPER, unlimited, limit, name="@sandbox")


def _refused(refusal: Refusal) -> tuple[Exit, bytes]:
    return Exit.REFUSED, bytes_of(str(refusal))


def _sha1hex(text: bytes) -> bytes:
    return sha1(text, usedforsecurity=False).hexdigest().encode()
