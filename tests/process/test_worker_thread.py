"""Tests of the thread that runs an event loop's blocking calls."""

import asyncio
import threading

import pytest

from dynamo_ray.process.worker_thread import WorkerThread


def test_calls_run_in_order_and_report_results_and_errors() -> None:
    async def scenario() -> None:
        worker, order = WorkerThread("test"), []
        cancelled = worker.run(lambda: order.append(1))
        cancelled.cancel()
        failed, last = worker.run(lambda: 1 / 0), worker.run(lambda: [*order, 2])
        assert await last == [1, 2]
        with pytest.raises(ZeroDivisionError):
            await failed
        worker.stop(wait=True)
        assert await worker.run(lambda: 3) == 3
        worker.stop(wait=True)

    asyncio.run(asyncio.wait_for(scenario(), 20))


def test_stopping_the_worker_waits_for_its_running_job_even_if_the_event_loop_is_closed() -> None:
    worker, may_end, ended = WorkerThread("test"), threading.Event(), []

    async def begin() -> None:
        worker.run(lambda: ended.append(may_end.wait(20)))

    asyncio.run(begin())
    threading.Timer(0.02, may_end.set).start()
    worker.stop(wait=True)
    assert ended == [True]


def test_thread_ends_once_its_worker_object_is_garbage_collected() -> None:
    async def scenario() -> threading.Thread:
        return await WorkerThread("test").run(threading.current_thread)

    thread = asyncio.run(scenario())
    thread.join(20)
    assert not thread.is_alive()
