"""Tests of how a node runs its bulk work."""

import asyncio
from collections import Counter
from functools import partial
from types import SimpleNamespace

from dynamo_ray.core.node.command_queue import CommandQueue
from dynamo_ray.core.pace import IdleTime
from dynamo_ray.core.replica.key_index import KeyIndex
from dynamo_ray.server.node.command_driver import SliceDriver
from tests.support.loopback import run


def test_work_that_adds_its_next_slice_to_a_full_queue_never_nests_deeply():
    async def scenario():
        queue = CommandQueue(KeyIndex([{}]), IdleTime())
        driver, done = SliceDriver(SimpleNamespace(longest_stall_s=0.0), queue), Counter()

        def work(name):
            done[name] += 1
            if done[name] < 50:
                driver.add(partial(work, name))

        for name in range(100):
            driver.add(partial(work, name))
        await asyncio.sleep(1)
        assert done == dict.fromkeys(range(100), 50)

    run(scenario())
