"""Parses the arguments that many commands share. The errors are those of Redis."""

import re

from dynamo_ray.add_ons.redis.logic.cell import CommandError
from dynamo_ray.add_ons.redis.logic.databases import DATABASES
from dynamo_ray.add_ons.redis.logic.jobs import Words
from dynamo_ray.add_ons.redis.replies import text_of

MIN_INTEGER, MAX_INTEGER = -(2**63), 2**63 - 1
WORD_OVERHEAD = 64  # the memory that Python needs for a word besides its bytes
SYNTAX = "ERR syntax error"
NOT_AN_INTEGER = "ERR value is not an integer or out of range"
_INTEGER = re.compile(rb"0|-?[1-9][0-9]{0,18}")


def integer(word: bytes, error: str = NOT_AN_INTEGER) -> int:
    """Parse a Redis argument as a 64-bit integer. Raises CommandError even for "+1" or "01"."""
    if _INTEGER.fullmatch(word) and MIN_INTEGER <= (number := int(word)) <= MAX_INTEGER:
        return number
    raise CommandError(error)


def database_number(word: bytes) -> int:
    """Parse the number of a database. Raises CommandError if there is no such database."""
    if 0 <= (number := integer(word)) < DATABASES:
        return number
    raise CommandError(f"ERR DB index is out of range; use a database from 0 to {DATABASES - 1}")


def name_of(words: Words) -> str:
    """Return a command's name as error replies show it."""
    return text_of(words[0].lower())


def wrong_arity(name: str) -> CommandError:
    return CommandError(f"ERR wrong number of arguments for '{name}' command")


def unknown_subcommand(words: Words, supported: str) -> CommandError:
    return CommandError(
        f"ERR unknown subcommand '{text_of(words[1])}' or wrong arguments for it;"
        f" use {name_of(words).upper()} with {supported}"
    )
