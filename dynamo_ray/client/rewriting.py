"""Reads a key whose values will be written back, and makes sure that no replaced node gave them.

A node that was replaced while it was cut off goes on answering the coordinators on its side, with
values whose tombstones may be gone. A read from two owners is safe, because the second knows of the
replacement. A degraded read may come from that node, or from the last owner that is up. A write
tells them apart, because a replaced node gets none that two nodes acknowledge. So a degraded read
counts only if it includes a recent write of the same call. This needs coordinators that do not use
a replaced stand-in together with a node that has long known of that (`awaits_exchange`). See the
rule joint-removal in docs/internals/invariants.md.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Protocol

from dynamo_ray.client.arguments import Row, put_row
from dynamo_ray.client.results import CONCURRENT, Found, Written, state_of
from dynamo_ray.client.time_budget import TimeBudget
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.context import CLOCK_AT
from dynamo_ray.core.versions.duplicate_puts import is_mark
from dynamo_ray.core.versions.version import decode
from dynamo_ray.errors import OperationTimeoutError, TooManySiblingsError, UnavailableError
from dynamo_ray.process import runtime

READS = 12  # each may go to another coordinator
RECENT_MS = 10_000  # far less than a replacement and the removal of a tombstone take
NOT_CURRENT = "too few owners of the key answered, and those that did may have been replaced"
NO_ROOM = (
    "too few owners of the key answered, and the key has reached limits.siblings or"
    " limits.sibling_bytes, which leaves no room for the write that checks such a read"
    " (`dynamo-ray usage` lists such keys)"
)


class Client(Protocol):
    """The parts of AsyncClient that these reads need. Values are raw bytes."""

    _get_options: BatchOptions
    _put_options: BatchOptions

    @property
    def session(self) -> Session: ...
    async def get(
        self,
        key: bytes,
        *,
        r: int | None = None,
        strict: bool | None = None,
        timeout_s: float | None = None,
    ) -> Found: ...
    async def _write_with_retries(self, row: Row, budget: TimeBudget, /) -> Written: ...


class RewriteReader:
    """Makes the reads of one call. `_dots` name its last write, acknowledged at `_written_ms`."""

    def __init__(self, client: Client, key: bytes, budget: TimeBudget) -> None:
        self._client, self._key, self._budget = client, key, budget
        self._dots: Sequence[Dot] = ()
        self._written_ms = 0
        self._has_answer = False  # some read has succeeded

    def on_written(self, dots: Sequence[Dot]) -> None:
        """Note that a write of this call has just been acknowledged, which can save another."""
        self._dots, self._written_ms = dots, runtime.wall_ms()

    async def read(self) -> Found:
        """Read the key. Raises UnavailableError if the values found may be a replaced node's."""
        for _ in range(READS):
            found, is_doubtful = await self._read_once()
            self._has_answer = True
            if not is_doubtful or not found.found:
                return found
            if not self._dots or abs(runtime.wall_ms() - self._written_ms) > RECENT_MS:
                await self._write_nothing()
            elif all(map(state_of(found).clock.covers, self._dots)):
                return found
            elif self._budget.is_exhausted:
                break
        raise UnavailableError(2, 1, NOT_CURRENT)

    async def read_or_create(self) -> Found:
        """Read a key that is about to be written, even if only unreachable owners can have it."""
        try:
            return await self.read()
        except UnavailableError:
            if self._has_answer or self._client._get_options.request.strict:
                raise
        # A degraded read fails if no node has the key, so give it a state. Assuming that it is
        # absent would be wrong if the cluster has come back between the read and the write.
        await self._write_nothing()
        return await self.read()

    async def _read_once(self) -> tuple[Found, bool]:
        """Return a read, and whether a replaced node alone may have answered it."""
        client, settings = self._client, self._client.session.settings
        r = client._get_options.request.quorum or settings.r
        w = client._put_options.request.quorum or settings.w
        # With W=1 nothing can be proved, and the caller wants to wait for no second node.
        is_too_few = r == 1 and w > 1
        if is_too_few:
            with suppress(UnavailableError, OperationTimeoutError):
                found = await self._get(r=2)
                return found, found.degraded
        found = await self._get()
        return found, found.degraded or is_too_few

    async def _get(self, **options: Any) -> Found:
        with self._budget.step() as left_s:
            return await self._client.get(self._key, timeout_s=left_s, **options)

    async def _write_nothing(self) -> None:
        """Write a tombstone that replaces only other tombstones, so no reader sees a change."""
        row = put_row(self._key, None, CONCURRENT, None)
        try:
            written = await self._client._write_with_retries(row, self._budget)
        except OperationTimeoutError as error:
            raise OperationTimeoutError(error.required, error.received, False) from None
        except TooManySiblingsError:  # its advice would be to do what this call is trying
            raise UnavailableError(2, 1, NO_ROOM) from None
        clock = decode(written.context[CLOCK_AT:]).clock
        dots = [*clock.beyond, *map(Dot._make, clock.vector.items())]
        self.on_written([dot for dot in dots if not is_mark(dot.writer)])
