"""Runs coroutines and asynchronous generators for callers that block."""

import asyncio
from collections.abc import AsyncGenerator, Coroutine, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import uvloop

from dynamo_ray.process import green


def run_in_thread[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to completion in a new thread, which works even inside an event loop."""
    result: Future[T] = Future()
    done = green.Completion()

    def run() -> None:
        try:
            result.set_result(uvloop.run(work))
        except BaseException as error:
            result.set_exception(error)
        done.set()

    green.RealThread(run, "dynamo_ray-query").start()
    done.wait()
    return result.result(0)


def iterate[T](source: AsyncGenerator[T]) -> Iterator[T]:
    """Iterate synchronously over an async generator, which runs in a separate thread."""

    async def advance() -> T | None:
        return await anext(source, None)

    def close() -> None:
        with runner:
            runner.run(source.aclose())

    with ThreadPoolExecutor(1) as thread:
        runner = thread.submit(asyncio.Runner).result()
        try:
            while (item := thread.submit(runner.run, advance()).result()) is not None:
                yield item
        finally:
            thread.submit(close).result()
