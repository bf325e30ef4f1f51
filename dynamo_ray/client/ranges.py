"""Prefix queries: the paging and the iterators behind a client's `keys` and `scan`.

Queries are read-only, so an unanswered request is retried at any coordinator.
"""

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Mapping
from itertools import accumulate
from typing import Any, TypedDict, TypeVar

from dynamo_ray.client.arguments import Key, bool_of, int_of, key_bytes, quorum_of, timeout_of
from dynamo_ray.client.results import Found
from dynamo_ray.client.transport.failover import ask_channel
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.client.timeouts import DefaultTimeout
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.ranges import NOTHING, SIZES, ClientRange, RangeDone
from dynamo_ray.errors import (
    BadRequestError,
    DynamoError,
    OperationTimeoutError,
    OverloadedError,
    UnavailableError,
    shown,
)
from dynamo_ray.process import runtime

T = TypeVar("T")
GetMany = Callable[[list[bytes]], Awaitable[Mapping[Any, Any]]]

KEYS_PER_PAGE = 1000
SHOWN_ROWS = 10
FETCH_BYTES = 4 * 1024 * 1024  # approximate size of the values fetched per request
PAGE_TIMEOUT_S = 10.0
PAUSE_S = 0.1
MIN_TIMEOUT_S = 0.01
NOT_READ = "some keys may be missing: too few owners answered the reads of their values"


class ExactScanOptions(TypedDict, total=False):
    after: Key | None
    limit: int | None
    partial: bool
    timeout_s: float | None


class ScanOptions(ExactScanOptions, total=False):
    r: int | None


class ScanCursor:
    def __init__(
        self,
        prefix: Key,
        after: Key | None = None,
        limit: int | None = None,
        partial: bool = False,
        r: int | None = None,
        timeout_s: float | None = None,
    ) -> None:
        self._left = None if limit is None else int_of("limit must be an integer", limit)
        if self._left is not None and self._left < 0:
            raise BadRequestError(f"limit must be at least 0, not {shown(self._left)}")
        self.r = None if r is None else quorum_of("r", r)
        self.timeout_s = None if timeout_s is None else timeout_of(timeout_s)
        self.degraded = False
        self.prefix = key_bytes(prefix)
        self._after = b"" if after is None else key_bytes(after)
        self._allows_partial = bool_of("partial", partial)
        self._keys: list[bytes] = []  # listed keys whose values have not been read yet
        self._sizes: list[int] = []  # of those values
        self._wants_sizes = False  # until the first values are needed
        self._is_last = False

    async def keys(self, session: Session, r: int, timeout_s: float, exact: bool) -> list[bytes]:
        wanted = most = KEYS_PER_PAGE if self._left is None else min(self._left, KEYS_PER_PAGE)
        while not self._is_last and wanted:
            measure = SIZES if self._wants_sizes else NOTHING
            request = ClientRange(self.prefix, self._after, most, r, exact, measure)
            done = await _page(session, request, timeout_s, self._allows_partial)
            self.degraded |= done.incomplete > 0
            self._after, self._is_last = done.end, done.last
            if done.keys:
                keys, self._sizes = list(done.keys[:wanted]), list(done.measures[:wanted])
                if len(keys) < len(done.keys):
                    self._after, self._is_last = keys[-1], False
                self._count(len(keys))
                return keys
            most = KEYS_PER_PAGE  # this page had only deleted keys, and there may be many more
        return []

    async def rows(
        self, next_keys: Callable[[], Awaitable[list[bytes]]], get_many: GetMany
    ) -> list[tuple[bytes, Any]]:
        """Return a scan's next (key, read result) pairs, or an empty list if there are no more."""
        self._wants_sizes = True
        while True:
            self._keys = self._keys or await next_keys()
            if not self._keys:
                return []
            fitting = bisect_right([*accumulate(self._sizes)], FETCH_BYTES)
            part = self._keys[: max(1, fitting)]
            found = await get_many(part)
            rows = [(key, found[key]) for key in part if found[key].found]
            if len(rows) < len(part) and any(_may_be_missed(found[key]) for key in part):
                if not self._allows_partial:
                    raise UnavailableError(0, 0, NOT_READ)
                self.degraded = True
            self._keys, self._sizes = self._keys[len(part) :], self._sizes[len(part) :]
            self._count(len(rows) - len(part))
            if rows:
                return rows

    def _count(self, given: int) -> None:
        if self._left is not None:
            self._left -= given


def _may_be_missed(found: Any) -> bool:
    """Return whether a read may show a delete that the owners have since overwritten."""
    return isinstance(found, Found) and found.degraded and not found.found


FetchPage = Callable[[ScanCursor], Coroutine[Any, Any, list[T]]]
Decode = Callable[[Any], T] | None  # applies the codec to a row, as it is yielded


