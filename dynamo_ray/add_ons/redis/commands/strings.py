"""The commands that read, write and delete string values."""

from collections.abc import Mapping

from dynamo_ray.add_ons.redis.commands.arguments import SYNTAX, integer, name_of, wrong_arity
from dynamo_ray.add_ons.redis.commands.expiry import UNITS, future_expiry
from dynamo_ray.add_ons.redis.commands.plans import Join, Plan, for_keys
from dynamo_ray.add_ons.redis.logic.cell import (
    KEEP,
    Cell,
    CommandError,
    Refusal,
    Write,
    size_problem,
)
from dynamo_ray.add_ons.redis.logic.databases import stored_key
from dynamo_ray.add_ons.redis.logic.jobs import Step, StepFunction, Words
from dynamo_ray.add_ons.redis.replies import OK, Reply, Status
from dynamo_ray.add_ons.redis.session import Session
from dynamo_ray.core.messages.exact import IF_PRESENT, Kind

MAX_KEYS = 100_000  # planning more would block the coordinator for too long
# A command takes at most one option of each group. The value says whether it has an argument.
CONDITION, EXPIRY, RETURN = "condition", "expiry", "return"
Options = Mapping[bytes, tuple[str, bool]]
_EXPIRIES: Options = dict.fromkeys(UNITS, (EXPIRY, True))
_COMPARISONS: Options = dict.fromkeys((b"IFEQ", b"IFNE"), (CONDITION, True))
_GETEX_OPTIONS: Options = {**_EXPIRIES, b"PERSIST": (EXPIRY, False)}
_SET_OPTIONS: Options = {
    **_EXPIRIES,
    **_COMPARISONS,
    b"NX": (CONDITION, False),
    b"XX": (CONDITION, False),
    b"KEEPTTL": (EXPIRY, False),
    b"GET": (RETURN, False),
}


def _options(words: Words, known: Options) -> dict[str, tuple[bytes, bytes]]:
    """Return the chosen (option, argument) from each group of mutually exclusive options."""
    found: dict[str, tuple[bytes, bytes]] = {}
    rest = iter(words)
    for word in rest:
        option = word.upper()
        group, has_argument = known.get(option, ("", False))
        argument = next(rest, None) if has_argument else b""
        if not group or argument is None or found.get(group, (option,))[0] != option:
            raise CommandError(SYNTAX)
        found[group] = option, argument
    return found


def _is_met(cell: Cell, condition: bytes, argument: bytes) -> bool:
    if condition in (b"NX", b"XX"):
        return (cell.value is None) == (condition == b"NX")
    return (cell.value == argument) == (condition == b"IFEQ")


# ---- whole values


def get(cell: Cell, words: Words) -> bytes | None:
    return cell.value


def set_(cell: Cell, words: Words) -> Reply:
    if len(words) == 3:
        cell.put(words[2])
        return OK
    options, expiry_ms = _options(words[3:], _SET_OPTIONS), 0
    if EXPIRY in options:
        unit, amount = options[EXPIRY]
        expiry_ms = KEEP if unit == b"KEEPTTL" else future_expiry(cell, words, unit, amount)
    old = cell.value if RETURN in options else None
    if CONDITION in options and not _is_met(cell, *options[CONDITION]):
        return old
    cell.put(words[2], expiry_ms)
    return old if RETURN in options else OK


def setnx(cell: Cell, words: Words) -> int:
    if cell.value is not None:
        return 0
    cell.put(words[-1])
    return 1


def setex(unit: bytes, cell: Cell, words: Words) -> Reply:
    """Run SETEX (if `unit` is EX) or PSETEX (PX): set a value with a TTL."""
    cell.put(words[3], future_expiry(cell, words, unit, words[2]))
    return OK


def getset(cell: Cell, words: Words) -> bytes | None:
    old = cell.value
    cell.put(words[2])
    return old


def getdel(cell: Cell, words: Words) -> bytes | None:
    old = cell.value
    if old is not None:
        cell.delete()
    return old


def getex(cell: Cell, words: Words) -> bytes | None:
    options, value = _options(words[2:], _GETEX_OPTIONS), cell.value
    if value is not None and options:
        unit, amount = options[EXPIRY]
        if unit != b"PERSIST":
            cell.put(value, future_expiry(cell, words, unit, amount))
        elif cell.left_ms is not None:
            cell.put(value)
    return value


def delete(cell: Cell, words: Words) -> int:
    cell.offer(Write(Kind.DELETE, None, IF_PRESENT))
    return int(getdel(cell, words) is not None)


def delex(cell: Cell, words: Words) -> int:
    if len(words) not in (2, 4):
        raise wrong_arity(name_of(words))
    options = _options(words[2:], _COMPARISONS)
    return delete(cell, words) if not options or _is_met(cell, *options[CONDITION]) else 0


def exists(cell: Cell, words: Words) -> int:
    return int(cell.value is not None)


def type_(cell: Cell, words: Words) -> Status:
    return Status(b"none" if cell.value is None else b"string")


# ---- parts of values


def strlen(cell: Cell, words: Words) -> int:
    return len(cell.value or b"")


def append(cell: Cell, words: Words) -> int:
    cell.put((cell.value or b"") + words[2], KEEP)
    return cell.size


def span(start: int, end: int, size: int) -> tuple[int, int]:
    """Convert an inclusive range, which may count from the end, to the bounds of a slice."""
    start, end = (max(0, at + size) if at < 0 else at for at in (start, end))
    return start, max(start, min(end + 1, size))


def getrange(cell: Cell, words: Words) -> bytes:
    start, end, value = integer(words[2]), integer(words[3]), cell.value or b""
    return b"" if end < start < 0 else value[slice(*span(start, end, len(value)))]


def setrange(cell: Cell, words: Words) -> int:
    at, part = integer(words[2]), words[3]
    if at < 0:
        raise CommandError("ERR offset is out of range")
    value = cell.value or b""
    if part:
        cell.check_size(at + len(part))
        cell.put(value[:at].ljust(at, b"\0") + part + value[at + len(part) :], KEEP)
    return cell.size


# ---- several keys, each by itself


def each_key(
    function: StepFunction, writes: bool, combine: Join, session: Session, words: Words
) -> Plan:
    """Return a plan that runs `function` on each key of MGET, EXISTS, TOUCH, DEL or UNLINK."""
    _check_count(len(words) - 1)
    steps = [Step(stored_key(session.database, name), function, (), writes) for name in words[1:]]
    return for_keys(steps, combine)


def mset(session: Session, words: Words) -> Plan:
    steps = []
    for name, value in _pairs(words):
        key = stored_key(session.database, name)
        if problem := size_problem(session.limits, key, len(value)):
            raise Refusal(problem)  # before any key is written
        steps.append(Step(key, set_, (b"SET", key, value), True))
    return for_keys(steps, lambda _: OK)


def msetnx(session: Session, words: Words) -> Plan:
    if len({key for key, _ in _pairs(words)}) > 1:
        raise Refusal(
            "CROSSSLOT MSETNX of several keys is not supported, because keys cannot change"
            " together; use SET with NX for each key"
        )
    return Plan([Step(stored_key(session.database, words[1]), setnx, words, True)])


def _pairs(words: Words) -> list[tuple[bytes, bytes]]:
    if len(words) % 2 == 0:
        raise wrong_arity(name_of(words))
    _check_count(len(words) // 2)
    return list(zip(words[1::2], words[2::2], strict=True))


def _check_count(count: int) -> None:
    if count > MAX_KEYS:
        raise Refusal(f"ERR a command has up to {MAX_KEYS} keys here; split it")
