"""The `dump` command, which exports keys and values to a file."""

from __future__ import annotations

import asyncio
import io
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from itertools import compress, count, repeat
from json.encoder import encode_basestring
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Protocol

from dynamo_ray.errors import UnavailableError
from dynamo_ray.uris import masked

from .. import render
from ..add_ons import redis_databases
from ..add_ons.shared import _shown
from ..connect import ClusterAccess, connected
from ..escaping import escaped_json, json_text
from ..exits import CommandError, Exit, UsageError
from ..keys import list_keys, other_kinds
from ..keys.object_text import MAGIC, object_json
from ..options import JSON, Target, flag, option, required
from .csv_dump import CsvSink
from .output_file import replacing, sync_output

if TYPE_CHECKING:
    from dynamo_ray.admin.backup_exact import ExactScan
    from dynamo_ray.admin.exact import ExactRow
    from dynamo_ray.core.scan import partition_scan

BATCH_KEYS = 100

Table = dict[str, list[Any]]
"""Rows of a dump, by column. A cell of `contents` is a shared value or an object as JSON, or empty.

In a dump of both kinds of keys, the tables of exact keys have the column `exact`, which is true.
"""


@dataclass
class _Result:
    file: str
    is_partial: bool = False

    def place(self, path: Path) -> Path:
        """Return where the finished dump goes. A partial one leaves an existing `path` alone."""
        if self.is_partial and path.exists():
            path = path.with_name(f"{path.stem}.partial{Path(self.file).suffix}")
            self.file = str(path)
        return path


class Sink(Protocol):
    has_contents: bool

    def write(self, columns: Table) -> None: ...

    def close(self) -> None: ...


class NdJsonSink:
    """Writes a dump as NDJSON: a header line, then one object per value. Binary data is base64."""

    has_contents = True

    def __init__(self, file: BinaryIO, exact: bool) -> None:
        from .items import DUMP_SCHEMA

        self._file = file
        header = {"schema": DUMP_SCHEMA, **({"exact": True} if exact else {})}
        file.write(json_text(header).encode() + b"\n")

    def write(self, columns: Table) -> None:
        fields, cells = [], []
        for name, column in columns.items():
            field, texts = _json_field(name, column)
            fields.append(field)
            cells.append(texts)
        line = "{" + "".join(fields).removeprefix(", ") + "}\n"
        # Always UTF-8, whatever the terminal's encoding: `load` reads the file back.
        lines = "".join(map(line.__mod__, zip(*cells, strict=True)))
        self._file.write(escaped_json(lines).encode())

    def close(self) -> None:
        self._file.flush()


def _json_field(name: str, column: list[Any]) -> tuple[str, list[Any]]:
    """Return a column's part of the format of a line, and the cells to fill in."""
    if name == "contents":
        return "%s", [text and f', "{name}": {text}' for text in column]
    if name == "exact":
        return "%s", [', "exact": true'] * len(column)
    if name not in ("key", "value"):
        return f', "{name}": %d', column
    try:
        return f', "{name}": %s', list(map(encode_basestring, map(bytes.decode, column)))
    except UnicodeDecodeError:
        named = (render.named(name, data).popitem() for data in column)
        return ", %s", [f'"{label}": {encode_basestring(text)}' for label, text in named]


