"""Creates, checks and deletes the stored deduplication sets of `first_seen` (see logic/keys.py).

A set is stored as an append-only log, plus a separate key that points to the log. A non-empty log
without this pointer key counts as damaged, unless it has a deletion marker.

A half-created or half-deleted set must not look damaged. So creation writes an empty log and its
checksum before the pointer key. Deletion writes the marker first, and removes it last.
"""

from collections.abc import AsyncIterable, AsyncIterator
from contextlib import suppress
from typing import Protocol

from dynamo_ray.add_ons.first_seen.logic import keys
from dynamo_ray.add_ons.first_seen.logic.checksums import (
    decode_record,
    empty_record,
    encode_record,
    first_record,
)
from dynamo_ray.add_ons.first_seen.logic.keys import CHECKSUM, VOID
from dynamo_ray.add_ons.first_seen.logic.messages import DAMAGED
from dynamo_ray.add_ons.first_seen.logic.segments import FIRST_SEGMENT, segment_key
from dynamo_ray.add_ons.first_seen.ray_task import warn
from dynamo_ray.client.results import ExactFound, ExactWritten
from dynamo_ray.client.time_budget import TimeBudget
from dynamo_ray.core.exact.version_floors import has_jumped
from dynamo_ray.errors import BadRequestError, ConditionFailedError, steps
from dynamo_ray.process import runtime

DELETE_KEYS = 1000
ROLLED_BACK = (
    "first_seen's set {!r} lacks some claims since a restore or `repair accept-loss`, so their"
    " keys can be granted again; restore a later backup of the set, if there is one"
)


class RawExactKeys(Protocol):
    """The client methods for linearizable keys that `first_seen` needs. Values are raw bytes."""

    async def get(self, key: bytes, *, timeout_s: float | None) -> ExactFound: ...
    async def put(
        self, key: bytes, value: bytes, *, if_version: int = ..., timeout_s: float | None = None
    ) -> ExactWritten: ...
    async def delete(
        self, key: bytes, *, if_version: int = ..., timeout_s: float | None = None
    ) -> object: ...
    async def delete_many(self, keys: list[bytes]) -> object: ...
    def keys(
        self, prefix: bytes, *, after: bytes | None, limit: int, timeout_s: float | None
    ) -> AsyncIterable[bytes]: ...
    def _with_timeout(self, timeout_s: float | None) -> RawExactKeys: ...


class DamagedSetError(BadRequestError):
    """The error for a set whose exact keys are missing or were changed."""


