"""A forwarded port, as by `ssh -L`, for a process that can reach no member's own address."""

import asyncio
import threading
from contextlib import contextmanager, suppress
from itertools import cycle

from dynamo_ray.process import runtime

MEMBERS_THREAD = "dynamo_ray-testing"


async def _copy(reader, writer):
    with suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
    writer.close()


@contextmanager
def forwarded(monkeypatch, targets, drops=False):
    """Yield an address that leads to the `targets` in turn, and cut off all others meanwhile.

    Attempts to connect elsewhere are refused, or with `drops` get no answer.
    """
    loop, turns, connect = asyncio.new_event_loop(), cycle(targets), runtime.connect

    async def serve(reader, writer):
        with suppress(OSError, asyncio.CancelledError):
            host, _, port = next(turns).rpartition(":")
            far_reader, far_writer = await asyncio.open_connection(host, int(port))
            try:
                await asyncio.gather(_copy(reader, far_writer), _copy(far_reader, writer))
            finally:
                far_writer.close()
        writer.close()

    async def from_outside(host, port):
        if port == own_port or threading.current_thread().name == MEMBERS_THREAD:
            return await connect(host, port)
        if drops:
            await asyncio.Event().wait()
        raise ConnectionRefusedError

    def run():
        with asyncio.Runner(loop_factory=lambda: loop):
            loop.run_forever()
            server.close()

    server = loop.run_until_complete(asyncio.start_server(serve, "127.0.0.1", 0))
    own_port, thread = server.sockets[0].getsockname()[1], threading.Thread(target=run)
    thread.start()
    try:
        with monkeypatch.context() as patch:
            patch.setattr(runtime, "connect", from_outside)
            yield f"localhost:{own_port}"  # a name that no certificate of the tests has
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join(30)
