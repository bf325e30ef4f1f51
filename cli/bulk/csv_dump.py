"""The CSV form of a dump, whose rows survive a spreadsheet and the loss of their header.

Filters drop the header, so `load` recognises a row by its shape, as it goes by field names in other
formats. The cell FORMAT tells rows with added apostrophes from those of earlier releases.
"""

import base64
import csv
import io
import re
from itertools import compress, count, repeat
from operator import not_
from typing import Any, BinaryIO

from .dump_rows import FIELDS, KEYS, VALUES

OLD_HEADER = "key value key_base64 value_base64 sibling siblings wall_ms contents".split()
OLD_EXACT_HEADER = [*OLD_HEADER[:4], "version", "expiry_ms"]
# With expiry_ms before contents, cutting off the last columns never leaves the old header.
HEADER = [*OLD_HEADER[:7], "expiry_ms", "contents", "exact", "format"]
ORDINARY_HEADER = [*HEADER[:9], "format"]  # up to release 0.11
EXACT_HEADER = [*OLD_EXACT_HEADER, "format"]
CUT_HEADER = HEADER[:8]
BY_WIDTH = {
    len(one): one
    for one in (OLD_HEADER, OLD_EXACT_HEADER, HEADER, HEADER[:9], ORDINARY_HEADER, EXACT_HEADER)
}
FORMAT = "csv2"  # in each row, because in rows of earlier releases every apostrophe is data
ESCAPED = ("key", "value", "key_base64", "value_base64", "contents", "expiry_ms")
FILE_NAME = r"([^:]*\.csv(\.\w+)?|\(standard input\)):"  # as `grep -H` puts it before a line
GREP_PREFIX, TIME = re.compile(rf"(?!'){FILE_NAME}|\d+:", re.IGNORECASE), re.compile(r"\d\d?:\d\d")
# Matches what a spreadsheet may take for a formula, number, date, time, truth value or error.
# FILE_NAME is included to tell such a key from the output of grep.
# Stored dumps depend on it, so a change needs a new FORMAT.
NOT_TEXT = re.compile(
    r"[-=+@'# \uff1d\uff0b\uff0d\uff20]|[($€£¥₹.,%][-($€£¥₹., ]*\d|\d"
    rf"|{FILE_NAME}"
    r"|(true|false|wahr|falsch|vrai|faux|verdadero|vero|falso) *$"
    r"|(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)"
    r"(uary|ruary|ch|il|e|y|ust|t|tember|ober|ember)?[-./, ]*\d",
    re.IGNORECASE,
)
SHORT_INTEGER = re.compile(r"0|[1-9][0-9]{0,10}")  # a spreadsheet saves it as it was
BASE64, NUMBER = re.compile(r"'?[A-Za-z0-9+/]*=*"), re.compile(r"'?\d[\d.,E+]*")


class CsvSink:
    """Writes a dump as CSV. Keys and values that are not printable text are base64."""

    def __init__(self, file: BinaryIO, exact: bool) -> None:
        # Without the byte-order mark, Excel would not read UTF-8.
        self._file = io.TextIOWrapper(file, "utf-8-sig", newline="")
        self._header = EXACT_HEADER if exact else HEADER
        self.has_contents = not exact
        self._writer = csv.writer(self._file)
        self._writer.writerow(self._header)

    def write(self, columns: dict[str, list[Any]]) -> None:
        cells = columns | _cells("key", columns["key"]) | _cells("value", columns["value"])
        empty = [""] * len(columns["key"])
        cells |= {name: list(map(_escaped, cells[name])) for name in ESCAPED if name in cells}
        if "exact" in cells:  # a spreadsheet would translate `true`
            cells["exact"] = list(map(int, cells["exact"]))
        cells["format"] = [FORMAT] * len(empty)
        self._writer.writerows(zip(*(cells.get(name, empty) for name in self._header), strict=True))

    def close(self) -> None:
        self._file.close()