async def dump(
    target: Target,
    file: str = required(
        "FILE", "The .parquet, .ndjson or .csv file to write. Use - for NDJSON on stdout."
    ),
    overwrite: bool = flag("Replace the file if it exists."),
    prefix: str | None = option(
        "Dump only the keys that begin with TEXT; by default all.", metavar="TEXT", empty=True
    ),
    exact: bool = flag("Dump only exact keys, with their version numbers."),
    no_exact: bool = flag("Dump only ordinary keys."),
    db: int | None = redis_databases.DB,
    as_json: bool = JSON,
) -> None:
    """Export all keys and values to a file that `load` can read.

    The dump contains every write made before it began. A key that changes during the dump appears
    with either its old or its new value. A key with several concurrent values gets one row per
    value. A shared set, dict or flag gets one row. Values of the codec "objects" or of a class are
    also shown as JSON, or in Parquet as typed columns.

    Ordinary and exact keys are dumped with their expiry times. If the exact keys cannot be read,
    the dump fails. A --prefix also selects the column types of a table, and all keys of a
    LangGraph thread, store item or first_seen set whose main key it selects. With --db, one Redis
    database is dumped, which `load --db` can put into any database. Only the file's owner can read
    it.

    With W or more nodes down, the dump is partial: it may lack writes that were not strict. The
    exit code is then 9, and if FILE exists, the dump goes beside it, with .partial in its name.
    """
    if no_exact and (exact or db is not None):
        raise UsageError(
            "--no-exact leaves out the keys that --exact and --db select; give only one"
        )
    if "://" in file:
        raise UsageError(
            f"cannot dump to the URI {masked(file)}; use a local file, or - to pipe it to an upload"
        )
    path = None if file == "-" else Path(file)
    if path is None:
        render.owes_json = False  # an error must not become a row of the dump
    if path is not None and path.exists() and not overwrite:
        raise CommandError(Exit.REFUSED, f"{path} already exists; use --overwrite to replace it")
    if path is not None and path.suffix not in (".parquet", ".ndjson", ".jsonl", ".csv"):
        raise UsageError(
            f"cannot dump to {file}; use a .parquet, .ndjson or .csv file, or - for stdout"
        )
    counts = {"keys": 0, "values": 0, "bytes": 0}
    result, others = _Result(file), ""
    has_exact_option, exact = exact, exact or db is not None
    try:
        async with connected(target, members_only=True) as connection:
            with _sink_for(path, exact, result) as sink, closing(sink):
                start = redis_databases.stored_prefix(db, prefix)
                await _write_dump(sink, connection, counts, start, exact, no_exact, db, result)
                if not counts["keys"]:  # keys that were stored there by mistake can be dumped
                    redis_databases.check_prefix(prefix, not no_exact, db)
                if not counts["keys"] and (prefix or exact) and not no_exact:
                    others = await other_kinds.of_prefix(
                        connection.client, prefix or "", has_exact_option, db, takes_db=True
                    )
    except asyncio.CancelledError:
        outcome = f"{file} is unchanged" if path else "the output is incomplete"
        raise CommandError(
            Exit.INTERRUPTED,
            f"the dump was interrupted after {counts['keys']:,} keys, and {outcome}; "
            "run the same command again to repeat the dump",
        ) from None
    if as_json and path is not None:
        render.show_result("dump/1", file=result.file, partial=result.is_partial, **counts)
    render.log(
        f"dumped {counts['keys']:,} keys, {counts['values']:,} values, "
        f"{render.size(counts['bytes'])}"
    )
    if (prefix or db is not None or others) and not counts["keys"]:
        render.log(list_keys.no_keys_text(prefix or "", exact, others, db), "yellow")
    if result.is_partial:  # a script must not go on to delete older dumps
        beside = f", so it is in {result.file}, and {file} is unchanged" * (result.file != file)
        raise CommandError(Exit.DEGRADED, f"the dump is partial{beside}; keep the last whole dump")


@contextmanager
def _sink_for(path: Path | None, exact: bool, result: _Result) -> Iterator[Sink]:
    """Yield a dump writer for `path`'s file type. If `path` is None, it prints NDJSON."""
    if path is None:
        yield NdJsonSink(sys.stdout.buffer, exact)
        sys.stdout.buffer.flush()
        with suppress(io.UnsupportedOperation):  # a caller has replaced the stream
            sync_output(sys.stdout.fileno())  # the shell may have opened a file
        return
    # Write to a temporary file first, so that an unfinished dump is never taken for a whole one.
    with replacing(path, result.place) as temporary:
        if path.suffix == ".parquet":
            from .parquet_rows import ParquetSink

            yield (sink := ParquetSink(temporary, exact))
            sink.add_object_columns()
        else:
            with temporary.open("wb") as file:
                yield (CsvSink if path.suffix == ".csv" else NdJsonSink)(file, exact)


