"""Tests of many simultaneous TLS handshakes, and of servers too busy to complete them in time."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.wire import handshake_protocol, peers
from dynamo_ray.wire.errors import BusyError, UnreachableError
from dynamo_ray.wire.handshake import EncryptionInfo
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import peer_credentials
from dynamo_ray.wire.options import Options
from dynamo_ray.wire.tls.encryption import client_context, remember
from tests.wire.conftest import QUICK, SECRET
from tests.wire.tls.conftest import HERE
from tests.wire.tls.ways import speaking

CROWD = 60


@pytest.mark.extended
def test_client_begins_one_tls_handshake_per_loop_iteration(
    on_net: Any, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This lets early handshakes finish before the last ones begin."""

    @on_net
    async def _(net: Any) -> None:
        iteration, begun = 0, []

        def count() -> None:
            nonlocal iteration
            iteration += 1
            asyncio.get_running_loop().call_soon(count)

        def begin(*args: Any) -> Any:
            begun.append(iteration)
            return client_context(*args)

        monkeypatch.setattr(handshake_protocol, "client_context", begin)
        listeners = [await net.listen(options=speaking(str(folder))) for _ in range(4)]
        remember(peer_credentials(SECRET), EncryptionInfo(str(folder)))
        crowd = [net.peer(listeners[i % 4].port) for i in range(CROWD)]
        count()
        for peer in crowd:
            peer.start()
        await net.until(lambda: all(peer.connected for peer in crowd), 25)
        assert len(set(begun)) == len(begun) >= CROWD


@pytest.mark.extended
def test_server_begins_one_tls_handshake_per_loop_iteration(on_net: Any, folder: Path) -> None:
    """This lets the server handle other members' messages between the handshakes of a burst."""

    @on_net
    async def _(net: Any) -> None:
        turns, greeted = 0, []

        def count() -> None:
            nonlocal turns
            turns += 1
            asyncio.get_running_loop().call_soon(count)

        def record_iteration() -> Any:
            greeted.append(turns)
            return original_next()

        listener = await net.listen(options=speaking(str(folder)))
        original_next = listener.lock.next
        vars(listener.lock)["next"] = record_iteration
        crowd = [await net.raw(listener) for _ in range(20)]
        await net.until(lambda: len(listener.strangers) == 20)
        count()
        for _, writer in crowd:
            writer.write(b"\x16\x03\x01\x02\x00")
        await net.until(lambda: len(greeted) == 20)
        assert len(set(greeted)) == 20


@pytest.mark.extended
def test_closed_connection_gets_no_tls_handshake(on_net: Any, folder: Path) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=speaking(str(folder)))
        vars(listener.lock)["next"] = None  # raises if a handshake starts
        _, writer = await net.raw(listener)
        writer.write(b"\x16\x03\x01\x02\x00")
        writer.close()
        await net.until(lambda: listener.counts["refused"] == 1)
        assert not listener.strangers


@pytest.mark.extended
def test_connection_is_released_if_its_tls_handshake_cannot_start(
    on_net: Any, folder: Path
) -> None:
    @on_net
    async def _(net: Any) -> None:
        def fail() -> None:
            raise OSError("the certificates are gone")

        listener = await net.listen(options=speaking(str(folder)))
        vars(listener.lock)["next"] = fail
        reader, writer = await net.raw(listener)
        writer.write(b"\x16\x03\x01\x02\x00")
        with contextlib.suppress(ConnectionError):  # the server closes the socket
            await asyncio.wait_for(reader.read(), 8)
        assert not listener.strangers and listener.counts["refused"] == 1


def test_handshake_timeout_raises_busy_whereas_connect_timeout_raises_unreachable(
    in_virtual_time: Any,
) -> None:
    @in_virtual_time
    async def _(net: Any) -> None:
        async def never_answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.read()
            writer.close()

        server = await asyncio.start_server(never_answer, HERE, 0)
        net.closing.append(server.close)
        where = HERE, server.sockets[0].getsockname()[1], peer_credentials(SECRET)
        options = Options(connect_s=0.1)
        with pytest.raises(UnreachableError) as caught:
            await connect(*where, options=options, patience_s=0.2)
        assert caught.type is BusyError and caught.match(r"did not answer within 0\.2 s")
        with pytest.raises(UnreachableError, match=r"did not answer within 0\.1 s") as caught:
            await connect(*where, options=options)
        assert not isinstance(caught.value, BusyError)
        await asyncio.sleep(0.01)  # until the server has seen the connection close


@pytest.mark.extended
def test_handshake_timeout_doubles_up_to_a_limit_while_the_server_is_too_slow(
    on_net: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a cluster on a very slow machine would retry its handshakes forever."""

    @on_net
    async def _(net: Any) -> None:
        given: list[float] = []

        async def attempt(*where: Any, patience_s: float, **how: Any) -> Any:
            given.append(patience_s)
            if len(given) < 6:
                raise BusyError("it took too long")
            return await connect(*where, patience_s=patience_s, **how)

        monkeypatch.setattr(peers, "connect", attempt)
        listener = await net.listen()
        peer = net.peer(listener.port)
        assert await peer.wait_connected(10)
        first = QUICK.handshake_s
        assert given == [first, 2 * first, 4 * first, *[peers.MAX_HANDSHAKE_S] * 3]
        peer.connection.abort()
        await net.until(lambda: len(given) == 7)
        assert given[-1] == first