def _cells(name: str, column: list[bytes]) -> dict[str, list[str]]:
    texts = list(map(bytes.decode, column, repeat("utf-8"), repeat("surrogateescape")))
    encoded = [""] * len(column)
    for row in compress(count(), map(not_, map(str.isprintable, texts))):
        texts[row], encoded[row] = "", base64.b64encode(column[row]).decode()
    return {name: texts, f"{name}_base64": encoded}


def _escaped(cell: str | int) -> str:
    text = str(cell)
    return f"'{text}" if NOT_TEXT.match(text) and not SHORT_INTEGER.fullmatch(text) else text


def dump_row(cells: dict[str, str]) -> dict[str, str]:
    """Return a row of a CSV dump without the apostrophes that `dump` has put before cells."""
    names = ESCAPED if _is_escaped(cells) else ESCAPED[2:]  # only keys and values are ambiguous
    return cells | {name: cells[name][1:] for name in names if looks_escaped(cells.get(name, ""))}


def looks_escaped(cell: str) -> bool:
    """Return whether a cell begins with an apostrophe that `dump` may have put there."""
    return cell[:1] == "'" and bool(NOT_TEXT.match(cell, 1))


def _is_escaped(cells: dict[str, str]) -> bool:
    has_lost_format = "format" not in cells and cells.keys() >= {"sibling", "expiry_ms"}
    return cells.get("format") == FORMAT or has_lost_format


def has_grep_prefix(cells: list[str], has_header: bool) -> bool:
    """Return whether a dump's row begins with the file name or line number that grep adds."""
    # Under a header, an old dump may have such a key, and a spreadsheet may have saved a time.
    may_be_key = has_header and (cells[-1] != FORMAT or TIME.match(cells[0]))
    return not may_be_key and bool(GREP_PREFIX.match(cells[0]))


def field_of(head: str) -> str:
    """Return the field of a dump that a column name such as `Expiry ms` means, or else the name."""
    plain = re.sub(r"[-_\s]", "", head).lower()
    return next((name for name in FIELDS if name.replace("_", "") == plain), head)


def is_header(cells: list[str]) -> bool:
    """Return whether a row within a dump is the header of this or another dump."""
    return "key" in cells and "value" in cells and len(FIELDS.intersection(cells) - {""}) > 3


def header_of(cells: list[str]) -> list[str] | None:
    """Return the header under which `dump` writes such a row, or None if it writes none."""
    width = len(cells)
    if FORMAT in cells[6:] and not any(cells[(end := cells.index(FORMAT, 6) + 1) :]):
        width = end  # a spreadsheet pads short rows
    header = BY_WIDTH.get(width)
    if header is ORDINARY_HEADER and cells[9] in ("", "1"):
        header = HEADER[:10]
    if header is None or (header[-1] == "format") != (cells[width - 1] == FORMAT):
        return None
    numbers = cells[4 : 7 if "wall_ms" in header else 6]
    if header is OLD_HEADER and (looks_escaped(cells[7]) or (cells[7].isdigit() and not cells[3])):
        header = CUT_HEADER  # only a binary value has contents
    is_time = numbers[-1] == "0" or len(numbers[-1]) >= 10
    if FORMAT not in cells and not is_time and "key" in map(field_of, cells):
        return None  # a table's header, with columns such as years
    has_one_key = bool(cells[0]) != bool(cells[2])
    fits = all(map(NUMBER.fullmatch, numbers)) and all(map(BASE64.fullmatch, cells[2:4]))
    return header if has_one_key and fits else None


def begins_dump(head: bytes) -> bool:
    """Return whether a file's first bytes are the header or a row of a CSV dump."""
    line = re.split("[\r\n]", head.decode("utf-8-sig", "replace"), maxsplit=1)[0]
    try:
        cells = next(csv.reader([line]), [])
    except csv.Error:
        return False
    is_row = header_of(cells) is not None and (line[0] not in "[{" or line.endswith(FORMAT))
    return is_row or {*cells[:4]} == KEYS | VALUES or cells[1:4] == HEADER[1:4]
