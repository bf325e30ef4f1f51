"""Converts rows of an input file to the key-value items that `load` writes."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import count
from typing import Any
from unicodedata import normalize

from dynamo_ray.add_ons.keys import COLUMNS_PREFIX
from dynamo_ray.add_ons.rows.encoding import DECOMPOSED, UNUSUAL_KEYS, RowEncoder, lookup
from dynamo_ray.client.bulk_write import BulkInput, Item, Refusal

from ..add_ons.redis_databases import Destination
from ..exits import UsageError
from .dump_rows import (
    KEYS,
    DumpError,
    ExactKey,
    Origin,
    PairItem,
    dump_item,
    has_duration,
    is_marked_exact,
    origin_of,
)
from .ignored_fields import IgnoredFields
from .tables import Tables

DUMP_SCHEMA = "dynamo_ray.dump/1"
SET_ENCODING = "specify --encoding (cp1252 for most Windows and Excel files)"
LONE_SURROGATE = "half a character (an unpaired surrogate), probably from truncated text"
NAMELESS = "columns without a name are stored as pandas names them, such as 'Unnamed: 0'"
EXPIRED = "left out because they have expired"
PAIRS = "each whole row is stored as JSON; to store only its `value`, pass --value value"
NO_EXPIRY = "the input is read as a table, not a dump, so its expiry_ms sets no lifetime"
ONLY_VALUES = "to load each row's `value`, pass --value value"
DOUBTFUL = (
    f"this looks like a dump whose fields were changed; {ONLY_VALUES} (and --exact for exact "
    "keys); to store whole rows as JSON, pass --key key"
)
OTHER_ROWS = f"the input has rows of a dump and other rows; load them separately, or, {ONLY_VALUES}"
_DUMPS = count(1)


@dataclass(frozen=True)
class SizeLimits:
    """The cluster's size limits for keys and values, and the options that place each key."""

    key_bytes: int = 1024
    value_bytes: int = 1024 * 1024
    prefix: bytes = b""
    exact: bool = False
    database: int | None = None
    tables: Tables = field(default_factory=Tables)

    @cached_property
    def destination(self) -> Destination:
        return Destination(self.prefix, self.exact, self.database)

    def problem(self, key: bytes, length: int, value: bytes | None = None) -> str:
        if not key:
            return "the key is empty"
        stored = self.destination.stored(key)
        sizes = ("key", len(stored), self.key_bytes), ("value", length, self.value_bytes)
        for what, size, most in sizes:
            if size > most:
                return f"the {what} has {size:,} bytes; the limit is {most:,} (limits.{what}_bytes)"
        return self.destination.problem(key, value)


@dataclass(frozen=True, slots=True)
class Columns:
    """The input columns for key and value. If `value` is None, the whole row is stored as JSON.

    A column may be a path into nested fields, such as `user.id`.
    """

    key: str | None = None
    value: str | None = None
    is_dump: bool = False
    exact: bool = field(default=False, compare=False)  # whether the rows become exact keys
    more_keys: tuple[str, ...] = ()  # further columns of a key that has several
    partition: Mapping[str, Any] = field(default_factory=dict)  # values that all rows share

    @property
    def keys(self) -> tuple[str, ...]:
        return (self.key or "key", *self.more_keys)

    @property
    def are_usual(self) -> bool:
        return self.keys == ("key",) and self.value in (None, "value")

    def of_dump(self, has_exact_keys: bool) -> Columns:
        """Return the columns for loading a file that `dump` wrote: by default "key" and "value".

        Raises UsageError if the file holds linearizable keys but the user did not pass --exact.
        """
        if has_exact_keys and not self.exact:
            raise DumpError(
                "this is a dump of exact keys; add --exact to the `load` command, or --db N for a "
                "Redis database, and load any dump of ordinary keys separately"
            )
        return replace(self, key="key", value="value", is_dump=True) if self.are_usual else self

    def resolve(self, names: Sequence[str], has_paths: bool = False) -> Columns:
        """Return a copy whose key and value column names are spelled as in the header `names`.

        Ignores case and surrounding spaces. Raises UsageError unless each column has one match.
        """
        names = [*names, *(name for name in self.partition if name not in names)]
        keys: list[str] = []
        for wanted in self.keys:
            # `--key a,b` means two columns, unless the header has a column named "a,b".
            is_list = "," in wanted and not is_name(wanted, names)
            parts = wanted.split(",") if is_list else [wanted]
            keys += [_match_column(part, names, has_paths) for part in parts]
        value = self.value and _match_column(self.value, names, has_paths)
        return replace(self, key=keys[0], more_keys=tuple(keys[1:]), value=value)

    def check_unique(self, names: Sequence[str]) -> None:
        """Raise UsageError if two columns share a name and rows are to become JSON objects."""
        name, times = Counter(filter(None, names)).most_common(1)[0] if any(names) else ("", 1)
        if times > 1 and self.value is None:
            raise UsageError(
                f"{times} columns are called {name!r}, but storing each row as a JSON object needs "
                "unique column names; rename the columns, or store only one column with --value"
            )


