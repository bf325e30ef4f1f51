"""The `dump` command, which exports keys and values to a file."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Protocol

from .. import render
from ..add_ons.shared import _shown
from ..connect import ClusterAccess, connected
from ..escaping import json_text
from ..exits import CommandError, Exit, UsageError
from ..keys import list_keys
from ..options import EXACT, JSON, Target, flag, key_bytes, option, required
from .csv_dump import CsvSink

if TYPE_CHECKING:
    from dynamo_ray.admin.exact import ExactRow
    from dynamo_ray.core.scan import partition_scan

BATCH_KEYS = 100


class Sink(Protocol):
    def write(self, rows: list[dict[str, Any]]) -> None: ...

    def close(self) -> None: ...


class NdJsonSink:
    """Writes a dump as NDJSON: a header line, then one object per value. Binary data is base64."""

    def __init__(self, file: BinaryIO, exact: bool) -> None:
        from .items import DUMP_SCHEMA

        self._file = file
        self._line({"schema": DUMP_SCHEMA, **({"exact": True} if exact else {})})

    def write(self, rows: list[dict[str, Any]]) -> None:
        for row in rows:
            self._line(
                {**render.named("key", row["key"]), **render.named("value", row["value"])}
                | {name: field for name, field in row.items() if name not in ("key", "value")}
            )

    def close(self) -> None:
        self._file.flush()

    def _line(self, row: dict[str, Any]) -> None:
        # Always UTF-8, whatever the terminal's encoding: `load` reads the file back.
        self._file.write(json_text(row).encode() + b"\n")


async def dump(
    target: Target,
    file: str = required(
        "FILE", "The .parquet, .ndjson or .csv file to write. Use - for NDJSON on stdout."
    ),
    overwrite: bool = flag("Replace the file if it exists."),
    prefix: str | None = option(
        "Dump only the keys that begin with TEXT; by default all.", metavar="TEXT", empty=True
    ),
    exact: bool = EXACT,
    as_json: bool = JSON,
) -> None:
    """Export all keys and values to a file that `load` can read.

    The dump contains every write made before it began. A key that changes during the dump appears
    with either its old or its new value. A key with several concurrent values gets one row per
    value. A shared set, dict or flag gets one row.

    By default, only ordinary (eventually consistent) keys are dumped, without their expiry times.
    With --exact, only exact (linearizable) keys are dumped, with their version numbers and expiry
    times.
    """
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
    try:
        async with connected(target, members_only=True) as connection:
            with _sink_for(path, exact) as sink, closing(sink):
                start = key_bytes(prefix or "")
                omitted = await _write_dump(sink, connection, counts, start, exact)
    except asyncio.CancelledError:
        outcome = f"{file} is unchanged" if path else "the output is incomplete"
        raise CommandError(
            Exit.INTERRUPTED,
            f"the dump was interrupted after {counts['keys']:,} keys, and {outcome}; "
            "run the same command again to repeat the dump",
        ) from None
    if as_json and path is not None:
        render.show_result("dump/1", file=file, **counts)
    render.log(
        f"dumped {counts['keys']:,} keys, {counts['values']:,} values, "
        f"{render.size(counts['bytes'])}"
    )
    if prefix and not counts["keys"]:
        render.log(list_keys.no_keys_text(prefix, exact), "yellow")
    if omitted:
        render.log(
            f"note: about {omitted:,} exact keys are not included; --exact dumps them", "yellow"
        )


@contextmanager
def _sink_for(path: Path | None, exact: bool) -> Iterator[Sink]:
    """Yield a dump writer for `path`'s file type. If `path` is None, it prints NDJSON."""
    if path is None:
        yield NdJsonSink(sys.stdout.buffer, exact)
        return
    # Write to a temporary file first, so that a partial dump is never mistaken for a complete one.
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        if path.suffix == ".parquet":
            from .parquet_rows import ParquetSink

            yield ParquetSink(temporary, exact)
        else:
            with temporary.open("wb") as file:
                yield (CsvSink if path.suffix == ".csv" else NdJsonSink)(file, exact)
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)


async def _write_dump(
    sink: Sink, connection: ClusterAccess, counts: dict[str, int], prefix: bytes, exact: bool
) -> int:
    """Write the keys that begin with `prefix`, and their values, to `sink`.

    Dumps the linearizable keys if `exact` is set, and otherwise the eventually consistent ones.
    Returns roughly how many linearizable keys were left out, or 0 if `exact` or `prefix` is set.
    """
    from dynamo_ray.admin.scan import open_reader

    def write(page: Any) -> None:
        limits = connection.client.session.settings.limits
        rows = _exact_dump_rows(page) if exact else _dump_rows(page, limits.value_bytes)
        sink.write(rows)
        counts["keys"] += sum(not row.get("sibling") for row in rows)
        counts["values"] += len(rows)
        counts["bytes"] += sum(len(row["value"]) for row in rows)

    def draw(share: float) -> None:
        progress.at(share, f"{counts['keys']:,} keys, {render.size(counts['bytes'])}")

    is_prefix_scan = exact and bool(prefix)  # its total is unknown
    with render.Progress("dumping", 0 if is_prefix_scan else 1) as progress:
        if is_prefix_scan:
            async for batch in _scan_exact(connection, prefix):
                write(batch)
                draw(0)
            return 0
        async with open_reader(connection.client.session, connection.credentials) as reader:
            partitions = reader.config.settings.partitions
            pages: Callable[[int], AsyncIterator[Any]]
            if exact:
                from dynamo_ray.admin.exact import Values, rows_of  # loads pyarrow

                pages = partial(rows_of, reader, Values(connection.client.session))
            else:
                pages = partial(reader.states, prefix=prefix)
            for partition in range(partitions):
                async for page in pages(partition):
                    write(page)
                draw((partition + 1) / partitions)
            return 0 if exact or prefix else await reader.exact_keys()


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


def _dump_rows(page: partition_scan.Rows, value_bytes: int) -> list[dict[str, Any]]:
    from dynamo_ray.client.results import shown_at
    from dynamo_ray.codecs.add_ons import SHARED

    now_ms = time.time_ns() // 1_000_000
    rows = []
    for key, state in zip(page.keys, page.states, strict=True):
        # A shared value that has outgrown the limit keeps its siblings, or `load` would refuse it.
        siblings = shown_at(state, now_ms, value_bytes)
        rows += [
            {
                "key": key,
                "value": sibling.value,
                "sibling": position,
                "siblings": len(siblings),
                "wall_ms": sibling.wall_ms,
            }
            for position, sibling in enumerate(siblings)
        ]
        if len(siblings) == 1 and SHARED.matches(siblings[0].value):
            shown = _shown(siblings[0])
            # With longer contents, the line could exceed what `load` reads.
            if shown.type_name and len(shown.text) <= 2 * value_bytes:
                rows[-1]["contents"] = shown.contents
    return rows


def _exact_dump_rows(rows: Sequence[ExactRow]) -> list[dict[str, Any]]:
    now_ms = time.time_ns() // 1_000_000
    return [
        {
            "key": row.key,
            "value": row.value,
            "version": row.version,
            "expiry_ms": min(now_ms + row.left_ms, 2**63 - 1) if row.left_ms else 0,
        }
        for row in rows
    ]
