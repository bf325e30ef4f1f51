"""The table of supported commands."""

from collections.abc import Awaitable, Callable
from enum import Enum
from functools import cache, partial
from typing import Any, NamedTuple

from dynamo_ray.add_ons.redis.commands import (
    bits,
    clients,
    expiry,
    introspection,
    keyspace,
    lcs,
    numbers,
    scripts,
    strings,
    transactions,
)
from dynamo_ray.add_ons.redis.commands.arguments import integer, unknown_subcommand
from dynamo_ray.add_ons.redis.commands.patterns import Pattern
from dynamo_ray.add_ons.redis.commands.plans import Join
from dynamo_ray.add_ons.redis.logic.budget import MeasuredList
from dynamo_ray.add_ons.redis.logic.cell import CommandError
from dynamo_ray.add_ons.redis.logic.jobs import StepFunction, Words
from dynamo_ray.add_ons.redis.replies import Reply, Status
from dynamo_ray.add_ons.redis.session import Session

NO_KEYS, ONE_KEY, TWO_KEYS = (0, 0, 0), (1, 1, 1), (1, 2, 1)
ALL_KEYS, PAIRS = (1, -1, 1), (1, -1, 2)
READS, WRITES = False, True


class Role(Enum):
    """The calling convention of a Redis command's handler, and its behaviour inside MULTI."""

    STEP = "`function(cell, words)` runs on one key"
    PLAN = "`function(session, words)` returns the steps on its keys"
    LOCAL = "`function(session, words)` returns the reply; in MULTI, it runs after all steps"
    ALONE = "`function(session, words)` returns or awaits the reply; refused in MULTI"
    CONTROL = "as ALONE, or it returns a plan; it runs at once even in MULTI"


class Command(NamedTuple):
    name: str
    arity: int
    """Redis' arity: the argument count including the name, or -n for "at least n"."""
    role: Role
    function: Callable[..., Any]
    writes: bool = READS
    keys: tuple[int, int, int] = NO_KEYS
    """The positions of the first and the last key, and the distance between keys."""
    prepare: Callable[[Session, Words], Callable[[], Awaitable[None]] | None] | None = None
    """An optional hook that returns work to await before the command. MULTI skips it."""

    @property
    def is_on_keys(self) -> bool:
        """True if the command reads or writes keys that are at fixed positions in its arguments."""
        return self.role in (Role.STEP, Role.PLAN) and self.keys != NO_KEYS

    def accepts(self, words: Words) -> bool:
        return len(words) == self.arity or len(words) >= -self.arity > 0

    def keys_in(self, words: Words) -> Words:
        """Return the names of the keys, if they are at fixed positions."""
        first, last, step = self.keys
        return words[first : last + 1 or None : step] if first else ()


def _step(name: str, arity: int, writes: bool, function: StepFunction) -> Command:
    return Command(name, arity, Role.STEP, function, writes, ONE_KEY)


def _each(name: str, writes: bool, function: StepFunction, combine: Join) -> Command:
    plan = partial(strings.each_key, function, writes, combine)
    return Command(name, -2, Role.PLAN, plan, writes, ALL_KEYS)


def _evalsha(name: str, writes: bool) -> Command:
    plan = partial(scripts.evalsha, writes)
    return Command(name, -3, Role.PLAN, plan, writes, prepare=scripts.prepare_evalsha)


def _command(session: Session, words: Words) -> Reply:
    """Answer COMMAND, which describes the supported Redis commands."""
    session.budget.check_slow()
    names = [word.upper() for word in words[1:]]
    match names:
        case [] | [b"INFO"]:
            return _all_described()
        case [b"INFO", *wanted]:
            known = {name: _described(COMMANDS[name]) for name in COMMANDS.keys() & wanted}
            return [known.get(name) for name in wanted]
        case [b"COUNT"]:
            return len(COMMANDS)
        case [b"LIST"]:
            return _all_names()
        case [b"LIST", b"FILTERBY", b"PATTERN", pattern]:
            with session.budget:
                return list(filter(Pattern(pattern.lower()).matches, map(bytes.lower, COMMANDS)))
        case [b"LIST", b"FILTERBY", b"MODULE", _]:
            return []
        case [b"GETKEYS", name, *_]:
            return _keys(COMMANDS.get(name), words[2:])
    # If COMMAND DOCS fails, redis-cli uses its own help texts.
    raise unknown_subcommand(words, "COUNT, GETKEYS, INFO or LIST")


@cache
def _all_described() -> list[Reply]:
    return MeasuredList([_described(one) for one in COMMANDS.values()])


@cache
def _all_names() -> list[Reply]:
    return MeasuredList([one.name for one in COMMANDS.values()])


@cache
def _described(one: Command) -> list[Reply]:
    flags = [Status(b"write" if one.writes else b"readonly")] if one.writes or one.keys[0] else []
    return MeasuredList([one.name, one.arity, flags, *one.keys, [], [], [], []])


def _keys(one: Command | None, words: Words) -> list[bytes]:
    if one is None:
        raise CommandError("ERR Invalid command specified")
    if not one.accepts(words):
        raise CommandError("ERR Invalid number of arguments specified for command")
    if one.name.startswith("eval"):
        return list(words[3 : 3 + max(0, integer(words[2]))])
    if one.keys == NO_KEYS:
        raise CommandError("ERR The command has no key arguments")
    return list(one.keys_in(words))


