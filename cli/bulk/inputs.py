"""Reads the input of `load` (a folder, JSON, CSV or Parquet) as a stream of key-value items.

Memory use is bounded for any input, because oversized files and lines are rejected without being
read into memory. A row that cannot be loaded yields a Refusal with its location and the reason.
"""

import os
import shlex
import stat
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from dynamo_ray.add_ons.rows.encoding import DECOMPOSED, is_decomposed
from dynamo_ray.client.bulk_write import BulkInput, Item, Refusal
from dynamo_ray.process.leftovers import OF_SYSTEMS

from .compression import plain_extension
from .items import Columns, SizeLimits
from .text_files import PARQUET, EmptyInputError, TextReader

FORMATS = {"ndjson": "json", "jsonl": "json", "json": "json", "csv": "csv", "tsv": "tsv"}
FORMATS |= {"parquet": "parquet"}
ROWS_INSTEAD = "to load the rows of a folder's files, pass --key"
LEFTOVERS = "files left out as other programs' leftovers, such as .DS_Store"
STORED_WHOLE = f"files that may hold rows, stored whole; {ROWS_INSTEAD}"


@dataclass(frozen=True, slots=True)
class InputFormat:
    name: str | None = None
    encoding: str | None = None
    delimiter: str | None = None


class Source:
    """An input of `load`, such as a file or folder. Iterate over it once to get its items."""

    def __init__(self, total: float) -> None:
        self.total = total
        self.notes: Counter[str] = Counter()
        self._done = 0

    @property
    def done(self) -> float:
        return self._done

    def __iter__(self) -> Iterator[BulkInput]:
        raise NotImplementedError


class TextSource(Source):
    def __init__(self, text: TextReader, columns: Columns, bounds: SizeLimits) -> None:
        super().__init__(text.opened.total)
        self._text, self._columns, self._bounds = text, columns, bounds

    @property
    def done(self) -> float:
        return self._text.opened.done

    def again(self, command: str, options: dict[str, str]) -> str:
        """Return a shell command that filters this file through `command` and pipes it to `load`.

        Error messages suggest it as a fix. `options` are extra command-line options for `load`.
        """
        text, columns = self._text, self._columns
        packed = text.opened.compression
        steps = [packed.command or "hadoop fs -text"] if packed else []
        if not text.encoding.startswith("utf-8"):
            name = text.encoding.replace("-le", "le").replace("-be", "be")
            steps.append(f"iconv -f {name} -t utf-8")
        first, *more = [*steps, command]
        prefix = self._bounds.prefix.decode(errors="surrogateescape")
        key = columns.key and ",".join(columns.keys)
        original = {"--key": key, "--value": columns.value, "--prefix": prefix}
        if self._bounds.database is not None:
            original["--db"] = str(self._bounds.database)
        arguments = [
            f" {name} {shlex.quote(value)}"
            for name, value in {**options, **original, **options}.items()
            if value
        ]
        load = f"dynamo-ray load -{''.join(arguments)}{' --exact' * columns.exact}"
        return " | ".join([f"{first} FILE", *more, load])


class FolderSource(Source):
    def __init__(
        self, folder: Path, bounds: SizeLimits, skip: frozenset[str] = frozenset()
    ) -> None:
        lengths = [length for path, _, length, _ in walk(folder, skip) if not _is_left_out(path)]
        if not lengths:
            raise EmptyInputError(str(folder))
        super().__init__(sum(lengths))
        self._folder, self._bounds, self._skip = folder, bounds, skip

    def __iter__(self) -> Iterator[Item | Refusal]:
        for path, key, length, why in walk(self._folder, self._skip):
            if _is_left_out(path):
                self.notes[LEFTOVERS] += 1
                continue
            yield self._read_file(path, key, length, why)
            self._done += length

    def _read_file(self, path: str, key: bytes, length: int, why: str) -> Item | Refusal:
        where = os.fsdecode(key)
        if not why and (why := self._bounds.problem(key, length)):
            why += f"; {ROWS_INSTEAD}" * (plain_extension(Path(path)) in FORMATS)
        if why:
            return Refusal(where, why)
        try:
            with open(path, "rb") as file:
                # Read one extra byte, to detect a file that has since grown beyond the limit.
                value = file.read(self._bounds.value_bytes + 1)
        except OSError as error:
            return Refusal(where, error.strerror or str(error))
        if table := self._bounds.tables.of(self._bounds.prefix + key, None):
            try:
                value = table.value_for(value)
            except ValueError as error:
                return Refusal(where, f"{error}; {ROWS_INSTEAD}")
        destination = self._bounds.destination
        if why := self._bounds.problem(key, len(value), value) or destination.mixture(key):
            return Refusal(where, why)
        if plain_extension(Path(path)) in FORMATS or value.startswith(PARQUET):
            self.notes[STORED_WHOLE] += 1
        if is_decomposed(where):
            self.notes[DECOMPOSED] += 1
        return Item(destination.stored(key), value)


def _is_left_out(path: str) -> bool:
    # A name such as `a~` may be meant as a key, and it replaces no other key's value.
    return bool(OF_SYSTEMS.fullmatch(os.path.basename(path)))


def walk(folder: Path, skip: frozenset[str] = frozenset()) -> Iterator[tuple[str, bytes, int, str]]:
    """Yield (path, key, size, error message) for every file under `folder`, in a stable order."""
    problems: list[OSError] = []
    for parent, folders, files in os.walk(folder, onerror=problems.append):
        folders[:] = sorted(name for name in folders if name not in skip)
        yield from _unreadable(folder, problems)
        for name in folders:
            if os.path.islink(path := os.path.join(parent, name)):
                yield path, _key_of(folder, path), 0, "links to folders are not followed"
        for name in sorted(files):
            path = os.path.join(parent, name)
            key = _key_of(folder, path)
            try:
                found = os.stat(path)
            except OSError as error:
                yield path, key, 0, error.strerror or str(error)
                continue
            why = "" if stat.S_ISREG(found.st_mode) else "not a regular file"
            yield path, key, found.st_size, why
    yield from _unreadable(folder, problems)


def _unreadable(folder: Path, problems: list[OSError]) -> Iterator[tuple[str, bytes, int, str]]:
    while problems:
        error = problems.pop()
        path = os.fspath(error.filename or folder)
        yield path, _key_of(folder, path) + b"/", 0, error.strerror or str(error)


def _key_of(folder: Path, path: str) -> bytes:
    return os.fsencode(os.path.relpath(path, folder).replace(os.sep, "/"))
