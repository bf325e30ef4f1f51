"""Deletes the key of a shared value so that its items stay removed (rule lasting-removals).

A tombstone does not say which items it removed, so a concurrent compaction would bring all of them
back. The emptied value is therefore stored beside it, with the expiry DELETED_MS. Reads show that
value only if the key is written again, and it is removed together with the tombstone.
"""

import asyncio
import warnings
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import batched
from typing import Any, Protocol

from dynamo_ray.add_ons.crdt.degraded import DegradedFlag
from dynamo_ray.add_ons.crdt.encoding import decode, encode
from dynamo_ray.add_ons.crdt.logic.compaction import compact
from dynamo_ray.add_ons.crdt.logic.header import header, is_reservation, is_shared
from dynamo_ray.add_ons.crdt.logic.names import block_of, reserved_dot
from dynamo_ray.add_ons.crdt.logic.value import Kind, Part, Value, having_seen, merge
from dynamo_ray.add_ons.crdt.unconfirmed import HasTimeout, UnconfirmedError, UnconfirmedPuts
from dynamo_ray.client.arguments import Row, put_row
from dynamo_ray.client.results import CONCURRENT, Found, Written, as_degraded, state_of
from dynamo_ray.client.time_budget import TimeBudget
from dynamo_ray.core.versions import version
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.context import CLOCK_AT
from dynamo_ray.core.versions.expiry import DELETED_MS, absolute_ttl
from dynamo_ray.errors import (
    BadRequestError,
    BatchError,
    ClusterFullError,
    DynamoError,
    OverloadedError,
    ReadOnlyTokenError,
    TooManySiblingsError,
    ValueTooLargeError,
    WrongTypeError,
)

TRIES = 12
READ_AT_ONCE = 128  # keys, whose whole values are in memory together
RESERVED_S = 20.0  # or an interrupted call would make the deleted key exist for ever
NO_RECORD = (
    "the shared value {key!r} is deleted without a record of its items ({error}); if another"
    " program is changing it, they may come back, so delete it again then"
)


class Writer(HasTimeout, Protocol):
    """The AsyncClient methods that a delete needs."""

    async def get(self, key: bytes, *, timeout_s: float | None = None) -> Found: ...
    async def put(
        self,
        key: bytes,
        value: bytes,
        context: bytes,
        *,
        ttl_s: float | None,
        timeout_s: float | None,
    ) -> Written: ...
    async def _write_with_retries(self, row: Row, budget: TimeBudget, /) -> Written: ...


class BatchWriter(Writer, Protocol):
    async def get_many(self, keys: Iterable[bytes]) -> dict[Any, Found]: ...
    async def delete_many(self, keys: Iterable[bytes]) -> dict[Any, Written]: ...


