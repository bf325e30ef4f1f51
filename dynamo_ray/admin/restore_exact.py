"""Restores the linearizable keys of a backup. Each write gives its key a higher version number.

A multi-key object such as a LangGraph thread (add_ons/keys.py) has a root key that refers to
its other keys, the parts. If the root is selected, its parts are restored too. The root is written
last, so that an interrupted restore never leaves it referring to the wrong parts, and can be rerun.
An overwrite also deletes the parts that the backup lacks.

A lock belongs to a running process, so no restore writes one, or writes over one.
"""

from collections.abc import Collection, Sequence
from itertools import compress
from typing import Any

from dynamo_ray.add_ons.keys import (
    COLUMNS_PREFIX,
    composite_of_part,
    composite_of_root,
    data_prefixes,
    tracks_parts,
)
from dynamo_ray.admin.add_ons import codec_in, is_in_database, may_be_own
from dynamo_ray.admin.backup import OnProgress
from dynamo_ray.admin.clock import Clock
from dynamo_ray.admin.exact import (
    BATCH_BYTES,
    ExactRow,
    Values,
    is_lock,
    liveness_of,
    pages_of,
)
from dynamo_ray.admin.node_connections import NodeConnections
from dynamo_ray.admin.restore_report import ExactRestoreResult, Outcome
from dynamo_ray.admin.restore_selection import own_prefix, quoted
from dynamo_ray.admin.restore_source import Source
from dynamo_ray.admin.scan import Reader
from dynamo_ray.admin.tasks import LimitedTasks
from dynamo_ray.admin.tombstones import versions_of
from dynamo_ray.client.exact.operations import ExactResult
from dynamo_ray.core.batches import batches_of
from dynamo_ray.core.client.exact import MAX_KEYS
from dynamo_ray.core.exact.version_floors import has_jumped
from dynamo_ray.core.scan.listing import ExactColumns
from dynamo_ray.errors import BackupRefusedError, BadRequestError, UnavailableError

# A lifetime counts as shortened if less than this share of it is left. The rest allows for drift.
SHORTENED = 0.9
NAMED_LOCKS = 5
MIN_KEYS_TO_LIST = 100  # in a partition; fewer are read sooner than it is listed
# Partitions with one request each, which together stay below a node's default `limits.in_flight`.
CONCURRENCY = 3


async def roots_in(source: Source, undoes: bool) -> dict[bytes, bytes]:
    """Return {object id: root key} for the backup's multi-key objects, such as LangGraph threads.

    Raises BadRequestError or BackupRefusedError if the restore would leave an object incomplete.
    `undoes` is False for a merge.
    """
    roots: dict[bytes, bytes] = {}
    touched: set[bytes] = set()
    async for rows in source.other_rows():
        for key, *_ in rows:
            if (composite := composite_of_root(key)) is not None:
                roots[composite] = key
            elif source.matches(key) and (composite := composite_of_part(key)):
                touched.add(composite)
    if cut := [x for x in map(roots.get, touched) if x and not source.selects(x)]:
        what, whole = ("key", min(cut)) if source.is_key else ("prefix", own_prefix(min(cut)))
        raise BadRequestError(
            f"the {what} selects only a part of a first_seen set or of LangGraph's data, so nothing"
            f" was restored; select all of it with the {what} {quoted(whole)}"
        )
    has_objects = any(map(source.selects, roots.values()))
    if undoes and source.backup.exact_lost and has_objects:
        raise BackupRefusedError(
            "the backup lacks some exact keys, so its first_seen sets and LangGraph data may be"
            " incomplete, and nothing was restored; use another backup, or a prefix without them"
        )
    return roots


