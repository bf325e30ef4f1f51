"""Tests of shielded tasks in runtime.py."""

import asyncio
import gc

import pytest

from dynamo_ray.process.runtime import shielded


@pytest.mark.extended
def test_shielded_task_outlives_its_caller_and_its_late_error_is_not_logged():
    logged, steps = [], []

    async def fail(may_fail):
        await may_fail.wait()
        steps.append("failed")
        raise OSError("late")

    async def scenario():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))
        may_fail = asyncio.Event()
        caller = asyncio.create_task(shielded(asyncio.create_task(fail(may_fail))))
        await asyncio.sleep(0)
        caller.cancel()
        await asyncio.wait([caller])
        del caller
        may_fail.set()
        await asyncio.sleep(0.01)
        gc.collect()

    asyncio.run(scenario())
    assert (steps, logged) == (["failed"], [])


def test_shielded_task_raises_its_error_in_a_caller_that_still_waits():
    async def fail():
        raise OSError("in time")

    async def scenario():
        await shielded(asyncio.create_task(fail()))

    with pytest.raises(OSError, match="in time"):
        asyncio.run(scenario())
