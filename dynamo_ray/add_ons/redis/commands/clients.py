"""The commands with which a client sets up and describes its connection."""

import re

from dynamo_ray.add_ons.redis.commands.arguments import (
    SYNTAX,
    database_number,
    integer,
    unknown_subcommand,
    wrong_arity,
)
from dynamo_ray.add_ons.redis.commands.introspection import REDIS_VERSION
from dynamo_ray.add_ons.redis.commands.refusals import unsupported
from dynamo_ray.add_ons.redis.logic.cell import CommandError
from dynamo_ray.add_ons.redis.logic.databases import DATABASES
from dynamo_ray.add_ons.redis.logic.jobs import Words
from dynamo_ray.add_ons.redis.replies import OK, Reply, Status, Text, text_of
from dynamo_ray.add_ons.redis.session import Session
from dynamo_ray.wire.keys import is_read_only

PONG = Status(b"PONG")
WRONG_PASSWORD = (
    "WRONGPASS invalid username-password pair; use the cluster's client token as the password,"
    " with the user name 'default' or none"
)
_NAME = re.compile(rb"[!-~]{0,1024}")


def auth(session: Session, words: Words) -> Reply:
    if len(words) > 3:
        raise CommandError(SYNTAX)
    _log_in(session, words[1] if len(words) == 3 else b"default", words[-1])
    return OK


def _log_in(session: Session, user: bytes, password: bytes) -> None:
    if user != b"default" or not session.server.is_password(password):
        raise CommandError(WRONG_PASSWORD)
    session.is_authenticated, session.password = True, password
    session.may_write = not is_read_only(password.decode())


def hello(session: Session, words: Words) -> Reply:
    protocol, name, at = session.protocol, session.name, 2
    if len(words) > 1:
        protocol = integer(words[1], "ERR Protocol version is not an integer or out of range")
    if protocol not in (2, 3):
        raise CommandError("NOPROTO unsupported protocol version")
    while at < len(words):
        option = words[at].upper()
        if option == b"AUTH" and at + 2 < len(words):
            _log_in(session, words[at + 1], words[at + 2])
            at += 3
        elif option == b"SETNAME" and at + 1 < len(words):
            name, at = _name(words[at + 1]), at + 2
        else:
            raise CommandError(f"ERR Syntax error in HELLO option '{text_of(words[at])}'")
    if not session.is_authenticated:
        # Some clients look for this wording, and then send AUTH first.
        raise CommandError(
            "NOAUTH HELLO must be called with the client already authenticated; use the cluster's"
            " client token as the password"
        )
    session.protocol, session.name = protocol, name
    return {
        "server": "redis",
        "version": REDIS_VERSION,
        "proto": protocol,
        "id": session.number,
        "mode": "standalone",
        "role": "master",
        "modules": [],
    }


def _name(word: bytes) -> bytes:
    if not _NAME.fullmatch(word):
        raise CommandError(
            "ERR Client names cannot contain spaces, newlines or special characters."
        )
    return word


def select(session: Session, words: Words) -> Reply:
    # Some clients ignore the error, and would then write to the previous database, or flush it.
    session.has_database = 0 <= integer(words[1]) < DATABASES
    session.database = database_number(words[1])
    return OK


def ping(session: Session, words: Words) -> Reply:
    if len(words) > 2:
        raise wrong_arity("ping")
    return words[1] if len(words) == 2 else PONG


def echo(session: Session, words: Words) -> bytes:
    return words[1]


def quit_(session: Session, words: Words) -> Reply:
    session.has_quit = True
    return OK


def reset(session: Session, words: Words) -> Reply:
    session.reset()
    return Status(b"RESET")


def client(session: Session, words: Words) -> Reply:
    match [word.upper() for word in words[1:5]]:
        case [b"ID"]:
            return session.number
        case [b"GETNAME"]:
            return session.name or None
        case [b"INFO"]:
            return Text(session.description())
        case [b"LIST", *_]:
            return _client_list(session, words[2:])
        case [b"GETREDIR"]:
            return -1
        case [b"TRACKINGINFO"]:
            return {"flags": ["off"], "redirect": -1, "prefixes": []}
        case [b"SETNAME", _]:
            session.name = _name(words[2])
        case [b"SETINFO", b"LIB-NAME" | b"LIB-VER" as attribute, _]:
            session.lib_info[attribute] = _name(words[3])
        case [b"REPLY", b"ON" | b"OFF" | b"SKIP" as mode]:
            session.mute(mode)
        case [b"NO-EVICT" | b"NO-TOUCH", b"ON" | b"OFF"] | [b"TRACKING", b"OFF"]:
            pass  # no key is ever evicted or tracked
        case [b"TRACKING" | b"CACHING", *_]:
            raise unsupported("Client-side caching", "it sends no invalidations; switch it off")
        case _:
            raise unknown_subcommand(words, "ID, GETNAME, SETNAME, SETINFO, INFO, LIST or REPLY")
    return OK


def _client_list(session: Session, options: Words) -> Text:
    session.budget.check_slow()
    clients = {one.session.number: one.session for one in session.server.connections}
    numbers = list(clients)
    match [word.upper() for word in options[:3]]:
        case [] | [b"TYPE", b"NORMAL"]:
            pass
        case [b"TYPE", b"MASTER" | b"REPLICA" | b"SLAVE" | b"PUBSUB"]:
            numbers = []
        case [b"TYPE", _]:
            raise CommandError(f"ERR Unknown client type '{text_of(options[1])}'")
        case [b"ID", _, *_]:
            numbers = [integer(word, "ERR Invalid client ID") for word in options[1:]]
        case _:
            raise CommandError(SYNTAX)
    found = filter(None, map(clients.get, dict.fromkeys(numbers)))
    return Text("".join(one.description() for one in found))
