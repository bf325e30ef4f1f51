"""Reads JSON input for `load`: one object per line, or a document with an array of objects.

This uses Python's `json` module, because pyarrow's reader reformats numbers, adds the fields of
every object to all others, and stops at the first invalid line.
"""

import json
import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from dynamo_ray.add_ons.rows.encoding import PANDAS, Decoder, lookup
from dynamo_ray.client.bulk_write import BulkInput, Item, Refusal

from ..exits import CommandError
from . import batch_writes
from .dump_rows import FIELDS, DumpError
from .inputs import TextSource
from .items import DOUBTFUL, DUMP_SCHEMA, Columns, Converter, SizeLimits, is_name, printable
from .text_files import BYTE_ORDER_MARK, READ_ERRORS, EmptyInputError, TextReader
from .typed_json import (
    DYNAMODB,
    DYNAMODB_TYPES,
    MONGODB,
    MONGODB_TYPES,
    WRAPPED,
    dynamodb_item,
    is_dynamodb_change,
    is_dynamodb_delete,
    is_dynamodb_key,
    mongodb_value,
)

TOO_DEEP = "the JSON is nested more deeply than the parser supports"
CHUNK_CHARS = 64 * 1024
SEPARATORS = re.compile(rf"[\s,\[\]{BYTE_ORDER_MARK}]*")
# Matches the text after an object if more objects follow: a comma or an opening brace.
MORE_OBJECTS = re.compile(r"\s*(?:,\s*$|,?\s*\{)")
# Matches a string (to be kept as is), or white space and separators (to be normalised).
WHITESPACE = re.compile(r'("(?:[^"\\]|\\.)*")|\s*([,:])\s*|\s+')
# Matches the output of `aws dynamodb scan` or `query` up to its first item. The items are then
# read one by one, because together they may be of any size.
SCAN = re.compile(
    r'\{(?:\s*"(?:Count|ScannedCount|ConsumedCapacity)"\s*:\s*\w+\s*,)*\s*"Items"\s*:\s*(?=\[\s*'
    rf'(?:\{{\s*"(?:[^"\\]|\\.)*"\s*:\s*\{{\s*"(?:{"|".join(DYNAMODB_TYPES)})"\s*:\s*["\[{{tf]'
    # Without items, only the lack of other fields tells a scan from a row such as an empty cart.
    r'|\](?:\s*,\s*"(?:Scanned)?Count"\s*:\s*\d+)+\s*'
    r'(?:\}|,\s*"(?:ConsumedCapacity|LastEvaluatedKey|NextToken|ResponseMetadata)")))'
)
MORE_PAGES = "the scan's output ends before the table does, so items are missing"
CHANGES = "this is a change from an incremental DynamoDB export; load a full export instead"
DELETE = "this is a DeleteRequest, but `load` only writes; remove the key with `dynamo-ray delete`"
NOT_AN_ITEM = "the key has a DynamoDB type, but another field has no valid one; correct that field"


@dataclass(slots=True)
class Shape:
    """The choices that hold for a whole input. The first row that needs one makes it."""

    keeps_wrappers: bool | None = None  # those of MongoDB
    are_names: dict[str, bool] = field(default_factory=dict)  # for options such as a.b or a,b


