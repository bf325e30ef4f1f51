"""The base of AsyncClient: its session and options, and the sending of single puts."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from dynamo_ray.client.arguments import Key, Row, put_row, value_bytes
from dynamo_ray.client.results import Found, Written, as_degraded, as_written
from dynamo_ray.client.time_budget import TimeBudget
from dynamo_ray.client.transport.batching import BatchOptions, RepeatOptions
from dynamo_ray.client.transport.session import Session
from dynamo_ray.client.transport.shared_sessions import SharedSession
from dynamo_ray.client.update_queue import UpdateLock
from dynamo_ray.core.client.call import RESENT_FOR
from dynamo_ray.core.client.timeouts import DefaultTimeout, overall_s, queueing_s
from dynamo_ray.core.messages.options import NO_OPTIONS
from dynamo_ray.core.versions.expiry import absolute_ttl
from dynamo_ray.errors import BadRequestError, ClosedError, OperationTimeoutError
from dynamo_ray.process import runtime
from dynamo_ray.resolvers import Resolver

if TYPE_CHECKING:
    from dynamo_ray.native._compiled import Sender

T = TypeVar("T")
TOO_OLD = "the write is too old to be sent again"


class BaseClient:
    """The low-level reads and writes of bytes on which AsyncClient and the add-ons are built."""

    _exact_options = BatchOptions(0.0)  # those of exact keys with the default time-out

    def __init__(
        self, session: Session | SharedSession, resolver: Resolver[Any] | None = None
    ) -> None:
        super().__init__()
        self._shared = session if isinstance(session, SharedSession) else SharedSession(session)
        self._in_flight = _InFlight()
        self._resolver = resolver
        self._get_options = self._put_options = BatchOptions(self._shared.traffic.usual_s)

    @property
    def session(self) -> Session:
        """The session that holds this client's connections."""
        return self._shared.session

    @property
    def timeout_s(self) -> float:
        """The default timeout of operations, in seconds."""
        return float(self._shared.traffic.current_s(self._get_options.timeout_s))

    def _options(
        self,
        usual: BatchOptions,
        name: str = "",
        quorum: int | None = None,
        strict: bool | None = None,
        timeout_s: float | None = None,
    ) -> BatchOptions:
        self._check_loop()
        if self._in_flight.closed:
            raise ClosedError("the client is closed; connect again")
        if self._in_flight.move is not None:
            self._in_flight.move(self)
        if quorum is None and strict is None and timeout_s is None:  # saves a call
            return usual
        return usual.overridden(name, quorum, strict, timeout_s)

    def _check_loop(self) -> None:
        try:
            is_ours = asyncio.get_running_loop() is self._shared.loop
        except RuntimeError:
            is_ours = False
        if not is_ours:
            raise BadRequestError(
                "this client belongs to another event loop; call connect_async in the current loop,"
                " or call connect for a synchronous client that works in any loop or thread"
            )

    def _prepare_exact(
        self, timeout_s: float | None
    ) -> tuple[SharedSession, _InFlight, BatchOptions]:
        options = self._options(self._get_options, timeout_s=timeout_s)
        if type(options.timeout_s) is not DefaultTimeout:
            is_plain = options.request == NO_OPTIONS
            return (
                self._shared,
                self._in_flight,
                options if is_plain else BatchOptions(options.timeout_s),
            )
        if self._exact_options.timeout_s != self._shared.session.settings.times.timeout_s:
            # The same object finds its batch quickest.
            self._exact_options = BatchOptions(self._shared.traffic.usual_s)
        return self._shared, self._in_flight, self._exact_options

    async def _ask(self, kind: int, fields: Sequence[Any]) -> list[Any]:
        """Send an administrative request, such as status, to a coordinator; return the reply."""
        timeout_s = self._shared.traffic.current_s(self._options(self._get_options).timeout_s)
        answer = await self.session.request(kind, fields, timeout_s)
        return [json.loads(one) if isinstance(one, str) else one for one in answer]

    async def _write(self, row: Row, options: BatchOptions) -> Written:
        """Send a put or delete: at once from C if the client is idle, and else in a batch."""
        sender: Sender | None = self._shared.single_requests.sender
        in_flight = self._in_flight
        future: Awaitable[Any] | None
        if row[2] is None:
            future = self._shared.puts.one(row, options, in_flight)
        else:
            future = None if sender is None else sender.submit(row, options)
        in_flight.count += 1  # quicker than `with`
        try:
            result = await (future or self._shared.puts.add(row, options, in_flight))
        finally:
            in_flight.end()
        return as_written(result)

    async def _delete_unchecked(self, key: bytes, context: bytes) -> None:
        await self._write(put_row(key, None, context, None), self._options(self._put_options))

    async def _write_back(
        self,
        key: Key,
        changed: Any,
        found: Found,
        timeout_s: float | TimeBudget | None = None,
        ttl_s: float | None = None,
        expiry_ms: int | None = None,
    ) -> Written:
        """Write `changed`, the new value of an `update`, in place of the values in `found`.

        Deletes the key if `changed` is None. A timed-out write is retried with the same put id.
        Without `ttl_s`, the value expires at `expiry_ms`, which is by default that of `found`.
        """
        budget = TimeBudget.of(timeout_s)
        expiry_ms = found.expiry_ms if expiry_ms is None else expiry_ms
        value = None if changed is None else value_bytes(changed)
        row = put_row(key, value, found.context, None if value is None else ttl_s)
        if value is not None and ttl_s is None and expiry_ms:
            written = await self._write_expiring(row, expiry_ms, budget)
        else:
            written = await self._write_with_retries(row, budget)
        return as_degraded(written) if found.degraded else written

    async def _write_expiring(self, row: Row, expiry_ms: int, budget: TimeBudget) -> Written:
        """Write a value that expires at `expiry_ms`, the expiry of a value that was read."""
        return await self._write_with_retries((*row[:-1], absolute_ttl(expiry_ms)), budget)

    async def _write_with_retries(self, row: Row, budget: TimeBudget) -> Written:
        """Write the new value of an `update`, which is resent after a time-out."""
        with budget.step() as left_s:
            timeout_s, request, _ = self._options(self._put_options, timeout_s=left_s)
            if budget.risked is None:
                return await self._write(row, BatchOptions(timeout_s, request, True))
            age_s, life_s = budget.risked.age_s, self.session.settings.times.timeout_max_s
            if age_s + life_s > RESENT_FOR * life_s:
                budget.begin(0.0)  # ends the caller's retries
                raise OperationTimeoutError(0, 0, True, TOO_OLD)
            options = RepeatOptions(timeout_s, request, True)
            options.risked_at = self._shared.loop.time() - age_s
            return await self._write(row, options)

    def _change_terms(self) -> tuple[Hashable, float | None, float]:
        """Return (batching key, total time-out, queueing time-out) for a CRDT update.

        Updates can share a batch only if their batching keys are equal. The total time-out covers
        the whole update, and is None unless the user set one. The queueing time-out covers only
        the wait behind earlier updates. Both are in seconds.
        """
        timeout_s, reads, _ = self._options(self._get_options)
        limit_s = overall_s(timeout_s)
        options = id(self._shared.on_trace), reads, self._put_options.request, limit_s is None
        return options, limit_s, queueing_s(timeout_s)

    async def _lock(self, key: bytes, budget: TimeBudget) -> UpdateLock:
        """Acquire and return the lock that serializes this process's updates of `key`."""
        lock = self._new_lock(key)
        if not lock.try_take():
            with budget.step(queueing_s(self._get_options.timeout_s)) as left_s:
                await self._in_loop(partial(lock.take, left_s))
        return lock

    def _new_lock(self, key: bytes) -> UpdateLock:
        return UpdateLock(self._shared.turns, key)

    async def _in_loop(self, wait: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Await `wait()`. This is a hook for subclasses that must run it on another event loop."""
        return await wait()


class _InFlight:
    __slots__ = ("__weakref__", "_idle", "closed", "count", "move")

    def __init__(self) -> None:
        self.closed = False
        self.count = 0
        self.move: Callable[[BaseClient], None] | None = None  # set only in tests (moving.py)
        self._idle: asyncio.Event | None = None

    def __enter__(self) -> None:
        self.count += 1

    def __exit__(self, *_: object) -> None:
        self.end()

    def end(self) -> None:
        self.count -= 1
        if self._idle is not None and not self.count:
            self._idle.set()

    async def drain(self, timeout_s: float) -> None:
        if self.count:
            self._idle = asyncio.Event()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._idle.wait()


def wall_ms() -> int:
    return runtime.wall_ms()
