"""The commands with which a client learns about the server."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from dynamo_ray.add_ons.redis.commands.arguments import SYNTAX, integer, unknown_subcommand
from dynamo_ray.add_ons.redis.commands.patterns import Pattern
from dynamo_ray.add_ons.redis.commands.plans import Plan
from dynamo_ray.add_ons.redis.commands.refusals import unsupported
from dynamo_ray.add_ons.redis.logic.cell import Cell, CommandError
from dynamo_ray.add_ons.redis.logic.databases import DATABASES, stored_key
from dynamo_ray.add_ons.redis.logic.jobs import Step, Words
from dynamo_ray.add_ons.redis.replies import Reply, Text
from dynamo_ray.core.release import VERSION
from dynamo_ray.core.settings import MIB
from dynamo_ray.process import runtime

if TYPE_CHECKING:
    from dynamo_ray.add_ons.redis.session import Session

REDIS_VERSION = "7.2.0"  # clients decide by this version which commands and options to use
MAX_PATTERNS = 64
KEY_OVERHEAD = 300  # about what an owner needs for an exact key besides its name and value


def _wanted(words: Words) -> set[bytes]:
    return {word.lower() for word in words[1:]} or {b"default"}


def prepare_info(session: Session, words: Words) -> Callable[[], Awaitable[None]] | None:
    """Return an async function that recounts the keys for INFO, or None if no recount is needed."""
    wanted, count = _wanted(words), session.server.key_count
    # Some clients send a plain INFO whenever they connect, which must not list all keys.
    is_asked = wanted & {b"keyspace", b"all", b"everything"} or (
        b"default" in wanted and session.is_past_handshake
    )
    session.is_past_handshake = True
    return count.refresh if is_asked and count.is_due else None


def info(session: Session, words: Words) -> Text:
    """Answer INFO with this coordinator's statistics and the cached key count."""
    wanted, sections = _wanted(words), _sections(session)
    if (counts := session.server.key_count.latest) is not None:
        sections[b"keyspace"] = {f"db{number}": counts[number] for number in sorted(counts)}
    elif wanted == {b"keyspace"}:
        raise CommandError("ERR the keys have not been counted yet; ask again, or use DBSIZE")
    if wanted & {b"all", b"everything"}:
        wanted |= sections.keys()
    elif b"default" in wanted:
        wanted |= sections.keys() - {b"commandstats"}
    return Text(
        "\r\n".join(
            f"# {name.decode().title()}\r\n"
            + "".join(f"{field}:{value}\r\n" for field, value in fields.items())
            for name, fields in sections.items()
            if name in wanted
        )
    )


def _sections(session: Session) -> dict[bytes, dict[str, Any]]:
    server = session.server
    used, uptime_s = server.used_memory(), int(runtime.monotonic() - server.began)
    return {
        b"server": {
            "redis_version": REDIS_VERSION,
            "redis_mode": "standalone",
            "server_name": "dynamo_ray",
            "dynamo_ray_version": VERSION,
            "arch_bits": 64,
            "process_id": runtime.process_id(),
            "tcp_port": session.local_port,
            "server_time_usec": int(session.wall_s() * 1_000_000),
            "uptime_in_seconds": uptime_s,
            "uptime_in_days": uptime_s // 86_400,
        },
        b"clients": {
            "connected_clients": len(server.connections),
            "maxclients": server.max_connections,
            "blocked_clients": 0,
            "tracking_clients": 0,
        },
        b"memory": {
            "used_memory": used,
            "used_memory_human": f"{used / MIB:.2f}M",
            "maxmemory": 0,  # only storage nodes have a limit
            "maxmemory_human": "0B",
            "maxmemory_policy": "noeviction",
        },
        b"persistence": {"loading": 0, "aof_enabled": 1},
        b"stats": {
            "total_connections_received": server.accepted,
            "total_commands_processed": server.commands.total(),
            "total_error_replies": server.errors.total(),
            "rejected_connections": server.disconnects["too_many"],
            "evicted_keys": 0,
            "pubsub_channels": 0,
            "pubsub_patterns": 0,
        },
        b"replication": {"role": "master", "connected_slaves": 0},
        b"modules": {},
        b"commandstats": {f"cmdstat_{name}": f"calls={n}" for name, n in server.commands.items()},
        b"errorstats": {f"errorstat_{code}": f"count={n}" for code, n in server.errors.items()},
        b"cluster": {"cluster_enabled": 0},
    }


def memory(session: Session, words: Words) -> Plan:
    """MEMORY USAGE: an estimate of the bytes that a key takes on each of its replicas."""
    match [word.upper() for word in words[1:6]]:
        case [b"USAGE", _, b"SAMPLES", samples] if integer(samples) < 0:
            raise CommandError(SYNTAX)
        case [b"USAGE", _] | [b"USAGE", _, b"SAMPLES", _]:
            return Plan([Step(stored_key(session.database, words[2]), _usage, (), False)])
    raise unknown_subcommand(words, "USAGE")


def _usage(cell: Cell, words: Words) -> int | None:
    return None if cell.value is None else len(cell.key) + cell.size + KEY_OVERHEAD


def config(session: Session, words: Words) -> Reply:
    action = words[1].upper()
    if action in (b"SET", b"REWRITE", b"RESETSTAT"):
        reason = "it has no Redis settings; see `dynamo-ray start --help` for its own"
        raise unsupported(f"CONFIG {action.decode()}", reason)
    if action != b"GET" or not 0 < len(words) - 2 <= MAX_PATTERNS:
        raise unknown_subcommand(words, "GET")
    patterns = []
    with session.budget:
        session.budget.check_slow()
        for word in words[2:]:
            session.budget.check()
            patterns.append(Pattern(word.lower()))
    settings = {
        b"appendfsync": b"always",
        b"appendonly": b"yes",
        b"databases": b"%d" % DATABASES,
        b"maxclients": b"%d" % session.server.max_connections,
        b"maxmemory": b"0",
        b"maxmemory-policy": b"noeviction",
        b"notify-keyspace-events": b"",
        b"port": b"%d" % session.local_port,
        b"proto-max-bulk-len": b"%d" % session.server.settings.limits.value_bytes,
        b"save": b"",
        b"timeout": b"0",
    }
    return {
        name: value
        for name, value in settings.items()
        if any(one.matches(name) for one in patterns)
    }


def role(session: Session, words: Words) -> Reply:
    return ["master", 0, []]


def time(session: Session, words: Words) -> list[bytes]:
    return [b"%d" % part for part in divmod(int(session.wall_s() * 1_000_000), 1_000_000)]


def wait(session: Session, words: Words) -> int:
    """Answer Redis's WAIT at once with the size of a majority of the replicas, minus one.

    Every acknowledged write is already on a majority. Redis does not count the primary's copy.
    Without a time-out, it never answers with fewer replicas than asked for, so that is refused.
    """
    if integer(words[1]) < 0 or integer(words[2]) < 0:
        raise CommandError("ERR timeout is negative")
    confirmed = session.server.settings.n // 2
    if integer(words[1]) > confirmed and not integer(words[2]):
        raise CommandError(
            f"ERR WAIT can confirm only {confirmed} of the replicas, which make a majority with the"
            " first copy; ask for no more, or give a timeout"
        )
    return confirmed