async def _write_dump(
    sink: Sink,
    connection: ClusterAccess,
    counts: dict[str, int],
    prefix: bytes,
    only_exact: bool,
    no_exact: bool,
    database: int | None,
    result: _Result,
) -> None:
    """Write the keys that begin with `prefix`, and their values, to `sink`."""
    from dynamo_ray.admin.backup_exact import ExactScan  # loads pyarrow
    from dynamo_ray.admin.clock import clock_of
    from dynamo_ray.admin.scan import open_reader

    session, done = connection.client.session, 0
    value_bytes = session.settings.limits.value_bytes
    steps = session.settings.partitions * ((not only_exact) + (not no_exact and not prefix))

    def write(table: Table) -> None:
        if table["key"]:
            sink.write(_with_objects(table, value_bytes) if sink.has_contents else table)
        counts["keys"] += len(table["key"]) if only_exact else table["sibling"].count(0)
        counts["values"] += len(table["value"])
        counts["bytes"] += sum(map(len, table["value"]))
        draw(0)

    def draw(partitions: int = 1) -> None:
        nonlocal done
        done += partitions
        progress.at(
            done / max(1, steps), f"{counts['keys']:,} keys, {render.size(counts['bytes'])}"
        )

    with render.Progress("dumping", min(1, steps)) as progress:
        async with AsyncExitStack() as stack:
            reader = await stack.enter_async_context(open_reader(session, connection.credentials))
            scan = stack.enter_context(closing(ExactScan(session, reader)))
            clock = await clock_of(session, connection.credentials)
            has_both = not (only_exact or no_exact)
            if has_both:
                with _naming_no_exact(has_both):
                    await _read_tables(scan, prefix)
            for partition in range(0 if only_exact else session.settings.partitions):
                async for page in reader.states(partition, prefix):
                    write(_table(page, clock(), value_bytes))
                draw()
            result.is_partial = reader.is_partial
            if no_exact:
                return
            with _naming_no_exact(has_both):
                if has_both and prefix:  # a table may have begun meanwhile
                    await _read_tables(scan, prefix)
                async for rows in _exact_rows(connection, scan, prefix, draw):
                    if database is not None:
                        rows = redis_databases.named_rows(database, rows)
                    write(_exact_table(rows, clock(), only_exact))


@contextmanager
def _naming_no_exact(is_possible: bool) -> Iterator[None]:
    try:
        yield
    except UnavailableError:
        if is_possible:
            render.log("exact keys cannot be read; --no-exact dumps the others", "yellow")
        raise


async def _read_tables(scan: ExactScan, prefix: bytes) -> None:
    from dynamo_ray.admin.restore_selection import has_types_of_rows

    await scan.read_tables(lambda key: key.startswith(prefix) or has_types_of_rows(prefix, key))


async def _exact_rows(
    connection: ClusterAccess, scan: ExactScan, prefix: bytes, on_partition: Callable[[], None]
) -> AsyncIterator[list[ExactRow]]:
    """Yield the exact keys that a restore of `prefix` would select: a root brings its parts."""
    from dynamo_ray.admin.restore_selection import selects

    partitions = range(connection.client.session.settings.partitions)
    if prefix:
        async for rows in _scan_exact(connection, prefix):
            scan.add_listed({row.key: len(row.value) for row in rows})
            yield [row for row in rows if not scan.keeps(row.key)]
        if selects(prefix, prefix[:-1]):
            scan.add_listed({prefix[:-1]: 0})
    else:
        for partition in partitions:
            await scan.list_partition(partition)
    await scan.read_objects(keeps_leftovers=bool(prefix))
    for partition in partitions:
        async for page in scan.columns(partition):
            yield page.rows()
        if not prefix:
            on_partition()


async def _scan_exact(connection: ClusterAccess, prefix: bytes) -> AsyncIterator[list[ExactRow]]:
    from dynamo_ray.core.scan.listing import ExactRow

    rows: list[ExactRow] = []
    async for key, found in connection.client.exact.scan(prefix):
        left_ms = round((found.left_s or 0) * 1000)
        rows.append(ExactRow(key, found.value or b"", found.version, left_ms))
        if len(rows) == BATCH_KEYS:
            yield rows
            rows = []
    if rows:
        yield rows


