"""Does the I/O for `exact.wait`, which waits for a key to change (logic: core/client/waits.py).

Long polls have their own connection, which closes shortly after the last wait. On a shared
connection their replies could go unread: the event loop stops reading a socket while synchronous
calls use it directly from their own threads (single_requests.py).
"""

import asyncio
import logging
import math
from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any, Protocol

from dynamo_ray.client.exact.operations import ExactGets, found_of
from dynamo_ray.client.results import ExactFound
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.client.transport.channels import Channel
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.client.outage_warnings import OutageWarnings
from dynamo_ray.core.client.timeouts import DefaultTimeout
from dynamo_ray.core.client.waits import Waits
from dynamo_ray.core.messages.encoding import BadMessageError, from_fields, to_fields
from dynamo_ray.core.messages.long_polls import POLL_TIMEOUT_S
from dynamo_ray.core.messages.watches import SUBSCRIBER_BYTES, ClientPoll, Notices
from dynamo_ray.errors import (
    ClosedError,
    DynamoError,
    OperationTimeoutError,
    UnavailableError,
    parts_of,
)
from dynamo_ray.process import runtime
from dynamo_ray.wire.peers import Peer

CONNECT_S = 1.0
LINGER_S = 30.0
STILL_WAITING = (
    "still waiting for the exact key %r, whose requests have failed for %.0f s (%s); check"
    " `dynamo-ray status`, or limit the wait with wait_s of exact.lock or timeout_s of exact.wait"
)

_log = logging.getLogger("dynamo_ray.client")

Waiter = asyncio.Future[ExactFound]


class Caller(Protocol):
    """The interface for checking whether a client was closed while waiting for a key to change."""

    closed: bool