class StoredSet:
    def __init__(self, exact: RawExactKeys, name: bytes, budget: TimeBudget) -> None:
        self._exact, self._name, self._budget = exact, name, budget
        self._id_key, self._logs = keys.ID_PREFIX + name, keys.logs_of(name)

    def log_of(self, id_: ExactFound) -> bytes:
        return b"%b%b:" % (self._logs, id_.value or b"")

    async def open(self) -> ExactFound:
        """Open or create the deduplication set, and return its id. Raises if the set is damaged."""
        while True:
            id_ = await self._get(self._id_key)
            if await self._is_damaged(id_):
                if await self.is_current(id_):
                    raise DamagedSetError(DAMAGED.text)
            elif id_.value is not None:
                return id_
            elif created := await self._create():
                return created

    async def is_current(self, id_: ExactFound) -> bool:
        return (await self._get(self._id_key)).version == id_.version

    async def accept_rollback(self, id_: ExactFound) -> bool:
        """Reset the checksum of the deduplication set's log if the log was rolled back.

        A rollback (a restore or `repair accept-loss`) can drop log entries, so that the log would
        look corrupt. `id_` is the result of reading the key that points to the log.
        Returns True if there was a rollback.
        """
        log = self.log_of(id_)
        stored = await self._get(log + CHECKSUM)
        if stored.value is None:
            record = None if keys.needs_checksum(log) else empty_record(log)
        else:
            record = decode_record(log, stored.value)
        # A rollback shows as a jump in the version of `id_`, the key that holds the set's id.
        if record is None or not has_jumped(record.id_version, id_.version):
            return False
        name = self._name.decode(errors="backslashreplace")
        warn(ROLLED_BACK.format(name))
        empty = encode_record(log, empty_record(log)._replace(id_version=id_.version))
        with suppress(ConditionFailedError):
            await self._put(log + CHECKSUM, empty, stored.version)
        return True

    async def forget(self) -> None:
        with steps.reported():
            while (id_ := await self._get(self._id_key)).value is not None:
                if keys.is_id(id_.value):
                    await self._exact.put(self.log_of(id_) + VOID, b"")
                    steps.note("marked the set as forgotten")
                with suppress(ConditionFailedError):
                    await self._exact.delete(self._id_key, if_version=id_.version)
                    steps.note("emptied the set")
                    break
            await self.delete_old_logs()

    async def delete_old_logs(self) -> None:
        async for log in self._each_log():
            if await self._is_being_created(log):
                continue
            # An id is written before the segments of its log, so those of any other are garbage.
            if log != self.log_of(await self._get(self._id_key)):
                await self._delete_log(log)

    async def _is_damaged(self, id_: ExactFound) -> bool:
        """Return whether `id_`, the pointer to a deduplication set's data, is lost or corrupt."""
        if id_.value is not None:
            log = self.log_of(id_)
            if not keys.is_id(id_.value):
                return True
            if keys.needs_checksum(log) or (await self._get(log + CHECKSUM)).value is not None:
                return False
        async for log in self._each_log():
            if log != self.log_of(id_) and await self._has_lost_its_id(log):
                return True
        return False

    async def _has_lost_its_id(self, log: bytes) -> bool:
        # The reads follow the life of a log, so that it cannot be made and forgotten in between.
        return (
            await self._has_keys(log)
            and log != self.log_of(await self._get(self._id_key))
            and (await self._get(log + VOID)).value is None
            and await self._has_keys(log)
        )

    async def _has_keys(self, log: bytes) -> bool:
        record = (await self._get(log + CHECKSUM)).value
        if record not in (None, encode_record(log, first_record(log))):
            return True
        # A call that overlaps forgetting can leave segments behind, but not the first one.
        for number in (0, 1) if keys.needs_checksum(log) else (0,):
            if (await self._get(segment_key(log, number))).value is None:
                return False
        return True

    async def _is_being_created(self, log: bytes) -> bool:
        is_bare = {*await self._list(log, None, 3)} <= {segment_key(log, 0), log + CHECKSUM}
        return is_bare and not await self._has_keys(log)

    async def _create(self) -> ExactFound | None:
        """Create the deduplication set. Return its id, or None if a concurrent call created it."""
        id_ = keys.new_id(runtime.random_bytes(keys.ID_BYTES))
        log = self.log_of(ExactFound(id_, 0))
        first = {
            segment_key(log, 0): FIRST_SEGMENT,
            log + CHECKSUM: encode_record(log, first_record(log)),
        }
        for key, value in first.items():
            await self._put(key, value, 0)
        with suppress(ConditionFailedError):
            return ExactFound(id_, await self._put(self._id_key, id_, 0))
        for key in first:
            with self._budget.step() as left_s:
                await self._exact.delete(key, timeout_s=left_s)
        return None

    async def _delete_log(self, log: bytes) -> None:
        after = None
        while listed := await self._list(log, after, DELETE_KEYS):
            await self._exact.delete_many([key for key in listed if key != log + VOID])
            after = listed[-1]
        await self._exact.delete(log + VOID)

    async def _each_log(self) -> AsyncIterator[bytes]:
        """Yield the key prefix of each append-only log stored under this deduplication set's name.

        A set keeps its contents in one log. Others can be left over, for example from a deletion.
        """
        after = None
        while listed := await self._list(self._logs, after, 1):
            id_, colon, _ = listed[0].removeprefix(self._logs).partition(b":")
            log = self._logs + id_ + colon
            if colon:
                yield log
            after = max(listed[0], log + VOID if colon else log)

    async def _list(self, prefix: bytes, after: bytes | None, limit: int) -> list[bytes]:
        with self._budget.step() as left_s:
            listing = self._exact.keys(prefix, after=after, limit=limit, timeout_s=left_s)
            return [key async for key in listing]

    async def _get(self, key: bytes) -> ExactFound:
        with self._budget.step() as left_s:
            return await self._exact.get(key, timeout_s=left_s)

    async def _put(self, key: bytes, value: bytes, version: int) -> int:
        with self._budget.step() as left_s:
            return (await self._exact.put(key, value, if_version=version, timeout_s=left_s)).version
