"""Tests of exact counters while members crash, hang, join and leave."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.errors import OperationTimeoutError, OverloadedError, UnavailableError
from tests.server.joining import SETTINGS, balanced, join
from tests.support.loopback import Loopback, run

KEYS = [f"n{i}" for i in range(20)]
WORKERS = 6


@contextlib.asynccontextmanager
async def counting(client: AsyncClient) -> AsyncIterator[Counter[str]]:
    """Increment all keys in the background, and yield the counts of acknowledged increments.

    On exit, assert that each counter includes every acknowledged increment and otherwise only
    increments whose outcome is unknown.
    """
    done: Counter[str] = Counter()
    unknown: Counter[str] = Counter()
    is_over = asyncio.Event()

    async def work(worker: int) -> None:
        at = worker
        while not is_over.is_set():
            key, at = KEYS[at % len(KEYS)], at + 1
            try:
                await client.exact.add(key)
                done[key] += 1
            except OperationTimeoutError as error:
                unknown[key] += error.maybe_applied
            except UnavailableError, OverloadedError:
                await asyncio.sleep(0.02)

    workers = [asyncio.ensure_future(work(worker)) for worker in range(WORKERS)]
    try:
        yield done
    finally:
        is_over.set()
        await asyncio.gather(*workers)
    found = await client.exact.get_many(KEYS, timeout_s=9)
    held = {key: int(one.value or b"0") for key, one in found.items()}
    wrong = {k: n for k, n in held.items() if not done[k] <= n <= done[k] + unknown[k]}
    assert not wrong, f"wrong counters: {wrong}, acknowledged: {done}, unknown: {unknown}"


async def more(done: Counter[str]) -> None:
    """Wait until 50 more increments have been acknowledged."""
    goal = done.total() + 50
    async with asyncio.timeout(60):
        while done.total() < goal:
            await asyncio.sleep(0.01)


@pytest.mark.extended
def test_each_linearizable_increment_is_applied_once_while_members_are_killed(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            async with counting(client) as done:
                for name in ("n1", "n4"):
                    await more(done)
                    await cluster.kill_node(name)
                    await more(done)
                    await cluster.start_node(name, first_start=False)
                await more(done)
                cluster.hang("n2")
                await more(done)
                cluster.wake("n2")
                await cluster.kill_coordinator("c1")
                await more(done)

    run(scenario())


@pytest.mark.extended
def test_each_increment_counts_once_while_keys_are_transferred(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, settings=SETTINGS) as cluster:
            client = await cluster.connect()
            async with counting(client) as done:
                await more(done)
                await join(cluster, "n6")
                await balanced(cluster)
                await more(done)
                cluster.nodes["n2"].weigh(0.0)
                await balanced(cluster)
                await more(done)
                assert not cluster.nodes["n2"].node.replica.owned

    run(scenario())
