"""Opens a file or standard input for `load`, decompressing it and decoding text."""

import codecs
import io
import re
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any, BinaryIO, cast

from ..exits import CommandError, Exit, UsageError
from ..streams import read_into
from .compression import DECOMPRESSION_ERRORS, MAGIC_BYTES, compression_of
from .items import SET_ENCODING, SizeLimits

STANDARD_INPUT = Path("-")
BUFFER_BYTES = 64 * 1024
BOMS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # check first, because the UTF-16 BOM is a prefix of this one
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
PARQUET = b"PAR1\x15"  # the fifth byte rules out text that happens to begin with PAR1
ARROW = "an Arrow file; save it as Parquet, for example with pyarrow.parquet.write_table"
BINARY_FORMATS = {
    PARQUET: "a Parquet file; use --format parquet",
    b"ARROW1\0\0": ARROW,
    b"\xff\xff\xff\xff": ARROW,
    b"PK\x03\x04": "an Excel workbook or a zip archive; save it as CSV UTF-8, or unzip it",
    b"\xd0\xcf\x11\xe0": "an old Excel workbook; save it as CSV",
    b"Obj\x01": "an Avro file; export the table as Parquet",
}
# Matches a whole quoted cell, but not a quote in the middle of an unquoted cell.
QUOTED = re.compile(r'(?<![^,;|\t\r\n])"(?:[^"]|"")*"(?![^,;|\t\r\n])')
WORD = re.compile(r"\w+")
BYTE_ORDER_MARK = "\ufeff"
DOS_EOF = "\x1a"  # the end-of-file character of DOS programs


class RowTooLongError(Exception):
    """Raised when an input row is so long that the reader gives up looking for its end."""


# Errors raised by reading an unreadable, corrupt or truncated file.
READ_ERRORS = (OSError, RowTooLongError, *DECOMPRESSION_ERRORS)


def _escape_invalid(error: UnicodeError) -> tuple[str, int]:
    """A codec error handler that decodes invalid bytes as lone surrogates instead of raising.

    Reading can then continue, and only the row that contains those bytes is rejected.
    """
    if not isinstance(error, UnicodeDecodeError):
        raise error
    return "".join(chr(0xDC00 + byte) for byte in error.object[error.start : error.end]), error.end


codecs.register_error("dynamo_ray.marked", _escape_invalid)


class _CountingReader(io.RawIOBase):
    """A stream that counts the bytes read."""

    def __init__(self, file: Any) -> None:
        self._file = file
        self.count = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        got = 0
        while more := read_into(self._file, memoryview(buffer)[got:]):
            got += more
            # The first read must return enough bytes to detect the compression format.
            if self.count + got >= MAGIC_BYTES:
                break
        self.count += got
        return got

    def seekable(self) -> bool:
        return bool(self._file.seekable())

    def seek(self, offset: int, whence: int = 0) -> int:
        return int(self._file.seek(offset, whence))  # a zip archive is read from its end

    def close(self) -> None:
        super().close()
        self._file.close()


class InputFile:
    def __init__(self, path: Path, file: BinaryIO | None = None) -> None:
        self._path = path
        self.name = "the standard input" if path == STANDARD_INPUT else str(path)
        # Keep stdin alive: closing it while a thread is blocked on it would hang Python's exit.
        self._input = sys.stdin
        try:
            self.total = 0 if path == STANDARD_INPUT else path.stat().st_size
            file = file or (self._input.buffer if path == STANDARD_INPUT else path.open("rb"))
            self._counted = _CountingReader(file)
            self.file = self._packed = io.BufferedReader(self._counted, BUFFER_BYTES)
            self.compression = compression_of(path, self._packed.peek(MAGIC_BYTES))
            if self.compression:
                self.file = io.BufferedReader(self.compression.open(self._packed), BUFFER_BYTES)
            self.head = self.file.peek(MAGIC_BYTES)
        except READ_ERRORS as error:
            raise CommandError(
                Exit.FAILED,
                f"{self.name} cannot be read: {error}; check that it is readable and "
                "not corrupt or truncated",
            ) from error

    @property
    def done(self) -> int:
        """The number of bytes read from the file so far, before decompression."""
        return min(self._counted.count, self.total or self._counted.count)

    def seekable(self) -> Path | BinaryIO:
        """Return the file's path, or a seekable temporary copy of piped or compressed input."""
        if self.file is self._packed and self._path != STANDARD_INPUT and self._path.is_file():
            self.close()
            return self._path
        whole = tempfile.TemporaryFile()  # noqa: SIM115 (its reader closes it)
        shutil.copyfileobj(self.file, whole)
        self.close()
        return cast(BinaryIO, whole)

    def close(self) -> None:
        self.file.close()
        self._packed.close()


