"""Reads the keys that a restore has selected from a backup, grouped by the cluster's partitions."""

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from itertools import groupby
from operator import itemgetter, not_
from typing import TypeVar, cast

from dynamo_ray.add_ons.keys import COLUMNS_PREFIX, kind_of
from dynamo_ray.admin.add_ons import DATABASE_PREFIXES
from dynamo_ray.admin.backup import accessing
from dynamo_ray.admin.restore_selection import has_types_of_rows, selects, within_database
from dynamo_ray.core.scan.listing import ExactColumns, ExactRow
from dynamo_ray.errors import BackupRefusedError
from dynamo_ray.native.columns import partitions_of
from dynamo_ray.storage import archive
from dynamo_ray.storage.archive import Backup
from dynamo_ray.storage.codec import Columns
from dynamo_ray.storage.disk import Folder
from dynamo_ray.storage.errors import StorageError

T = TypeVar("T")
_Saved = tuple[bytes, int, int]  # an ExactRow without its key


class Source:
    """Reads a verified backup, and groups its keys by their partition in the target cluster.

    An exact key is plain if it has no lifetime and belongs to no add-on. It is then no lock, and
    depends on no other key, so a restore can handle whole columns of such keys.

    With a Redis `database`, the backup is read as if it had no other keys. With `is_key`, the
    prefix selects only the key that equals it.
    """

    def __init__(
        self,
        folder: Folder,
        backup: Backup,
        prefix: bytes,
        partitions: int,
        database: int | None = None,
        is_key: bool = False,
    ) -> None:
        self.backup, self.partitions, self.database = backup, partitions, database
        self.prefix, self.is_key = DATABASE_PREFIXES[database or 0] + prefix, is_key
        self._folder = folder
        # Keys that have no value to restore, and are too large for the cluster.
        self.omitted, self.omitted_exact = set[bytes](), set[bytes]()
        self.highest_version = backup.exact_watermark  # of all exact keys, once they are verified
        self._mixed_files: set[int] = set()  # those with exact keys that are not plain

    def matches(self, key: bytes) -> bool:
        return key == self.prefix if self.is_key else key.startswith(self.prefix)

    def selects(self, key: bytes) -> bool:
        """Return whether the user has asked for the exact key `key`."""
        return key == self.prefix if self.is_key else selects(self.prefix, key)

    def has_types_of_rows(self, key: bytes) -> bool:
        """Return whether `key` is the record of a table whose rows may be selected."""
        is_beyond = self.is_key and not self.prefix.startswith(key.removeprefix(COLUMNS_PREFIX))
        return has_types_of_rows(self.prefix, key) and not is_beyond

    def on_verified(self, file: int, saved: ExactColumns) -> ExactColumns:
        """Note what a file of exact keys holds, and return its selected plain keys."""
        self.highest_version = max(self.highest_version, max(saved.versions, default=0))
        saved = within_database(self.database, saved)
        if not all(are_plain := _are_plain(saved)):
            self._mixed_files.add(file)
        return self._within_prefix(saved.where(are_plain))

    def split(self, saved: ExactColumns) -> tuple[ExactColumns, list[ExactRow]]:
        """Return the selected plain keys, and all keys that are not plain."""
        if not self._mixed_files:
            return self._within_prefix(saved), []
        are_plain = _are_plain(saved)
        others = saved.where([*map(not_, are_plain)])
        return self._within_prefix(saved.where(are_plain)), others.rows()

    def _within_prefix(self, saved: ExactColumns) -> ExactColumns:
        return saved.where([*map(self.matches, saved.keys)]) if self.prefix else saved

    def states(self) -> AsyncIterator[tuple[int, dict[bytes, bytes]]]:
        """Yield (partition, {key: state}) for the eventually consistent keys to be restored."""
        return self._by_partition(self.backup.files, self._read_states)

    async def exact_keys(self) -> AsyncIterator[tuple[int, ExactColumns]]:
        """Yield each partition with all its exact keys, whatever the prefix."""
        async for partition, rows in self._by_partition(self.backup.exact_files, self._read_exact):
            yield partition, _columns_of(rows)

    async def other_rows(self) -> AsyncIterator[list[ExactRow]]:
        """Yield each partition's exact keys that are not plain, whatever the prefix."""
        async for _, rows in self._by_partition(self._mixed_files, self._read_exact):
            yield self.split(_columns_of(rows))[1]

    def left_ms(self, row: ExactRow, now_ms: int) -> int:
        """Return the lifetime that an exact key with a TTL has left; 0 or less if none."""
        return row.left_ms - max(0, now_ms - self.backup.origin.created_ms - self.backup.took_ms)

    def selected(self, columns: Columns) -> tuple[Sequence[bytes], Sequence[bytes]]:
        """Return the keys of a file that the prefix selects, and their states."""
        if self.database is not None:
            return [], []
        keys, states, prefix = columns.keys, cast("list[bytes]", columns.states), self.prefix
        end = bisect_right(keys, prefix, key=lambda key: key if self.is_key else key[: len(prefix)])
        selected = slice(bisect_left(keys, prefix), end)
        return keys[selected], states[selected]

    def _read_states(self, partition: int) -> dict[bytes, bytes]:
        columns = archive.read_file(self._folder, self.backup, partition)
        states = dict(zip(*self.selected(columns), strict=True))
        for key in states.keys() & self.omitted:
            del states[key]
        return states

    def _read_exact(self, partition: int) -> dict[bytes, _Saved]:
        saved = archive.read_exact_file(self._folder, self.backup, partition)
        saved = within_database(self.database, saved)
        rows = dict(zip(saved.keys, zip(*saved[1:], strict=True), strict=True))
        for key in rows.keys() & self.omitted_exact:
            del rows[key]
        return rows

    async def _by_partition(
        self, files: Collection[int], read: Callable[[int], dict[bytes, T]]
    ) -> AsyncIterator[tuple[int, dict[bytes, T]]]:
        # Both sides cut the same ring into equal parts, so each file is needed only for a while.
        pending: dict[int, dict[bytes, T]] = {}
        unread = sorted(files, reverse=True)
        for partition in range(self.partitions):
            end = (partition + 1) * self.backup.origin.partitions
            while unread and unread[-1] * self.partitions < end:
                try:
                    with accessing("the restore stopped partway, and must be repeated: "):
                        rows = await asyncio.to_thread(read, file := unread.pop())
                except StorageError as error:  # the file was damaged after it was verified
                    raise BackupRefusedError(
                        "the restore stopped partway because a file of the backup"
                        f" {self._folder.name}/{self.backup.name} cannot be read ({error});"
                        " restore again from an intact copy"
                    ) from error
                for target, some in self._regrouped(file, rows):
                    pending.setdefault(target, {}).update(some)
            yield partition, pending.pop(partition, {})

    def _regrouped(self, file: int, rows: dict[bytes, T]) -> Iterator[tuple[int, dict[bytes, T]]]:
        """Split the rows of the backup's partition `file` by their partition in the cluster."""
        if self.backup.origin.partitions == self.partitions:
            yield file, rows
            return
        items, place_of = list(rows.items()), partitions_of(list(rows), self.partitions).__getitem__
        for partition, group in groupby(sorted(range(len(items)), key=place_of), place_of):
            yield partition, dict(map(items.__getitem__, group))


def _columns_of(rows: dict[bytes, _Saved]) -> ExactColumns:
    values, versions, left_ms = ([*map(itemgetter(at), rows.values())] for at in range(3))
    return ExactColumns([*rows], values, versions, left_ms)


def _are_plain(saved: ExactColumns) -> list[bool]:
    return [
        not (left_ms or kind_of(key) or key.startswith(COLUMNS_PREFIX))
        for key, left_ms in zip(saved.keys, saved.left_ms, strict=True)
    ]
