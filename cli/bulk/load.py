"""The `load` command, which imports keys and values from files."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from dynamo_ray.errors import BadRequestError, BatchError, parts_of
from dynamo_ray.profiles.files import load_profile
from dynamo_ray.profiles.lookup import is_kept, missing

from .. import render
from ..add_ons import redis_databases
from ..connect import ClusterAccess, chosen, connected
from ..exits import CommandError, Exit, exit_status_of
from ..keys import exact as exactly
from ..keys.put import warn_of_degraded
from ..options import (
    EXACT,
    IF_ABSENT,
    JSON,
    TTL,
    TTL_MAX_S,
    Quorum,
    Target,
    W,
    flag,
    key_bytes,
    option,
    required,
)
from .distinct import DuplicateCounter

if TYPE_CHECKING:
    from dynamo_ray.admin.clock import Clock
    from dynamo_ray.client.async_client import AsyncClient
    from dynamo_ray.client.bulk_write import BulkInput, Tally

    from .inputs import Source
    from .live_objects import LiveObjects
    from .tables import Tables

MAX_LISTED = 20
MAX_WHERE = 300  # characters; the path of a part file is long, and its line number comes last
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
    db: int | None = redis_databases.DB


async def load(
    target: Target,
    quorum: Quorum,
    rows: Rows,
    writing: LoadOptions,
    path: Path = required(
        "PATH",
        "A folder, or a .ndjson, .json, .csv, .tsv or .parquet file, optionally compressed. "
        "Use - for standard input.",
    ),
    dry_run: bool = flag("Read and check the input, but write nothing."),
    as_json: bool = JSON,
) -> None:
    """Load every file of a folder, or every row of a file, into the cluster.

    A file's key is its path relative to the folder. With --key, a folder is read as one table of
    part files instead. Unreadable or oversized rows are skipped and listed at the end, with exit
    code 1. Files written by `dump` need no --key or --value, and their exact keys stay exact. Rows
    within the prefix of a table of `write_dataset` get that table's codec and column types. If
    no write succeeds for 20 s, the load stops and prints how to resume.
    """
    others = {"--write": writing.w, "--strict": quorum.strict}
    chosen_by = "--exact" if writing.db is None else "--db"
    writing = replace(writing, exact=writing.exact or writing.db is not None)
    exactly.check_kind(writing.exact, {"--if-absent": writing.if_absent}, others, chosen_by)
    redis_databases.check_prefix(rows.prefix, writing.exact, writing.db)
    if not dry_run:
        chosen(target).check_may_change()
    from dynamo_ray.client import bulk_write

    from .live_objects import LiveObjects
    from .tables import Tables, tables_for

    options = bulk_write.WriteOptions(writing.ttl, writing.w, quorum.strict, quorum.timeout)
    tally, written, is_interrupted = bulk_write.Tally(), DuplicateCounter(), False
    try:
        async with connected(target) as connection:
            name = "" if target.address else connection.client.session.config.name
            clock = _lazy_clock(connection)
            reader = connection.client.exact if writing.exact else connection.client
            loop = asyncio.get_running_loop()
            stored = partial(_stored, reader, quorum.timeout, loop)
            objects = LiveObjects(
                connection.client,
                loop,
                quorum.timeout,
                writing.if_absent,
                renames=bool(rows.prefix),
            )
            tables, prefix = Tables(), key_bytes(rows.prefix or "")
            if not writing.exact:
                tables = await tables_for(
                    connection.client.with_options(timeout_s=quorum.timeout), prefix
                )
            # In a thread, because a pipe may block before its first byte.
            open_input = partial(
                _source, path, rows, writing, connection, clock, stored, objects, tables
            )
            source = await bulk_write.in_daemon_thread(open_input)
            progress = render.Progress("would load" if dry_run else "loading", source.total)

            def draw(now: Tally) -> None:
                nonlocal tally
                tally = now
                waits = f"waiting: {now.waits_for}; " if now.waits_for else ""
                progress.at(source.done, waits + _rate(now, progress.seconds))

            items = bulk_write.read_in_thread(islice(source, rows.skip, None))
            try:
                with progress:
                    if dry_run:
                        await _count(items, written, draw)
                    else:
                        client: Any = ExactWriter(connection.client, writing.if_absent, clock)
                        if not writing.exact:
                            client = BothKinds(bulk_write.ExpiryWriter(connection.client), client)
                        client = KeyRecorder(client, written)
                        tally = await bulk_write.write_all(client, items, options, draw)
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


def _lazy_clock(connection: ClusterAccess) -> Clock:
    """Return the cluster's clock. Its first use asks the nodes, and must be in another thread."""
    from dynamo_ray.admin.clock import clock_of

    loop = asyncio.get_running_loop()

    @cache
    def clock() -> Clock:
        asking = clock_of(connection.client.session, connection.credentials)
        return asyncio.run_coroutine_threadsafe(asking, loop).result()

    return lambda: clock()()


