"""Tests that a client needs no timer while all is well, since tools like freezegun stop them."""

import asyncio
import threading

import pytest

from dynamo_ray import connect_async
from tests.client.test_loop_shutdown import open_client
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended


class FrozenLoop(asyncio.SelectorEventLoop):
    def time(self):
        return 1000.0


@pytest.mark.parametrize("coordination", ["server", "client"])
def test_client_connects_works_and_closes_while_the_loops_time_stands_still(tmp_path, coordination):
    async def visit():
        if coordination == "server":
            client = await connect_async(address=threaded.address, token=threaded.cluster.token)
        else:
            client = await open_client(threaded.cluster, coordination)
        async with client:
            for keys in client, client.exact:
                await keys.put_many({f"key{n}": b"a" for n in range(20)})
                await keys.update("key0", lambda old: old + b"b")
                assert (await keys.get_many(f"key{n}" for n in range(20)))["key0"].value == b"ab"
                assert len([key async for key in keys.keys("key")]) == 20

    with Threaded(tmp_path, nodes=3) as threaded, asyncio.Runner(loop_factory=FrozenLoop) as runner:
        loop = runner.get_loop()
        task = loop.create_task(visit())
        limit = threading.Timer(30, loop.call_soon_threadsafe, (task.cancel,))
        limit.start()
        try:
            loop.run_until_complete(task)
        finally:
            limit.cancel()
