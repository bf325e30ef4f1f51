"""The CSV form of a dump, which `load` recognises by its header."""

from __future__ import annotations

import base64
import csv
import io
from typing import Any, BinaryIO

from ..escaping import json_text

HEADER = "key value key_base64 value_base64 sibling siblings wall_ms contents".split()
EXACT_HEADER = [*HEADER[:4], "version", "expiry_ms"]


class CsvSink:
    """Writes a dump as CSV. Keys and values that are not printable text are base64."""

    def __init__(self, file: BinaryIO, exact: bool) -> None:
        # Without the byte-order mark, Excel would not read UTF-8.
        self._file = io.TextIOWrapper(file, "utf-8-sig", newline="")
        self._writer = csv.DictWriter(self._file, EXACT_HEADER if exact else HEADER)
        self._writer.writeheader()

    def write(self, rows: list[dict[str, Any]]) -> None:
        for row in rows:
            cells = row | _cells("key", row["key"]) | _cells("value", row["value"])
            if "contents" in row:
                cells["contents"] = json_text(row["contents"])
            self._writer.writerow(cells)

    def close(self) -> None:
        self._file.close()


def _cells(name: str, data: bytes) -> dict[str, str]:
    text = data.decode(errors="surrogateescape")
    if text.isprintable():
        return {name: text}
    return {name: "", f"{name}_base64": base64.b64encode(data).decode()}


def dump_row(cells: dict[str, str]) -> dict[str, Any]:
    """Return a row of a CSV dump, with its `sibling` cell as a truth value."""
    return cells | {"sibling": cells.get("sibling", "") not in ("", "0")}