def _stored(
    reader: Any, timeout_s: float | None, loop: asyncio.AbstractEventLoop, keys: list[bytes]
) -> list[tuple[bytes, bytes]]:
    """Return the keys that exist, each with a value. The call must be in another thread."""
    reading = reader.get_many(keys, timeout_s=timeout_s)
    try:
        found = asyncio.run_coroutine_threadsafe(reading, loop).result()
    except BatchError as error:
        raise CommandError(
            Exit.FAILED,
            f"cannot check what the rows would replace ({error}); try again, or pass --key key "
            "to store whole rows, or --value value",
        ) from error
    return [
        (key, value)
        for key, one in found.items()
        if one
        for value in (one.values if hasattr(one, "values") else [one.value])
    ]


def _source(
    path: Path,
    rows: Rows,
    writing: LoadOptions,
    connection: ClusterAccess,
    clock: Clock,
    stored: Callable[[list[bytes]], list[tuple[bytes, bytes]]],
    objects: LiveObjects,
    tables: Tables,
) -> Source:
    from .inputs import InputFormat
    from .items import Columns, SizeLimits
    from .part_files import open_source
    from .whole_dump import WholeDump

    limits = connection.client.session.settings.limits
    prefix = key_bytes(rows.prefix or "")
    bounds = SizeLimits(
        limits.key_bytes, limits.value_bytes, prefix, writing.exact, writing.db, tables
    )
    form = InputFormat(rows.form or None, rows.encoding or None, rows.delimiter or None)
    keys = tuple(dict.fromkeys(filter(None, map(_column_name, rows.key or ()))))
    columns = Columns(
        next(iter(keys), None), _column_name(rows.value), exact=writing.exact, more_keys=keys[1:]
    )
    source = open_source(path, form, columns, bounds)
    if len(keys) > 1:  # of a repeated option, users may expect only the last to count
        source.notes[f"the key joins {' and '.join(map(repr, keys))} with a colon"] = 0
    replaced = None if writing.if_absent else stored
    return WholeDump(source, clock, writing.exact, replaced, objects, tables)


def _column_name(name: str | None) -> str | None:
    # In an ASCII locale, Python does not decode arguments as UTF-8.
    return os.fsencode(name).decode(errors="surrogateescape") if name else None


class KeyRecorder:
    """A client wrapper that records the keys written, so that `load` can count duplicates."""

    def __init__(self, client: Any, written: DuplicateCounter) -> None:
        self._client, self._written = client, written

    async def put_many(
        self, items: Mapping[bytes, bytes], *, contexts: Mapping[bytes, bytes], **terms: Any
    ) -> Any:
        # Keys in `contexts` are not recorded, because they add siblings and overwrite nothing.
        new = items.keys() - contexts.keys()
        try:
            done = await self._client.put_many(items, contexts=contexts, **terms)
        except BatchError as error:
            self._written.add(new - error.failures.keys())
            raise
        self._written.add(new)
        return done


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
        render.show_result(
            "load/1",
            dry_run=dry_run,
            objects=tally.objects,
            bytes=tally.bytes,
            replaced=replaced,
            seconds=round(seconds, 3),
            retried=tally.retried,
            degraded=tally.degraded,
            refused=tally.refused,
            refusals=[refusal._asdict() for refusal in tally.refusals],
            passed=tally.passed,
            notes=notes,
        )
    render.log(f"{'would load' if dry_run else 'loaded'} {_rate(tally, seconds)}")
    if replaced:
        verb = "would replace" if dry_run else "replaced"
        message = f"{replaced:,} of them {verb} an earlier one with the same key"
        render.log(f"{message}, so {tally.objects - replaced:,} are left", "yellow")
    for note in notes:
        render.log(f"note: {note}", "yellow")
    if tally.degraded:
        warn_of_degraded(f"{tally.degraded:,} of the writes")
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
        why += stopped_meanwhile(name) or "; ".join(filter(None, parts_of(tally.stopped)))
    raise CommandError(code, why if dry_run else f"{why}; {_resume_advice(tally, skipped)}")