async def check_codecs(source: Source, values: Values, only_missing: bool) -> None:
    """Raise BackupRefusedError if rows would go into a table whose record keeps another codec."""
    if not (source.prefix or only_missing):  # the records are restored as the rows are
        return
    saved = {
        row.key: codec_in(row.value)
        async for rows in source.other_rows()
        for row in rows
        if row.key.startswith(COLUMNS_PREFIX)
        if source.has_types_of_rows(row.key) or (only_missing and source.selects(row.key))
    }
    # Of the tables that enclose the selection, only the innermost has rows in it.
    outer = sorted(filter((COLUMNS_PREFIX + source.prefix).startswith, saved))[:-1]
    keys = [key for key, codec in saved.items() if codec and key not in outer]
    for key, live in zip(keys, await values.get(keys), strict=True):
        if (codec := codec_in(live.value)) not in ("", saved[key]):
            table = key.removeprefix(COLUMNS_PREFIX)
            how = "drop it with delete_prefix" if table else f"delete its rows and {quoted(key)}"
            raise BackupRefusedError(
                f"the table {quoted(table)} has the codec {codec}, but {saved[key]} in the backup,"
                f" so nothing was restored; first {how}, or select other keys"
            )


def root_of(key: bytes, roots: dict[bytes, bytes]) -> bytes:
    """Return the root key if `key` is a part of a multi-key object, or else `key` itself."""
    return roots.get(composite_of_part(key) or b"", key) if roots else key


def is_selected(key: bytes, source: Source, roots: dict[bytes, bytes]) -> bool:
    return source.selects(root_of(key, roots)) or source.has_types_of_rows(key)


