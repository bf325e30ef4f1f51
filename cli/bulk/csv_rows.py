"""Reads CSV, TSV and other delimited files with a header row, for `load`.

This uses Python's `csv` module, because pyarrow's reader gives no line numbers, which `load` needs
to name a refused row. Both parsers misread stray quotes, so this module checks the quoting itself.
"""

import csv
import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import chain, islice, takewhile
from pathlib import Path
from typing import NamedTuple

from dynamo_ray.client.bulk_write import BulkInput, Item, Refusal

from ..exits import CommandError, UsageError
from .csv_dump import (
    FORMAT,
    dump_row,
    field_of,
    has_grep_prefix,
    header_of,
    is_header,
    looks_escaped,
)
from .dump_rows import FIELDS, DumpError
from .inputs import TextSource
from .items import NAMELESS, Columns, Converter, SizeLimits, UnknownColumnError, name_for
from .text_files import BYTE_ORDER_MARK, READ_ERRORS, EmptyInputError, RowTooLongError, TextReader

DELIMITERS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "vertical bars"}
NAMED_DELIMITERS = {"tab": "\t", "\\t": "\t"}
# Matches Excel's optional first line that declares the delimiter, such as `sep=;`.
EXCEL = re.compile(r'"?sep=(.)"?\s*')
ROWS_SEARCHED = 20  # how far to search for a header that follows a title
TITLE_SHOWN = 60  # characters
SECOND_HEADER = (
    "rows equal to the header, perhaps because files were concatenated; they are stored, too"
)
# Matches the label of a spreadsheet's row of totals, in the most common languages.
TOTAL = re.compile(
    r"\s*((grand |sub)?total[es]?|total (général|general|geral)|totaal|sum(me|ma)?"
    r"|(gesamt)?ergebnis|gesamt(summe)?|итого|合计|总计|合計)\s*:?\s*",
    re.IGNORECASE,
)
TOTALS = "the last row looks like a spreadsheet's totals; if it is, delete the key {!r}"
QUOTE_ADVICE = 'write each quote within a cell twice, as in "5"" pipe"'
ESCAPED = f"a quote is escaped by a backslash; {QUOTE_ADVICE} (in Spark: option('escape', '\"'))"
NO_HEADER = "; if that is a row, export with a header (in Spark: option('header', True))"
BACKSLASHES = (
    "rows with doubled backslashes in quotes, stored as they are; Spark doubles them unless it "
    "exports with option('escape', '\"')"
)
NOT_DOUBLED = f"unexpected text after a cell's closing quote; {QUOTE_ADVICE}"
NEVER_CLOSED = "a quote opens in this row that is never closed"
HOLDS_ROWS = (
    "these lines look like rows, but a quote joins them into one; if the quote is part of the "
    'text, write such cells as in "5"" pipe"; if they are one row, put all its cells in quotes'
)
LONE_RETURN = (
    "the row contains a stray carriage return; if the file uses these as line endings, convert "
    "it with: tr '\\r' '\\n' < FILE | dynamo-ray load - …"
)
GREPPED = (
    "begins with a file name or line number, as grep adds them; use `grep -h`, without -n (if the "
    "key is right, keep the header, and in a csv2 row put an apostrophe before the key)"
)
LOST_FORMAT = "cells have the apostrophes of a dump, but its `format` column is missing; keep it"
APOSTROPHES = (
    "rows whose key or value keeps a leading apostrophe; if they are cut from a dump that has a "
    "`format` column, load them again with that column"
)
MAYBE_BINARY = "the value is empty, but may have been binary; keep the column value_base64"


class Dialect(NamedTuple):
    delimiter: str
    is_spaced: bool = False


