"""Deletes the keys with a prefix, for `delete_prefix` and the command `delete --prefix`."""

import warnings
from collections.abc import AsyncIterator, Sequence
from typing import Any, Protocol

from dynamo_ray.client.arguments import Key, key_bytes
from dynamo_ray.client.results import Written
from dynamo_ray.errors import BadRequestError, BatchError, DynamoError, steps

BATCH_KEYS = 1000


class KeySpace(Protocol):
    """The ordinary or the exact keys of an asynchronous client without a codec."""

    def keys(self, prefix: bytes, /) -> AsyncIterator[bytes]: ...
    async def _delete_listed(self, keys: Sequence[bytes], /) -> dict[Any, Any]: ...
    async def _forget_tables(self, prefix: bytes, /) -> None: ...


class PrefixDeletion:
    """Deletes listed keys in batches, and counts the outcomes. Call `finish` after the last."""

    def __init__(self, space: KeySpace, prefix: Key) -> None:
        self._space, self._prefix = space, key_bytes(prefix)
        if not self._prefix:
            raise BadRequestError("an empty prefix would delete every key; pass a longer one")
        self.deleted = self.degraded = 0
        self.failures: dict[bytes, DynamoError] = {}

    async def delete(self, keys: Sequence[bytes]) -> None:
        try:
            done = await self._space._delete_listed(keys)
        except BatchError as error:
            self.failures |= error.failures
            done = error.results
        if done and not self.deleted:
            steps.note("began to delete the keys")
        self.deleted += len(done)
        self.degraded += sum(isinstance(one, Written) and one.degraded for one in done.values())

    async def finish(self) -> None:
        """Remove the records of the tables that are gone. A row must never outlast its record."""
        if not self.failures:
            await self._space._forget_tables(self._prefix)

    async def run(self) -> int:
        """List and delete the keys, with only one batch in memory. Return their number."""
        with steps.reported():
            batch: list[bytes] = []
            async for key in self._space.keys(self._prefix):
                batch.append(key)
                if len(batch) == BATCH_KEYS:
                    await self.delete(batch)
                    batch = []
            await self.delete(batch)
            await self.finish()
        if self.failures:
            text = f"{len(self.failures):,} keys were not deleted, and {self.deleted:,} were"
            raise BatchError(self.failures, text=f"{text}; call delete_prefix again")
        if self.degraded:
            warnings.warn(
                f"fewer owners than W took {self.degraded:,} of the deletes, so values may return"
                " when the others are back; call delete_prefix again then",
                RuntimeWarning,
                stacklevel=3,
            )
        return self.deleted