class ExactRestorer:
    """Restores the linearizable keys of a backup."""

    def __init__(
        self,
        source: Source,
        roots: dict[bytes, bytes],
        nodes: NodeConnections,
        reader: Reader,
        values: Values,
        on_progress: OnProgress,
        overwrite: bool,
        dry_run: bool,
        clock: Clock,
        has_floors: bool = False,
    ) -> None:
        self._may_skip_reads = has_floors and not dry_run
        self._source, self._roots, self._reader, self._values = source, roots, reader, values
        self._nodes, self._clock = nodes, clock
        self._on_progress, self._overwrite, self._dry_run = on_progress, overwrite, dry_run
        self._done, self._bytes = ExactRestoreResult(len(source.omitted_exact)), 0
        self._done.counts.without_value = len(source.omitted_exact)
        self._rewound: set[bytes] = set()  # the roots that are overwritten
        self._left_alone: set[bytes] = set()  # the roots that must not be written
        self._expired_roots: set[bytes] = set()
        self._deleted_roots: set[bytes] = set()

    async def run(self) -> ExactRestoreResult:
        if self._roots:
            async for rows in self._source.other_rows():
                for part in _batches(self._selected(rows, are_roots=True)):
                    await self._look_at_roots(part)
        async with LimitedTasks(CONCURRENCY) as tasks:
            async for partition, saved in self._source.exact_keys():
                deleted = await self._look_at_partition(partition, saved)
                self._deleted_roots.update(filter(composite_of_root, deleted))
                plain, others = self._source.split(saved)
                for part in _batches(self._selected(others, are_roots=False)):
                    await self._restore(part, deleted)
                if plain.keys:
                    await tasks.start(self._restore_plain(partition, plain, deleted))
                self._report(partition)
        self._report(self._source.partitions)
        if self._roots:
            async for rows in self._source.other_rows():
                for part in _batches(self._selected(rows, are_roots=True)):
                    await self._restore(part, self._deleted_roots)
        return self._done

    def _report(self, partitions: int) -> None:
        self._on_progress(partitions, self._source.partitions, self._done.keys, self._bytes)

    async def _restore_plain(
        self, partition: int, plain: ExactColumns, deleted: set[bytes]
    ) -> None:
        for part in _batches((await self._create_absent(partition, plain)).rows()):
            await self._restore(part, deleted)

    async def _create_absent(self, partition: int, plain: ExactColumns) -> ExactColumns:
        """Write the plain keys that no owner lists, without reading them. Return the others.

        The owners refuse a key that a client has written since the listing, so it is returned too.
        That needs raised version floors at all nodes, which give such a write the higher version.
        """
        if not self._may_skip_reads or len(plain.keys) < MIN_KEYS_TO_LIST:
            return plain
        listed: set[bytes] = set()
        try:
            async for page in pages_of(self._reader, partition):
                listed.update(page.keys)
                if 2 * len(listed) > len(plain.keys):  # the rest would cost more than it saves
                    return plain
        except UnavailableError:  # reads are retried for longer
            self._may_skip_reads = False
            return plain
        absent, written = plain.where([key not in listed for key in plain.keys]), set[bytes]()
        sizes = [*map(len, absent.values)]
        step = max(1, min(MAX_KEYS, BATCH_BYTES // max([1, *sizes])))
        for at in range(0, len(sizes), step):
            written |= await self._create(ExactColumns._make(one[at : at + step] for one in absent))
        self._done.counts.add(Outcome.RESTORED, len(written))
        self._done.keys += len(written)
        self._done.written += len(written)
        self._bytes += sum(compress(sizes, map(written.__contains__, absent.keys)))
        return plain.where([key not in written for key in plain.keys])

    async def _create(self, absent: ExactColumns) -> set[bytes]:
        return await self._values.restore_columns(absent)

    def _root_of(self, key: bytes) -> bytes:
        return root_of(key, self._roots)

    def _selected(self, rows: Sequence[ExactRow], are_roots: bool) -> list[ExactRow]:
        return [
            row
            for row in rows
            if is_selected(row.key, self._source, self._roots)
            and (composite_of_root(row.key) is not None) == are_roots
        ]

    async def _look_at_roots(self, rows: Sequence[ExactRow]) -> None:
        self._expired_roots.update(row.key for row in rows if self._left_ms(row) <= 0 < row.left_ms)
        for row, found in zip(rows, await self._values.get([x.key for x in rows]), strict=True):
            self._look_at_root(row, found)

    def _look_at_root(self, row: ExactRow, found: ExactResult) -> None:
        if not self._overwrite:
            # With a lifetime, an absent part may be the timer that has the others renewed.
            is_kept = found.value is not None and found.version >= row.version
            if is_kept and (found.value != row.value or found.left_ms):
                self._left_alone.add(row.key)
        elif not self._has_expired(row) and not (
            self._is_same(row, found) and tracks_parts(row.key)
        ):
            self._rewound.add(row.key)

    async def _look_at_partition(self, partition: int, backup: ExactColumns) -> set[bytes]:
        """Compare a partition's linearizable keys with their `backup`, before a restore.

        A dry run returns the keys deleted since the backup, which it needs to predict the outcome.
        A real run returns an empty set.

        Overwrite mode also counts the keys that the backup lacks. If such a key belongs to an
        object being overwritten, such as a LangGraph thread, a real run deletes the key.
        """
        deleted: list[bytes] = []
        if not self._overwrite and not (self._dry_run and backup.keys):
            return set()
        saved = dict(zip(backup.keys, backup.versions, strict=True))
        async for page in liveness_of(self._reader, self._values, partition):
            deleted += [key for key, is_live in page.items() if not is_live and key in saved]
            if self._overwrite:
                # Also deletes unsaved keys that belong to an overwritten multi-key object.
                await self._count_unsaved([x for x in page if page[x] and x not in saved])
        if not self._dry_run:
            return set()
        # In another cluster, a tombstone may have a lower version than the backup's value.
        versions = await versions_of(self._nodes, partition, deleted)
        return {x for x in deleted if x not in versions or versions[x] >= saved[x]}

    async def _count_unsaved(self, keys: Sequence[bytes]) -> None:
        if (database := self._source.database) is not None:
            unsure = [] if database else list(filter(may_be_own, keys))
            found = zip(unsure, await self._values.get(unsure), strict=True)
            values = {key: one.value for key, one in found}
            keys = [key for key in keys if is_in_database(database, key, values.get(key))]
        roots = {key: self._root_of(key) for key in keys}
        surplus = [key for key, root in roots.items() if root in self._rewound]
        selected = sum(map(self._source.selects, roots.values()))
        self._done.counts.add(Outcome.DELETED, len(surplus))
        self._done.counts.add(Outcome.ONLY_IN_CLUSTER, selected - len(surplus))
        if not self._dry_run:
            await self._values.delete(surplus)

    async def _restore(self, rows: Sequence[ExactRow], deleted: Collection[bytes]) -> None:
        held = dict(zip(rows, await self._values.get([row.key for row in rows]), strict=True))
        for row in rows:
            # Rows that are not in the backup remain, and they need the current column types.
            if held[row].version and self._source.has_types_of_rows(row.key):
                del held[row]
            elif any(is_lock(row.key, one.value, one.left_ms) for one in (row, held[row])):
                del held[row]
                self._done.keys += 1
                self._done.locks += 1
                if len(self._done.lock_keys) < NAMED_LOCKS:
                    self._done.lock_keys.append(row.key.decode(errors="backslashreplace"))
        written = await self._write(held, deleted)
        for row, found in held.items():
            outcome = self._outcome(row, found, row.key in written)
            self._done.counts.add(outcome)
            self._done.expired += found.value is None and self._has_expired(row)
            if outcome is Outcome.STAY_DELETED and (root := self._root_of(row.key)) != row.key:
                self._left_alone.add(root)
            if self._dry_run:
                self._done.count(found.version, row.version)
        self._done.keys += len(held)
        self._done.written += 0 if self._dry_run else len(written)
        self._bytes += sum(len(row.value) for row in rows)

    async def _write(
        self, held: dict[ExactRow, ExactResult], deleted: Collection[bytes]
    ) -> set[bytes]:
        """Write the rows that need it, given what their keys hold. Return the keys written."""
        wanted = [row for row, found in held.items() if self._may_write(row, found)]
        # This kind of write comes first even in an overwrite. It takes a key far beyond the version
        # in the backup, which clients may know from another cluster.
        older = [row for row in wanted if held[row].version < row.version]
        if self._dry_run:
            written = {row.key for row in older if row.key not in deleted}
        else:
            written = await self._values.restore(self._aged(older))
        if self._overwrite:
            forced = [x for x in wanted if x.key not in written and self._must_force(x, held[x])]
            if not self._dry_run:
                await self._values.put(self._aged(forced))
                await self._skip_versions([row for row in forced if not tracks_parts(row.key)])
            written.update(row.key for row in forced)
        return written

    async def _skip_versions(self, roots: Sequence[ExactRow]) -> None:
        # A set that was in use during the backup may have gaps. Its readers take them for damage,
        # unless a jump in the root's version shows that the set was restored.
        held = zip(roots, await self._values.get([row.key for row in roots]), strict=True)
        await self._values.restore(
            [
                row._replace(version=one.version + 1)
                for row, one in held
                if one.value == row.value and not has_jumped(row.version, one.version)
            ]
        )

    def _must_force(self, row: ExactRow, found: ExactResult) -> bool:
        # A root's lifetime starts anew, so that of its parts must, or it would outlive them.
        if row.key in self._rewound or (row.left_ms and self._root_of(row.key) in self._rewound):
            return True
        return not self._is_same(row, found)

    def _may_write(self, row: ExactRow, found: ExactResult) -> bool:
        if self._root_of(row.key) in self._left_alone or self._has_expired(row):
            return False
        # Any value with a lifetime may be a program's own kind of lock.
        may_be_held = found.value is not None and bool(row.left_ms or found.left_ms)
        return self._overwrite or not may_be_held or self._is_in_object(row)

    def _is_in_object(self, row: ExactRow) -> bool:
        return composite_of_root(self._root_of(row.key)) is not None

    def _aged(self, rows: Sequence[ExactRow]) -> list[ExactRow]:
        """Return `rows` with the lifetimes that they have left now."""
        return [
            row._replace(left_ms=max(1, self._left_ms(row)))
            if row.left_ms and not self._is_in_object(row)
            else row
            for row in rows
        ]

    def _outcome(self, row: ExactRow, found: ExactResult, is_written: bool) -> Outcome:
        is_live = found.value is not None
        if self._is_same(row, found):
            return Outcome.PRESENT
        if is_written:
            return Outcome.OVERWRITTEN if is_live and self._overwrite else Outcome.RESTORED
        if self._overwrite:
            return Outcome.ONLY_IN_CLUSTER if is_live else Outcome.WITHOUT_VALUE
        if self._has_expired(row):
            return Outcome.WITHOUT_VALUE
        return Outcome.KEEP_NEWER if is_live else Outcome.STAY_DELETED

    def _is_same(self, row: ExactRow, found: ExactResult) -> bool:
        if found.value != row.value or bool(found.left_ms) != bool(row.left_ms):
            return False
        # An earlier restore may have given the key the whole lifetime that it had at the backup.
        is_as_long = SHORTENED * self._left_ms(row) <= found.left_ms <= row.left_ms
        return found.version == row.version or is_as_long

    def _has_expired(self, row: ExactRow) -> bool:
        """Return whether the TTL of the backed-up `row` has run out."""
        if self._is_in_object(row):  # decided once, so that all its keys agree
            return self._root_of(row.key) in self._expired_roots
        return bool(row.left_ms) and self._left_ms(row) <= 0

    def _left_ms(self, row: ExactRow) -> int:
        return self._source.left_ms(row, self._clock())


class MissingExactRestorer(ExactRestorer):
    """Restores only absent keys. Its writes are conditional, so a concurrent write always stays.

    A multi-key object is missing if its root key is. One that has changed is left as it is.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        # Each absent root key, with the key prefixes under which its object lists its parts.
        self._missing_roots: dict[bytes, tuple[bytes, ...]] = {}

    def _look_at_root(self, row: ExactRow, found: ExactResult) -> None:
        if found.value is None and not self._has_expired(row):
            self._missing_roots[row.key] = data_prefixes(row.key, row.value)
        elif found.value != row.value or found.left_ms:
            self._left_alone.add(row.key)

    async def _look_at_partition(self, partition: int, backup: ExactColumns) -> set[bytes]:
        # A thread that lost only its head has left later parts, which would mix with its next ones.
        if any(self._missing_roots.values()):
            saved = set(backup.keys)
            async for page in liveness_of(self._reader, self._values, partition):
                later = [x for x in page if page[x] and x not in saved and self._is_left_over(x)]
                self._done.counts.add(Outcome.DELETED, len(later))
                if not self._dry_run:
                    await self._values.delete(later)
        return set()

    async def _create(self, absent: ExactColumns) -> set[bytes]:
        return await self._values.put_if(absent._replace(versions=[0] * len(absent.keys)).rows())

    def _is_left_over(self, key: bytes) -> bool:
        return key.startswith(self._missing_roots.get(self._root_of(key), ()))

    async def _write(
        self, held: dict[ExactRow, ExactResult], deleted: Collection[bytes]
    ) -> set[bytes]:
        wanted = [
            row._replace(version=0 if found.value is None else found.version)
            for row, found in held.items()
            if self._may_write(row, found) and (found.value is None or self._must_renew(row, found))
        ]
        if self._dry_run:
            return {row.key for row in wanted}
        written = await self._values.put_if(self._aged(wanted))
        await self._skip_versions([x for x in held if x.key in written and not tracks_parts(x.key)])
        refused = {row.key for row in wanted} - written
        overtaken = [row for row in held if row.key in refused]  # the report needs their new values
        held.update(zip(overtaken, await self._values.get([x.key for x in overtaken]), strict=True))
        return written

    def _must_renew(self, row: ExactRow, found: ExactResult) -> bool:
        # A restored root must not outlive its remaining parts.
        is_needed = self._root_of(row.key) in self._missing_roots and found.value == row.value
        return is_needed and bool(found.left_ms)


def _batches(rows: Sequence[ExactRow]) -> list[list[ExactRow]]:
    return list(batches_of(((row, len(row.value)) for row in rows), MAX_KEYS, BATCH_BYTES))