def _table(page: partition_scan.Rows, now_ms: int, value_bytes: int) -> Table:
    from dynamo_ray.client.results import Found
    from dynamo_ray.codecs.add_ons import SHARED
    from dynamo_ray.core.versions.columns import Shape, rows_with
    from dynamo_ray.core.versions.version import never_expires
    from dynamo_ray.native.columns import shapes_of, values_of

    shapes = shapes_of(page.states, now_ms, SHARED.magic)
    is_live = list(map(Shape.LIVE.__eq__, shapes))
    states = list(compress(page.states, is_live))
    values, times_ms = values_of(states)
    table: Table = {
        "key": list(compress(page.keys, is_live)),
        "value": values,
        "sibling": [0] * len(values),
        "siblings": [1] * len(values),
        "wall_ms": times_ms,
        "expiry_ms": [
            0 if never_expires(x) else Found(x, b"", degraded=False).expiry_ms for x in states
        ],
        "contents": [""] * len(values),
    }
    for hard in reversed(rows_with(Shape.HARD, shapes)):
        at = shapes.count(Shape.LIVE, 0, hard)
        for row in reversed(_rows_of(page.keys[hard], page.states[hard], now_ms, value_bytes)):
            for column, cell in zip(table.values(), row, strict=True):
                column.insert(at, cell)
    return table


def _rows_of(key: bytes, state: bytes, now_ms: int, value_bytes: int) -> list[tuple[Any, ...]]:
    from dynamo_ray.client.results import shown_at
    from dynamo_ray.codecs.add_ons import SHARED
    from dynamo_ray.core.versions.duplicate_puts import visible_state
    from dynamo_ray.core.versions.version import Kind, decode

    # A shared value that has outgrown the limit keeps its siblings, or `load` would refuse it.
    siblings, contents = shown_at(state, now_ms, value_bytes), ""
    if len(siblings) == 1 and SHARED.matches(siblings[0].value):
        shown = _shown(siblings[0])
        if shown.type_name and _fits_line(shown.text, value_bytes):
            contents = json_text(shown.contents)
    live = [one for one in decode(visible_state(state, now_ms)).versions if one.kind == Kind.VALUE]

    def expiry_ms(value: bytes) -> int:
        # One row stands for all equal values, or for all states of a shared value.
        is_part = SHARED.matches if SHARED.matches(value) else value.__eq__
        expiries = [one.expiry_ms for one in live if is_part(one.payload)]
        return 0 if 0 in expiries else max(expiries, default=0)

    return [
        (
            key,
            sibling.value,
            position,
            len(siblings),
            sibling.wall_ms,
            expiry_ms(sibling.value),
            contents,
        )
        for position, sibling in enumerate(sorted(siblings, key=lambda x: x.wall_ms))
    ]


def _with_objects(table: Table, value_bytes: int) -> Table:
    """Return `table` with the `contents` of its stored objects."""
    values = table["value"]
    contents = table.get("contents") or [""] * len(values)
    for at in compress(count(), map(bytes.startswith, values, repeat(MAGIC))):
        if _fits_line(text := object_json(values[at]), value_bytes):
            contents[at] = text
    return table | {"contents": contents}


def _fits_line(contents: str | bytes, value_bytes: int) -> bool:
    return len(contents) <= 2 * value_bytes  # or else the line could exceed what `load` reads


def _exact_table(rows: Sequence[ExactRow], now_ms: int, only_exact: bool) -> Table:
    table: Table = {"key": [row.key for row in rows], "value": [row.value for row in rows]}
    expiries = [min(now_ms + row.left_ms, 2**63 - 1) if row.left_ms else 0 for row in rows]
    if only_exact:
        return table | {"version": [row.version for row in rows], "expiry_ms": expiries}
    zeros, ones = [0] * len(rows), [1] * len(rows)
    table |= {"sibling": zeros, "siblings": ones, "wall_ms": zeros, "expiry_ms": expiries}
    return table | {"exact": [True] * len(rows)}
