"""The LCS command: the longest common subsequence of two values."""

from dynamo_ray.add_ons.redis.commands.arguments import SYNTAX, integer
from dynamo_ray.add_ons.redis.commands.plans import Plan, for_keys
from dynamo_ray.add_ons.redis.commands.strings import get
from dynamo_ray.add_ons.redis.logic.budget import OverBudget
from dynamo_ray.add_ons.redis.logic.cell import CommandError
from dynamo_ray.add_ons.redis.logic.databases import stored_key
from dynamo_ray.add_ons.redis.logic.jobs import Step, Words
from dynamo_ray.add_ons.redis.replies import Reply
from dynamo_ray.add_ons.redis.session import Session

MAX_BYTES = 16 * 1024  # the table takes one bit for each pair of bytes
TOO_LONG = f"ERR LCS compares values of up to {MAX_BYTES} bytes here; compare them in the client"


def lcs(session: Session, words: Words) -> Plan:
    flags, min_length, rest = set[bytes](), 0, iter(words[3:])
    for word in rest:
        option = word.upper()
        if option == b"MINMATCHLEN" and (argument := next(rest, None)) is not None:
            min_length = integer(argument)
        elif option in (b"LEN", b"IDX", b"WITHMATCHLEN"):
            flags.add(option)
        else:
            raise CommandError(SYNTAX)
    if {b"LEN", b"IDX"} <= flags:
        raise CommandError("ERR If you want both the length and indexes, please just use IDX.")

    budget = session.budget

    def combine(values: list[Reply]) -> Reply:
        try:
            budget.check_slow()
        except OverBudget:
            return budget.excess
        return _reply(values[0] or b"", values[1] or b"", flags, min_length)

    keys = [stored_key(session.database, name) for name in words[1:3]]
    return for_keys([Step(key, get, (), False) for key in keys], combine)


def _reply(first: bytes, second: bytes, flags: set[bytes], min_length: int) -> Reply:
    if max(len(first), len(second)) > MAX_BYTES:
        return CommandError(TOO_LONG)
    runs = _common_runs(first, second)
    total = sum(length for *_, length in runs)
    if b"LEN" in flags:
        return total
    if b"IDX" not in flags:
        return b"".join(first[at : at + length] for at, _, length in reversed(runs))
    count = 3 if b"WITHMATCHLEN" in flags else 2
    matches = [
        [[at, at + length - 1], [other, other + length - 1], length][:count]
        for at, other, length in runs
        if length >= min_length
    ]
    return {"matches": matches, "len": total}


def _common_runs(first: bytes, second: bytes) -> list[tuple[int, int, int]]:
    """Return the LCS's contiguous pieces, last first: (index in `first`, in `second`, length)."""
    rows = _table(first, second)

    def length(i: int, j: int) -> int:
        return j - (rows[i] & ((1 << j) - 1)).bit_count()

    runs, i, j = list[tuple[int, int, int]](), len(first), len(second)
    while i and j:
        end = i
        while i and j and first[i - 1] == second[j - 1]:
            i, j = i - 1, j - 1
        if i < end:
            runs.append((i, j, end - i))
        elif length(i - 1, j) > length(i, j - 1):
            i -= 1
        else:
            j -= 1
    return runs


def _table(first: bytes, second: bytes) -> list[int]:
    """Return the longest-common-subsequence (LCS) table, with each row packed into an integer.

    The LCS length of `first[:i]` and `second[:j]` is the number of zeros in row i's lowest j bits.
    """
    places = [0] * 256
    for at, byte in enumerate(second):
        places[byte] |= 1 << at
    rows = [ones := (1 << len(second)) - 1]
    for byte in first:
        matched = rows[-1] & places[byte]
        rows.append(((rows[-1] + matched) | (rows[-1] - matched)) & ones)
    return rows
