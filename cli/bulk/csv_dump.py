"""The CSV form of a dump, whose rows survive a spreadsheet and the loss of their header."""

from __future__ import annotations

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
HEADER, EXACT_HEADER = [*OLD_HEADER, "expiry_ms", "format"], [*OLD_EXACT_HEADER, "format"]
BY_WIDTH = {len(one): one for one in (OLD_HEADER, OLD_EXACT_HEADER, HEADER, EXACT_HEADER)}
FORMAT = "csv2"  # in each row, because in rows of earlier releases every apostrophe is data
ESCAPED = ("key", "value", "key_base64", "value_base64", "contents", "expiry_ms")
# Matches what a spreadsheet may take for a formula, number, date, time, truth value or error.
# Stored dumps depend on it, so a change needs a new FORMAT.
NOT_TEXT = re.compile(
    r"[-=+@'# \uff1d\uff0b\uff0d\uff20]|[($€£¥₹.,%][-($€£¥₹., ]*\d|\d"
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
        self._writer = csv.writer(self._file)
        self._writer.writerow(self._header)

    def write(self, columns: dict[str, list[Any]]) -> None:
        cells = columns | _cells("key", columns["key"]) | _cells("value", columns["value"])
        empty = [""] * len(columns["key"])
        cells |= {name: list(map(_escaped, cells[name])) for name in ESCAPED if name in cells}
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
    has_lost_format = "format" not in cells and cells.keys() >= {"sibling", "expiry_ms"}
    is_escaped = cells.get("format") == FORMAT or has_lost_format
    return (
        cells
        | {
            name: text[1:]
            for name in (
                ESCAPED if is_escaped else ESCAPED[2:]
            )  # only keys and values are ambiguous
            if (text := cells.get(name, ""))[:1] == "'" and NOT_TEXT.match(text, 1)
        }
    )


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
    if header is None or (header[-1] == "format") != (cells[width - 1] == FORMAT):
        return None
    numbers = cells[4 : 7 if "wall_ms" in header else 6]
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
    return is_row or {*cells[:4]} == KEYS | VALUES
