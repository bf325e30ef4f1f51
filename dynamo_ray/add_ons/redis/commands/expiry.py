"""The commands that read and change the expiry of a key."""

from dynamo_ray.add_ons.redis.commands.arguments import MAX_INTEGER, MIN_INTEGER, integer, name_of
from dynamo_ray.add_ons.redis.logic.cell import Cell, CommandError, Write
from dynamo_ray.add_ons.redis.logic.jobs import Words
from dynamo_ray.add_ons.redis.replies import text_of
from dynamo_ray.core.messages.exact import IF_PRESENT, Kind

# The ms per unit of each way to give an expiry, and whether it counts from now.
UNITS = {b"EX": (1000, True), b"PX": (1, True), b"EXAT": (1000, False), b"PXAT": (1, False)}
NO_KEY, NO_EXPIRY = -2, -1
_CONDITIONS = frozenset({b"NX", b"XX", b"GT", b"LT"})


def future_expiry(cell: Cell, words: Words, unit: bytes, amount: bytes) -> int:
    """Convert SET's or GETEX's expiry to Unix time in ms. Raises CommandError if `amount` <= 0."""
    if integer(amount) <= 0:
        raise _invalid(words)
    return _expiry_ms(cell, words, unit, amount)


def _expiry_ms(cell: Cell, words: Words, unit: bytes, amount: bytes) -> int:
    factor, is_relative = UNITS[unit]
    given_ms = integer(amount) * factor
    expiry_ms = given_ms + cell.now_ms if is_relative else given_ms
    if given_ms < MIN_INTEGER or expiry_ms > MAX_INTEGER:
        raise _invalid(words)
    return expiry_ms


def _invalid(words: Words) -> CommandError:
    return CommandError(f"ERR invalid expire time in '{name_of(words)}' command")


def expire(unit: bytes, cell: Cell, words: Words) -> int:
    """Run EXPIRE, PEXPIRE, EXPIREAT or PEXPIREAT. `unit` is EX, PX, EXAT or PXAT, as in SET."""
    conditions = _conditions(words[3:])
    new_ms = _expiry_ms(cell, words, unit, words[2])
    if not conditions and new_ms > cell.now_ms:
        cell.offer(Write(Kind.EXPIRE, None, IF_PRESENT, new_ms))
    value = cell.value
    if value is None or not all(_is_met(one, cell, new_ms) for one in conditions):
        return 0
    cell.put(value, max(1, new_ms))
    return 1


def _conditions(words: Words) -> set[bytes]:
    for word in words:
        if word.upper() not in _CONDITIONS:
            raise CommandError(f"ERR Unsupported option {text_of(word)}")
    conditions = {word.upper() for word in words}
    if b"NX" in conditions and len(conditions) > 1:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {b"GT", b"LT"} <= conditions:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    return conditions


def _is_met(condition: bytes, cell: Cell, new_ms: int) -> bool:
    if condition in (b"NX", b"XX"):
        return (cell.left_ms is None) == (condition == b"NX")
    old_ms = cell.expiry_ms
    if old_ms is None:  # no expiry counts as an infinitely late one
        return condition == b"LT"
    return new_ms > old_ms if condition == b"GT" else new_ms < old_ms


def persist(cell: Cell, words: Words) -> int:
    value = cell.value
    if value is None or cell.left_ms is None:
        return 0
    cell.put(value)
    return 1


def show_expiry(unit: bytes, cell: Cell, words: Words) -> int:
    """Run TTL, PTTL, EXPIRETIME or PEXPIRETIME. `unit` is EX, PX, EXAT or PXAT, as in SET."""
    factor, is_relative = UNITS[unit]
    ms = cell.left_ms if is_relative else cell.expiry_ms
    if ms is None:
        return NO_KEY if cell.value is None else NO_EXPIRY
    return (ms + factor // 2) // factor