class TextReader:
    """Reads decoded text from an input file, with a limit on the length of lines."""

    def __init__(self, opened: InputFile, encoding: str | None, bounds: SizeLimits) -> None:
        check_text(opened)
        found = _encoding_of(opened.head)
        if encoding and found and not _same_family(encoding, found):
            raise UsageError(
                f"the first bytes of {opened.name} show that its encoding is "
                f"{found.removesuffix('-sig')}, not {encoding}; omit --encoding"
            )
        self.encoding = found or encoding or "utf-8"
        if not found and codecs.lookup(self.encoding).name in ("utf-16", "utf-32"):
            raise UsageError(
                f"{opened.name} has no byte-order mark, so its byte order is unknown; "
                f"use --encoding {encoding}-le or {encoding}-be"
            )
        self.undecodable = f"bytes that are not valid {self.encoding}"
        if not encoding and self.encoding.startswith("utf-8"):
            self.undecodable = f"bytes that are not valid UTF-8; {SET_ENCODING}"
        self.opened = opened
        self.line_end = _line_end(opened.head, self.encoding)
        # The maximum line length in characters. JSON needs at most six characters to escape a byte.
        self.max_line = 6 * (bounds.key_bytes + bounds.value_bytes) + 64 * 1024
        self.too_long = f"values are limited to {bounds.value_bytes:,} bytes"
        self._row_chars = 0
        self._file = io.TextIOWrapper(
            opened.file, self.encoding, "dynamo_ray.marked", newline=self.line_end
        )

    def begin_row(self) -> None:
        """Start a new row: reset the character count that is checked against the row size limit."""
        self._row_chars = 0

    def line(self) -> str:
        """Read one line, including its newline, but at most `max_line` characters; "" at EOF."""
        return self._checked(self._file.readline(self.max_line), self.max_line)

    def rest_of(self, line: str) -> str:
        """Read the rest of a `line` cut off at the length limit, and return that rest shortened.

        Runs of letters and digits shrink to "x" to save memory. Quotes and punctuation are kept,
        so that a CSV parser can still find the row's end. Returns "" if nothing was cut off.
        """
        # Quotes are kept, so that the caller can still find the end of a CSV row.
        rest = [line]
        while len(line) >= self.max_line and rest[-1] and not rest[-1].endswith(self.line_end):
            part = self._checked(self._file.readline(BUFFER_BYTES), BUFFER_BYTES)
            rest.append(WORD.sub("x", part))
        return "".join(rest[1:])

    def read(self, count: int) -> str:
        return self._checked(self._file.read(count), count)

    def _checked(self, text: str, requested: int) -> str:
        self._row_chars += max(len(text), 64)  # also limit the number of short lines
        if self._row_chars > 16 * self.max_line:
            raise RowTooLongError(
                f"a row is too long ({self.too_long}); check the file for an unclosed quote"
            )
        return text.rstrip(DOS_EOF) if text.endswith(DOS_EOF) and len(text) < requested else text

    def close(self) -> None:
        self._file.close()
        self.opened.close()


class EmptyInputError(UsageError):
    def __init__(self, name: str) -> None:
        super().__init__(
            f"{name} is empty: there is nothing to load; check the step that produced it"
        )


def check_text(opened: InputFile) -> None:
    """Raise UsageError if the file starts like a known binary format, such as Parquet or zip."""
    for magic, format_and_advice in BINARY_FORMATS.items():
        if opened.head.startswith(magic):
            raise UsageError(f"{opened.name} is not a text file but {format_and_advice}")
    if opened.head[257:263] in (b"ustar\0", b"ustar "):
        raise UsageError(f"{opened.name} is not a text file but a tar archive; unpack it")


def has_tabs(head: bytes) -> bool:
    """Return whether the first line of a text file contains a tab."""
    return bool(re.match("[^\r\n]*\t", head.decode(_encoding_of(head) or "utf-8", "ignore")))


def check_encoding(name: str) -> None:
    """Raise UsageError unless `name` is a known text encoding."""
    try:
        io.TextIOWrapper(io.BytesIO(), name)
        b"a".decode(name, errors="ignore")  # fails for codecs that are not for text
    except (LookupError, UnicodeError) as error:
        raise UsageError(f"invalid --encoding ({error}); try utf-8, cp1252 or utf-16") from error


def _encoding_of(head: bytes) -> str | None:
    for mark, name in BOMS:
        if head.startswith(mark):
            return name
    zeros = "".join("0" if byte == 0 else "x" for byte in head[:4])
    return {"x0x0": "utf-16-le", "0x0x": "utf-16-be"}.get(zeros)


def _same_family(one: str, other: str) -> bool:
    return codecs.lookup(one).name.split("-")[:2] == codecs.lookup(other).name.split("-")[:2]


def _line_end(head: bytes, encoding: str) -> str:
    newline = re.search("[\r\n]+", QUOTED.sub("", head.decode(encoding, errors="ignore")))
    return "\r" if newline and "\n" not in newline[0] else "\n"
