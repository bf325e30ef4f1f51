"""Reads a consistent snapshot of a LangGraph thread, fetching older checkpoints on demand."""

import heapq
from collections.abc import Iterable, Sequence
from typing import NoReturn

from dynamo_ray.langgraph.connection import ExactConnection
from dynamo_ray.langgraph.errors import UnreadableDataError
from dynamo_ray.langgraph.layout import PIECE_BYTES, Page, ThreadKeys, id_bound
from dynamo_ray.langgraph.threads import ordering
from dynamo_ray.langgraph.threads.heads import decode_head
from dynamo_ray.langgraph.threads.page_listing import PageListing
from dynamo_ray.langgraph.threads.paging import FLUSH_BYTES
from dynamo_ray.langgraph.threads.records import (
    BlobRef,
    Body,
    CheckpointEntry,
    Entry,
    Head,
    SplitValue,
    WritesEntry,
    decode_page,
    references,
)

READ_AHEAD_PAGES = 16


class StaleSnapshotError(Exception):
    """The LangGraph thread was pruned or deleted during a read, which must be retried."""


class Snapshot:
    """A consistent view of a LangGraph thread's log, limited to `namespace` unless it is None."""

    def __init__(
        self, connection: ExactConnection, keys: ThreadKeys, head: Head, namespace: str | None
    ) -> None:
        self.head = head
        self._connection, self._keys = connection, keys
        self._listing = PageListing(keys, head, namespace)
        self._unread: list[Page] = []  # the listed pages, newest first
        self._has_read_pages = False
        self._entries: dict[int, Entry] = {}
        self._checkpoints: dict[tuple[str, str], CheckpointEntry] = {}
        self._writes: dict[tuple[str, str], list[WritesEntry]] = {}
        self._upcoming: list[int] = []  # a heap of the negated numbers that `older` has yet to pass
        self._values: dict[BlobRef, bytes] = {}
        # Only for a log that is out of order: the sort keys, and what `older` has yet to return.
        self._ranks: dict[ordering.Name, ordering.Rank] = {}
        self._sorted: list[CheckpointEntry] | None = None
        self._add(entry for entry in head.entries if namespace in (None, entry.namespace))

    async def latest(self) -> CheckpointEntry | None:
        """Return the most recent checkpoint, or None if there is none.

        Checkpoints are ordered by when they were first stored, but imported ones by their ids.
        """
        visible = [one for one in self._checkpoints.values() if not one.is_hidden]
        found = visible if visible and not self._has_read_pages else await self._older_in_log(1)
        last = max(found, key=lambda one: one.number, default=None)
        return (await self._sort())[-1] if last is not None and last.is_unordered else last

    async def older(self, most: int) -> list[CheckpointEntry]:
        """Return the next batch of checkpoints, going back in history, or [] at the end."""
        if not self.head.is_unordered:
            return await self._older_in_log(most)
        left = await self._sort()
        return [left.pop() for _ in range(min(most, len(left)))]

    def is_before(self, entry: CheckpointEntry, other: CheckpointEntry) -> bool:
        """Return whether checkpoint `entry` comes before `other` in the thread's history.

        Call `self.older()` at least once first, because it computes the sort order used here.
        """
        if not self.head.is_unordered:
            return entry.number < other.number
        return self._place(entry) < self._place(other)

    def _place(self, entry: CheckpointEntry) -> tuple[ordering.Rank, str, str]:
        name = entry.namespace, entry.id
        return self._ranks.get(name, (entry.id, 0)), entry.id, entry.namespace

    async def _sort(self) -> list[CheckpointEntry]:
        if self._sorted is None:
            self._ranks = ordering.ranks(await self.all_entries())
            visible = [one for one in self._checkpoints.values() if not one.is_hidden]
            self._sorted = sorted(visible, key=self._place)
        return self._sorted

    async def _older_in_log(self, most: int) -> list[CheckpointEntry]:
        found: list[CheckpointEntry] = []
        while len(found) < most:
            at_hand = -self._upcoming[0] if self._upcoming else 0
            listed = self._unread[0].last if self._unread else 0
            if self._listing.last > max(at_hand, listed):
                await self._list_more()
            elif listed > at_hand:
                await self._read(self._unread[: min(most, READ_AHEAD_PAGES)])
            elif self._upcoming:
                entry = self._entries[-heapq.heappop(self._upcoming)]
                current = self._checkpoints[entry.namespace, entry.id]
                if current is entry and not current.is_hidden:
                    found.append(current)
            else:
                break
        return found

    async def find(
        self, namespace: str, checkpoint_id: str, reads_ahead: bool = False
    ) -> CheckpointEntry | None:
        """Return the checkpoint with this id, or None.

        Also finds a pruned checkpoint that is still stored because a descendant depends on it. With
        `reads_ahead`, some older checkpoints are prefetched in the same request.
        """
        await self.fetch([checkpoint_id], reads_ahead)
        return self._checkpoints.get((namespace, checkpoint_id))

    async def fetch(self, ids: Sequence[str], reads_ahead: bool = False) -> None:
        """Load the stored batches of history that may hold the checkpoints `ids` or their writes.

        With `reads_ahead`, the same request also loads a few older batches.
        """
        if not ids:
            return
        lowest, highest = min(map(id_bound, ids)), max(map(id_bound, ids))
        while not self._listing.is_finished and lowest <= self._listing.highest:
            await self._list_more()
        pages = [page for page in self._unread if page.lowest <= highest and lowest <= page.highest]
        if pages and reads_ahead:
            earlier = [page for page in self._unread if page.last < pages[-1].last]
            pages += earlier[:READ_AHEAD_PAGES]
        await self._read(pages)

    def writes_of(self, checkpoint: CheckpointEntry) -> list[WritesEntry]:
        """Return the checkpoint's writes in commit order. The checkpoint must be fetched first."""
        writes = self._writes.get((checkpoint.namespace, checkpoint.id), [])
        return sorted(writes, key=lambda entry: entry.number)

    async def all_entries(self) -> list[Entry]:
        while not self._listing.is_finished:
            await self._list_more()
        await self._read(self._unread)
        return [self._entries[number] for number in sorted(self._entries)]

    async def load(self, bodies: Iterable[Body]) -> None:
        """Fetch and cache the separately stored large values that are needed to decode `bodies`.

        Each body is a serialized field of a checkpoint or task write: either inline bytes, or a
        reference to large values. All other values are evicted from the cache.
        """
        wanted = set(references(bodies))
        self._values = {one: value for one, value in self._values.items() if one in wanted}
        area = self.head.value_area
        pieces = {one: self._keys.pieces(area, one) for one in wanted - self._values.keys()}
        sizes = {key: min(one.size, PIECE_BYTES) for one, keys in pieces.items() for key in keys}
        found = await self._connection.get_many(sizes, sizes.__getitem__)
        if len(found) < len(sizes):
            await self.report_missing("a large value")
        for one, keys in pieces.items():
            self._values[one] = b"".join(found.pop(key).value or b"" for key in keys)

    def bytes_of(self, body: Body) -> bytes:
        if isinstance(body, SplitValue):
            return b"".join((body.header, *map(self.bytes_of, body.parts), body.tail))
        return self._values[body] if isinstance(body, BlobRef) else body

    async def report_missing(self, what: str) -> NoReturn:
        await self._check_current()
        raise UnreadableDataError(
            f"{what} of thread {self.head.thread_id[:100]!r} is missing;"
            " restore its keys from a backup, or delete the thread"
        )

    async def _list_more(self) -> None:
        listing = self._listing
        listed = await self._connection.keys(listing.prefix, listing.after, listing.limit)
        await self._check_current()  # pages may have been deleted during the listing
        self._unread = sorted([*self._unread, *listing.add(listed)], key=lambda page: -page.last)
        if listing.has_gap:
            await self.report_missing("a page")

    async def _read(self, pages: Sequence[Page]) -> None:
        if not pages:
            return
        found = await self._connection.get_many([page.key for page in pages], lambda _: FLUSH_BYTES)
        if len(found) < len(pages):
            await self.report_missing("a page")
        self._has_read_pages = True
        self._unread = [page for page in self._unread if page.key not in found]
        for page in found.values():
            self._add(decode_page(page.value or b""))

    def _add(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            self._entries[entry.number] = entry
            name = entry.namespace, entry.id
            if isinstance(entry, WritesEntry):
                self._writes.setdefault(name, []).append(entry)
            elif self._checkpoints.get(name, entry).number <= entry.number:  # the last put counts
                self._checkpoints[name] = entry
                heapq.heappush(self._upcoming, -entry.number)

    async def _check_current(self) -> None:
        found = await self._connection.get(self._keys.head)
        if found.value is None or decode_head(found.value)[0].page_area != self.head.page_area:
            raise StaleSnapshotError
