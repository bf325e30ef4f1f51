"""Lock and AsyncLock, the context managers that `exact.lock` returns."""

from __future__ import annotations

import math
import socket
import time
from contextlib import suppress
from typing import NoReturn, Self

from dynamo_ray.add_ons.keys import LOCK_TAG
from dynamo_ray.client.arguments import Key, key_bytes, seconds_of, ttl_ms_of
from dynamo_ray.client.blocking.background import detach_call, is_exiting
from dynamo_ray.client.blocking.methods import BlockingMethods
from dynamo_ray.client.exact.lock_driver import LockDriver, LockKeys
from dynamo_ray.core.client.lock import Terms
from dynamo_ray.errors import BadRequestError, DynamoError, LockLostError
from dynamo_ray.process import runtime

MIN_TTL_S = 1.0
YIELD_S = 0.001


class _BaseLock:
    def __init__(self, key: Key, ttl_s: float, wait_s: float | None) -> None:
        ttl_s = ttl_ms_of(seconds_of("ttl_s", ttl_s)) / 1000
        if ttl_s < MIN_TTL_S:
            raise BadRequestError(f"a lock's ttl_s must be at least {MIN_TTL_S:g}, not {ttl_s:g}")
        self._driver = LockDriver(key_bytes(key), b"", Terms(ttl_s, _limit_of("wait_s", wait_s)))
        self._unused = [True]  # popped atomically, so that only one thread can enter

    @property
    def version(self) -> int:
        """The fencing token: higher than that of all earlier holders, and unchanged by renewals."""
        if not self._driver.machine.token:
            raise BadRequestError("the lock has no version yet; read it within the `with` block")
        return self._driver.machine.token

    @property
    def is_held(self) -> bool:
        """Whether the lock is held, checked locally. Becomes False before the lease can expire."""
        return self._driver.is_held

    @property
    def left_s(self) -> float:
        """The seconds until the lease can expire. If renewals fail, stop work within this time."""
        return self._driver.left_s

    @property
    def release_error(self) -> Exception | None:
        """The error that kept the lock from being released, if any. The lock then expires."""
        return self._driver.machine.release_error

    def check(self) -> None:
        """Raise LockLostError unless the lock is held. Call this before each protected action."""
        if not self.is_held:
            outside = "it is used outside its `with` block or its process"
            raise self._driver.lost_error() or LockLostError(self._driver.key, outside)

    def __repr__(self) -> str:
        state = f"held, version {self.version}" if self.is_held else "not held"
        return f"<{type(self).__name__} {self._driver.key!r}: {state}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a lock cannot be copied or sent to another process; pass lock.version")

    def _use(self) -> None:
        try:
            self._unused.pop()
        except IndexError:
            raise BadRequestError(
                "a lock can be entered only once; call exact.lock for each `with` block"
            ) from None
        # Chosen only now, because processes that were forked since `__init__` need different ones.
        # A restore and `load` recognise locks by this form (admin/exact.py).
        token = LOCK_TAG + runtime.random_bytes(8).hex()
        name = f"{socket.gethostname()}:{runtime.process_id()}:{token}"
        self._driver.machine.value = name.encode()

    def _report_loss(self, raised: BaseException | None) -> None:
        lost = None if self._driver.is_inherited else self._driver.lost_error()
        if lost is not None and raised is None:
            raise lost
        if lost is not None and raised is not None and not isinstance(raised, LockLostError):
            raised.add_note(str(lost))


class AsyncLock(_BaseLock):
    """A cluster-wide lock for one `async with` block. Create it with `client.exact.lock`."""

    def __init__(self, exact: LockKeys, key: Key, ttl_s: float, wait_s: float | None) -> None:
        super().__init__(key, ttl_s, wait_s)
        self._exact = exact

    async def wait_lost(self, timeout_s: float | None = None) -> bool:
        """Return True as soon as the lock is not held, or False after `timeout_s`."""
        return await self._driver.wait_lost(_limit_of("timeout_s", timeout_s))

    async def __aenter__(self) -> Self:
        self._use()
        await self._driver.acquire(self._exact)
        return self

    async def __aexit__(self, kind: object, raised: BaseException | None, trace: object) -> None:
        await self._driver.release(self._exact)
        self._report_loss(raised)


class Lock(_BaseLock):
    """A cluster-wide lock for one `with` block. Create it with `client.exact.lock`."""

    def __init__(
        self, exact: BlockingMethods, key: Key, ttl_s: float, wait_s: float | None
    ) -> None:
        super().__init__(key, ttl_s, wait_s)
        self._exact = exact
        self._checked_at = runtime.uptime_s()

    def check(self) -> None:
        """Raise LockLostError unless the lock is held. Call this before each protected action.

        If a renewal is due, waits for it: for at most 0.5 s, and a tenth of the time since the
        last check.
        """
        # A renewal needs the GIL many times, and gets it only once between two long C calls.
        machine, began = self._driver.machine, runtime.uptime_s()
        now, worked_s = began, began - self._checked_at
        while machine.holds_up_check(worked_s, now + YIELD_S - began, now):
            time.sleep(YIELD_S)
            now = runtime.uptime_s()
        self._checked_at = now
        super().check()

    def wait_lost(self, timeout_s: float | None = None) -> bool:
        """Return True as soon as the lock is not held, or False after `timeout_s`."""
        limit_s = _limit_of("timeout_s", timeout_s)

        async def wait(_: LockKeys) -> bool:
            detach_call()
            return await self._driver.wait_lost(limit_s)

        return not self.is_held or bool(self._exact._run(wait))

    def __enter__(self) -> Self:
        self._use()
        acquire_blocking(self._driver, self._exact)
        return self

    def __exit__(self, kind: object, raised: BaseException | None, trace: object) -> None:
        release_blocking(self._driver, self._exact)
        self._report_loss(raised)


def acquire_blocking(driver: LockDriver, exact: BlockingMethods) -> None:
    async def acquire(keys: LockKeys) -> None:
        detach_call()
        await driver.acquire(keys)
        if is_exiting():  # this event loop ends with the call
            driver.stop_renewing()

    try:
        exact._run(acquire, driver.connect_s)
    except BaseException as error:
        if not isinstance(error, DynamoError):  # a signal may come just after the lock was taken
            release_blocking(driver, exact)
        raise


def release_blocking(driver: LockDriver, exact: BlockingMethods) -> None:
    if driver.is_inherited:
        return
    try:
        exact._run(driver.release)
    except DynamoError as error:  # the client is closed, so the lock is left to expire
        driver.machine.release(runtime.uptime_s())
        driver.machine.release_error = error
    except BaseException:  # a signal may have cancelled the call before it began
        with suppress(DynamoError):
            exact._run(driver.abandon)
        raise


def _limit_of(name: str, given: float | None) -> float:
    limit_s = math.inf if given is None else seconds_of(name, given)
    if not limit_s >= 0:
        raise BadRequestError(f"{name} must be 0 or more, or None for no limit, not {limit_s:g}")
    return limit_s
