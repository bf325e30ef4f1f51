"""A coordinator's cache of Lua scripts, which checks their size and syntax when loading them."""

import re
from collections import OrderedDict
from hashlib import sha1
from importlib.util import find_spec

from dynamo_ray.add_ons.redis.logic.budget import Budget
from dynamo_ray.add_ons.redis.logic.cell import CommandError
from dynamo_ray.add_ons.redis.lua import runner
from dynamo_ray.add_ons.redis.lua.runner import Script
from dynamo_ray.process import runtime

MAX_SCRIPTS, MAX_SOURCE_BYTES = 2000, 2 * 1024 * 1024  # of all cached scripts together
MAX_SCRIPT_BYTES = MAX_SOURCE_BYTES // 8
# After NOSCRIPT, redis-py loads the script and tries once more, maybe on another connection. So
# SCRIPT LOAD also stores the source for a while, where the other coordinators find it.
SHARED_S = 60
NO_LUA = "ERR scripts need the package lupa; run `pip install lupa` on every machine of the cluster"
# All flags but no-writes change nothing here.
_FLAGS = b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys", b"no-writes"
_SHEBANG = re.compile(rb"#!lua(?: +flags=(?:(?:%b),?)*+)? *\r?" % b"|".join(_FLAGS))


def has_lua() -> bool:
    return find_spec("lupa") is not None


def _parsed(source: bytes) -> Script:
    if len(source) > MAX_SCRIPT_BYTES:
        raise CommandError(
            f"ERR a script has up to {MAX_SCRIPT_BYTES} bytes; pass its data as arguments"
        )
    shebang = source.partition(b"\n")[0] if source.startswith(b"#!") else b""
    if shebang and not _SHEBANG.fullmatch(shebang):
        raise CommandError("ERR the script's shebang has an unknown engine or flag; remove it")
    return Script(source[len(shebang) :], b"no-writes" not in shebang)


class ScriptCache:
    """A bounded cache of Lua scripts by SHA-1. On a miss (NOSCRIPT), clients resend the script."""

    def __init__(self) -> None:
        self._scripts: OrderedDict[bytes, Script] = OrderedDict()
        self._size = 0
        self._has_lua = False
        self.ignores_shared_until = 0.0
        """The monotonic time until which SCRIPT FLUSH hides scripts stored in the cluster."""

    def load(self, source: bytes, budget: Budget) -> bytes:
        """Check a new Lua script's size and syntax, and cache it. Return the script's SHA-1."""
        digest = sha1(source, usedforsecurity=False).hexdigest().encode()
        if digest not in self._scripts:
            self._has_lua = self._has_lua or has_lua()
            if not self._has_lua:
                raise CommandError(NO_LUA)
            parsed = _parsed(source)
            runner.check_syntax(parsed.body, budget)
            self._scripts[digest] = parsed
            self._size += len(parsed.body)
            while len(self._scripts) > MAX_SCRIPTS or self._size > MAX_SOURCE_BYTES:
                self._size -= len(self._scripts.popitem(last=False)[1].body)
        return digest

    def find(self, digest: bytes) -> Script | None:
        digest = digest.lower()
        if digest not in self._scripts:
            return None
        self._scripts.move_to_end(digest)
        return self._scripts[digest]

    def clear(self) -> None:
        self._scripts.clear()
        self._size, self.ignores_shared_until = 0, runtime.monotonic() + SHARED_S