class RowReader:
    """An iterator that parses CSV lines into rows, each a list of cells.

    The first row is stored in `header`. After each row, `first` and `last` hold its range of line
    numbers, and `fault` holds its parse error, or "" if it is valid.
    """

    def __init__(
        self, lines: Iterator[str], text: TextReader, dialect: Dialect, skipped: int = 0
    ) -> None:
        self.first = self.last = skipped
        self.fault = ""
        self.has_quoted_backslashes = False  # whether the row has two within a quoted cell
        self.dialect = delimiter, is_spaced = dialect
        self._text = text
        self._row: list[str] = []  # the lines of the current row
        self._at_eof, self.has_end = False, True
        self._lines = self._track_lines(lines)
        self._csv = csv.reader(self._lines, delimiter=delimiter, skipinitialspace=is_spaced)
        between, space = re.escape(delimiter), " *+" * is_spaced
        ends, end = f"{between}\r\n", f"(?=[{between}\r\n]|\\Z)"
        quoted, plain = r'"(?:[^"]++|"")*+"', f'(?!")[^{ends}]*+'
        cell = f"{space}(?:{quoted}[ \t]*{end}|{plain})"
        self._well_formed = re.compile(f"{cell}(?:{between}{cell})*+[\r\n]*\\Z")
        # Matches a cell that `csv` splits too early, because it takes the backslash-escaped quote
        # before a delimiter for the closing quote.
        self._cut = re.compile(f'\\\\"{between}(?!{space}")[^"\r\n]*[^"{ends}]"{end}')
        # Matches text in which every quoted cell is closed.
        cell = f"{space}(?:{quoted}[^{ends}]*+|{plain})"
        self._closed = re.compile(f"{cell}(?:[{ends}]{cell})*+")
        self._all_quoted = re.compile(f"{quoted}(?:{between}{space}(?:{quoted})?)++[\r\n]*\\Z")
        self.header: list[str] = []
        self.header = next(self, [""])

    def __iter__(self) -> Iterator[list[str]]:
        return self

    def __next__(self) -> list[str]:
        self._text.begin_row()
        self._row.clear()
        self.first, self.fault, self.has_quoted_backslashes = self.last + 1, "", False
        limit = self._text.max_line
        try:
            cells = next(self._csv)
            row = "".join(self._row)
            if len(row) <= limit or max(map(len, self._row)) <= limit:
                if '"' in row:
                    self.fault = self._quote_fault(row)
                    self.has_quoted_backslashes = "\\\\" in "".join(row.split('"')[1::2])
                return cells
        except csv.Error as error:
            is_lone = str(error).startswith("new-line character")
            self.fault = LONE_RETURN if is_lone else f"a cell is too long; {self._text.too_long}"
        if max(map(len, self._row)) > limit:
            self.fault = f"the line is too long; {self._text.too_long}"
        line = "".join(self._row)
        try:
            while not (self._closed.fullmatch(line) or self._at_eof):
                del self._row[1:]
                line = f'"{next(self._lines, "")}'  # this line continues a quoted cell
        except RowTooLongError:
            self.has_end = False
        if self.last > self.first and self.header:
            self.fault += f", or {self._never_closed()}"
        return []

    @property
    def width(self) -> int:
        """The number of cells in the first row that are not empty."""
        return sum(map(bool, self.header))

    @property
    def has_line_end(self) -> bool:
        return self._row[-1].endswith(("\r", "\n"))

    def _track_lines(self, lines: Iterator[str]) -> Iterator[str]:
        for line in lines:
            self.last += 1
            if not self._row:
                line = line.removeprefix(BYTE_ORDER_MARK)  # files may have been concatenated
            self._row.append(line)
            yield line
        self._at_eof = True

    def _quote_fault(self, row: str) -> str:
        if self._at_eof:
            return self._never_closed()
        if self._well_formed.match(row) and not ('\\"' in row and self._cut.search(row)):
            return HOLDS_ROWS if self._holds_rows(row) else ""
        return ESCAPED if '\\"' in row else NOT_DOUBLED

    def _holds_rows(self, row: str) -> bool:
        """Return whether the lines of a row would each be one if its quotes were only text.

        Many programs never quote, above all in TSV. Cells such as `"best` and `12"` then enclose
        the rows between them.
        """
        if len(self._row) == 1 or not self.header or self._all_quoted.match(row):
            return False
        first, *others = lines = [*filter(str.strip, self._row)]
        delimiter, gaps = self.dialect.delimiter, len(self.header) - 1
        if delimiter == "\t":  # cells rarely contain tabs, except to indent text
            rows = [first, *(line for line in others if "\t" in line.lstrip() or not gaps)]
            return sum(line.count("\t") == gaps for line in rows) > 1
        if len(lines) < 3 or not gaps:  # here quoting is the standard, so it takes more proof
            return False
        # A comma before a space may be part of a sentence.
        counts = [(line.count(delimiter), line.count(f"{delimiter} ")) for line in lines]
        is_sure = any(every - spaced == gaps for every, spaced in counts[1:])
        if not (is_sure or self._csv.dialect.skipinitialspace):
            return False
        return all(gaps in (every, every - spaced) for every, spaced in counts)

    @property
    def where(self) -> str:
        """The lines of the current row, for a message."""
        if not self.has_end:
            return f"lines from {self.first} on"
        return (
            f"lines {self.first} to {self.last}" if self.first < self.last else f"line {self.last}"
        )

    def _never_closed(self) -> str:
        return NEVER_CLOSED + f": {ESCAPED}" * ('\\"' in self._row[0])


