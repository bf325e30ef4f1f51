"""Acquires, renews and releases a distributed lock (core/client/lock.py) in a separate task.

The separate task lets a write to the lock's key finish even if the caller is cancelled. This
matters because releasing the lock needs the outcome of that write.
"""

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from dynamo_ray.client.exact.writer import Prepare
from dynamo_ray.client.results import ExactFound, ExactWritten
from dynamo_ray.core.client.lock import Action, Fault, LockMachine, Loss, Phase, Step, Terms
from dynamo_ray.errors import (
    ClosedError,
    ConditionFailedError,
    DynamoError,
    LockBusyError,
    LockLostError,
    OperationTimeoutError,
)
from dynamo_ray.process import runtime

CLOCK_CHECK_S = 1.0  # an event loop's timers stand still while the machine is suspended
CANCEL_S = 1.0  # the most that a cancelled caller waits for its attempt to be undone
RESTART_S = 0.1  # a loop that cancels all tasks because it ends is closed by then
CONNECT_S = 60.0  # the most that a wait spends on connecting a client that was forked or unpickled
MIN_TIMER_S = 0.001  # uvloop runs shorter timers at once


class LockKeys(Protocol):
    """The part of AsyncExactKeys that a lock uses."""

    _prepare: Prepare

    async def _connected(self, timeout_s: float | None) -> object: ...
    async def get(self, key: bytes, *, timeout_s: float) -> ExactFound: ...
    async def wait(self, key: bytes, *, after: int, timeout_s: float | None) -> ExactFound: ...
    async def delete(self, key: bytes, *, if_version: int, timeout_s: float) -> ExactWritten: ...
    async def put(
        self, key: bytes, value: bytes, *, if_version: int, ttl_s: float, timeout_s: float
    ) -> ExactWritten: ...
    async def renew(
        self, key: bytes, ttl_s: float, *, if_version: int, timeout_s: float
    ) -> ExactWritten: ...


