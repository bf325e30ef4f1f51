"""Listing and reading the exact (linearizable) keys of a whole cluster."""

import asyncio
import re
from collections.abc import AsyncGenerator, Iterator, Sequence
from functools import partial
from itertools import repeat
from typing import Any

from dynamo_ray.add_ons.keys import LOCK_TAG, KeyKind, is_value_of, kind_of
from dynamo_ray.admin.scan import Reader, open_reader
from dynamo_ray.client.arguments import Columns
from dynamo_ray.client.exact.operations import (
    ExactGets,
    ExactResult,
    ExactWrites,
    ForgottenError,
    new_result,
)
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.client.transport.flow_control import FlowControl
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.batches import batches_of
from dynamo_ray.core.client.exact import ExactWrite
from dynamo_ray.core.messages.exact import ExactDone, Kind, Outcome
from dynamo_ray.core.scan.listing import ExactColumns, ExactRow, Listed, TooFewOwners
from dynamo_ray.core.versions.expiry import TTL_MAX_MS
from dynamo_ray.errors import DynamoError, OperationTimeoutError, UnavailableError
from dynamo_ray.wire.keys import Credentials

__all__ = [
    "ExactRow",
    "Values",
    "is_lock",
    "keys_of",
    "liveness_of",
    "pages_of",
    "parts_of",
    "scan_exact",
]

BATCH_KEYS, BATCH_BYTES = 1000, 4 * 1024 * 1024

OPTIONS = BatchOptions(5.0)
RETRY_FOR_S, PAUSE_S = 15.0, 0.2
HOLDER = re.compile(rb"[^\n]{0,255}:[0-9]+:%b[0-9a-f]{16}" % LOCK_TAG.encode())
_DONE = int(Outcome.DONE)
_new_write = partial(tuple.__new__, ExactWrite)  # skips the constructor's Python code


def is_lock(key: bytes, value: bytes | None, left_ms: int) -> bool:
    """Return whether an exact key is a held lock, or LangGraph's record of a running process."""
    if value is None or not left_ms:
        return False
    kind = kind_of(key)
    is_turn = (kind is KeyKind.TURN or kind is KeyKind.HEARTBEAT) and is_value_of(kind, value)
    return is_turn or bool(HOLDER.fullmatch(value))


class _Gets(ExactGets):
    """Gets with bare tuples as results, which cost Python's garbage collector far less."""

    def results(self, reply: ExactDone) -> list[Any]:
        self.measure(reply.values, len(reply.outcomes) - len(reply.failures))
        return list(zip(reply.outcomes, reply.versions, reply.values, reply.left_ms, strict=True))


class Values:
    """Reads and restores linearizable keys in batches, retrying transient failures for a while."""

    def __init__(self, session: Session) -> None:
        traffic = FlowControl(session)
        self._gets, self._writes = _Gets(traffic), ExactWrites(traffic)

    async def get(self, keys: Sequence[bytes]) -> list[ExactResult]:
        return list(map(new_result, await self.get_tuples(keys)))

    async def get_tuples(self, keys: Sequence[bytes]) -> list[tuple[Any, ...]]:
        """Return the fields of each key's ExactResult."""
        deadline = asyncio.get_running_loop().time() + RETRY_FOR_S
        return await _retried(self._gets, (keys,), OPTIONS, deadline)

    async def restore(self, rows: Sequence[ExactRow]) -> set[bytes]:
        """Write a backup's linearizable keys to the cluster, and return the keys written.

        A key is skipped if the cluster has deleted it, or has the same or a later version.
        """
        return await self.restore_columns(ExactColumns(*zip(*rows, strict=True))) if rows else set()

    async def restore_columns(self, saved: ExactColumns) -> set[bytes]:
        """Do the same as `restore`."""
        writes = zip(saved.keys, saved.values, repeat(Kind.RESTORE), saved.versions, saved.left_ms)
        return await self._write(list(map(_new_write, writes)))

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
                columns = (*zip(*rows, strict=True), ids)  # a retried operation keeps its id
                ends = await _retried(self._writes, columns, OPTIONS.again(), deadline)
            sent, rows, refusals = rows, [], []
            for row, end in zip(sent, ends, strict=True):
                # Ids are rejected if this client's time was behind. It is now corrected, so retry.
                if type(end) is ForgottenError:
                    rows.append(row)
                    refusals.append(end)
                elif end.outcome == _DONE:
                    done.add(row.key)
        return done