class Deletion:
    """Sends the gets and puts that delete one key."""

    def __init__(
        self, client: Writer, key: bytes, kind: Kind, budget: TimeBudget, degraded: DegradedFlag
    ) -> None:
        self._client, self._key, self._kind, self._budget = client, key, kind, budget
        self._degraded = degraded
        self._reserved: list[Dot] = []
        self._unconfirmed = UnconfirmedPuts(client, budget)
        self.written: Written | None = None
        """The result of the latest write of a record or a tombstone."""

    async def run(self, found: Found, only_if_empty: bool = False) -> bool:
        """Delete the key, given a read of it. Return False if `only_if_empty` prevented that."""
        try:
            return await self._attempt(found, only_if_empty)
        except UnconfirmedError as error:
            timeout = error.timeout
        # A later read covers the siblings that have left no room.
        with suppress(DynamoError):  # rule known-outcomes
            for _ in range(TRIES):
                with suppress(UnconfirmedError, TooManySiblingsError):
                    return await self._attempt(await self._get(), only_if_empty)
                if self._budget.is_exhausted:
                    break
        raise timeout

    async def _attempt(self, found: Found, only_if_empty: bool) -> bool:
        try:
            if (shown := await self._with_earlier_deletes(found)) is None:
                return True
            if only_if_empty and not all(map(_is_empty, shown.values)):
                return False
            found = shown
            if any(map(is_shared, found.values)):
                await self._write(found, self._emptied(found), absolute_ttl(DELETED_MS))
        except ReadOnlyTokenError:
            raise
        except (BadRequestError, ClusterFullError, ValueTooLargeError) as error:
            # A delete must stay possible, because it is the way to make room.
            text = NO_RECORD.format(key=self._key, error=error)
            warnings.warn(text, RuntimeWarning, stacklevel=3)
        await self._write(found, None, 0)
        return True

    async def _with_earlier_deletes(self, found: Found) -> Found | None:
        """Return a read that shows the emptied values, or None if other deletes keep winning."""
        while not found.found and any(x.expiry_ms == DELETED_MS for x in state_of(found).versions):
            if len(self._reserved) == TRIES:
                if self._is_overtaken(state_of(found)):
                    return None
                raise OverloadedError(1, "too many clients are deleting this shared value at once")
            await self._reserve()
            found = await self._get()
        return found

    async def _get(self) -> Found:
        with self._budget.step() as left_s:
            return self._degraded.note(await self._client.get(self._key, timeout_s=left_s))

    def _is_overtaken(self, state: version.State) -> bool:
        # A delete writes its tombstone only once the emptied value is acknowledged. The check of a
        # degraded read writes one too, so a single such read is no proof.
        has_tombstone = any(one.kind == version.Kind.TOMBSTONE for one in state.versions)
        return has_tombstone and any(map(state.clock.covers, self._reserved))

    async def _reserve(self) -> None:
        with self._unconfirmed.watch(), self._budget.step() as left_s:
            written = await self._client.put(
                self._key, header(self._kind), CONCURRENT, ttl_s=RESERVED_S, timeout_s=left_s
            )
        if (dot := reserved_dot(version.decode(written.context[CLOCK_AT:]).clock)) is None:
            raise OverloadedError(1, "the owners of this shared value keep missing their deadlines")
        self._reserved.append(dot)

    def _emptied(self, found: Found) -> bytes:
        whole = compact(self._kind, state_of(found), _readable)
        # These reservations name no items, and would leave gaps between the ids seen.
        own = having_seen(self._kind, ((dot.writer, block_of(dot)) for dot in self._reserved))
        parts = {writer: Part(part.seen) for writer, part in merge([whole, own]).parts.items()}
        return encode(replace(whole, parts=parts))

    async def _write(self, found: Found, value: bytes | None, ttl_ms: int) -> None:
        row = (*put_row(self._key, value, found.context, None)[:-1], ttl_ms)
        with self._unconfirmed.watch(), self._budget.risking():
            written = await self._client._write_with_retries(row, self._budget)
        self.written = self._degraded.note(written)


async def delete_if_shared(client: Writer, key: bytes, found: Found) -> Written | None:
    """Do what `delete_key` does if `found` has a shared value. None leaves it to a plain delete."""
    if not any(map(is_shared, found.values)):
        return None
    kind, degraded = merge(map(_readable, found.values)).kind, DegradedFlag()
    deletion = Deletion(client, key, kind, TimeBudget(None), degraded)
    await deletion.run(degraded.note(found))
    written = deletion.written
    return as_degraded(written) if written is not None and degraded.is_set else written


async def delete_many(client: BatchWriter, keys: Sequence[bytes]) -> dict[Any, Written]:
    """Do what `client.delete_many` does, but delete shared values as `delete_key` does."""
    done: dict[Any, Written] = {}
    failures: dict[Any, DynamoError] = {}

    async def delete(key: bytes, found: Found) -> None:
        try:
            if (written := await delete_if_shared(client, key, found)) is not None:
                done[key] = written
        except DynamoError as error:
            failures[key] = error

    for some in batched(keys, READ_AT_ONCE, strict=False):
        try:
            reads = await client.get_many(some)
        except BatchError as error:
            reads = error.results
            failures |= error.failures
        shared = [one for one in reads.items() if any(map(is_shared, one[1].values))]
        await asyncio.gather(*(delete(*one) for one in shared))
    try:
        done |= await client.delete_many([x for x in keys if x not in done and x not in failures])
    except BatchError as error:
        done |= error.results
        failures |= error.failures
    if failures:
        raise BatchError(failures, done)
    return done


def is_deleted(found: Found) -> bool:
    """Return whether a key has no value, or only reservations beside the record of its delete."""
    if not found.found:
        return True
    values = [one for one in state_of(found).versions if one.kind == version.Kind.VALUE]
    return {one.expiry_ms for one in values if not is_reservation(one)} == {DELETED_MS}


def _is_empty(payload: bytes) -> bool:
    return is_shared(payload) and not any(one.entries for one in decode(payload).parts.values())


def _readable(payload: bytes) -> Value:
    """Decode a sibling, and take a plain or damaged one for empty."""
    with suppress(WrongTypeError):
        return decode(payload)
    return Value()