class JsonSource(TextSource):
    """A JSON input of `load`, which yields one item per JSON object."""

    def __init__(self, text: TextReader, columns: Columns, bounds: SizeLimits) -> None:
        super().__init__(text, columns, bounds)
        self._converter = Converter(columns, bounds, self.notes)
        self._decoder, self._rounding = Decoder(), Decoder(keeps_numbers=False)
        self._has_rows = False
        self._names: set[str] | None = None  # the fields of the previous row
        # Options such as a.b or a,b may be a field's name. The first row that is loaded decides.
        self._ambiguous = [x for x in (*columns.keys, columns.value) if x and {*x} & {*".,"}]
        self.shape = Shape()

    def __iter__(self) -> Iterator[BulkInput]:
        number, is_empty = 0, True
        try:
            while line := self._text.line():
                line = line.removeprefix(BYTE_ORDER_MARK)  # files may have been concatenated
                if not self._has_rows and self._is_document(line):
                    yield from self._document(number + 1, line)
                    return
                if line.strip():
                    is_empty = False
                    yield from self._line(f"line {number + 1}", line)
                number += 1
                self._text.begin_row()
            if is_empty:
                raise EmptyInputError(self._text.opened.name)
        except READ_ERRORS as error:
            yield Refusal(f"lines from {number + 1} on", f"cannot be read: {error}")
        finally:
            self._text.close()

    def _is_document(self, line: str) -> bool:
        if line.lstrip()[:1] == "[" or line.strip() == "{" or SCAN.match(line.lstrip()):
            return True
        if batch_writes.may_begin(line.strip()):
            return True
        with suppress(ValueError, RecursionError):
            _, end = self._decoder.raw_decode(line, _skip_separators(line, 0))
            return bool(MORE_OBJECTS.match(line, end))
        return False

    def _line(self, where: str, line: str) -> Iterator[BulkInput]:
        if self._text.rest_of(line):
            yield Refusal(where, f"the line is too long; {self._text.too_long}")
            return
        try:
            yield from self._row(where, self._decoded(line), line.strip())
        except ValueError as error:
            yield Refusal(where, f"invalid JSON: {error}")
        except RecursionError:
            yield Refusal(where, TOO_DEEP)

    def _decoded(self, line: str) -> Any:
        # A dump's `contents` is not stored, and keeping its floats as written would take long.
        if self._columns.is_dump and '"contents"' in line:
            row = self._rounding.decode(line)
            if type(row) is dict and all(
                type(row[x]) in (str, int, bool) for x in row.keys() - {"contents"}
            ):
                return row
        return self._decoder.decode(line)

    def _document(self, number: int, text: str) -> Iterator[BulkInput]:
        limit, line_end = self._text.max_line, self._text.line_end
        at, depth, at_eof, in_scan = 0, 0, False, False
        batches = batch_writes.Batches(self.notes)
        while True:
            between = text[at : (start := _skip_separators(text, at))]
            depth += between.count("[") - between.count("]")
            number += between.count(line_end)
            at = start
            if not in_scan and not depth and (scan := SCAN.match(text, at)):
                number += text.count(line_end, at, scan.end())
                at, in_scan = scan.end(), True
                continue
            if not in_scan and not depth:
                if batches.open_braces and len(text) - at < batch_writes.LOOK_AHEAD and not at_eof:
                    more = self._text.read(CHUNK_CHARS)
                    text, at, at_eof = text[at:] + more, 0, not more
                    continue
                if (end := batches.skip(text, at)) > at:
                    number += text.count(line_end, at, end)
                    at = end
                    continue
            is_summary = in_scan and not depth
            if is_summary and text[at : at + 1] not in ("", "{"):  # the fields after the items
                text, at = "{" + text[at:], 0
            end, row, failure = len(text), None, None
            try:
                row, end = self._decoder.raw_decode(text, at)
            except RecursionError:
                yield Refusal(f"line {number}", f"{TOO_DEEP}; the rest of the file is skipped")
                return
            except ValueError as error:
                failure = error
            if end == len(text) and end - at < limit and not at_eof:
                # The value reaches the end of the buffer, so it may be incomplete.
                more = self._text.read(max(CHUNK_CHARS, end - at))
                text, at, at_eof = text[at:] + more, 0, not more
                continue
            if at == len(text):
                break
            if failure:
                why = f"invalid JSON: {getattr(failure, 'msg', failure)}"
                if end - at >= limit:
                    why = f"the row is too long; {self._text.too_long}"
                else:
                    number += text.count(line_end, at, getattr(failure, "pos", at))
                yield Refusal(f"line {number}", f"{why}; the rest of the file is skipped")
                return
            if is_summary and isinstance(row, dict):
                in_scan = False
                del self.notes[MORE_PAGES]  # only the last of several pages counts
                if row.get("NextToken") or row.get("LastEvaluatedKey"):
                    self.notes[MORE_PAGES] = 0
            else:
                yield from self._row(f"line {number}", row, _on_one_line(text[at:end]))
            number += text.count(line_end, at, end)
            at = end
            self._text.begin_row()
        if depth > 0 or in_scan or batches.open_braces:
            yield Refusal(f"line {number}", "the array is not closed; the file may be truncated")

    def _row(self, where: str, row: Any, text: str) -> Iterator[BulkInput]:
        if not isinstance(row, dict):
            yield Refusal(where, "the row is not a JSON object")
            return
        if is_dynamodb_delete(row) and None in self._key_of(row):
            yield Refusal(where, DELETE)
            return
        is_first, self._has_rows = not self._has_rows, True
        if row.get("schema") == DUMP_SCHEMA:
            self._converter.begin_dump(row.get("exact") is True)
            self._names = None
            return
        if row.keys() != self._names:
            self._names = set(row)
            self._columns = self._converter.columns_for(self._names)
        if is_first and row.keys() >= {"key", "value"} and all(x is None for x in row.values()):
            # This is what `jq '{key, value}'` makes of a dump's header.
            if self._columns.value == "value":
                return
            if self._columns == Columns() and row.keys() <= FIELDS:
                raise DumpError(DOUBTFUL)
        may_have_types = not self._columns.is_dump and text.count("{") > 1
        try:
            plain, export = self._untyped(row, text) if may_have_types else (row, "")
        except RecursionError:
            yield Refusal(where, TOO_DEEP)
            return
        if may_have_types and not export and any(map(is_dynamodb_key, self._key_of(row))):
            yield Refusal(where, NOT_AN_ITEM)
            return
        is_as_written = export in ("", WRAPPED)
        row = row if is_as_written else plain
        columns = self._converter.columns = self._columns_of(row)
        if columns.value is None and self._decoder.repeated:
            yield Refusal(where, self._decoder.repeated.why)
            return
        try:
            coded = text.encode()
        except UnicodeEncodeError:
            yield Refusal(where, f"the row contains {self._text.undecodable}")
            return
        for name in columns.keys if is_first else ():
            if name not in row and name not in columns.partition and not _has(row, name):
                yield Refusal(where, f"the row has no {name!r} value; {self._advice(row, name)}")
                return
        is_json = is_as_written and not self._decoder.has_no_number
        item = self._converter.item(where, row, coded if is_json else None, plain)
        if isinstance(item, Item):
            if why := self._other_meaning(row):
                yield Refusal(where, why)
                return
            if export:
                self.notes[export] += 1
        yield item

    def _other_meaning(self, row: dict[str, Any]) -> str:
        """Return an error message if `row` and earlier rows disagree on a dotted name, else "".

        The column `a.b` can be a field named "a.b", or `b` nested in `a`. A file must not mix both.
        """
        for wanted in self._ambiguous:
            found = is_name(wanted, list(row))
            if self.shape.are_names.setdefault(wanted, found) != found:
                has, had = ("a", "lack") if found else ("no", "have")
                return (
                    f"the row has {has} field named {wanted!r}, which earlier rows {had}; "
                    "load the two kinds of rows separately"
                )
        return ""

    def _untyped(self, row: dict[str, Any], text: str) -> tuple[dict[str, Any], str]:
        """Strip DynamoDB or MongoDB type wrappers, such as {"S": "text"}, from a row.

        Returns (row, notice for the user). The wrappers stay if --key needs them, as `id.S` does.
        If the notice is WRAPPED, only the key is to be taken from the stripped row.
        """
        plain, export = dynamodb_item(row), DYNAMODB
        if plain is None and '"$' in text:
            plain, export = mongodb_value(row), MONGODB
        if not isinstance(plain, dict) or plain == row:
            return row, ""
        before, after = self._key_of(row), self._key_of(plain)
        if None in after and None not in before:
            is_below_item = export == DYNAMODB and None not in self._key_of({"Item": plain})
            return ({"Item": plain}, export) if is_below_item else (row, "")
        if export == DYNAMODB:
            return plain, export
        has_wrapped_key = before != after
        if self.shape.keeps_wrappers is None:
            self.shape.keeps_wrappers = self._keeps_wrappers(row, has_wrapped_key)
        if not self.shape.keeps_wrappers:
            return plain, export
        return (plain, WRAPPED) if has_wrapped_key or "_id" in row else (row, "")

    def _keeps_wrappers(self, row: dict[str, Any], has_wrapped_key: bool) -> bool:
        """Return whether an input keeps MongoDB's wrappers, given its first row that has some."""
        columns = self._columns_of(row)
        if MONGODB_TYPES.keys() & (columns.value or "").split(".")[1:]:  # as in `at.$date`
            return True
        if has_wrapped_key or columns.keys == ("_id",):
            return False
        # For backward compatibility, keep them if --key is one plain top-level field.
        return "_id" not in row or (len(columns.keys) == 1 and is_name(columns.keys[0], list(row)))

    def _key_of(self, row: dict[str, Any]) -> list[Any]:
        return [lookup(row, name) for name in self._columns_of(row).keys]

    def _columns_of(self, row: dict[str, Any]) -> Columns:
        columns = self._columns
        for name in (*columns.keys, columns.value):
            if name and name not in row and lookup(row, name) is None:
                with suppress(CommandError):
                    return columns.resolve(list(row), has_paths=True)
        return columns

    def _advice(self, row: dict[str, Any], name: str) -> str:
        if is_dynamodb_change(row):
            return CHANGES
        inner = list(row.values())
        is_table = {"columns", "data"} <= row.keys() or {"schema", "data"} <= row.keys()
        if is_table or (len(inner) > 1 and all(_has(one, name) for one in inner)):
            return PANDAS
        for outer, rows in row.items():
            is_list = isinstance(rows, list) and bool(rows)
            if _has(rows[0] if is_list else rows if len(row) == 1 else None, name):
                path = f".{outer}" if outer.isidentifier() else f".[{json.dumps(outer)}]"
                command = self.again(f"jq -c {shlex.quote(path + '[]' * is_list)}", {})
                return f"the rows seem to be nested in {outer!r}: {command}"
        if inner and all(isinstance(one, dict) for one in inner):
            command = self.again("jq -c 'to_entries[]'", {"--key": "", "--value": "value"})
            return f"to use the field names as keys, run: {command}"
        fields = printable(", ".join(list(row)[:9])) or "none"
        return f"name the key's field with --key; the fields are {fields}"


def _has(row: Any, name: str) -> bool:
    is_object = isinstance(row, dict)
    return is_object and (lookup(row, name) is not None or row.get(f"{name}_base64") is not None)


def _skip_separators(text: str, at: int) -> int:
    found = SEPARATORS.match(text, at)
    return found.end() if found else at


def _on_one_line(text: str) -> str:
    return WHITESPACE.sub(lambda part: part[1] or (f"{part[2]} " if part[2] else ""), text)