class UnknownColumnError(UsageError):
    """Raised if an input has no column of the name that the user gave."""


def is_name(wanted: str, names: Sequence[str]) -> bool:
    """Return whether `wanted`, the text of --key or --value, matches one of the column `names`."""
    return f"{wanted}_base64" in names or bool(_matches(wanted, names))


def _matches(wanted: str, names: Sequence[str]) -> list[str]:
    return [name for name in names if name == wanted] or [
        name for name in names if _folded(name) == _folded(wanted)
    ]


def _match_column(wanted: str, names: Sequence[str], has_paths: bool) -> str:
    if wanted not in names and f"{wanted}_base64" in names:
        return wanted
    found = _matches(wanted, names)
    for dot in re.finditer(r"\.", wanted) if has_paths else ():
        head, rest = wanted[: dot.start()], wanted[dot.start() :]
        found = found or [name + rest for name in _matches(head, names)]
    if len(found) == 1:
        return found[0]
    if found:
        raise UsageError(
            f"several columns match {wanted!r}: {', '.join(map(repr, found))}; "
            "rename them in the input file so that only one matches"
        )
    known = ", ".join(name for name in names if name.strip())
    why = f"there is no column {wanted!r}; the columns are {printable(known)}"
    if printable(known) != known:
        why += f". These names are not valid UTF-8; {SET_ENCODING}"
    raise UnknownColumnError(why)


def name_for(position: int, names: Sequence[str]) -> str:
    """Return the name under which a column without one is stored, which `names` lacks."""
    name = f"Unnamed: {position}"
    while name in names:
        name += ".1"
    return name


def printable(text: str) -> str:
    """Return `text` with undecodable bytes escaped as `\\xe4`, for use in a message."""
    return text.encode(errors="backslashreplace").decode().replace("\\udc", "\\x")


def _folded(name: str) -> str:
    return normalize("NFC", name).strip().casefold()


