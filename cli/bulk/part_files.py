"""Opens the path that `load` was given, and reads a folder of part files as one table."""

import json
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path, PurePosixPath

from dynamo_ray.client.bulk_write import BulkInput, Refusal
from dynamo_ray.process.leftovers import is_leftover
from dynamo_ray.uris import SCHEME

from ..exits import CommandError, UsageError
from .csv_rows import CsvSource
from .dump_rows import DumpError
from .encodings import check_whole_text
from .formats import open_file
from .hive_partitions import FOLDER, INTEGER, columns_above, partition_of
from .inputs import FORMATS, LEFTOVERS, FolderSource, InputFormat, Source, walk
from .items import Columns, SizeLimits
from .json_rows import JsonSource, Shape
from .text_files import STANDARD_INPUT, EmptyInputError, check_encoding

# Files that writers put beside the parts, and that hold no rows.
MARKER = re.compile(
    r"_SUCCESS|_(common_)?metadata|_(started|committed)(_.*)?|.*\.crc|.*_\$folder\$|\.DS_Store"
    r"|manifest-(summary|files)\.(json|md5|checksum)"
)
# The manifests of Redshift and Athena. Unlike a marker's name, these may be a part's.
MANIFEST = re.compile(r"(.*[-_])?manifest(\.json|\.csv)?|.*\.metadata")
NEVER_EMPTY = (".parquet", ".gz", ".bz2", ".xz", ".zst")  # even without rows, they have a header
HIDDEN = re.compile(r"\..*|_[^=]*")  # as in Spark; a partition column may begin with _
# Tables whose folders also keep replaced and deleted rows, which only their log tells apart.
LOGGED = {
    "Delta Lake": re.compile(r"(^|/)_delta_log/"),
    "Hudi": re.compile(r"(^|/)\.hoodie(/|_partition_metadata)"),
    "Iceberg": re.compile(r"(^|/)metadata/[^/]*\.metadata\.json(\.gz)?$"),
    "transactional Hive": re.compile(r"(^|/)(delete_)?delta_\d{7,}_\d{7,}[^/]*/"),
}
ICEBERG_VERSION = re.compile(r"v\d+\.|\d{5,}-")  # how the names of its metadata files begin
DYNAMODB_MANIFEST = "manifest-files.json"
LEFT_OUT = "files left out as manifests, or because a name in their path begins with _ or a dot"
STREAMED = "_spark_metadata is not read, so parts of batches that failed are loaded, too"
NULL_TEXT = "folders named COLUMN=NULL give the text NULL, though older DuckDB means null by it"
UNNAMED_FOLDERS = (
    "parts in subfolders that are not named COLUMN=VALUE; if those names are values of a column, "
    "the rows lack it"
)
OTHER_HEADER = (
    "parts whose first line, which is taken for the header, differs from the first part's"
)


class PartsSource(Source):
    """Reads a folder's files as one table, in a stable order. A subfolder `a=1` adds a column `a`.

    An unreadable file is reported as an error, and the other files are still read.
    """

    def __init__(
        self, folder: Path, form: InputFormat, columns: Columns, bounds: SizeLimits
    ) -> None:
        super().__init__(0)
        self._folder, self._form, self._columns, self._bounds = folder, form, columns, bounds
        self._is_integer: dict[str, bool] = {}  # for each partition column
        self._reading: tuple[Source, int] | None = None  # the current part, and its size
        self._header: list[str] = []
        self._shape = Shape()
        self._has_content = False
        self._is_dynamodb = False
        _check_table_above(folder)
        for _, key, size, _ in walk(folder):
            self._survey(_name_of(key), size)
        for path, key, _, _ in walk(folder):
            if _is_part(_name_of(key)):
                check_whole_text(Path(path), form)
        if self._is_dynamodb or columns.value:
            del self.notes[UNNAMED_FOLDERS]
        if not self.total:
            raise EmptyInputError(str(folder))

    def _survey(self, name: PurePosixPath, size: int) -> None:
        _check_not_a_log(str(name), f"{self._folder} holds")
        self._is_dynamodb |= name.name == DYNAMODB_MANIFEST
        if "_spark_metadata" in name.parts:
            self.notes[STREAMED] = 0
        elif _is_part(name):
            self.total += size
            if not all(map(FOLDER.fullmatch, name.parent.parts)):  # as pyarrow does by default
                self.notes[UNNAMED_FOLDERS] += 1
            for column, value in partition_of(name.parent.parts).items():
                fits = value is None or bool(INTEGER.fullmatch(value))
                self._is_integer[column] = fits and self._is_integer.get(column, True)
                if value == "NULL":
                    self.notes[NULL_TEXT] = 0
        elif not MARKER.fullmatch(name.name):
            self.notes[LEFTOVERS if is_leftover(name.name) else LEFT_OUT] += 1

    @property
    def done(self) -> float:
        if self._reading is None:
            return self._done
        part, size = self._reading
        return self._done + size * min(1, part.done / (part.total or 1))

    def __iter__(self) -> Iterator[BulkInput]:
        for path, key, size, why in walk(self._folder):
            name = _name_of(key)
            if name.name == DYNAMODB_MANIFEST and not why:
                yield from _missing_parts(Path(path), name)
            elif _is_part(name):
                yield from [Refusal(str(name), why)] if why else self._rows(Path(path), name, size)
                self._reading = None
                self._done += size
        if not self._has_content:
            raise EmptyInputError(str(self._folder))

    def _rows(self, path: Path, name: PurePosixPath, size: int) -> Iterator[BulkInput]:
        partition = {
            column: int(value) if value and self._is_integer.get(column) else value
            for column, value in partition_of(name.parent.parts).items()
        }
        columns = replace(self._columns, partition=partition)
        try:
            part = open_file(path, self._form, columns, self._bounds)
            self._reading = part, size
            if isinstance(part, JsonSource):
                part.shape = self._shape
            for one in part:
                yield Refusal(f"{name}, {one.where}", one.why) if isinstance(one, Refusal) else one
        except EmptyInputError:  # Spark and DynamoDB write a part even if it gets no rows
            if not size and name.suffix in NEVER_EMPTY:
                yield Refusal(str(name), "the file has no bytes; copy or export it again")
            return
        except DumpError:
            raise
        except CommandError as error:
            yield Refusal(str(name), str(error))
        else:
            self.notes.update(part.notes)
            if isinstance(part, CsvSource):
                self._header = self._header or part.header
                if part.header != self._header:
                    self.notes[OTHER_HEADER] += 1
        self._has_content = True