class RowBuffer[T]:
    def __init__(self, position: ScanCursor) -> None:
        self.position = position
        self.read: deque[T] = deque()
        self._reading: asyncio.Task[bool] | None = None

    async def fetch_more(self, more: FetchPage[T]) -> bool:
        """Buffer the next page of a prefix query, fetched by `more()`. Return False at the end."""
        loop = asyncio.get_running_loop()
        while True:
            task = self._reading
            if task is None or task.done() or task.get_loop() is not loop:  # e.g. after a fork
                task = self._reading = loop.create_task(self._read_page(more))
                task.add_done_callback(lambda done: done.cancelled() or done.exception())
            await asyncio.wait([task])  # the page is kept even if the caller is cancelled
            if not task.cancelled():  # a program may cancel all tasks except the caller's
                return task.result()

    async def _read_page(self, more: FetchPage[T]) -> bool:
        try:
            page = await more(self.position)
            self.read.extend(page)
            return bool(page)
        finally:
            self._reading = None


class _BaseRange[T, Fetch]:
    def __init__(self, position: ScanCursor, fetch_more: Fetch, decode: Decode[T] = None) -> None:
        self._rows: RowBuffer[T] = RowBuffer(position)
        self._fetch_more, self._decode = fetch_more, decode

    @property
    def degraded(self) -> bool:
        """True if keys may be missing because too few nodes replied (only with `partial=True`)."""
        return self._rows.position.degraded

    def __repr__(self) -> str:
        return f"{type(self).__name__}(prefix={self._rows.position.prefix!r})"


class AsyncRange(_BaseRange[T, FetchPage[T]], AsyncIterator[T]):
    """The single-use async iterator that `AsyncClient.keys` and `AsyncClient.scan` return.

    Several tasks may share it; each key goes to one of them.
    """

    async def __anext__(self) -> T:
        while not self._rows.read:
            if not await self._rows.fetch_more(self._fetch_more):
                raise StopAsyncIteration
        row = self._rows.read.popleft()
        return row if self._decode is None else self._decode(row)


class Range(_BaseRange[T, Callable[[RowBuffer[T]], bool]], Iterator[T]):
    """The single-use iterator that `Client.keys` and `Client.scan` return.

    Several threads may share it; each key goes to one of them.
    """

    def __next__(self) -> T:
        while True:
            try:
                row = self._rows.read.popleft()
            except IndexError:  # a check would not do: another thread may take the last row
                pass
            else:
                return row if self._decode is None else self._decode(row)
            if not self._fetch_more(self._rows):
                raise StopIteration

    def _repr_pretty_(self, printer: Any, cycle: bool) -> None:
        """Preview the iterator's next items in IPython or Jupyter, without consuming them."""
        while len(self._rows.read) <= SHOWN_ROWS and self._fetch_more(self._rows):
            pass
        rows = list(self._rows.read)
        lines = [repr(self._decode(row) if self._decode else row) for row in rows[:SHOWN_ROWS]]
        printer.text("\n  ".join([repr(self), *lines, *["…"] * (len(rows) > SHOWN_ROWS)]))


async def _page(
    session: Session, request: ClientRange, timeout_s: float, partial: bool
) -> RangeDone:
    """Fetch one page of keys for a prefix query, retrying at other coordinators if necessary.

    Raises UnavailableError if too few nodes reply, unless `partial` allows an incomplete page.
    """
    loop = asyncio.get_running_loop()
    retry_until = ends_at = loop.time() + timeout_s
    if type(timeout_s) is DefaultTimeout:
        # Extend the default time-out: the first query after an idle period can take seconds.
        ends_at = max(ends_at, loop.time() + PAGE_TIMEOUT_S)
    short: RangeDone | None = None
    refusal: Refused | None = None
    while True:
        for channel in session.ordered():
            left_s = ends_at - loop.time()
            if left_s <= MIN_TIMEOUT_S:
                break
            reply = await ask_channel(session, channel, request, left_s)
            if isinstance(reply, RangeDone):
                if not reply.incomplete:
                    return reply
                is_second = short is not None
                # Keep the more complete page, as the last request may have had little time.
                short = min(short or reply, reply, key=_incompleteness)
                if partial and is_second and not session.own_fault():
                    return short
                break  # missing nodes may answer in a moment
            refusal = reply or refusal
        if (fault := session.own_fault()) and not fault.retryable:
            raise fault
        pause_s = min(PAUSE_S, retry_until - loop.time())
        is_refused = short is None and refusal is not None and refusal.code == Code.BAD_REQUEST
        if pause_s <= MIN_TIMEOUT_S or is_refused:
            if partial and short is not None:
                return short
            raise fault or _error(short, refusal, timeout_s)
        await runtime.sleep(pause_s)


def _incompleteness(page: RangeDone) -> tuple[int, int]:
    return page.incomplete, -page.received


def _error(short: RangeDone | None, refusal: Refused | None, timeout_s: float) -> DynamoError:
    if short is not None:
        text = (
            f"some keys may be missing: {short.incomplete:,} partitions have fewer than"
            f" {short.needed} owners that listed all their keys (as few as {short.received})"
        )
        return UnavailableError(short.needed, short.received, text)
    if refusal is not None and refusal.code == Code.BAD_REQUEST:
        return BadRequestError(refusal.text)
    if refusal is not None and refusal.code == Code.OVERLOADED:
        return OverloadedError(PAUSE_S, refusal.text)
    text = refusal.text if refusal else f"no coordinator listed any keys within {timeout_s:g} s"
    return OperationTimeoutError(0, 0, False, text)
