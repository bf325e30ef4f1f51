"""Fixtures for the wire tests: an async test runner with a timeout, and real or fake connections.

After each test, the runner checks that the event loop saw no unhandled exception and that every
tracked call completed exactly once.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

import pytest
import uvloop

from dynamo_ray.native import has_poller
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.event_loop import InlineLoop
from dynamo_ray.wire.handshake import ClientInfo, Identity, Welcome
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import peer_credentials
from dynamo_ray.wire.listener import Listener, ListenerConfig, serve
from dynamo_ray.wire.options import Options
from dynamo_ray.wire.peers import Hooks, Peer
from tests.support.loopback import run
from tests.support.real_sockets import run_with_real_sockets

SECRET = bytes(range(32))
IDENTITY = Identity(b"cluster-16-bytes", b"node-8-b", b"incarnation-14")
ECHO, SILENT, LATE = 7, 8, 9
LIMIT_S = 30.0  # generous, for busy machines: a test normally takes at most a second
QUICK = Options(interval_s=0.05, backoff_first_s=0.01, backoff_max_s=0.05, connect_s=5.0)


def answer(connection: Connection, call: int, kind: int, fields: list[Any]) -> None:
    """Handle a test request: echo ECHO at once, echo LATE after a delay, and ignore the rest."""
    if kind == ECHO:
        connection.reply(call, kind, fields)
    elif kind == LATE:
        loop = asyncio.get_running_loop()
        loop.call_later(fields[0] / 1000, connection.reply, call, kind, fields)


class Ends:
    """Makes calls and records their replies or failures, to check that each completes once."""

    def __init__(self) -> None:
        self.made = 0
        self.of: dict[int, list[Any]] = {}

    def call(
        self, speaker: Connection | Peer, kind: int, *fields: Any, timeout_s: float | None = None
    ) -> int:
        number = self.made
        self.made += 1
        self.of[number] = []
        speaker.call(
            kind,
            fields,
            lambda kind, reply: self.of[number].append(reply),
            self.of[number].append,
            timeout_s,
        )
        return number

    def all(self) -> list[Any]:
        return [end for ends in self.of.values() for end in ends]

    def complete(self) -> bool:
        return all(len(ends) >= 1 for ends in self.of.values())

    def check(self) -> None:
        assert all(len(ends) == 1 for ends in self.of.values()), self.of


class Net:
    """Listeners, connections and peers on loopback, closed when the test ends."""

    def __init__(self) -> None:
        self.faults: list[Any] = []
        self.closing: list[Callable[[], Any]] = []
        self.ends = Ends()

    async def listen(
        self, handler: Any = answer, port: int = 0, options: Options = QUICK, **config: Any
    ) -> Listener:
        config = {"identity": IDENTITY, "secrets": [SECRET], **config}
        listener = await serve(
            "127.0.0.1", port, handler, config=ListenerConfig(**config), options=options
        )
        self.closing.append(listener.close)
        return listener

    async def connect(
        self, listener: Listener, credentials: Any = None, **options: Any
    ) -> Connection:
        credentials = credentials or peer_credentials(SECRET)
        handler = options.pop("handler", lambda *_: None)
        chosen = dataclasses.replace(QUICK, **options)
        connection = await connect(
            "127.0.0.1", listener.port, credentials, handler=handler, options=chosen
        )
        self.closing.append(connection.abort)
        return connection

    def peer(
        self, port: int, options: Options = QUICK, server_id: bytes | None = None, **hooks: Any
    ) -> Peer:
        peer = Peer(
            ("127.0.0.1", port),
            peer_credentials(SECRET),
            rng=Random(1),
            hooks=Hooks(**hooks),
            options=options,
            server_id=server_id,
        )
        self.closing.append(peer.close)
        return peer

    async def raw(self, listener: Listener) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
        self.closing.append(writer.transport.abort)
        return reader, writer

    async def until(self, condition: Callable[[], Any], limit_s: float = 10.0) -> None:
        """Wait until `condition()` is true, and fail the test after `limit_s` seconds."""
        end = asyncio.get_running_loop().time() + limit_s
        while not condition():
            assert asyncio.get_running_loop().time() < end, "timed out waiting for the condition"
            await asyncio.sleep(0.002)

    async def close(self) -> None:
        for close in reversed(self.closing):
            result = close()
            if isinstance(result, Awaitable):
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(result, 2)
        await asyncio.sleep(0)
        self.ends.check()


async def _checked(test: Callable[[Net], Any]) -> None:
    net, loop = Net(), asyncio.get_running_loop()
    if hasattr(loop, "world"):  # a simulated process
        net.faults = loop.world.problems
    else:
        loop.set_exception_handler(lambda _, fault: net.faults.append(fault))
    try:
        await asyncio.wait_for(test(net), LIMIT_S)
    finally:
        await net.close()
    assert net.faults == []


def _run(new_loop: Callable[[], asyncio.AbstractEventLoop], test: Callable[[Net], Any]) -> None:
    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(_checked(test))


def members_loop() -> asyncio.AbstractEventLoop:
    """Return asyncio's own loop, with the members' selector if this system has it."""
    return InlineLoop() if has_poller() else asyncio.new_event_loop()


@pytest.fixture(params=[members_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def on_net(request: pytest.FixtureRequest) -> Callable[[Callable[[Net], Any]], None]:
    """Return a decorator that runs an async test body at once, on asyncio or on uvloop."""
    return lambda test: _run(request.param, test)


@pytest.fixture
def on_one_loop() -> Callable[[Callable[[Net], Any]], None]:
    """Return a decorator that runs an async test body at once, on the asyncio loop only."""
    return lambda test: _run(asyncio.new_event_loop, test)


@pytest.fixture(params=["simulated", "real sockets"])
def in_virtual_time(request: pytest.FixtureRequest) -> Callable[[Callable[[Net], Any]], None]:
    """Like `on_net`, for a test that depends on how long things take.

    A listener accepts simulated connections as on uvloop, and real ones as on the members' loop.
    """
    if request.param == "real sockets":
        return lambda test: run_with_real_sockets(_checked(test))
    return lambda test: run(_checked(test))


only_real_sockets = pytest.mark.parametrize("in_virtual_time", ["real sockets"], indirect=True)


class Wire:
    """A fake asyncio transport that records writes, so that a test can deliver them manually."""

    def __init__(self) -> None:
        self.writes: list[bytes] = []
        self.stuck = 0  # bytes in the write buffer
        self.reading = True
        self.aborted = False
        self.closed = False

    def write(self, chunk: bytes) -> None:
        self.writes.append(bytes(chunk))

    def get_write_buffer_size(self) -> int:
        return self.stuck

    def set_write_buffer_limits(self, high: int) -> None:
        self.high = high

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True

    def abort(self) -> None:
        self.aborted = True

    def close(self) -> None:
        self.closed = True

    def get_extra_info(self, _: str) -> None:
        return None


class Pair:
    """Two connections joined by fake transports. The test delivers their data with `carry`."""

    def __init__(self, handler: Any, options: Options) -> None:
        self.now = 1000.0
        clock = lambda: self.now  # noqa: E731
        met = {"remote_ms": 5_000, "protocol": 1, "max_frame_bytes": options.max_frame_bytes}
        self.closed: list[str] = []
        self.near = Connection(
            Welcome(IDENTITY, **met), "peer", lambda *_: None, options=options, clock=clock,
            on_close=lambda _, reason: self.closed.append(reason),
        )  # fmt: skip
        self.far = Connection(
            ClientInfo("peer", **met), "peer", handler, options=options, clock=clock
        )
        self.near_wire, self.far_wire = Wire(), Wire()
        self.near.connection_made(self.near_wire)  # type: ignore[arg-type]
        self.far.connection_made(self.far_wire)  # type: ignore[arg-type]

    def carry(self) -> None:
        """Deliver written data in both directions until neither side writes any more."""
        while self.near_wire.writes or self.far_wire.writes:
            for wire, other in ((self.near_wire, self.far), (self.far_wire, self.near)):
                chunk, wire.writes = b"".join(wire.writes), []
                if chunk:
                    other.data_received(chunk)


@pytest.fixture
def new_pair() -> Callable[..., Pair]:
    return lambda handler=answer, **options: Pair(handler, dataclasses.replace(QUICK, **options))


@pytest.fixture
def secret() -> bytes:
    return SECRET
