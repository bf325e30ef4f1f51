"""Reads the keys that a restore has selected from a backup, grouped by the cluster's partitions."""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from itertools import groupby
from typing import TypeVar, cast

from dynamo_ray.admin.backup import accessing
from dynamo_ray.core.scan.listing import ExactRow
from dynamo_ray.errors import BackupRefusedError
from dynamo_ray.native.columns import partitions_of
from dynamo_ray.storage import archive
from dynamo_ray.storage.archive import Backup
from dynamo_ray.storage.codec import Columns
from dynamo_ray.storage.disk import Folder
from dynamo_ray.storage.errors import StorageError

T = TypeVar("T")


class Source:
    """Reads a verified backup, and groups its keys by their partition in the target cluster."""

    def __init__(self, folder: Folder, backup: Backup, prefix: bytes, partitions: int) -> None:
        self.backup, self.prefix, self.partitions = backup, prefix, partitions
        self._folder = folder
        # Keys that have no value to restore, and are too large for the cluster.
        self.omitted, self.omitted_exact = set[bytes](), set[bytes]()

    def states(self) -> AsyncIterator[tuple[int, dict[bytes, bytes]]]:
        """Yield (partition, {key: state}) for the eventually consistent keys to be restored."""
        return self._by_partition(self.backup.files, self._read_states)

    def exact_rows(self) -> AsyncIterator[tuple[int, dict[bytes, ExactRow]]]:
        """Yield (partition, {key: row}) for all the backup's linearizable keys, unfiltered."""
        return self._by_partition(self.backup.exact_files, self._read_exact)

    def left_ms(self, row: ExactRow, now_ms: int) -> int:
        """Return the lifetime that an exact key with a TTL has left; 0 or less if none."""
        return row.left_ms - max(0, now_ms - self.backup.origin.created_ms - self.backup.took_ms)

    def selected(self, columns: Columns) -> tuple[Sequence[bytes], Sequence[bytes]]:
        """Return the keys of a file that begin with the prefix, and their states."""
        keys, states, prefix = columns.keys, cast("list[bytes]", columns.states), self.prefix
        end = bisect_right(keys, prefix, key=lambda key: key[: len(prefix)])
        selected = slice(bisect_left(keys, prefix), end)
        return keys[selected], states[selected]

    def _read_states(self, partition: int) -> dict[bytes, bytes]:
        columns = archive.read_file(self._folder, self.backup, partition)
        states = dict(zip(*self.selected(columns), strict=True))
        for key in states.keys() & self.omitted:
            del states[key]
        return states

    def _read_exact(self, partition: int) -> dict[bytes, ExactRow]:
        rows = archive.read_exact_file(self._folder, self.backup, partition)
        return {row.key: row for row in rows if row.key not in self.omitted_exact}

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
