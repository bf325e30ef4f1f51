"""EVAL and SCRIPT. A script is one step on its only key, so it takes effect atomically."""

from __future__ import annotations

from collections import OrderedDict
from functools import cached_property, partial
from hashlib import sha1
from importlib.util import find_spec
from typing import TYPE_CHECKING

from dynamo_ray.core.redis.cell import Cell, CommandError
from dynamo_ray.core.redis.jobs import Step, Words
from dynamo_ray.redis.arguments import integer, unknown_subcommand
from dynamo_ray.redis.plans import Plan
from dynamo_ray.redis.refusals import unsupported
from dynamo_ray.redis.replies import OK, Reply

if TYPE_CHECKING:
    from dynamo_ray.redis.lua import Interpreter, Script
    from dynamo_ray.redis.session import Session

MAX_SCRIPTS, MAX_SOURCE_BYTES = 2000, 2 * 1024 * 1024  # of all cached scripts together
MAX_SCRIPT_BYTES = MAX_SOURCE_BYTES // 8
MAX_CPU_S = 0.25
NO_LUA = (
    "ERR scripts need the package lupa; run `pip install 'dynamo-ray[lua]'` on every machine of"
    " the cluster"
)


class CpuBudget:
    """The CPU time that is left for a command's scripts, which block their coordinator."""

    def __init__(self) -> None:
        self.left_s = MAX_CPU_S


def has_lua() -> bool:
    return find_spec("lupa") is not None


class ScriptCache:
    """The compiled scripts by their SHA-1. A client loads an evicted one again after NOSCRIPT."""

    def __init__(self) -> None:
        self._scripts: OrderedDict[bytes, tuple[Script, int]] = OrderedDict()
        self._size = 0

    @cached_property
    def interpreter(self) -> Interpreter:
        try:
            from dynamo_ray.redis.lua import Interpreter
        except ImportError:
            raise CommandError(NO_LUA) from None
        return Interpreter()

    def load(self, source: bytes) -> bytes:
        """Compile a script unless it is cached, and return its SHA-1."""
        digest = sha1(source, usedforsecurity=False).hexdigest().encode()
        if digest not in self._scripts:
            if len(source) > MAX_SCRIPT_BYTES:
                raise CommandError(
                    f"ERR a script has up to {MAX_SCRIPT_BYTES} bytes; pass its data as arguments"
                )
            self._scripts[digest] = self.interpreter.compile(source), len(source)
            self._size += len(source)
            while len(self._scripts) > MAX_SCRIPTS or self._size > MAX_SOURCE_BYTES:
                self._size -= self._scripts.popitem(last=False)[1][1]
        return digest

    def find(self, digest: bytes) -> Script | None:
        digest = digest.lower()
        if digest not in self._scripts:
            return None
        self._scripts.move_to_end(digest)
        return self._scripts[digest][0]

    def clear(self) -> None:
        self._scripts.clear()
        self._size = 0


def eval_(may_write: bool, session: Session, words: Words) -> Plan:
    """EVAL and EVAL_RO."""
    _key_count(words)
    return evalsha(
        may_write, session, [words[0], session.server.scripts.load(words[1]), *words[2:]]
    )


def evalsha(may_write: bool, session: Session, words: Words) -> Plan:
    """EVALSHA and EVALSHA_RO."""
    count, cache = _key_count(words), session.server.scripts
    compiled = cache.find(words[1])
    if compiled is None:
        raise CommandError("NOSCRIPT No matching script. Please use EVAL.")
    keys, arguments = words[3 : 3 + count], words[3 + count :]
    if len(set(keys)) > 1:
        reason = "keys cannot change together; keep the data in one value"
        raise unsupported("A script with several keys", reason)

    shared = session.script_budget

    def run(cell: Cell | None, _: Words = ()) -> Reply:
        if cell is not None:
            cell.require_read()  # a command's shortcut cannot stand for the whole script
        call = partial(session.run_in_script, cell, may_write)
        return cache.interpreter.run(compiled, keys, arguments, cell, call, shared or CpuBudget())

    return Plan([Step(keys[0], run, (), may_write)]) if keys else Plan((), lambda _: run(None))


def _key_count(words: Words) -> int:
    count = integer(words[2])
    if count < 0:
        raise CommandError("ERR Number of keys can't be negative")
    if count > len(words) - 3:
        raise CommandError("ERR Number of keys can't be greater than number of args")
    return count


def script(session: Session, words: Words) -> Reply:
    cache = session.server.scripts
    match [words[1].upper(), *words[2:]]:
        case [b"LOAD", source]:
            return cache.load(source)
        case [b"EXISTS", _, *_]:
            return [int(cache.find(digest) is not None) for digest in words[2:]]
        case [b"FLUSH", *mode] if b"".join(mode).upper() in (b"", b"SYNC", b"ASYNC"):
            cache.clear()
            return OK
        case [b"KILL"]:
            raise CommandError("NOTBUSY No scripts in execution right now.")
    raise unknown_subcommand(words, "LOAD, EXISTS or FLUSH")


def function(session: Session, words: Words) -> Reply:
    """FUNCTION FLUSH and FUNCTION LIST, which are trivial because no function can be loaded."""
    action = words[1].upper()
    if action not in (b"FLUSH", b"LIST"):
        raise unsupported("FUNCTION", "there are no functions; use EVAL")
    return OK if action == b"FLUSH" else []
