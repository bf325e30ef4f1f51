"""The `load` and `dump` commands, which import keys from files and export them to a file."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, BinaryIO, NamedTuple, NoReturn, Protocol

import typer

from .. import render
from ..connect import Connection, connected
from ..escaping import json_text
from ..exits import CommandError, Exit, UsageError, exit_status_of
from ..keys import exact as exactly
from ..keys import prefixes
from ..keys.shared import _shown
from ..options import EXACT, IF_ABSENT, JSON, TTL, Quorum, Target, W, flag, key_bytes, option
from .distinct import DuplicateCounter

if TYPE_CHECKING:
    from dynamo_ray.admin.exact import ExactRow
    from dynamo_ray.admin.scan import Reader
    from dynamo_ray.client.bulk_write import BulkInput, Tally
    from dynamo_ray.core.scan import partition_scan

    from .inputs import Source

MAX_LISTED = 20
MAX_WHERE = 300  # characters; the path of a part file is long, and its line number comes last
BATCH_KEYS = 100
KEY = option(
    "The column, field or path (user.id) that holds the key; by default `key`. Repeat the option "
    "to join several with colons.",
    metavar="COLUMN",
    empty=True,
)


@dataclass(frozen=True, slots=True)
class Rows:
    key: list[str] | None = KEY
    value: str | None = option(
        "The column that holds the value. By default the whole row is stored as JSON.",
        metavar="COLUMN",
        empty=True,
    )
    form: str | None = option(
        "The input format: ndjson, json, csv, tsv or parquet. By default it is detected.",
        "--format",
        metavar="FORMAT",
        empty=True,
    )
    encoding: str | None = option(
        "The text encoding, if not Unicode. Most Windows and Excel files use cp1252.",
        metavar="NAME",
        empty=True,
    )
    delimiter: str | None = option(
        "The CSV delimiter: one character, or `tab`. By default it is detected from the header.",
        metavar="CHARACTER",
        empty=True,
    )
    skip: int = option(
        "Skip this many rows (or files), to continue an interrupted load.",
        default=0,
        metavar="ROWS",
        min=0,
        show_default=False,
    )
    prefix: str | None = option("Prepend TEXT to each key.", metavar="TEXT", empty=True)


@dataclass(frozen=True, slots=True)
class LoadOptions:
    ttl: float | None = TTL
    w: int | None = W
    exact: bool = EXACT
    if_absent: bool = IF_ABSENT


async def load(
    path: Annotated[
        Path,
        typer.Argument(
            metavar="PATH",
            help="A folder, or a .ndjson, .json, .csv, .tsv or .parquet file, optionally "
            "compressed. Use - for standard input.",
        ),
    ],
    target: Target,
    quorum: Quorum,
    rows: Rows,
    writing: LoadOptions,
    dry_run: bool = flag("Read and check the input, but write nothing."),
    as_json: bool = JSON,
) -> None:
    """Load every file of a folder, or every row of a file, into the cluster.

    A file's key is its path relative to the folder. With --key, a folder is read as one table of
    part files instead. Unreadable or oversized rows are skipped and listed at the end, with exit
    code 1. Files written by `dump` need no --key or --value. If no write succeeds for 20 s, the
    load stops and prints how to resume.
    """
    others = {"--write": writing.w, "--strict": quorum.strict}
    exactly.check_kind(writing.exact, {"--if-absent": writing.if_absent}, others)
    from dynamo_ray.client.bulk_write import (
        Tally,
        WriteOptions,
        in_daemon_thread,
        read_in_thread,
        write_all,
    )

    options = WriteOptions(writing.ttl, writing.w, quorum.strict, quorum.timeout)
    tally, written, is_interrupted = Tally(), DuplicateCounter(), False
    try:
        async with connected(target) as connection:
            name = "" if target.address else connection.client.session.config.name
            # In a thread, because a pipe may block before its first byte.
            source = await in_daemon_thread(lambda: _source(path, rows, writing.exact, connection))
            progress = render.Progress("would load" if dry_run else "loading", source.total)

            def draw(now: Tally) -> None:
                nonlocal tally
                tally = now
                waits = f"waiting: {now.waits_for}; " if now.waits_for else ""
                progress.at(source.done, waits + _rate(now, progress.seconds))

            items = read_in_thread(islice(source, rows.skip, None))
            try:
                with progress:
                    if dry_run:
                        await _count(items, written, draw)
                    else:
                        client: Any = connection.client
                        if writing.exact:
                            client = exactly.ExactWriter(client, writing.if_absent)
                        client = KeyRecorder(client, written)
                        tally = await write_all(client, items, options, draw)
            except asyncio.CancelledError:
                is_interrupted = True
    except asyncio.CancelledError:  # Ctrl-C before the first row or after the last
        _raise_incomplete(tally, rows.skip, dry_run)
    # With --if-absent, a second row with the same key is rejected and replaces nothing.
    replaced = 0 if writing.if_absent else written.repeated()
    _report(tally, replaced, progress.seconds, source, dry_run, as_json)
    if is_interrupted or tally.stopped:
        _raise_incomplete(tally, rows.skip, dry_run, name)
    if tally.left:
        advice = _resume_advice(tally, rows.skip)
        render.log(f"{tally.left:,} of these rows may succeed if retried; {advice}")
    if tally.refused:
        raise SystemExit(Exit.FAILED)


def _source(path: Path, rows: Rows, exact: bool, connection: Connection) -> Source:
    from .inputs import InputFormat, open_source
    from .items import Columns, SizeLimits

    limits = connection.client.session.settings.limits
    bounds = SizeLimits(limits.key_bytes, limits.value_bytes, key_bytes(rows.prefix or ""))
    form = InputFormat(rows.form or None, rows.encoding or None, rows.delimiter or None)
    keys = tuple(dict.fromkeys(filter(None, map(_column_name, rows.key or ()))))
    columns = Columns(
        next(iter(keys), None), _column_name(rows.value), exact=exact, more_keys=keys[1:]
    )
    source = open_source(path, form, columns, bounds)
    if len(keys) > 1:  # of a repeated option, users may expect only the last to count
        source.notes[f"the key joins {' and '.join(map(repr, keys))} with a colon"] = 0
    return source


def _column_name(name: str | None) -> str | None:
    # In an ASCII locale, Python does not decode arguments as UTF-8.
    return os.fsencode(name).decode(errors="surrogateescape") if name else None


class KeyRecorder:
    """A client wrapper that records the keys written, so that `load` can count duplicates."""

    def __init__(self, client: Any, written: DuplicateCounter) -> None:
        self._client, self._written = client, written

    async def put_many(
        self, items: Mapping[bytes, bytes], *, contexts: Mapping[bytes, bytes], **terms: Any
    ) -> None:
        # Keys in `contexts` are not recorded, because they add siblings and overwrite nothing.
        from dynamo_ray.errors import BatchError

        new = items.keys() - contexts.keys()
        try:
            await self._client.put_many(items, contexts=contexts, **terms)
        except BatchError as error:
            self._written.add(new - error.failures.keys())
            raise
        self._written.add(new)


async def _count(
    items: AsyncIterator[list[BulkInput]], written: DuplicateCounter, draw: Callable[[Tally], None]
) -> None:
    from dynamo_ray.client.bulk_write import Item, Refusal, Tally

    tally = Tally()
    draw(tally)
    async for part in items:
        for item in part:
            if isinstance(item, Refusal):
                tally.refuse(item)
            elif isinstance(item, Item):
                tally.objects += 1
                tally.bytes += len(item.value)
        written.add(item.key for item in part if isinstance(item, Item) and not item.beside)
        tally.passed += len(part)
        draw(tally)


def _rate(tally: Tally, seconds: float) -> str:
    seconds = max(seconds, 1e-3)
    return (
        f"{tally.objects:,} objects, {render.size(tally.bytes)}, "
        f"{tally.objects / seconds:,.0f}/s, {render.size(tally.bytes / seconds)}/s"
    )


def _report(
    tally: Tally, replaced: int | None, seconds: float, source: Source, dry_run: bool, as_json: bool
) -> None:
    notes = [f"{note} ({rows:,})" if rows else note for note, rows in source.notes.items()]
    if as_json:
        render.show_json(
            {
                "schema": "dynamo_ray.load/1",
                "dry_run": dry_run,
                "objects": tally.objects,
                "bytes": tally.bytes,
                "replaced": replaced,
                "seconds": round(seconds, 3),
                "retried": tally.retried,
                "refused": tally.refused,
                "refusals": [refusal._asdict() for refusal in tally.refusals],
                "passed": tally.passed,
                "notes": notes,
            }
        )
    render.log(f"{'would load' if dry_run else 'loaded'} {_rate(tally, seconds)}")
    if replaced:
        replace = "would replace" if dry_run else "replaced"
        message = f"{replaced:,} of them {replace} an earlier one with the same key"
        render.log(f"{message}, so {tally.objects - replaced:,} are left", "yellow")
    for note in notes:
        render.log(f"note: {note}", "yellow")
    if not tally.refused:
        return
    render.log(f"not loaded: {tally.refused:,}", "yellow")
    for refusal in tally.refusals[:MAX_LISTED]:
        where = render.preview(refusal.where.encode(errors="surrogateescape"), MAX_WHERE)
        render.log(f"  {where}: {refusal.why}")
    if tally.refused > MAX_LISTED:
        render.log(f"  … and {tally.refused - MAX_LISTED:,} more (--json lists up to 1,000)")


def _raise_incomplete(tally: Tally, skipped: int, dry_run: bool, name: str = "") -> NoReturn:
    from dynamo_ray.client.bulk_write import RETRY_FOR_S

    ending = exit_status_of(tally.stopped) if tally.stopped else None
    code = ending.code if ending else Exit.INTERRUPTED
    why = "interrupted"
    if tally.stopped:
        why = f"the load stopped because nothing could be written for {RETRY_FOR_S:.0f} s: "
        why += stopped_meanwhile(name) or str(tally.stopped)
    raise CommandError(code, why if dry_run else f"{why}; {_resume_advice(tally, skipped)}")


def stopped_meanwhile(name: str) -> str:
    from dynamo_ray.profiles.files import is_kept, load_profile, missing

    return missing(name) if name and is_kept(name) and load_profile(name) is None else ""


def _resume_advice(tally: Tally, skipped: int) -> str:
    done = skipped + tally.passed
    return f"resume with --skip {done}" if done else "run the same command again"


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
    file: Annotated[
        str,
        typer.Argument(
            metavar="FILE",
            help="The .parquet, .ndjson or .csv file to write. Use - for NDJSON on stdout.",
        ),
    ],
    target: Target,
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

    By default, only ordinary keys are dumped, without their expiry times. With --exact, only exact
    keys are dumped, with their version numbers and expiry times.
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
            selection = Selection(key_bytes(prefix or ""), exact)
            omitted = await _dump_to(path, connection, counts, selection)
    except asyncio.CancelledError:
        outcome = f"{file} is unchanged" if path else "the output is incomplete"
        raise CommandError(
            Exit.INTERRUPTED,
            f"the dump was interrupted after {counts['keys']:,} keys, and {outcome}; "
            "run the same command again to repeat the dump",
        ) from None
    if as_json and path is not None:
        render.show_json({"schema": "dynamo_ray.dump/1", "file": file, **counts})
    render.log(
        f"dumped {counts['keys']:,} keys, {counts['values']:,} values, "
        f"{render.size(counts['bytes'])}"
    )
    if prefix and not counts["keys"]:
        render.log(prefixes.no_keys_text(prefix, exact), "yellow")
    if omitted:
        render.log(
            f"note: about {omitted:,} exact keys are not included; --exact dumps them", "yellow"
        )


class Selection(NamedTuple):
    prefix: bytes
    exact: bool


async def _dump_to(
    path: Path | None, connection: Connection, counts: dict[str, int], selection: Selection
) -> int:
    """Dump the selected keys to `path` (None for stdout), adding the totals to `counts`.

    Returns roughly how many exact keys were skipped because only ordinary keys were selected.
    """
    if path is None:
        return await _write_dump(
            NdJsonSink(sys.stdout.buffer, selection.exact), connection, counts, selection
        )
    # Write to a temporary file first, so that a partial dump is never mistaken for a complete one.
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        if path.suffix == ".parquet":
            from .parquet_rows import ParquetSink

            omitted = await _write_dump(
                ParquetSink(temporary, selection.exact), connection, counts, selection
            )
        else:
            from .csv_dump import CsvSink

            sink = CsvSink if path.suffix == ".csv" else NdJsonSink
            with temporary.open("wb") as file:
                omitted = await _write_dump(
                    sink(file, selection.exact), connection, counts, selection
                )
        temporary.replace(path)
        return omitted
    finally:
        temporary.unlink(missing_ok=True)


async def _write_dump(
    sink: Sink, connection: Connection, counts: dict[str, int], selection: Selection
) -> int:
    from dynamo_ray.admin.scan import open_reader

    is_prefix_scan = selection.exact and bool(
        selection.prefix
    )  # the total is unknown in a prefix scan
    limits = connection.client.session.settings.limits
    to_rows: Callable[..., list[dict[str, Any]]] = (
        _exact_dump_rows if selection.exact else partial(_dump_rows, limits.value_bytes)
    )
    with closing(sink), render.Progress("dumping", 0 if is_prefix_scan else 1) as progress:
        if is_prefix_scan:
            async for batch in _scan_exact(connection, selection.prefix):
                sink.write(to_rows(batch, counts))
                progress.at(0, f"{counts['keys']:,} keys, {render.size(counts['bytes'])}")
            return 0
        async with open_reader(connection.client.session, connection.credentials) as reader:
            partitions = reader.config.settings.partitions
            pages = _pages(reader, connection, selection)
            for partition in range(partitions):
                async for page in pages(partition):
                    sink.write(to_rows(page, counts))
                text = f"{counts['keys']:,} keys, {render.size(counts['bytes'])}"
                progress.at((partition + 1) / partitions, text)
            return 0 if selection.exact or selection.prefix else await reader.exact_keys()


def _pages(
    reader: Reader, connection: Connection, selection: Selection
) -> Callable[[int], AsyncIterator[Any]]:
    if not selection.exact:
        return lambda partition: reader.states(partition, selection.prefix)
    from dynamo_ray.admin.exact import Values, rows_of  # loads pyarrow

    values = Values(connection.client.session)
    return lambda partition: rows_of(reader, values, partition)


async def _scan_exact(connection: Connection, prefix: bytes) -> AsyncIterator[list[ExactRow]]:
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


def _dump_rows(
    value_bytes: int, page: partition_scan.Rows, counts: dict[str, int]
) -> list[dict[str, Any]]:
    from dynamo_ray.add_ons import SHARED
    from dynamo_ray.client.results import shown_at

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
        counts["keys"] += bool(siblings)
        counts["bytes"] += sum(len(one.value) for one in siblings)
    counts["values"] += len(rows)
    return rows


def _exact_dump_rows(rows: Sequence[ExactRow], counts: dict[str, int]) -> list[dict[str, Any]]:
    counts["keys"] += len(rows)
    counts["values"] += len(rows)
    counts["bytes"] += sum(len(row.value) for row in rows)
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
