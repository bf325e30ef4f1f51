"""Detects the format of a file for `load`, and opens the reader of that format."""

from pathlib import Path

from ..exits import CommandError, UsageError
from .compression import plain_extension
from .csv_dump import begins_dump
from .csv_rows import CsvSource
from .inputs import FORMATS, InputFormat, Source
from .items import Columns, SizeLimits
from .json_rows import JsonSource
from .text_files import (
    PARQUET,
    STANDARD_INPUT,
    EmptyInputError,
    InputFile,
    TextReader,
    check_text,
    has_tabs,
)


def open_file(path: Path, form: InputFormat, columns: Columns, bounds: SizeLimits) -> Source:
    opened = InputFile(path)
    try:
        return _source_of(opened, plain_extension(path), form, columns, bounds)
    except CommandError:
        if path != STANDARD_INPUT:
            opened.close()
        raise


def _source_of(
    opened: InputFile, extension: str, form: InputFormat, columns: Columns, bounds: SizeLimits
) -> Source:
    if not opened.head:
        raise EmptyInputError(opened.name)
    kind = format_of(opened, form, extension)
    if not kind:
        raise UsageError(
            f"the format of {opened.name} is unknown; name it with --format: ndjson, json, csv, "
            "tsv or parquet"
        )
    if kind == "parquet":
        from .parquet_rows import ParquetSource

        return ParquetSource(opened, columns, bounds)
    text = TextReader(opened, form.encoding, bounds)
    if kind == "json":
        return JsonSource(text, columns, bounds)
    return CsvSource(text, columns, bounds, form.delimiter, "\t" if kind == "tsv" else ",")


def format_of(opened: InputFile, form: InputFormat, extension: str) -> str | None:
    name = (form.name or extension).lower()
    if name in FORMATS:
        return FORMATS[name]
    if opened.head.startswith(PARQUET):
        return "parquet"
    if begins_dump(opened.head):
        return "csv"
    if opened.head.lstrip(b"\xef\xbb\xbf\xff\xfe\0 \t\r\n")[:1] in (b"{", b"["):
        return "json"
    check_text(opened)
    return "tsv" if name == "txt" and has_tabs(opened.head) else None  # as Excel saves text
