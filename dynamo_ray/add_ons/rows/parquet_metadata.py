"""Reads the type information that Spark, Hive, pandas and DuckDB put in Parquet metadata."""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

SPARK = "org.apache.spark."
MALFORMED = (ValueError, LookupError, TypeError, AttributeError)
UNREADABLE = "the metadata of Spark or pandas cannot be read, so types and the index may be lost"


class WriterMetadata:
    """Writer-specific metadata of a Parquet file, such as its calendar, time zone and index."""

    def __init__(self, pairs: Mapping[bytes, bytes], created_by: str) -> None:
        self._pairs = {
            k.decode(errors="replace"): v.decode(errors="replace") for k, v in pairs.items()
        }
        self.is_duckdb = created_by.startswith("DuckDB")
        self.is_fastparquet = created_by.startswith("fastparquet")
        self.is_spark = any(name.startswith(SPARK) for name in self._pairs)
        self.is_hive = not self.is_spark and any(n.startswith("writer.") for n in self._pairs)
        # Older Arrow writes INT96 times before 1970 with a negative time of day.
        arrow = re.match(r"parquet-cpp\S* version (\d+)", created_by)
        self.has_negative_int96 = arrow is not None and int(arrow[1]) < 27
        self._is_java = created_by.startswith("parquet-mr")
        self.zone = self._pairs.get(f"{SPARK}timeZone") or self._pairs.get("writer.time.zone")
        self.spark_types: dict[str, list[str]] = {}  # for each column, the types of its leaves
        self.pandas_columns: dict[str, dict[str, Any]] = {}
        self.range_index: tuple[str | None, range] | None = None  # its name and its values
        self.is_malformed = False
        try:
            self._read_spark(self._pairs.get(f"{SPARK}sql.parquet.row.metadata"))
            self._read_pandas(self._pairs.get("pandas"))
        except MALFORMED:
            self.is_malformed = True

    def _read_spark(self, schema: str | None) -> None:
        for field in json.loads(schema)["fields"] if schema else ():
            self.spark_types[field["name"]] = list(_spark_leaves(field["type"]))

    def _read_pandas(self, text: str | None) -> None:
        found = json.loads(text) if text else {}
        for column in found.get("columns", []) + found.get("partition_columns", []):
            self.pandas_columns[column.get("field_name", column["name"])] = column
        for index in found.get("index_columns", []):
            if isinstance(index, dict) and index["kind"] == "range":
                name = None if index["name"] is None else str(index["name"])
                self.range_index = name, range(index["start"], index["stop"], index["step"])

    def is_julian(self, is_int96: bool) -> bool | None:
        """Return whether the file's dates before 1582 are Julian dates, or None if unknown."""
        if f"{SPARK}{'legacyINT96' if is_int96 else 'legacyDateTime'}" in self._pairs:
            return True
        if version := re.match(r"(\d+)\.(\d+)", self._pairs.get(f"{SPARK}version", "")):
            return (int(version[1]), int(version[2])) < ((3, 1) if is_int96 else (3, 0))
        if self.is_hive and not is_int96 and "writer.date.proleptic" in self._pairs:
            return self._pairs["writer.date.proleptic"] != "true"
        if self.is_hive and is_int96 and self.zone:
            return True
        return None if self._is_java or self.is_spark or self.is_hive else False

    def pandas_type(self, column: str) -> str:
        return str(self.pandas_columns.get(column, {}).get("numpy_type", "")).lower()

    def pandas_zone(self, column: str) -> str:
        details = self.pandas_columns.get(column, {}).get("metadata")
        zone = details.get("timezone") if isinstance(details, dict) else None
        return zone if isinstance(zone, str) else ""

    def partition_value(self, column: str, value: str | int | None) -> Any:
        """Convert the value in a `column=value` folder name to its pandas type, if known."""
        kind = self.pandas_type(column)
        if value is not None and kind.startswith(("str", "object")):
            return str(value)
        if kind.startswith("bool") and str(value).lower() in ("true", "false"):
            return str(value).lower() == "true"
        with suppress(ValueError):
            return float(value) if value is not None and kind.startswith("float") else value
        return value


def _spark_leaves(kind: Any) -> Iterator[str]:
    """Yield the primitive types within a Spark type, in the order of their Parquet columns."""
    if isinstance(kind, str):
        yield kind
    elif kind["type"] == "struct":
        for field in kind["fields"]:
            yield from _spark_leaves(field["type"])
    else:
        for part in ("elementType", "keyType", "valueType", "sqlType"):
            if part in kind:
                yield from _spark_leaves(kind[part])
