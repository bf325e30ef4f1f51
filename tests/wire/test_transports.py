"""Tests of handing a connected socket to an event loop."""

import asyncio
import select
import socket

import pytest
import uvloop

from dynamo_ray.wire.transports import open_transport


class DerivedLoop(uvloop.Loop):
    """An application's own kind of uvloop."""


@pytest.mark.extended
@pytest.mark.parametrize("loop", [uvloop.Loop, DerivedLoop, asyncio.SelectorEventLoop])
def test_socket_object_keeps_no_stale_file_descriptor_if_the_connection_fails_immediately(loop):
    lost = asyncio.Event()

    class Greeter(asyncio.Protocol):
        def connection_made(self, transport):
            transport.write(b"hello")

        def connection_lost(self, error):
            lost.set()

    async def connect():
        await open_transport(Greeter(), connected)
        await asyncio.wait_for(lost.wait(), 10)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        connected = socket.create_connection(listener.getsockname())
    select.select([connected], [], [], 10)
    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(connect())
    assert connected.detach() == -1