class CsvSource(TextSource):
    """A delimited file as input for `load`. It yields an item or a refusal for each row.

    header              the column names, once the file's first row has been read
    _dialect            the delimiter that the user gave or the file declares, or else None
    _default_delimiter  the usual delimiter for this kind of file
    _converter          turns the cells of a row into a key and a value
    """

    def __init__(
        self,
        text: TextReader,
        columns: Columns,
        bounds: SizeLimits,
        delimiter: str | None,
        usual: str,
    ) -> None:
        super().__init__(text, columns, bounds)
        self.header: list[str] = []
        self._dump_heads: list[str] = []  # the columns of the previous row of a dump
        # In a table of text, a partition column is text, too.
        partition = {
            name: one if one is None else str(one) for name, one in columns.partition.items()
        }
        self._columns = replace(columns, partition=partition)
        self._default_delimiter = usual
        self._dialect = _parse_delimiter(delimiter) if delimiter is not None else None
        self._converter = Converter(self._columns, bounds, self.notes, text.undecodable)

    def __iter__(self) -> Iterator[BulkInput]:
        csv.field_size_limit(self._text.max_line)  # in a dump, base64 is longer than its value
        reader, last = None, None
        try:
            try:
                reader, heads = self._open()
            except RowTooLongError as error:
                raise UsageError(f"the CSV header cannot be read: {error}") from error
            for cells in chain([reader.header] if self._lacks_header(reader) else [], reader):
                is_dump = self._converter.columns.is_dump
                if reader.fault:
                    yield Refusal(reader.where, reader.fault)
                elif is_dump and (cells == self.header or is_header(cells)):
                    heads = list(map(field_of, cells))
                    self._converter.begin_dump()
                elif is_dump and any(map(str.strip, cells)):
                    yield self._dump_item(reader, heads, cells)
                elif any(cells) and (len(cells) > 1 or cells[0].strip() or len(heads) == 1):
                    if cells == reader.header and len(cells) > 1:
                        self.notes[SECOND_HEADER] += 1
                    if reader.has_quoted_backslashes and self._is_from_spark():
                        self.notes[BACKSLASHES] += 1
                    item = self._item(reader.where, heads, cells)
                    last = (item.key, cells) if isinstance(item, Item) else None
                    yield item
            if last and TOTAL.fullmatch(next(filter(None, last[1]))):
                self.notes[TOTALS.format(last[0].decode(errors="replace"))] = 0
        except READ_ERRORS as error:
            line = reader.last + 1 if reader else 1
            yield Refusal(f"lines from {line} on", f"cannot be read: {error}")
        finally:
            self._text.close()

    def _dump_item(self, reader: RowReader, heads: list[str], cells: list[str]) -> BulkInput:
        if heads[0] == "key" and has_grep_prefix(cells, bool(self.header)):
            raise DumpError(f"line {reader.last} {GREPPED}")
        # After `cat` and `sort`, a row may stand under the header of another dump.
        is_complete = reader.has_line_end or cells[-1] == FORMAT
        mark = dict(zip(heads, cells, strict=False)).get("format", "")
        has_apostrophe = any(cell[:1] == "'" for cell in cells[:2])
        if not is_complete and heads[-1] == "format" and has_apostrophe:
            return Refusal(f"line {reader.last}", "the row is cut off; copy the dump again")
        if is_complete and mark != FORMAT and (len(cells) != len(heads) or FORMAT in cells[6:]):
            heads = header_of(cells) or heads
        if heads is not self._dump_heads:
            self._dump_heads = heads
            self._converter.columns = self._converter.columns_for({*heads})
        return self._item(reader.where, heads, cells)

    def _lacks_header(self, reader: RowReader) -> bool:
        return self._columns.are_usual and header_of(reader.header) is not None

    def _item(self, where: str, heads: list[str], cells: list[str]) -> BulkInput:
        if len(cells) != len(heads):
            # Ignore extra empty cells, and missing cells of unnamed columns, at the end of a line.
            if any(cells[len(heads) :]) or any(heads[len(cells) :]):
                return Refusal(where, f"expected {len(heads)} columns, found {len(cells)}")
            cells = [*cells, *[""] * len(heads)][: len(heads)]
        row = dict(zip(heads, cells, strict=True))
        is_dump, is_marked = self._converter.columns.is_dump, row.get("format") == FORMAT
        if is_dump and is_marked and row.get("value") == "" and "value_base64" not in row:
            return Refusal(where, MAYBE_BINARY)
        plain = dump_row(row) if is_dump or is_marked else row
        if not is_marked and (is_dump or row.keys() <= FIELDS):
            if any(looks_escaped(row.get(x, "")) and plain[x] == row[x] for x in ("key", "value")):
                if is_dump and plain != row:  # no earlier release escaped the other cells
                    raise DumpError(f"{where}: {LOST_FORMAT}")
                self.notes[APOSTROPHES] += 1
        if is_dump or is_marked:
            return self._converter.item(where, plain)
        if "" not in row:
            return self._converter.item(where, row)
        pairs = enumerate(zip(heads, cells, strict=True))
        named = {head or name_for(at, heads): cell for at, (head, cell) in pairs if head or cell}
        item = self._converter.item(where, named)
        if len(named) >= len(row) and isinstance(item, Item) and self._columns.value is None:
            self.notes[NAMELESS] += 1
        return item

    def _open(self) -> tuple[RowReader, list[str]]:
        lines = self._lines()
        first, skipped = next(lines, ""), 0
        if declared := EXCEL.fullmatch(first):
            self._dialect = self._dialect or Dialect(declared[1])
            first, skipped = next(lines, ""), 1
        while first and not first.strip():
            self._text.begin_row()
            first, skipped = next(lines, ""), skipped + 1
        if not first:
            raise EmptyInputError(self._text.opened.name)
        buffered = [first]  # buffered, to be parsed again with each candidate dialect

        def again(at: int = 0) -> Iterator[str]:
            yield from buffered[at:]
            for line in lines:
                buffered.append(line)
                yield line

        reader = self._reader(again)
        above, may_be_data = self._find_header(again, reader)
        if above:
            skipped += above
            if may_be_data or not self._columns.key:
                raise self._title_error(skipped)
            which = "line 1" if skipped == 1 else f"lines 1 to {skipped}"
            title = first.strip()[:TITLE_SHOWN]
            self.notes[f"skipped {which} above the header, beginning with {title!r}"] = 0
            del buffered[:above]
            reader = self._reader(again)
        if reader.dialect != (self._dialect or Dialect(self._default_delimiter)):
            self.notes[f"cells are separated by {DELIMITERS[reader.dialect.delimiter]}"] = 0
        columns, heads, dialect = self._columns, reader.header, reader.dialect
        if columns.are_usual and (lost := header_of(heads)):
            self._converter.columns = self._converter.columns_for({*lost})
            return RowReader(chain(buffered, lines), self._text, dialect, skipped), lost
        self.header = heads
        if "key_base64" in heads and heads[0].replace(BYTE_ORDER_MARK, "").endswith(":key"):
            raise DumpError(f"the header {GREPPED}")
        if "format" in (fields := list(map(field_of, heads))) and columns.are_usual:
            cells = RowReader(again(reader.last), self._text, dialect).header
            if ("format", FORMAT) in zip(fields, cells, strict=False):
                self._converter.begin_dump("version" in fields and "sibling" not in fields)
        try:
            found = columns.resolve(heads)
        except UnknownColumnError as error:
            raise UsageError(f"{error}{NO_HEADER * self._is_from_spark()}") from error
        if reader.fault and columns.value is None:  # the column names may be split wrongly
            fault = NOT_DOUBLED if reader.fault == NEVER_CLOSED else reader.fault
            raise self._header_error(fault)
        is_spaced = len(heads) > 1 and all(head[:1] == " " for head in heads[1:])
        others = {*found.keys, found.value} - {*columns.keys, columns.value}
        is_padded = any(name != name.strip() for name in others if name)
        if is_padded and is_spaced:
            dialect = dialect._replace(is_spaced=True)
            self.notes["the space behind each separator is not part of a cell"] = 0
        elif is_spaced and dialect.delimiter in DELIMITERS:
            how = f"--delimiter '{dialect.delimiter} ' leaves it out"
            self.notes[f"the space behind each separator is stored, too; {how}"] = 0
        reader = RowReader(chain(buffered, lines), self._text, dialect, skipped)
        heads = reader.header
        if is_padded:
            heads = [head.strip() for head in heads]
        heads = [head if head.strip() else "" for head in heads]
        columns.check_unique(heads)
        folded = list(map(field_of, heads))
        columns = self._converter.columns_for({*folded})
        if columns.is_dump:
            heads = folded
        else:
            csv.field_size_limit(self._bounds.value_bytes)
        self._converter.columns = columns.resolve(heads)
        return reader, heads

    def _is_from_spark(self) -> bool:
        return Path(self._text.opened.name).name.startswith("part-")

    def _header_error(self, fault: str) -> UsageError:
        name = self._text.opened.name
        return UsageError(f"the CSV header cannot be read: {fault}; correct the header in {name}")

    def _lines(self) -> Iterator[str]:
        while line := self._text.line():
            yield line if len(line) < self._text.max_line else line + self._text.rest_of(line)

    def _reader(self, lines: Callable[[], Iterator[str]]) -> RowReader:
        def tried(dialect: Dialect) -> RowReader:
            reader = RowReader(lines(), self._text, dialect)
            if reader.fault and not reader.header:
                raise self._header_error(reader.fault)
            return reader

        usual = tried(self._dialect or Dialect(self._default_delimiter))
        if self._dialect or self._has_columns(usual):
            return usual
        every = [tried(Dialect(delimiter)) for delimiter in DELIMITERS]
        fitting = list(filter(self._has_columns, every))
        if len(fitting) > 1:
            names = " or ".join(DELIMITERS[reader.dialect.delimiter] for reader in fitting)
            raise UsageError(f"the file's delimiter could be {names}; choose one with --delimiter")
        if fitting:
            return fitting[0]
        return max([usual, *every], key=lambda reader: len(reader.header))

    def _has_columns(self, reader: RowReader) -> bool:
        try:
            self._columns.resolve(reader.header)
        except CommandError:
            return self._lacks_header(reader)
        return True

    def _find_header(
        self, lines: Callable[[int], Iterator[str]], first: RowReader
    ) -> tuple[int, bool]:
        """Return the number of lines above the header, if any, and whether they look like data.

        Of several rows with the wanted columns, the narrower is a title, such as `Sorted by,id`.
        """
        widths = [first.width]
        header_width = first.width if self._has_columns(first) else 0
        at, above, may_be_data = first.last, 0, False
        is_first = bool(header_width)  # the first row may be the header, as it usually is

        def following() -> Iterator[str]:
            # Below a header, only one line: with a wrong delimiter, a quote may never close.
            return islice(lines(at), 1 if header_width else None)

        for _ in range(ROWS_SEARCHED if self._columns.key or not is_first else 0):
            try:
                row = self._reader(following)
            except UsageError:
                if not header_width:
                    raise
                break  # the row is refused when it is loaded
            follows_header = is_first and header_width > 1
            if follows_header and row.width and widths[-1]:
                break  # only a blank row shows that such a first row is a title
            if self._has_columns(row) and not self._lacks_header(row) and row.width > header_width:
                above, header_width = at, row.width
                may_be_data = _continues_table(widths, row.width)
            elif header_width and row.fault:
                break
            elif header_width and row.width:
                # Data has begun, unless this may be a title's label and value.
                if max(header_width, row.width) > 2 or (is_first and row.width <= header_width):
                    break
            widths.append(row.width)
            at += row.last
        return above, may_be_data

    def _title_error(self, lines: int) -> UsageError:
        options = {"--format": "tsv" if self._default_delimiter == "\t" else "csv"}
        if self._dialect:
            delimiter, is_spaced = self._dialect
            name = "tab" if delimiter == "\t" else delimiter
            options["--delimiter"] = name + " " * is_spaced
        command = self.again(f"tail -n +{lines + 1}", options)
        by_key = "check --key" if self._columns.key else "name its key column with --key"
        return UsageError(
            f"the header is on line {lines + 1} of {self._text.opened.name}, not on the first "
            f"line; {by_key}, or skip the lines above it with: {command}"
        )


def _continues_table(widths: list[int], width: int) -> bool:
    """Return whether a row looks like data, given its filled cells and those of the rows above."""
    table = [*takewhile(lambda above: above > 1, reversed(widths))]
    return width > 1 and len(table) > 1 and table[-1] >= width


def _parse_delimiter(text: str) -> Dialect:
    character, is_spaced = NAMED_DELIMITERS.get(text.lower(), text[:1]), text[1:] == " "
    if (
        len(character) != 1
        or character in '"\r\n'
        or not (is_spaced or len(text) == 1 or text.lower() in NAMED_DELIMITERS)
    ):
        raise UsageError(f"--delimiter must be one character or `tab`, not {text!r}")
    return Dialect(character, is_spaced)
