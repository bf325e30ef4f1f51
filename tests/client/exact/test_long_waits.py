"""Tests that locks and waits neither stop nor wait in silence, in outages and when cancelled."""

import asyncio
from itertools import pairwise

import pytest

from dynamo_ray import UnavailableError
from dynamo_ray.core.client.outage_warnings import OutageWarnings
from tests.client.exact.test_locks import hold, served
from tests.client.exact.test_waits import serving
from tests.support.loopback import run

WAITS = {
    "lock": lambda exact, key: hold(exact.lock(key)),
    "wait": lambda exact, key: exact.wait(key, after=0),
}


def warnings_in(caplog):
    return [one.getMessage() for one in caplog.records if one.name == "dynamo_ray.client"]


@pytest.mark.extended
@pytest.mark.parametrize("call", WAITS)
def test_waits_in_an_outage_log_its_cause_once_after_the_timeout(tmp_path, caplog, call):
    async def scenario():
        async with serving(tmp_path) as (cluster, _, _):
            exact = (await cluster.connect(timeout_s=4)).exact
            cluster.hang("n1"), cluster.hang("n2")
            await asyncio.sleep(2)
            tasks = [asyncio.create_task(WAITS[call](exact, f"k{at}")) for at in range(3)]
            await asyncio.sleep(3.9)
            assert not warnings_in(caplog)
            await asyncio.sleep(2)
            (warning,) = warnings_in(caplog)
            with pytest.raises(UnavailableError) as cause:
                await hold(exact.lock("k", wait_s=1))
            assert "b'k" in warning and str(cause.value).split(";")[0] in warning
            assert not any(task.done() for task in tasks)

    run(scenario())


@pytest.mark.extended
def test_waiter_for_a_held_lock_warns_only_once_an_outage_begins(tmp_path, caplog):
    async def scenario():
        async with serving(tmp_path) as (cluster, exact, other):
            async with other.lock("k", ttl_s=600):
                waiter = asyncio.create_task(hold(exact.lock("k")))
                await asyncio.sleep(5)
                assert not warnings_in(caplog)
                cluster.hang("n1"), cluster.hang("n2")
                await asyncio.sleep(8)
                assert len(warnings_in(caplog)) == 1
                cluster.wake("n1"), cluster.wake("n2")
                await asyncio.sleep(2)
            await asyncio.wait_for(waiter, 5)

    run(scenario())


def test_warnings_become_hourly_and_do_not_hide_the_next_outage():
    warnings = OutageWarnings()
    times = [now for now in range(0, 86_400, 2) if warnings.on_failure(now, 2, now)]
    gaps = [later - earlier for earlier, later in pairwise(times)]
    assert times[0] == 2 and min(gaps) == 60 and gaps[-20:] == [3600] * 20
    assert warnings.on_failure(2, 2, times[-1] + 60)


async def cancel_new_tasks(spared, moment):
    """Cancel all other tasks at the `moment`-th look that finds any. `spared` has the servers'."""
    for look in range(1000):
        await asyncio.sleep(0 if look % 4 else 0.0001 * bool(look))
        if (tasks := asyncio.all_tasks() - spared) and (moment := moment - 1) < 0:
            return all(task.cancel() for task in tasks)
    return False


@served
async def test_lock_is_taken_and_kept_although_all_other_tasks_are_cancelled(exact):
    for moment in (0, 1, 5, 200):
        holder = asyncio.create_task(hold(exact.lock("k", ttl_s=1), 2))
        assert await cancel_new_tasks(asyncio.all_tasks(), moment)
        await asyncio.wait([holder])
        assert not holder.cancelled() and not holder.exception()


@pytest.mark.parametrize("step", ["_read", "_connect"])
@pytest.mark.parametrize("has_begun", [False, True])
def test_wait_goes_on_although_its_task_is_cancelled(tmp_path, monkeypatch, step, has_begun):
    async def scenario():
        async with serving(tmp_path) as (_, exact, other):
            loop, cancelled = asyncio.get_running_loop(), []
            create_task = loop.create_task

            def create_and_cancel(work, **options):
                task = create_task(work, **options)
                if work.__qualname__ == f"SessionWaits.{step}" and not cancelled:
                    cancelled.append(loop.call_soon(task.cancel) if has_begun else task.cancel())
                return task

            monkeypatch.setattr(loop, "create_task", create_and_cancel)
            waiter = asyncio.create_task(exact.wait("k", after=0, timeout_s=2))
            await asyncio.sleep(1)
            await other.put("k", b"new")
            assert cancelled and (await waiter).value == b"new"

    run(scenario())


@served
async def test_scan_is_complete_although_all_other_tasks_are_cancelled(exact):
    async def scan():
        return [key async for key, _ in exact.scan()]

    await exact.put_many({"a": b"1", "b": b"2"})
    for moment in (0, 1, 5):
        reader = asyncio.create_task(scan())
        assert await cancel_new_tasks(asyncio.all_tasks(), moment)
        await asyncio.wait([reader])
        assert not reader.cancelled() and reader.result() == [b"a", b"b"]
