"""The CSV form of a dump, which `load` recognises by its header."""

from __future__ import annotations

import base64
import csv
import io
from itertools import compress, count, repeat
from operator import not_
from typing import Any, BinaryIO

HEADER = "key value key_base64 value_base64 sibling siblings wall_ms contents".split()
EXACT_HEADER = [*HEADER[:4], "version", "expiry_ms"]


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
        self._writer.writerows(zip(*(cells.get(name, empty) for name in self._header), strict=True))

    def close(self) -> None:
        self._file.close()


def _cells(name: str, column: list[bytes]) -> dict[str, list[str]]:
    texts = list(map(bytes.decode, column, repeat("utf-8"), repeat("surrogateescape")))
    encoded = [""] * len(column)
    for row in compress(count(), map(not_, map(str.isprintable, texts))):
        texts[row], encoded[row] = "", base64.b64encode(column[row]).decode()
    return {name: texts, f"{name}_base64": encoded}


def dump_row(cells: dict[str, str]) -> dict[str, Any]:
    """Return a row of a CSV dump, with its `sibling` cell as a truth value."""
    return cells | {"sibling": cells.get("sibling", "") not in ("", "0")}
