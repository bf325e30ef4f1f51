"""A client must not keep a caller's context variables alive, which can hold large objects."""

import asyncio
import contextvars
import gc
import weakref

import pytest

from tests.support.loopback import Loopback, run_for_real

HELD = contextvars.ContextVar("held")
CALLS = {
    "get": lambda client: client.get("key"),
    "concurrent puts": lambda client: asyncio.gather(*(client.put("k", b"") for _ in range(50))),
    "update": lambda client: client.update("key", lambda _: b"value"),
    "concurrent additions": lambda client: asyncio.gather(*map(client.shared_set("s").add, "abc")),
    "exact.put": lambda client: client.exact.put("key", b"value"),
    "exact.get_many": lambda client: client.exact.get_many(["a", "b"]),
}


class Large:
    pass


@pytest.mark.extended
@pytest.mark.parametrize("name", CALLS)
def test_context_variables_of_a_finished_call_are_freed(tmp_path, name):
    async def call(client):
        HELD.set(large := Large())
        await CALLS[name](client)
        return weakref.ref(large)

    async def scenario():
        async with Loopback(tmp_path, 3, 1) as cluster:
            held = await asyncio.create_task(call(await cluster.connect(timeout_s=10)))
            await asyncio.sleep(0)
            gc.collect()
            assert held() is None

    run_for_real(scenario())
