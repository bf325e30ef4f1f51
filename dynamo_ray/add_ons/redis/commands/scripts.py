"""EVAL and SCRIPT. A Lua script may use only one key, and changes that key atomically."""

from collections.abc import Awaitable, Callable
from contextlib import suppress

from dynamo_ray.add_ons.keys import SCRIPTS_PREFIX, SHA1_DIGITS
from dynamo_ray.add_ons.redis.commands.arguments import integer, unknown_subcommand
from dynamo_ray.add_ons.redis.commands.plans import Plan
from dynamo_ray.add_ons.redis.commands.refusals import READ_ONLY, unsupported
from dynamo_ray.add_ons.redis.commands.script_cache import SHARED_S
from dynamo_ray.add_ons.redis.commands.strings import get
from dynamo_ray.add_ons.redis.logic.budget import OverBudget
from dynamo_ray.add_ons.redis.logic.cell import Cell, CommandError
from dynamo_ray.add_ons.redis.logic.databases import stored_key
from dynamo_ray.add_ons.redis.logic.jobs import Step, Words
from dynamo_ray.add_ons.redis.lua import runner
from dynamo_ray.add_ons.redis.lua.runner import Script
from dynamo_ray.add_ons.redis.replies import OK, Reply
from dynamo_ray.add_ons.redis.session import Session
from dynamo_ray.process import runtime


def eval_(may_write: bool, session: Session, words: Words) -> Plan:
    """Cache the script of EVAL (EVAL_RO if not `may_write`), and return a plan that runs it."""
    _key_count(words)
    digest = session.server.scripts.load(words[1], session.budget)
    return evalsha(may_write, session, [words[0], digest, *words[2:]])


def evalsha(may_write: bool, session: Session, words: Words) -> Plan:
    """Return a plan that runs a cached script, for EVALSHA (EVALSHA_RO if not `may_write`)."""
    count, cache = _key_count(words), session.server.scripts
    found = cache.find(words[1])
    if found is None:
        raise CommandError("NOSCRIPT No matching script. Please use EVAL.")
    keys, arguments = words[3 : 3 + count], words[3 + count :]
    if len(set(keys)) > 1:
        reason = "keys cannot change together; keep the data in one value"
        raise unsupported("A script with several keys", reason, "CROSSSLOT")

    budget, may_write = session.budget, may_write and found.may_write and session.may_write
    allowed = Script(found.body, may_write, session.database)

    def run(cell: Cell | None, _: Words = ()) -> Reply:
        if cell is not None:
            cell.require_read()  # a command's shortcut cannot stand for the whole script
        return runner.run(allowed, keys, arguments, cell, session.limits, budget, session.wall_s())

    def run_without_key(_: list[Reply]) -> Reply:
        try:
            return run(None)
        except OverBudget as error:
            return error.with_traceback(None)

    if not keys:
        return Plan((), run_without_key)
    return Plan([Step(stored_key(session.database, keys[0]), run, (), may_write)])


def prepare_evalsha(session: Session, words: Words) -> Callable[[], Awaitable[None]] | None:
    """Return an async function that fetches the script from the cluster, if it is not cached."""
    cache, digest = session.server.scripts, words[1]
    if len(digest) != SHA1_DIGITS or cache.find(digest) is not None:
        return None

    async def fetch() -> None:
        step = Step(SCRIPTS_PREFIX + digest.lower(), get, (), False)
        with suppress(CommandError):  # after NOSCRIPT, the client sends the script
            (source,) = await session.server.store.results([step])
            if source is not None:
                cache.load(source, session.budget)

    return fetch if runtime.monotonic() >= cache.ignores_shared_until else None


async def _load(session: Session, source: bytes) -> bytes:
    digest = session.server.scripts.load(source, session.budget)
    if not session.may_write:
        return digest

    def share(cell: Cell, _: Words) -> None:
        cell.put_own(source, cell.now_ms + 1000 * SHARED_S)

    with suppress(CommandError):  # it is loaded here even if the cluster is full
        await session.server.store.results([Step(SCRIPTS_PREFIX + digest, share, (), True)])
    return digest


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
            return _load(session, source)
        case [b"EXISTS", _, *_]:
            return [int(cache.find(digest) is not None) for digest in words[2:]]
        case [b"FLUSH", *mode] if b"".join(mode).upper() in (b"", b"SYNC", b"ASYNC"):
            if not session.may_write:
                raise CommandError(READ_ONLY)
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
