"""Listing and reading the exact (linearizable) keys of a whole cluster."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Iterator, Sequence
from typing import Any, TypeVar

from dynamo_ray.add_ons import KeyKind, is_value_of, kind_of
from dynamo_ray.admin.scan import Reader, open_reader
from dynamo_ray.client.exact.operations import ExactGets, ExactResult, ExactWrites, ForgottenError
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.client.transport.flow_control import FlowControl
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.batches import batches_of
from dynamo_ray.core.client.exact import ExactWrite
from dynamo_ray.core.messages.exact import Kind, Outcome
from dynamo_ray.core.messages.read_replies import AgreedValue
from dynamo_ray.core.messages.summaries import KeySummary, summary_from
from dynamo_ray.core.scan.listing import ExactRow, TooFewOwners
from dynamo_ray.core.versions.expiry import TTL_MAX_MS
from dynamo_ray.errors import DynamoError, OperationTimeoutError, UnavailableError
from dynamo_ray.wire.keys import Credentials

__all__ = [
    "ExactRow",
    "Values",
    "is_lock",
    "keys_of",
    "liveness_of",
    "parts_of",
    "rows_of",
    "scan_exact",
]

BATCH_KEYS, BATCH_BYTES = 500, 4 * 1024 * 1024
T = TypeVar("T")

OPTIONS = BatchOptions(5.0)
RETRY_FOR_S, PAUSE_S = 15.0, 0.2
HOLDER = re.compile(rb"[^\s:]{0,255}:([1-9][0-9]{0,6}):(?!20[0-9]{6}$)([0-9a-f]{8}){1,2}")
"""The value of a lock in every release: host, process id and random digits, which are no date."""
MAX_PID = 2**22


def is_lock(key: bytes, value: bytes | None, left_ms: int) -> bool:
    """Return whether an exact key is a held lock, or LangGraph's record of a running process."""
    if value is None or not left_ms:
        return False
    kind = kind_of(key)
    is_turn = (kind is KeyKind.TURN or kind is KeyKind.HEARTBEAT) and is_value_of(kind, value)
    holder = HOLDER.fullmatch(value)
    return is_turn or (holder is not None and int(holder[1]) <= MAX_PID)


class Values:
    """Reads and restores linearizable keys in batches, retrying transient failures for a while."""

    def __init__(self, session: Session) -> None:
        traffic = FlowControl(session)
        self._gets, self._writes = ExactGets(traffic), ExactWrites(traffic)

    async def get(self, keys: Sequence[bytes]) -> list[ExactResult]:
        found: dict[bytes, ExactResult] = {}
        deadline = asyncio.get_running_loop().time() + RETRY_FOR_S
        while left := [key for key in keys if key not in found]:
            for key, one in zip(left, await self._gets.many((left,), OPTIONS), strict=True):
                if not _should_retry(one, deadline):
                    found[key] = one
            if len(found) < len({*keys}):
                await asyncio.sleep(PAUSE_S)
        return [found[key] for key in keys]

    async def restore(self, rows: Sequence[ExactRow]) -> set[bytes]:
        """Write a backup's linearizable keys to the cluster, and return the keys written.

        A key is skipped if the cluster has deleted it, or has the same or a later version.
        """
        return await self._write(
            [ExactWrite(row.key, row.value, Kind.RESTORE, row.version, row.left_ms) for row in rows]
        )

    async def put(self, rows: Sequence[ExactRow]) -> None:
        """Overwrite linearizable keys unconditionally with the values and TTLs of `rows`."""
        puts = [
            ExactWrite(row.key, row.value, Kind.PUT, None, min(row.left_ms, TTL_MAX_MS))
            for row in rows
        ]
        await self._write(puts)

    async def put_if(self, rows: Sequence[ExactRow]) -> set[bytes]:
        """Write the keys that have their row's version (0 if absent), and return those written."""
        puts = [
            ExactWrite(row.key, row.value, Kind.PUT, row.version, min(row.left_ms, TTL_MAX_MS))
            for row in rows
        ]
        return await self._write(puts)

    async def delete(self, keys: Sequence[bytes]) -> None:
        await self._write([ExactWrite(key, None, Kind.DELETE) for key in keys])

    async def _write(self, rows: Sequence[ExactWrite]) -> set[bytes]:
        done, deadline = set[bytes](), asyncio.get_running_loop().time() + RETRY_FOR_S
        refusals: list[ForgottenError] = []
        while rows:
            with self._writes.ids(len(rows), refusals) as ids:
                results = list(zip(rows, await self._sent(rows, ids, deadline), strict=True))
            answered = [(row, one) for row, one in results if not isinstance(one, DynamoError)]
            done.update(row.key for row, one in answered if one.outcome == Outcome.DONE)
            # Ids are rejected if this client's time was behind. It is now corrected, so retry.
            rows = [row for row, one in results if isinstance(one, ForgottenError)]
            refusals = [one for _, one in results if isinstance(one, ForgottenError)]
        return done

    async def _sent(
        self, rows: Sequence[ExactWrite], ids: Sequence[bytes], deadline: float
    ) -> list[Any]:
        ends: list[Any] = [None] * len(rows)
        left, options = [*range(len(rows))], OPTIONS
        while left:
            # A retried operation keeps its id.
            columns = tuple(zip(*[(*rows[at], ids[at]) for at in left], strict=True))
            failed = []
            for at, end in zip(left, await self._writes.many(columns, options), strict=True):
                ends[at] = end
                if not isinstance(end, ForgottenError) and _should_retry(end, deadline):
                    failed.append(at)
            left, options = failed, OPTIONS.again()
            if left:
                await asyncio.sleep(PAUSE_S)
        return ends


