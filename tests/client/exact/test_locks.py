"""Tests of `exact.lock` against a real server in virtual time, with one fault at a time."""

import asyncio
from collections import Counter
from contextlib import suppress

import pytest

from dynamo_ray import (
    AsyncLock,
    ConditionFailedError,
    KeyTooLargeError,
    LockBusyError,
    LockLostError,
    OperationTimeoutError,
    UnavailableError,
)
from dynamo_ray.core.settings import Settings
from dynamo_ray.process import runtime
from tests.support.loopback import Loopback, run


class Faulty:
    """Exact keys that count their requests, and send each through the next of its `faults`."""

    def __init__(self, exact, **faults):
        self._exact, self._prepare, self.faults = exact, exact._prepare, faults
        self._connected, self.counts = exact._connected, Counter()

    def __getattr__(self, name):
        def request(*args, **options):
            self.counts[name] += 1
            fault = (self.faults.get(name) or [lambda send: send()]).pop(0)
            return fault(lambda: getattr(self._exact, name)(*args, **options))

        return request

    def lock(self, ttl_s=3, wait_s=None):
        return AsyncLock(self, "k", ttl_s, wait_s)


async def refuse(send):
    raise UnavailableError(2, 1)


async def lose_reply(send):
    with suppress(ConditionFailedError):
        await send()
    raise OperationTimeoutError(2, 1, True)


async def omit_value(send):
    try:
        return await send()
    except ConditionFailedError as error:
        raise ConditionFailedError(error.version, None) from None


def delay_reply(seconds):
    async def fault(send):
        return await asyncio.sleep(seconds, await send())

    return fault


async def hold(lock, seconds=0.0):
    async with lock:
        await asyncio.sleep(seconds)


def served(scenario):
    def test(tmp_path):
        async def with_cluster():
            settings = Settings(n=1, r=1, w=1, partitions=2)
            async with Loopback(tmp_path, nodes=1, coordinators=1, settings=settings) as cluster:
                await scenario((await cluster.connect()).exact)

        run(with_cluster(), 120)

    return test


@served
async def test_waiter_gets_the_lock_on_release_without_polling(exact):
    other = Faulty(exact)
    async with exact.lock("k", ttl_s=600):
        waiter = asyncio.create_task(hold(other.lock()))
        await asyncio.sleep(10)
        assert other.counts == {"put": 1, "wait": 1}
    await asyncio.wait_for(waiter, 0.05)
    assert other.counts == {"put": 2, "wait": 1, "delete": 1}


@served
async def test_lock_renewals_keep_the_fencing_token_and_a_waiter_times_out(exact):
    async with exact.lock("k", ttl_s=1) as lock:
        token, began = lock.version, runtime.monotonic()
        with pytest.raises(LockBusyError) as busy:
            await hold(exact.lock("k", wait_s=3.5))
        assert runtime.monotonic() - began == pytest.approx(3.5, abs=0.05)
        found = await exact.get("k")
        assert busy.value.holder == found.value and lock.version == token < found.version


@served
async def test_holder_is_warned_before_its_lock_expires_if_renewals_fail(exact):
    for renewals in ([refuse] * 999, [lose_reply] * 999, [delay_reply(1.6)]):
        began = runtime.monotonic()
        with pytest.raises(LockLostError, match="could not be renewed"):
            async with Faulty(exact, put=[delay_reply(0.9)], renew=renewals).lock() as lock:
                assert await lock.wait_lost(9)
                assert runtime.monotonic() - began == pytest.approx(2.5, abs=0.01)
                await asyncio.sleep(lock.left_s)
                assert (await exact.get("k")).found and not lock.is_held
        assert not (await exact.get("k")).found


@served
async def test_lock_reports_its_loss_right_after_the_process_was_suspended(exact):
    with pytest.raises(LockLostError), pytest.MonkeyPatch.context() as patch:
        async with exact.lock("k") as lock:
            patch.setattr(runtime, "uptime_s", lambda: runtime.monotonic() + 30)
            assert not lock.is_held


@served
async def test_lock_is_acquired_renewed_and_released_despite_lost_replies(exact):
    faults = {name: [lose_reply, omit_value] for name in ("put", "renew", "delete")}
    await hold(Faulty(exact, **faults).lock(wait_s=0), 4)
    assert not any(faults.values()) and not (await exact.get("k")).found


@served
async def test_acquiring_a_lock_fails_if_the_reply_arrives_after_the_lock_has_expired(exact):
    late = asyncio.create_task(hold(Faulty(exact, put=[delay_reply(4)]).lock(wait_s=0)))
    await asyncio.sleep(0.1)
    async with exact.lock("k"):
        with pytest.raises(LockBusyError):
            await late


@served
async def test_former_holder_neither_renews_nor_releases_the_lock_of_the_next(exact):
    for seconds in (0, 1.1):
        with pytest.raises(LockLostError) as lost:
            async with exact.lock(f"k{seconds}", ttl_s=3) as lock:
                written = await exact.put(f"k{seconds}", b"next")
                assert await lock.wait_lost(seconds) == bool(seconds)
        assert lost.value.holder == b"next"
        assert (await exact.get(f"k{seconds}")).version == written.version


@served
async def test_lost_lock_does_not_hide_an_exception_from_the_with_block(exact):
    with pytest.raises(KeyError) as raised:
        async with exact.lock("k"):
            await exact.delete("k")
            raise KeyError
    assert "is lost" in raised.value.__notes__[0]


@served
async def test_cancellation_at_any_moment_frees_the_lock(exact):
    for moment in range(24):
        slow = {name: [delay_reply(0.02)] for name in ("renew", "delete")}
        lock = Faulty(exact, put=[lose_reply], **slow).lock()
        task = asyncio.create_task(hold(lock, 0.02))
        await asyncio.sleep(moment * 0.005)
        if moment % 2 and lock.is_held:
            lock._driver.stop_renewing()  # the end of `asyncio.run` cancels all tasks
        while task.cancel():  # again and again, as AnyIO does
            await asyncio.sleep(0)
        await asyncio.sleep(0.1)
        assert not (await exact.get("k")).found, moment


@served
async def test_cancelled_waiter_never_takes_the_lock(exact):
    other = Faulty(exact)
    async with exact.lock("k"):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(hold(other.lock()), 1)
    await asyncio.sleep(1)
    assert other.counts["put"] == 1


@served
async def test_acquiring_a_lock_retries_only_temporary_errors_and_only_until_its_timeout(exact):
    await hold(Faulty(exact, put=[refuse] * 20).lock())
    with pytest.raises(UnavailableError):
        await hold(Faulty(exact, put=[refuse] * 99).lock(wait_s=1))
    with pytest.raises(KeyTooLargeError):
        await hold(exact.lock("k" * 5000))
    await hold(lock := Faulty(exact, delete=[refuse] * 99).lock())
    assert isinstance(lock.release_error, UnavailableError)


@served
async def test_lock_that_expires_during_a_slow_release_raises_no_error(exact):
    async def delay(send):
        await asyncio.sleep(4)
        return await send()

    await hold(Faulty(exact, delete=[delay]).lock())