def stopped_meanwhile(name: str) -> str:
    return missing(name) if name and is_kept(name) and load_profile(name) is None else ""


def _resume_advice(tally: Tally, skipped: int) -> str:
    done = skipped + tally.passed
    return f"resume with --skip {done}" if done else "run the same command again"


class BothKinds:
    """An adapter whose `put_many` writes each key of a dump as the kind of key that it was."""

    def __init__(self, ordinary: Any, exact: ExactWriter) -> None:
        self._ordinary, self._exact = ordinary, exact

    async def put_many(self, items: Mapping[bytes, bytes], **terms: Any) -> Any:
        from .dump_rows import ExactKey

        if ExactKey not in map(type, items):
            return await self._ordinary.put_many(items, **terms)
        done: dict[Any, Any] = {}
        failures: dict[Any, Any] = {}
        columns = {"items": items} | {x: terms.get(x, {}) for x in ("contexts", "expiries_ms")}
        for kind, writer in (bytes, self._ordinary), (ExactKey, self._exact):
            own: dict[str, Any] = {
                name: {bytes(key): one for key, one in column.items() if type(key) is kind}
                for name, column in columns.items()
            }
            try:
                results = await writer.put_many(**terms | own)
            except BatchError as error:
                results = error.results
                failures |= {kind(key): why for key, why in error.failures.items()}
            done |= {kind(key): one for key, one in results.items()}
        if failures:
            raise BatchError(failures, done)
        return done


class ExactWriter:
    """An adapter that gives `load` a `put_many` method which writes exact (linearizable) keys."""

    def __init__(self, client: AsyncClient, if_absent: bool, clock: Clock) -> None:
        self._client, self._if_absent, self._clock = client, if_absent, clock

    async def put_many(
        self,
        items: Mapping[bytes, bytes],
        *,
        contexts: Mapping[bytes, bytes],
        ttl_s: float | None,
        timeout_s: float | None,
        expiries_ms: Mapping[bytes, int] | None = None,
        **_: Any,
    ) -> dict[Any, Any]:
        """Write the items as exact (linearizable) keys. Raises BatchError if some writes fail."""
        from dynamo_ray.client.bulk_write import results_of

        # `load` passes a context only to add a sibling, and exact keys cannot have siblings.
        why = (
            "the dump has several concurrent values for this key, but an exact key can hold "
            "only one; load the dump without --exact to keep them all"
        )
        failures: dict[Any, Any] = {key: BadRequestError(why) for key in contexts}
        expiries = expiries_ms or {}
        expiring = [key for key in items if key in expiries and key not in failures]
        options: dict[str, Any] = {"if_absent": self._if_absent, "timeout_s": timeout_s}
        left_s = {key: (expiries[key] - self._clock()) / 1000 for key in expiring}
        # A Redis client may have set a longer lifetime than a put accepts.
        left_s = {key: min(max(0.001, one), TTL_MAX_S) for key, one in left_s.items()}
        puts = {
            key: self._client.exact.put(key, items[key], ttl_s=left_s[key], **options)
            for key in expiring
        }
        others: dict[str | bytes, bytes]
        others = {key: items[key] for key in items if key not in expiries and key not in failures}
        many = self._client.exact.put_many(others, ttl_s=ttl_s, **options)
        try:
            done = await results_of(many, puts)
        except BatchError as error:
            done, failures = error.results, failures | error.failures
        if failures:
            raise BatchError(failures, done)
        return done
