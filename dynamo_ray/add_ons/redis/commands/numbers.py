"""The Redis commands INCR, INCRBY, INCRBYFLOAT, DECR and DECRBY."""

import re
from decimal import Context, Decimal

from dynamo_ray.add_ons.redis.commands.arguments import MAX_INTEGER, MIN_INTEGER, integer
from dynamo_ray.add_ons.redis.logic.cell import KEEP, Cell, CommandError, Write
from dynamo_ray.add_ons.redis.logic.jobs import Words
from dynamo_ray.core.messages.exact import IF_INTEGER, Kind

NOT_A_FLOAT = "ERR value is not a valid float"
NOT_FINITE = "ERR increment would produce NaN or Infinity"
# Redis computes with C's long double, whose precision depends on the processor, and shows 17
# decimal places. These are the precision and the range of a 128-bit one.
_LONG_DOUBLE = Context(prec=34, Emax=4931, Emin=-4931, traps=[])
_MAX_FLOAT_BYTES = 5 * 1024
_FLOAT = re.compile(rb"[+-]?(?:(?:\d++\.?\d*+|\.\d++)(?:e[+-]?\d{1,9})?|(inf|infinity))", re.I)


def add(sign: int, cell: Cell, words: Words) -> int:
    """INCR and INCRBY if `sign` is 1; DECR and DECRBY if it is -1."""
    amount = sign * (integer(words[2]) if len(words) > 2 else 1)
    if amount > MAX_INTEGER:
        raise CommandError("ERR decrement would overflow")
    cell.offer(Write(Kind.ADD, b"%d" % amount, IF_INTEGER))
    total = amount + (0 if cell.value is None else integer(cell.value))
    if not MIN_INTEGER <= total <= MAX_INTEGER:
        raise CommandError("ERR increment or decrement would overflow")
    cell.put(b"%d" % total, KEEP)
    return total


def incrbyfloat(cell: Cell, words: Words) -> bytes:
    old = Decimal(0) if cell.value is None else _decimal(cell.value)
    total = _LONG_DOUBLE.add(old, _decimal(words[2]))
    if not total.is_finite():
        raise CommandError(NOT_FINITE)
    value = f"{total:z.17f}".rstrip("0").rstrip(".").encode()
    cell.put(value, KEEP)
    return value


def _decimal(word: bytes) -> Decimal:
    found = _FLOAT.fullmatch(word) if len(word) < _MAX_FLOAT_BYTES else None
    number = _LONG_DOUBLE.create_decimal(word.decode() if found else "nan")
    if found is None or not (number.is_finite() or found[1]):
        raise CommandError(NOT_A_FLOAT)
    return number