_TABLE = (
    _step("get", 2, READS, strings.get),
    _step("set", -3, WRITES, strings.set_),
    _step("setnx", 3, WRITES, strings.setnx),
    _step("setex", 4, WRITES, partial(strings.setex, b"EX")),
    _step("psetex", 4, WRITES, partial(strings.setex, b"PX")),
    _step("getset", 3, WRITES, strings.getset),
    _step("getdel", 2, WRITES, strings.getdel),
    _step("getex", -2, WRITES, strings.getex),
    _step("delex", -2, WRITES, strings.delex),
    _step("type", 2, READS, strings.type_),
    _step("strlen", 2, READS, strings.strlen),
    _step("append", 3, WRITES, strings.append),
    _step("getrange", 4, READS, strings.getrange),
    _step("substr", 4, READS, strings.getrange),
    _step("setrange", 4, WRITES, strings.setrange),
    _step("incr", 2, WRITES, partial(numbers.add, 1)),
    _step("incrby", 3, WRITES, partial(numbers.add, 1)),
    _step("decr", 2, WRITES, partial(numbers.add, -1)),
    _step("decrby", 3, WRITES, partial(numbers.add, -1)),
    _step("incrbyfloat", 3, WRITES, numbers.incrbyfloat),
    _step("getbit", 3, READS, bits.getbit),
    _step("setbit", 4, WRITES, bits.setbit),
    _step("bitcount", -2, READS, bits.bitcount),
    _step("bitpos", -3, READS, bits.bitpos),
    _step("bitfield", -2, WRITES, partial(bits.bitfield, WRITES)),
    _step("bitfield_ro", -2, READS, partial(bits.bitfield, READS)),
    _step("expire", -3, WRITES, partial(expiry.expire, b"EX")),
    _step("pexpire", -3, WRITES, partial(expiry.expire, b"PX")),
    _step("expireat", -3, WRITES, partial(expiry.expire, b"EXAT")),
    _step("pexpireat", -3, WRITES, partial(expiry.expire, b"PXAT")),
    _step("persist", 2, WRITES, expiry.persist),
    _step("ttl", 2, READS, partial(expiry.show_expiry, b"EX")),
    _step("pttl", 2, READS, partial(expiry.show_expiry, b"PX")),
    _step("expiretime", 2, READS, partial(expiry.show_expiry, b"EXAT")),
    _step("pexpiretime", 2, READS, partial(expiry.show_expiry, b"PXAT")),
    _each("mget", READS, strings.get, list),
    _each("exists", READS, strings.exists, sum),
    _each("touch", READS, strings.exists, sum),
    _each("del", WRITES, strings.delete, sum),
    _each("unlink", WRITES, strings.delete, sum),
    Command("mset", -3, Role.PLAN, strings.mset, WRITES, PAIRS),
    Command("msetnx", -3, Role.PLAN, strings.msetnx, WRITES, PAIRS),
    Command("lcs", -3, Role.PLAN, lcs.lcs, READS, TWO_KEYS),
    Command("memory", -2, Role.PLAN, introspection.memory, READS, (2, 2, 1)),
    Command("copy", -3, Role.ALONE, keyspace.copy, WRITES, TWO_KEYS),
    Command("scan", -2, Role.ALONE, keyspace.scan),
    Command("keys", 2, Role.ALONE, keyspace.keys),
    Command("dbsize", 1, Role.ALONE, keyspace.dbsize),
    Command("randomkey", 1, Role.ALONE, keyspace.randomkey),
    Command("flushdb", -1, Role.ALONE, partial(keyspace.flush, False), WRITES),
    Command("flushall", -1, Role.ALONE, partial(keyspace.flush, True), WRITES),
    Command("multi", 1, Role.CONTROL, transactions.multi),
    Command("exec", 1, Role.CONTROL, transactions.exec_),
    Command("discard", 1, Role.CONTROL, transactions.discard),
    Command("watch", -2, Role.CONTROL, transactions.watch, READS, ALL_KEYS),
    Command("unwatch", 1, Role.LOCAL, transactions.unwatch),
    Command("eval", -3, Role.PLAN, partial(scripts.eval_, WRITES), WRITES),
    Command("eval_ro", -3, Role.PLAN, partial(scripts.eval_, READS)),
    _evalsha("evalsha", WRITES),
    _evalsha("evalsha_ro", READS),
    Command("script", -2, Role.ALONE, scripts.script),
    Command("function", -2, Role.LOCAL, scripts.function),
    Command("auth", -2, Role.ALONE, clients.auth),
    Command("hello", -1, Role.ALONE, clients.hello),
    Command("client", -2, Role.LOCAL, clients.client),
    Command("select", 2, Role.LOCAL, clients.select),
    Command("ping", -1, Role.LOCAL, clients.ping),
    Command("echo", 2, Role.LOCAL, clients.echo),
    Command("quit", -1, Role.CONTROL, clients.quit_),
    Command("reset", 1, Role.CONTROL, clients.reset),
    Command("command", -1, Role.LOCAL, _command),
    Command("config", -2, Role.LOCAL, introspection.config),
    Command("info", -1, Role.LOCAL, introspection.info, prepare=introspection.prepare_info),
    Command("role", 1, Role.LOCAL, introspection.role),
    Command("time", 1, Role.LOCAL, introspection.time),
    Command("wait", 3, Role.LOCAL, introspection.wait),
)
COMMANDS = {command.name.upper().encode(): command for command in _TABLE}