def _check_not_a_log(name: str, subject: str) -> None:
    for kind, pattern in LOGGED.items():
        if pattern.search(name):
            raise UsageError(
                f"{subject} a table of {kind}, whose files include deleted and replaced rows; "
                "export its current rows as plain Parquet, and load those"
            )


def _check_table_above(folder: Path) -> None:
    """Raise UsageError if `folder` is inside a Delta Lake, Hudi or Iceberg table."""
    inner = folder.resolve()
    logs = [above / "_delta_log" for above in inner.parents]
    # Other programs also have a folder .hoodie. Hudi marks each of its partitions with a file.
    logs += [table / ".hoodie" for table in inner.parents[: len(columns_above(inner))]]
    names = [f"{log.name}/" for log in logs if os.path.isdir(log)]
    for data in (inner, *inner.parents):
        if data.name == "data":
            with suppress(OSError):
                versions = filter(ICEBERG_VERSION.match, os.listdir(data.parent / "metadata"))
                names += [f"metadata/{name}" for name in versions]
    for name in names:
        _check_not_a_log(name, f"{folder} is a part of")


def _name_of(key: bytes) -> PurePosixPath:
    return PurePosixPath(key.decode(errors="surrogateescape"))  # UTF-8 in every locale


def _is_part(name: PurePosixPath) -> bool:
    is_beside = MARKER.fullmatch(name.name) or MANIFEST.fullmatch(name.name)
    return not (is_beside or is_leftover(name.name)) and not any(map(HIDDEN.fullmatch, name.parts))


def _missing_parts(manifest: Path, name: PurePosixPath) -> Iterator[Refusal]:
    """Yield an error report for each missing file that a DynamoDB export's manifest lists."""
    try:
        with manifest.open("rb") as lines:
            for line in filter(bytes.strip, lines):
                part = Path("data", PurePosixPath(json.loads(line)["dataFileS3Key"]).name)
                if not any(
                    (manifest.parent / one).exists() for one in (part, part.with_suffix(""))
                ):
                    why = "the manifest lists this part, but it is missing; download it"
                    yield Refusal(str(name.parent / part), why)
    except OSError, ValueError, LookupError, TypeError:
        yield Refusal(str(name), "the manifest cannot be read, so parts may be missing")


def open_source(
    path: Path, form: InputFormat | None, columns: Columns, bounds: SizeLimits
) -> Source:
    form = form or InputFormat()
    if form.encoding is not None:
        check_encoding(form.encoding)
    if form.name is not None and form.name.lower() not in FORMATS:
        raise UsageError(f"--format must be ndjson, json, csv, tsv or parquet, not {form.name}")
    check_whole_text(path, form)
    if path == STANDARD_INPUT:
        return open_file(path, form, columns, bounds)
    if not path.exists():
        if SCHEME.match(str(path)):
            raise UsageError("cannot load from a URI; download the file, or pipe it in and give -")
        raise UsageError(f"{path} does not exist; check the path of the file or folder to load")
    folder = Path(os.path.abspath(path))
    if not path.is_dir():
        source, folder = open_file(path, form, columns, bounds), folder.parent
    elif columns == Columns() and form == InputFormat():
        return FolderSource(path, bounds)
    else:
        source = PartsSource(path, form, columns, bounds)
    if columns.value is None and (above := columns_above(folder)):
        table = folder.parents[len(above) - 1]
        left_out = f"partition columns in the path are not added ({', '.join(above)})"
        source.notes[f"{left_out}; to get them, load {table} with --key"] = 0
    return source