async def _retried(
    kind: ExactGets | ExactWrites, columns: Columns, again: BatchOptions, deadline: float
) -> list[Any]:
    """Return the operations' results. Transient failures are retried with the options `again`."""
    ends = await kind.many(columns, OPTIONS) if columns[0] else []
    left = [at for at, end in enumerate(ends) if not isinstance(end, tuple)]
    while left := [at for at in left if _should_retry(ends[at], deadline)]:
        await asyncio.sleep(PAUSE_S)
        failed = tuple([column[at] for at in left] for column in columns)
        for at, end in zip(left, await kind.many(failed, again), strict=True):
            ends[at] = end
    return ends


def _should_retry(result: ExactResult | DynamoError, deadline: float) -> bool:
    """Return True for a transient error to retry, and False for a success or a refused id.

    Raises `result` if it is a permanent error, or a transient one after `deadline`.
    """
    if not isinstance(result, DynamoError) or isinstance(result, ForgottenError):
        return False
    is_transient = result.retryable or isinstance(result, OperationTimeoutError)
    if not is_transient or asyncio.get_running_loop().time() > deadline:
        raise result
    return True


async def keys_of(
    reader: Reader, partition: int, lost: set[int] | None = None
) -> AsyncGenerator[list[bytes]]:
    """Yield a partition's linearizable keys, in batches small enough to read in one request.

    Raises UnavailableError unless a majority of the owners can list the keys. To tolerate lost
    Paxos state, pass a set as `lost`. An affected partition is then skipped and added to the set.
    """
    # Every key whose write was acknowledged before the call is included. Some may have been deleted
    # or have expired since.
    majority = reader.config.settings.n // 2 + 1
    async for page in pages_of(reader, partition, lost):
        sizes = page.sizes(majority)
        for keys in parts_of(list(sizes), list(sizes.values())):
            yield keys


async def liveness_of(
    reader: Reader, values: Values, partition: int
) -> AsyncGenerator[dict[bytes, bool]]:
    """Yield a partition's linearizable keys in pages of {key: True if live, False if deleted}."""
    majority = reader.config.settings.n // 2 + 1
    async for listed in pages_of(reader, partition):
        page = {key: listed.summaries_at(row) for row, key in enumerate(listed.keys)}
        latest = {key: max(known) for key, known in page.items()}
        # A value that only a minority has may be one whose tombstone a compaction has removed.
        unsure = [x for x, one in latest.items() if one.version and page[x].count(one) < majority]
        for keys in parts_of(unsure, [latest[key].size for key in unsure]):
            for key, found in zip(keys, await values.get(keys), strict=True):
                if found.value is None:
                    del latest[key]
        yield {key: bool(one.version) for key, one in latest.items() if one.ballot}


async def pages_of(
    reader: Reader, partition: int, lost: set[int] | None = None
) -> AsyncGenerator[Listed]:
    """Yield the listing of a partition, with its tombstones. See `keys_of` for `lost`."""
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
        yield page


def parts_of[T](rows: Sequence[T], sizes: Sequence[int]) -> Iterator[list[T]]:
    if 0 < len(rows) <= BATCH_KEYS and sum(sizes) <= BATCH_BYTES:
        return iter([list(rows)])
    return batches_of(zip(rows, sizes, strict=True), BATCH_KEYS, BATCH_BYTES)


async def scan_exact(session: Session, credentials: Credentials) -> AsyncGenerator[list[bytes]]:
    async with open_reader(session, credentials) as reader:
        for partition in range(reader.config.settings.partitions):
            async for keys in keys_of(reader, partition):
                yield keys
