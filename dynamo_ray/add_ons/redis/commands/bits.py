"""The commands that treat a value as an array of bits. Bit 0 is the first byte's highest."""

import re
from typing import NamedTuple

from dynamo_ray.add_ons.redis.commands.arguments import SYNTAX, integer
from dynamo_ray.add_ons.redis.commands.strings import span
from dynamo_ray.add_ons.redis.logic.cell import KEEP, Cell, CommandError
from dynamo_ray.add_ons.redis.logic.jobs import Words

BAD_OFFSET = "ERR bit offset is not an integer or out of range"
BAD_TYPE = (
    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64"
    " is."
)
MAX_OFFSET = 2**32 - 1
_TYPE = re.compile(rb"([iu])([1-9][0-9]?)")
_ARGUMENTS = {b"GET": 2, b"SET": 3, b"INCRBY": 3, b"OVERFLOW": 1}


def _offset(word: bytes, factor: int = 1) -> int:
    offset = integer(word, BAD_OFFSET) * factor
    if not 0 <= offset <= MAX_OFFSET:
        raise CommandError(BAD_OFFSET)
    return offset


def _read(value: bytes | bytearray, offset: int, width: int) -> int:
    """Return `width` bits as an unsigned number. Bits beyond the value are 0."""
    start, end = offset // 8, (offset + width + 7) // 8
    number = int.from_bytes(value[start:end].ljust(end - start, b"\0"))
    return number >> (8 * end - offset - width) & ((1 << width) - 1)


def _write(value: bytearray, offset: int, width: int, bits: int) -> None:
    start, end = offset // 8, (offset + width + 7) // 8
    difference = _read(value, offset, width) ^ (bits & ((1 << width) - 1))
    number = int.from_bytes(value[start:end]) ^ difference << (8 * end - offset - width)
    value[start:end] = number.to_bytes(end - start)


def _padded(cell: Cell, bit_count: int) -> bytearray:
    """Return a copy of the value, extended with zeros to hold at least `bit_count` bits."""
    size = (bit_count + 7) // 8
    cell.check_size(size)
    return bytearray((cell.value or b"").ljust(size, b"\0"))


def _store(cell: Cell, value: bytearray) -> None:
    if (new := bytes(value)) != cell.value:
        cell.put(new, KEEP)


def getbit(cell: Cell, words: Words) -> int:
    offset = _offset(words[2])
    return _read(cell.value or b"", offset, 1)


def setbit(cell: Cell, words: Words) -> int:
    offset = _offset(words[2])
    if words[3] not in (b"0", b"1"):
        raise CommandError("ERR bit is not an integer or out of range")
    value = _padded(cell, offset + 1)
    old = _read(value, offset, 1)
    _write(value, offset, 1, int(words[3]))
    _store(cell, value)
    return old


def _unit_bits(words: Words) -> int:
    unit = words[0].upper() if words else b"BYTE"
    if len(words) > 1 or unit not in (b"BYTE", b"BIT"):
        raise CommandError(SYNTAX)
    return 8 if unit == b"BYTE" else 1


def _bit_span(value: bytes, start: int, end: int, unit_bits: int) -> tuple[int, int]:
    """Return the offset and the width in bits of an inclusive range of bytes or bits."""
    start, stop = span(start, end, 8 * len(value) // unit_bits)
    return start * unit_bits, (stop - start) * unit_bits


def bitcount(cell: Cell, words: Words) -> int:
    if len(words) == 3 or len(words) > 5:
        raise CommandError(SYNTAX)
    start, end = map(integer, words[2:4]) if len(words) > 2 else (0, -1)
    unit_bits, value = _unit_bits(words[4:]), cell.value or b""
    if end < start < 0:
        return 0
    return _read(value, *_bit_span(value, start, end, unit_bits)).bit_count()


def bitpos(cell: Cell, words: Words) -> int:
    bit = integer(words[2])
    if bit not in (0, 1):
        raise CommandError("ERR The bit argument must be 1 or 0.")
    if len(words) > 6:
        raise CommandError(SYNTAX)
    start = integer(words[3]) if len(words) > 3 else 0
    unit_bits, has_end = _unit_bits(words[5:]), len(words) > 4
    end, value = integer(words[4]) if has_end else -1, cell.value
    if value is None:
        return -bit
    offset, width = _bit_span(value, start, end, unit_bits)
    matches = _read(value, offset, width) ^ (0 if bit else (1 << width) - 1)
    if not matches and (bit or has_end or not width):
        return -1
    return offset + width - matches.bit_length()  # without an end, zeros follow the value


class Field(NamedTuple):
    """A GET, SET or INCRBY subcommand of a BITFIELD command."""

    action: bytes
    is_signed: bool
    width: int
    offset: int
    operand: int
    overflow: bytes

    def run(self, value: bytearray) -> int | None:
        """Run this BITFIELD subcommand on `value` in place. Return its reply to the client."""
        least = -(1 << self.width - 1) if self.is_signed else 0
        count = 1 << self.width
        old = (_read(value, self.offset, self.width) - least) % count + least
        if self.action == b"GET":
            return old
        if self.action == b"INCRBY":
            new = old + self.operand
        else:
            new = self.operand if self.is_signed else self.operand % 2**64
        if not least <= new < least + count:
            if self.overflow == b"FAIL":
                return None
            is_wrapped = self.overflow == b"WRAP"
            new = least + ((new - least) % count if is_wrapped else (count - 1) * (new > least))
        _write(value, self.offset, self.width, new)
        return old if self.action == b"SET" else new


def bitfield(may_write: bool, cell: Cell, words: Words) -> list[int | None]:
    """Run BITFIELD, or BITFIELD_RO if not `may_write`. Return each subcommand's result."""
    fields = _fields(words[2:])
    written_bits = max(
        (one.offset + one.width for one in fields if one.action != b"GET"), default=0
    )
    if written_bits and not may_write:
        raise CommandError("ERR BITFIELD_RO only supports the GET subcommand")
    value = _padded(cell, written_bits) if written_bits else bytearray(cell.value or b"")
    replies = [field.run(value) for field in fields]
    if written_bits:
        _store(cell, value)
    return replies


def _fields(words: Words) -> list[Field]:
    fields, overflow, at = list[Field](), b"WRAP", 0
    while at < len(words):
        action = words[at].upper()
        count = _ARGUMENTS.get(action, len(words))
        arguments, at = words[at + 1 : at + 1 + count], at + 1 + count
        if len(arguments) < count:
            raise CommandError(SYNTAX)
        if action != b"OVERFLOW":
            fields.append(_field(action, arguments, overflow))
        elif (overflow := arguments[0].upper()) not in (b"WRAP", b"SAT", b"FAIL"):
            raise CommandError("ERR Invalid OVERFLOW type specified")
    return fields


def _field(action: bytes, arguments: Words, overflow: bytes) -> Field:
    found = _TYPE.fullmatch(arguments[0])
    if found is None or int(found[2]) > (64 if found[1] == b"i" else 63):
        raise CommandError(BAD_TYPE)
    width, place = int(found[2]), arguments[1]
    offset = _offset(place[1:], width) if place.startswith(b"#") else _offset(place)
    operand = 0 if action == b"GET" else integer(arguments[2])
    return Field(action, found[1] == b"i", width, offset, operand, overflow)