def _should_retry(result: ExactResult | DynamoError, deadline: float) -> bool:
    """Return True if `result` is a transient error to retry, and False if it is a success.

    Raises `result` if it is a permanent error, or a transient one after `deadline`.
    """
    if not isinstance(result, DynamoError):
        return False
    is_transient = result.retryable or isinstance(result, OperationTimeoutError)
    if not is_transient or asyncio.get_running_loop().time() > deadline:
        raise result
    return True


async def rows_of(
    reader: Reader, values: Values, partition: int, lost: set[int] | None = None
) -> AsyncGenerator[list[ExactRow], None]:
    async for keys in keys_of(reader, partition, lost):
        read: list[ExactResult | AgreedValue] = []
        if await reader.has_lost_logs(partition):  # a get may need a vote
            read += await reader.peek(partition, keys)
        else:
            read += await values.get(keys)
        found = zip(keys, read, strict=True)
        yield [
            ExactRow(key, one.value, one.version, one.left_ms)
            for key, one in found
            if one.value is not None
        ]


async def keys_of(
    reader: Reader, partition: int, lost: set[int] | None = None
) -> AsyncGenerator[list[bytes], None]:
    """Yield a partition's linearizable keys, in batches small enough to read in one request.

    Raises UnavailableError unless a majority of the owners can list the keys. To tolerate lost
    Paxos state, pass a set as `lost`. An affected partition is then skipped and added to the set.
    """
    # Every key whose write was acknowledged before the call is included. Some may have been deleted
    # or have expired since.
    majority = reader.config.settings.n // 2 + 1
    async for page in _summaries_of(reader, partition, lost):
        sizes = {}
        for key, known in page.items():
            # A tombstone at a minority may never be committed, so a get must decide about its key.
            is_unsure = (latest := max(known)).ballot and known.count(latest) < majority
            if is_unsure or any(summary.version for summary in known):
                sizes[key] = max(summary.size for summary in known)
        for keys in parts_of(list(sizes), list(sizes.values())):
            yield keys


async def liveness_of(
    reader: Reader, values: Values, partition: int
) -> AsyncGenerator[dict[bytes, bool], None]:
    """Yield a partition's linearizable keys in pages of {key: True if live, False if deleted}."""
    majority = reader.config.settings.n // 2 + 1
    async for page in _summaries_of(reader, partition):
        latest = {key: max(known) for key, known in page.items()}
        # A value that only a minority has may be one whose tombstone a compaction has removed.
        unsure = [x for x, one in latest.items() if one.version and page[x].count(one) < majority]
        for keys in parts_of(unsure, [latest[key].size for key in unsure]):
            for key, found in zip(keys, await values.get(keys), strict=True):
                if found.value is None:
                    del latest[key]
        yield {key: bool(one.version) for key, one in latest.items() if one.ballot}


async def _summaries_of(
    reader: Reader, partition: int, lost: set[int] | None = None
) -> AsyncGenerator[dict[bytes, list[KeySummary]], None]:
    # Wait for owners that are still recovering their votes, unless a partition is already lost.
    async for page in reader.exact(partition, may_wait=not lost):
        if isinstance(page, TooFewOwners) and page.is_lost and lost is not None:
            lost.add(partition)
            return
        if isinstance(page, TooFewOwners):
            copies = reader.config.settings.n
            answered, needed = copies - len(page.incomplete), copies // 2 + 1
            text = (
                f"{answered} of {copies} owners listed their exact keys in partition {partition};"
                f" with fewer than {needed}, some keys may be missing"
            )
            raise UnavailableError(needed, answered, text)
        rows = zip(page.keys, page.summaries, strict=True)
        yield {key: [*map(summary_from, summaries.values())] for key, summaries in rows}


def parts_of(rows: Sequence[T], sizes: Sequence[int]) -> Iterator[list[T]]:
    return batches_of(zip(rows, sizes, strict=True), BATCH_KEYS, BATCH_BYTES)


async def scan_exact(
    session: Session, credentials: Credentials
) -> AsyncGenerator[list[bytes], None]:
    async with open_reader(session, credentials) as reader:
        for partition in range(reader.config.settings.partitions):
            async for keys in keys_of(reader, partition):
                yield keys
