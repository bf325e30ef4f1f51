"""Reads a text file ahead of `load`, so that a wrong encoding is refused before any write."""

import codecs
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from ..exits import CommandError, UsageError
from .compression import plain_extension
from .formats import format_of
from .inputs import InputFormat
from .items import SizeLimits
from .text_files import BUFFER_BYTES, READ_ERRORS, STANDARD_INPUT, InputFile, TextReader


def check_whole_text(path: Path, form: InputFormat) -> None:
    """Raise UsageError if a file of text is not in its encoding. A pipe is not checked."""
    problem = ""
    # The real read reports any other error, in its place among the rows.
    with suppress(CommandError, *READ_ERRORS), _opened_ahead(path) as opened:
        if opened and format_of(opened, form, plain_extension(path)) not in (None, "parquet"):
            with closing(TextReader(opened, form.encoding, SizeLimits())) as text:
                problem = _problem(text)
    if problem:
        raise UsageError(problem)


@contextmanager
def _opened_ahead(path: Path) -> Iterator[InputFile | None]:
    """Open a file, also one that is the standard input, and leave its position as it was."""
    place = sys.stdin.fileno() if path == STANDARD_INPUT else path
    if not stat.S_ISREG(os.stat(place).st_mode):
        yield None
        return
    with open(place, "rb", closefd=path != STANDARD_INPUT) as file:
        start, kept = file.tell(), os.dup(file.fileno())
        try:
            with closing(InputFile(path, file)) as opened:
                yield opened
        finally:
            os.lseek(kept, start, os.SEEK_SET)
            os.close(kept)


def _problem(text: TextReader) -> str:
    name, line = text.opened.name, 1
    # Text in another encoding is next to never valid UTF-8, but cp1252 reads almost any bytes.
    may_be_utf8 = not codecs.lookup(text.encoding).name.startswith("utf")
    as_utf8, has_utf8 = codecs.getincrementaldecoder("utf-8")(), False
    while chunk := text.read(BUFFER_BYTES):
        text.begin_row()
        try:
            chunk.encode()
        except UnicodeEncodeError as error:
            line += chunk.count(text.line_end, 0, error.start)
            return (
                f"nothing was loaded, because line {line} of {name} has {text.undecodable}; if "
                "only some rows are damaged, pipe the file to `load -`, which skips and lists them"
            )
        line += chunk.count(text.line_end)
        if may_be_utf8:
            try:
                has_utf8 |= not as_utf8.decode(chunk.encode(text.encoding)).isascii()
            except UnicodeError:
                may_be_utf8 = False
    if may_be_utf8 and has_utf8 and not as_utf8.getstate()[0]:
        return (
            f"nothing was loaded, because {name} is UTF-8, which {text.encoding} would garble; "
            "omit --encoding, or, if it is right, pipe the file to `load -`"
        )
    return ""