class SessionWaits:
    def __init__(self, session: Session, gets: ExactGets) -> None:
        self._session, self._gets = session, gets
        self._loop = asyncio.get_running_loop()
        self._waits: Waits[Waiter] | None = None
        self._waiters: dict[Caller, dict[Waiter, None]] = {}
        self._tasks: set[asyncio.Task[Any]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._is_scheduled = self._is_connecting = self._is_closed = False
        self._channel: Channel | None = None  # for the polls
        self._chosen: Channel | None = None  # the session's channel to the same coordinator
        self._used_at = 0.0
        self._warnings = OutageWarnings()

    @property
    def _machine(self) -> Waits[Waiter]:
        if self._waits is None:
            self._waits = Waits(runtime.random_bytes(SUBSCRIBER_BYTES))
        return self._waits

    async def wait(
        self, key: bytes, after: int, timeout_s: float, caller: Caller, warn_after_s: float
    ) -> ExactFound:
        waiter: Waiter = self._loop.create_future()
        self._waiters.setdefault(caller, {})[waiter] = None
        self._machine.add(key, after, waiter, self._loop.time(), warn_after_s)
        self._schedule()
        timer = None
        if timeout_s < math.inf:
            timer = self._loop.call_later(timeout_s, self._time_out, key, after, waiter, timeout_s)
        try:
            return await waiter
        finally:
            if timer is not None:
                timer.cancel()
            self._machine.remove(key, after, waiter)
            del self._waiters[caller][waiter]
            if not self._waiters[caller]:
                del self._waiters[caller]
            self._schedule()

    def on_outage(self, key: bytes, timeout_s: float, error: DynamoError, failing_s: float) -> None:
        """Log, if a warning is due, that a wait or lock goes on waiting despite `error`."""
        if self._warnings.on_failure(failing_s, timeout_s, self._loop.time()):
            cause = parts_of(error)[0]  # its advice is for a call that has ended
            _log.warning(STILL_WAITING, key[:100], failing_s, cause)

    def end_closed(self) -> None:
        """Raise ClosedError in each pending `exact.wait` call whose client has been closed."""
        for waiters in [some for caller, some in self._waiters.items() if caller.closed]:
            for waiter in waiters:
                _fail(waiter, ClosedError("the client was closed during the wait; connect again"))

    def close(self) -> None:
        self._is_closed = True
        for task in self._tasks:
            task.cancel()
        if self._timer is not None:
            self._timer.cancel()
        self._disconnect()

    def _time_out(self, key: bytes, after: int, waiter: Waiter, timeout_s: float) -> None:
        if waiter.done():
            return
        error = self._machine.last_error(key)
        if error is None:
            text = f"the exact key was not seen to change after version {after} in {timeout_s:g} s"
            error = OperationTimeoutError(0, 0, False, text)
        elif isinstance(error, OperationTimeoutError):
            text = f"the exact key could not be read before the wait ended after {timeout_s:g} s"
            error = UnavailableError(self._session.settings.n // 2 + 1, 0, text)
        _fail(waiter, error)

    def _schedule(self) -> None:
        if not self._is_scheduled and not self._is_closed and not self._loop.is_closed():
            self._is_scheduled = True
            self._loop.call_soon(self._step)

    def _step(self) -> None:
        """Send the reads and long polls that `exact.wait` needs now; schedule the next step."""
        self._is_scheduled = False
        if self._is_closed:
            return
        waiters = (one for some in self._waiters.values() for one in some)
        if self._waiters and all(one.done() for one in waiters):
            return  # the loop may be ending, and each of them schedules a step as it leaves
        machine, now = self._machine, self._loop.time()
        for key in machine.take_reads(now):
            self._spawn(self._read(key), partial(machine.on_read_cancelled, key))
        while self._channel is not None and machine.polls_at <= now:
            self._poll(self._channel, machine.take_poll())
        if machine.polls_at <= now and not self._is_connecting:
            self._is_connecting = True
            self._spawn(self._connect(), self._on_connect_cancelled)
        due = min(machine.reads_at, math.inf if self._is_connecting else machine.polls_at)
        if not machine.is_empty:
            self._used_at = now
        elif now >= self._used_at + LINGER_S:
            self._disconnect()
        else:
            due = min(due, self._used_at + LINGER_S)
        if due < self._timer_at:
            self._set_timer(due)

    def _set_timer(self, due: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = due
        self._timer = self._loop.call_at(max(due, self._loop.time() + 0.001), self._on_timer)

    def _on_timer(self) -> None:
        self._timer, self._timer_at = None, math.inf
        self._step()

    def _spawn(self, work: Any, on_cancelled: Callable[[float], None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(partial(self._on_done, on_cancelled))

    def _on_done(self, on_cancelled: Callable[[float], None], task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if task.cancelled():  # a program may cancel all tasks of its loop, and then go on
            on_cancelled(self._loop.time())
            self._schedule()

    def _on_connect_cancelled(self, now: float) -> None:
        self._is_connecting = False
        self._machine.on_unsubscribed(now)

    async def _read(self, key: bytes) -> None:
        options = BatchOptions(DefaultTimeout(self._session.settings.times.timeout_s))
        try:
            found = found_of(await self._gets.one((key,), options, self))
        except DynamoError as error:
            for one in self._machine.on_read_failed(key, error, error.retryable, self._loop.time()):
                _fail(one, error)
            failing_s, timeout_s = self._machine.outage(key, self._loop.time())
            self.on_outage(key, timeout_s, error, failing_s)
        else:
            for one in self._machine.on_read(key, found.version, self._loop.time()):
                if not one.done():
                    one.set_result(found)
        self._schedule()

    async def _connect(self) -> None:
        """Open the connection for long polls, preferring a different coordinator than last time."""
        session, before = self._session, self._chosen
        ordered = [one for one in session.ordered() if one.connected]
        self._chosen = chosen = min(ordered, key=lambda one: one is before, default=None)
        if isinstance(chosen, Peer):
            self._channel = await session.connect_again(chosen, CONNECT_S)
        else:
            self._channel = chosen
        self._is_connecting = False
        if self._channel is None:
            self._machine.on_unsubscribed(self._loop.time())
        self._schedule()

    def _disconnect(self) -> None:
        channel, self._channel = self._channel, None
        if isinstance(channel, Peer):
            channel.close()

    def _poll(self, channel: Channel, poll: ClientPoll) -> None:
        # A channel through Ray abandons its calls when it is closed, so it cannot time this one.
        timer = self._loop.call_later(POLL_TIMEOUT_S, self._on_polled, poll, None, None)
        fields = channel.remote_expiry(int(POLL_TIMEOUT_S * 1000)), *to_fields(poll)
        on_reply = partial(self._on_reply, poll, timer)
        channel.call(poll.KIND, fields, on_reply, partial(self._on_polled, poll, timer))

    def _on_reply(
        self, poll: ClientPoll, timer: asyncio.TimerHandle, kind: int, fields: list[Any]
    ) -> None:
        try:
            reply = from_fields(kind, fields)
        except BadMessageError:
            reply = None
        self._on_polled(poll, timer, reply)

    def _on_polled(self, poll: ClientPoll, timer: asyncio.TimerHandle | None, outcome: Any) -> None:
        if timer is not None:
            timer.cancel()
        reply = outcome if isinstance(outcome, Notices) else None
        if not self._machine.on_polled(poll, reply, self._loop.time()):
            self._disconnect()
        self._schedule()


def _fail(waiter: Waiter, error: Exception) -> None:
    if not waiter.done():
        waiter.set_exception(copy(error))  # each raise adds to an exception's traceback