class Converter:
    """Converts input rows to key-value items, and counts the resulting warnings in `notes`."""

    def __init__(
        self,
        columns: Columns,
        bounds: SizeLimits,
        notes: Counter[str],
        undecodable: str = LONE_SURROGATE,
    ) -> None:
        self.columns, self._bounds, self._notes = columns, bounds, notes
        self._exact_bounds = bounds if bounds.exact else replace(bounds, exact=True)
        self._undecodable = undecodable
        self._encoder = RowEncoder("add one, or check --key and --value")
        self._asked = columns
        self._of_dump: Columns | None = None
        self._origin, self._dump = Origin.TABLE, next(_DUMPS)
        self._has_whole_rows = False
        self._ignored = IgnoredFields(notes)
        self._checked: Set[str] = set()  # the fields of the previous row

    def begin_dump(self, has_exact_keys: bool = False) -> None:
        """Take note of a dump's header."""
        self._of_dump, self._dump = self._asked.of_dump(has_exact_keys), next(_DUMPS)

    def columns_for(self, names: Set[str]) -> Columns:
        """Return the columns to load from the next rows, which have the fields `names`.

        Raises DumpError if it is unclear whether those are rows of a dump.
        """
        asked = self._asked
        if not asked.are_usual:
            return asked
        origin = self._origin = origin_of(names, asked.exact)
        is_meant = origin is Origin.DOUBTFUL and asked.value and not asked.key
        if origin in (Origin.ORDINARY, Origin.EXACT) or is_meant:
            self._of_dump = asked.of_dump(origin is Origin.EXACT)
        if self._of_dump is not None:
            is_other = origin is Origin.TABLE and "value" in names and not asked.value
            if is_other or self._has_whole_rows:
                raise DumpError(OTHER_ROWS)
            return self._of_dump
        if origin is Origin.DOUBTFUL and not asked.key:
            raise DumpError(DOUBTFUL)
        if origin is Origin.DOUBTFUL and asked.value and "expiry_ms" in names:
            self._notes[NO_EXPIRY] = 0
        if not asked.value and (origin is Origin.PAIR or names & KEYS):
            self._has_whole_rows = True
        if origin is Origin.PAIR and not asked.value and not asked.key:
            self._notes[PAIRS] = 0
        return asked

    def note_ignored(self, names: Iterable[str]) -> None:
        """Add a note for each of these fields that looks like a lifetime or a database."""
        columns = self.columns
        is_explained = columns.is_dump or NO_EXPIRY in self._notes
        self._ignored.check(names, (*columns.keys, columns.value, "expiry_ms" * is_explained))

    def _note_ignored_in(self, row: dict[str, Any]) -> None:
        """Check the fields of a row, and of the objects on the paths to its key and value."""
        if row.keys() != self._checked:
            self._checked = set(row)
            self.note_ignored(row)
        used = (*self.columns.keys, self.columns.value or "")
        for path in used:
            while "." in path:
                path = path.rpartition(".")[0]
                if isinstance(inner := lookup(row, path), dict):
                    self.note_ignored(f"{path}.{name}" for name in inner)

    def item(
        self,
        where: str,
        row: dict[str, Any],
        text: bytes | None = None,
        plain: dict[str, Any] | None = None,
    ) -> BulkInput:
        """Convert an input row to the key-value Item that `load` should write.

        Returns a Refusal (an error report) for an invalid row.
        `where` locates the row in error messages. `text` is the row's original JSON, if any.
        `plain` is the row without type wrappers, if any, from which the key is taken.
        """
        columns = self.columns
        self._encoder.notes.clear()
        try:
            plain = plain or row
            if columns.partition:
                row, text = self._with_partition(row, text)
                plain = row | plain
            key = self._encoder.key(plain, columns.keys)
            table, tables = None, self._bounds.tables
            if not columns.is_dump:  # whose values are stored as they were
                table = tables.of(self._bounds.prefix + key, None if columns.value else row)
            if columns.value:
                value = self._encoder.cell(row, columns.value)
                value = table.value_for(value) if table else value
            elif table:
                value = table.row_value(row, is_json=text is not None)
                self._encoder.notes.clear()
                key = self._encoder.key(
                    table.converter.with_keys(plain, columns.keys), columns.keys
                )
            else:
                value = self._encoder.json(row).encode() if text is None else text
        except UnicodeEncodeError:
            if columns.is_dump and SET_ENCODING in self._undecodable:  # nothing is written yet
                raise DumpError(
                    f"{where}: the dump was not saved as UTF-8; {SET_ENCODING}"
                ) from None
            return Refusal(where, f"the row contains {self._undecodable}")
        except (ValueError, TypeError) as error:
            return Refusal(where, str(error))
        is_exact = columns.is_dump and is_marked_exact(where, row)
        bounds = self._exact_bounds if is_exact else self._bounds
        if problem := bounds.problem(key, len(value), value):
            return Refusal(where, problem)
        if mixture := bounds.destination.mixture(key):
            if columns.is_dump:  # nothing has been written yet
                raise DumpError(mixture)
            return Refusal(where, mixture)
        if is_exact and not columns.exact and key.startswith(COLUMNS_PREFIX):  # it follows its rows
            key = COLUMNS_PREFIX + bounds.prefix + key.removeprefix(COLUMNS_PREFIX)
        else:
            key = bounds.destination.stored(key)
        if self._encoder.notes:
            if columns.is_dump:  # its keys are as they were meant
                self._encoder.notes -= {DECOMPOSED, *UNUSUAL_KEYS}
            self._notes.update(self._encoder.notes)
        self._note_ignored_in(row)
        if self._origin is Origin.PAIR and not columns.value:
            pair = PairItem(key, value)
            pair.is_asked_for = bool(self._asked.key)
            return pair
        if not columns.is_dump:
            return Item(key, value)
        if self._origin is Origin.DOUBTFUL and has_duration(where, row):
            self._notes[NO_EXPIRY] = 0
            row = row | {"expiry_ms": 0}
        item = dump_item(
            where, row, ExactKey(key) if is_exact and not columns.exact else key, value
        )
        item.origin = Origin.EXACT if is_exact and columns.exact else self._origin
        item.dump = self._dump
        return item

    def _with_partition(
        self, row: dict[str, Any], text: bytes | None
    ) -> tuple[dict[str, Any], bytes | None]:
        added = {name: one for name, one in self.columns.partition.items() if name not in row}
        if text is not None and added:
            fields = self._encoder.json(added).encode()[1:]
            text = b"%b, %b" % (text[:-1].rstrip(), fields) if row else None
        return row | added, text