class LockDriver:
    """Acquires, renews and finally releases a distributed lock, in the client's event loop.

    An instance serves one acquisition. Any thread may ask it whether the lock is still held.
    """

    def __init__(self, key: bytes, value: bytes, terms: Terms) -> None:
        self.key = key
        self.machine = LockMachine(value, terms)
        self._pid: int | None = None
        self._task: asyncio.Task[None] | None = None
        self._sleepers: dict[asyncio.Future[None], None] = {}
        self._is_stopped = False
        self._on_outage: Callable[[DynamoError, float], None] = lambda error, failing_s: None

    @property
    def connect_s(self) -> float | None:
        """How long a client may take to connect: as long as it would wait for the lock."""
        return min(self.machine.terms.wait_s, CONNECT_S) or None

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child's copy of its parent's lock."""
        return self._pid not in (None, runtime.process_id())

    @property
    def is_held(self) -> bool:
        return not self.is_inherited and self.machine.is_held(runtime.uptime_s())

    @property
    def left_s(self) -> float:
        if self.is_inherited or self.machine.phase is not Phase.HOLDING:
            return 0.0
        return max(0.0, self.machine.expires_at - runtime.uptime_s())

    def lost_error(self) -> LockLostError | None:
        """Return the error that says how the lock was lost, or None if it was not."""
        machine = self.machine
        match machine.loss(runtime.uptime_s()):
            case Loss.TAKEN:
                how = "it is held by another process, or its key was overwritten"
                return LockLostError(self.key, how, machine.rival)
            case Loss.REMOVED:
                return LockLostError(self.key, "it has expired, or was released by another process")
            case Loss.NOT_RENEWED:
                why = machine.error or "the cluster was silent, or this process paused or blocked"
                return LockLostError(self.key, f"it could not be renewed: {why}")
        return None

    async def acquire(self, exact: LockKeys) -> None:
        await exact._connected(self.connect_s)
        machine, (shared, _, options) = self.machine, exact._prepare(None)
        self._on_outage = partial(shared.waits.on_outage, self.key, options.timeout_s)
        machine.acquire(options.timeout_s, runtime.uptime_s())
        self._pid = runtime.process_id()
        task = self._start(exact)
        try:
            while not machine.token and not task.done():
                await self._sleep(None, task)
                if task.cancelled():
                    task = self._start(exact)
        except asyncio.CancelledError:
            self._give_up()
            await asyncio.wait([task], timeout=CANCEL_S)
            raise
        if not machine.token:
            task.result()
            if machine.rival is not None:
                raise LockBusyError(self.key, machine.rival)
            late = "the attempt to take the lock ended before it was confirmed"
            raise machine.error or OperationTimeoutError(0, 0, False, late)

    async def release(self, exact: LockKeys) -> None:
        """Release the lock, or stop acquiring it. Continues even if the caller is cancelled."""
        if self.is_inherited:
            return
        self._give_up()
        while self.machine.phase is not Phase.ENDED:
            task = self._start(exact)
            await asyncio.wait([task])
            if not task.cancelled():  # as it is at the end of `asyncio.run`, with the holder's task
                task.result()

    async def abandon(self, exact: LockKeys) -> None:
        """Start releasing the lock in the background, without waiting."""
        self._give_up()
        self._start(exact)

    async def wait_lost(self, timeout_s: float) -> bool:
        give_up_at = runtime.uptime_s() + timeout_s
        while self.is_held and (now := runtime.uptime_s()) < give_up_at:
            await self._sleep(min(self.machine.stop_at, give_up_at) - now)
        return not self.is_held

    def stop_renewing(self) -> None:
        self._is_stopped = True
        if self._task is not None:
            self._task.cancel()

    def _give_up(self) -> None:
        self.machine.release(runtime.uptime_s())
        self._wake()

    def _start(self, exact: LockKeys) -> asyncio.Task[None]:
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(exact))
            self._task.add_done_callback(partial(self._on_done, exact))
        return self._task

    def _on_done(self, exact: LockKeys, task: asyncio.Task[None]) -> None:
        # A program may cancel all tasks of its loop except the holder's.
        if task.cancelled() and not self._is_stopped:
            task.get_loop().call_later(RESTART_S, self._restart, exact)

    def _restart(self, exact: LockKeys) -> None:
        if self.machine.phase is not Phase.ENDED:
            self._start(exact)

    async def _run(self, exact: LockKeys) -> None:
        machine = self.machine
        while step := machine.next_step(runtime.uptime_s()):
            if step.action is Action.SLEEP:
                await self._sleep(step.timeout_s)
                continue
            try:
                await self._send(exact, step)
            except ConditionFailedError as error:
                machine.on_seen(error.version, error.value, runtime.uptime_s())
            except DynamoError as error:
                machine.on_failed(_fault_of(error), error, runtime.uptime_s())
                self._on_outage(error, machine.outage_s(runtime.uptime_s()))
            except asyncio.CancelledError:
                machine.on_failed(Fault.UNKNOWN, None, runtime.uptime_s())
                raise
            self._wake()

    async def _send(self, exact: LockKeys, step: Step) -> None:
        machine, key, ttl_s = self.machine, self.key, self.machine.terms.ttl_s
        action, version, timeout_s = step
        if action is Action.WAIT:
            await self._wait(exact, version, timeout_s)
            return
        if action is Action.GET:
            found = await exact.get(key, timeout_s=timeout_s)
            machine.on_seen(found.version, found.value, runtime.uptime_s())
            return
        if action is Action.PUT:
            write = exact.put(
                key, machine.value, if_version=version, ttl_s=ttl_s, timeout_s=timeout_s
            )
        elif action is Action.RENEW:
            write = exact.renew(key, ttl_s, if_version=version, timeout_s=timeout_s)
        else:
            write = exact.delete(key, if_version=version, timeout_s=timeout_s)
        machine.on_written((await write).version, runtime.uptime_s())

    async def _wait(self, exact: LockKeys, version: int, timeout_s: float) -> None:
        limit_s = None if timeout_s == math.inf else timeout_s
        waiting = asyncio.create_task(exact.wait(self.key, after=version, timeout_s=limit_s))
        waiting.add_done_callback(lambda _: waiting.cancelled() or waiting.exception())
        try:
            await self._sleep(None, waiting)
            if waiting.done():
                found = waiting.result()
                self.machine.on_seen(found.version, found.value, runtime.uptime_s())
        finally:
            waiting.cancel()

    async def _sleep(self, most_s: float | None, *tasks: asyncio.Task[Any]) -> None:
        """Wait up to `most_s` seconds for a wake-up signal or for any of `tasks` to finish."""
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._sleepers[woken] = None
        limit_s = None if most_s is None else max(MIN_TIMER_S, min(most_s, CLOCK_CHECK_S))
        try:
            await asyncio.wait(
                [woken, *tasks], timeout=limit_s, return_when=asyncio.FIRST_COMPLETED
            )
        finally:
            del self._sleepers[woken]

    def _wake(self) -> None:
        for sleeper in self._sleepers:
            if not sleeper.done():
                sleeper.set_result(None)


def _fault_of(error: DynamoError) -> Fault:
    if isinstance(error, OperationTimeoutError) and error.maybe_applied:
        return Fault.UNKNOWN
    if isinstance(error, ClosedError):
        return Fault.CLOSED
    return Fault.NOT_APPLIED if error.retryable else Fault.PERMANENT
