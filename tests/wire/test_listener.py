"""Tests of the listener on a real port: admission, refusals, timeouts and connection limits."""

import asyncio
import contextlib
import dataclasses
import logging
import socket
import time
from typing import Any

import pytest

from dynamo_ray.wire.errors import PortInUseError, RefusalCode, RefusedError, UnreachableError
from dynamo_ray.wire.frames import FrameReader, pack
from dynamo_ray.wire.handshake import CHALLENGE, ConnectingHandshake
from dynamo_ray.wire.handshake import HELLO as HELLO_KIND
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import CLIENT, PEER, client_credentials, client_token, peer_credentials
from dynamo_ray.wire.options import Options
from dynamo_ray.wire.tls.encryption import NO_TLS, TLS_BYTE

pytestmark = pytest.mark.extended

ECHO, SILENT = 7, 8
OTHER = b"o" * 32


def test_peer_and_client_are_admitted_with_their_roles(on_net: Any, secret: bytes) -> None:
    @on_net
    async def _(net: Any) -> None:
        seen: list[Any] = []
        listener = await net.listen(
            lambda connection, call, kind, _: connection.reply(call, kind, [connection.role]),
            on_open=lambda connection: seen.append(connection.role),
        )
        peer = await net.connect(listener)
        client = await net.connect(listener, client_credentials(client_token(secret)))
        assert await peer.request(ECHO, [], 8.0) == (ECHO, [PEER])
        assert await client.request(ECHO, [], 8.0) == (ECHO, [CLIENT])
        assert (peer.role, client.role, seen) == (PEER, CLIENT, [PEER, CLIENT])
        assert peer.welcome.identity == listener.identity
        assert listener.counts == {"admitted": 2}


def test_connections_set_tcp_nodelay(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        near = await net.connect(listener)
        (far,) = listener.connections
        for side in (near, far):
            tcp = side._transport.get_extra_info("socket")
            assert tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


def test_wrong_credentials_are_refused_with_a_reason(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        with pytest.raises(RefusedError) as caught:
            await net.connect(listener, peer_credentials(OTHER))
        assert caught.value.code is RefusalCode.WRONG_TOKEN
        with pytest.raises(RefusedError) as caught:
            await net.connect(listener, peer_credentials(OTHER, b"another-cluster!"))
        assert caught.value.code is RefusalCode.OTHER_CLUSTER
        await net.until(lambda: listener.counts["refused"] == 2)
        assert not listener.connections and not listener.strangers


def test_secrets_can_be_rotated_without_restarting_the_listener(on_net: Any, secret: bytes) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        old = await net.connect(listener)
        listener.set_keys([OTHER, secret])
        await net.connect(listener)
        await net.connect(listener, peer_credentials(OTHER))
        listener.set_keys([OTHER])
        with pytest.raises(RefusedError):
            await net.connect(listener)
        assert (await old.request(ECHO, [1], 8.0))[1] == [1], "existing connections must stay open"


def test_each_handshake_reports_the_servers_current_incarnation_id(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        await net.connect(listener)
        listener.identity = dataclasses.replace(listener.identity, incarnation=b"the-next-one-1")
        assert (await net.connect(listener)).welcome.identity.incarnation == b"the-next-one-1"


def test_unfinished_handshakes_are_dropped_after_a_timeout(in_virtual_time: Any) -> None:
    @in_virtual_time
    async def _(net: Any) -> None:
        listener = await net.listen(options=Options(handshake_s=0.1))
        silent, _ = await net.raw(listener)
        half, writer = await net.raw(listener)
        hello = pack(ConnectingHandshake(peer_credentials(OTHER), b"n" * 32).hello)
        writer.write(hello[:20])
        began = asyncio.get_running_loop().time()
        assert await asyncio.wait_for(silent.read(), 8) == b""
        assert await asyncio.wait_for(half.read(), 8) == b""
        assert asyncio.get_running_loop().time() - began < 0.3
        assert listener.counts["gone"] == 2 and not listener.strangers


@pytest.mark.parametrize("held", ["_on_socket", "track"])
def test_handshake_is_answered_even_if_the_event_loop_was_blocked(
    on_net: Any, secret: bytes, held: str
) -> None:
    """Block the loop past the handshake timeout. A pending HELLO must still be answered."""

    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=Options(handshake_s=0.1))
        holder = listener._acceptor if held == "_on_socket" else listener
        original = getattr(holder, held)

        def hold(*args: Any) -> None:
            original(*args)
            time.sleep(0.15)

        setattr(holder, held, hold)
        with socket.create_connection(("127.0.0.1", listener.port)) as one:
            one.sendall(pack(ConnectingHandshake(peer_credentials(secret), b"n" * 32).hello))
            one.setblocking(False)
            response = await asyncio.get_running_loop().sock_recv(one, 4096)
            assert FrameReader().feed(response)[0][1] == CHALLENGE


def test_handshake_timeout_does_not_drop_admitted_connections(in_virtual_time: Any) -> None:
    @in_virtual_time
    async def _(net: Any) -> None:
        listener = await net.listen(options=Options(handshake_s=0.2))
        connection = await net.connect(listener, connect_s=0.2)
        await asyncio.sleep(0.3)
        assert (await connection.request(ECHO, [1], 8.0))[1] == [1]


def test_unauthenticated_connections_are_bounded_in_number(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=Options(max_strangers=3))
        held = [await net.raw(listener) for _ in range(3)]
        await net.until(lambda: len(listener.strangers) == 3)
        with pytest.raises(RefusedError) as caught:
            await net.connect(listener)
        assert caught.value.code is RefusalCode.BUSY
        assert listener.counts["turned away"] == 1 and len(listener.strangers) == 3
        held[0][1].transport.abort()
        await net.until(lambda: len(listener.strangers) == 2)
        assert (await net.connect(listener)).connected


def test_connections_are_bounded_in_number(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=Options(max_connections=2))
        first = await net.connect(listener)
        await net.connect(listener)
        with pytest.raises(RefusedError) as caught:
            await net.connect(listener)
        assert caught.value.code is RefusalCode.BUSY
        first.close()
        await net.until(lambda: len(listener.connections) == 1)
        await net.connect(listener)


@pytest.mark.parametrize(
    "garbage",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x16\x03\x01\x02\x00" + b"x" * 100,
        b"DR\x01\x00\xff\xff\xff\xff\0\0\0\0",
        b"\0" * 5000,
    ],
)
def test_garbage_before_the_handshake_closes_only_its_connection(
    on_net: Any, garbage: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        healthy = await net.connect(listener)
        with caplog.at_level(logging.DEBUG, "dynamo_ray.wire"):
            reader, writer = await net.raw(listener)
            address = writer.get_extra_info("sockname")
            writer.write(garbage)
            with contextlib.suppress(ConnectionError):
                response = await asyncio.wait_for(reader.read(), 8)
                assert response == (NO_TLS if garbage[0] == TLS_BYTE else b"")
        assert listener.counts["garbage"] == 1 and not listener.strangers
        lines = [
            record.getMessage() for record in caplog.records if "garbage" in record.getMessage()
        ]
        assert len(lines) == 1 and str(address[1]) in lines[0]
        caplog.clear()
        assert (await healthy.request(ECHO, [1], 8.0))[1] == [1]


def test_garbage_after_the_handshake_closes_the_connection(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        closed: list[str] = []
        listener = await net.listen(on_close=lambda _, reason: closed.append(reason))
        connection = await net.connect(listener)
        connection._transport.write(b"x" * 50)
        await net.until(lambda: listener.counts["garbage"] == 1)
        await net.until(lambda: not connection.connected)
        assert "invalid data" in closed[0] and not listener.connections


def test_calls_before_the_authentication_are_ignored(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        received: list[Any] = []
        listener = await net.listen(lambda *message: received.append(message))
        reader, writer = await net.raw(listener)
        hello = ConnectingHandshake(peer_credentials(bytes(range(32))), b"n" * 32).hello
        assert hello[1] == HELLO_KIND
        writer.write(pack(hello) + pack([1, ECHO, b"let me in"]))
        await asyncio.wait_for(reader.read(), 8)
        await net.until(lambda: listener.counts["refused"] == 1)
        assert received == []


def test_large_message_right_after_the_handshake_is_read(on_net: Any) -> None:
    """A message that the server sends on admission may arrive in the same chunk as its WELCOME."""

    @on_net
    async def _(net: Any) -> None:
        received: list[Any] = []
        listener = await net.listen(on_open=lambda connection: connection.send(3, [b"x" * 200_000]))
        for _ in range(5):
            await net.connect(
                listener,
                handler=lambda _, call, kind, fields: received.append((call, kind, len(fields[0]))),
            )
        await net.until(lambda: len(received) == 5)
        assert received == [(0, 3, 200_000)] * 5


def test_port_in_use_error_names_the_port(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        with pytest.raises(PortInUseError, match=str(listener.port)) as caught:
            await net.listen(port=listener.port)
        assert caught.value.port == listener.port and isinstance(caught.value, OSError)


def test_unreachable_server_error_names_the_port(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        await listener.close()
        with pytest.raises(UnreachableError, match=str(listener.port)) as caught:
            await net.connect(listener)
        assert isinstance(caught.value, ConnectionError)


def test_connect_times_out_if_the_server_never_answers(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        with socket.create_server(("127.0.0.1", 0)) as silent:
            port = silent.getsockname()[1]
            with pytest.raises(UnreachableError, match=r"did not answer|longer than"):
                await connect(
                    "127.0.0.1", port, peer_credentials(OTHER), options=Options(connect_s=0.1)
                )


def test_cancelled_connect_leaves_no_open_connection(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        for wait_s in (0, 0.0005, 0.001, 0.002, 0.004):
            attempt = asyncio.create_task(net.connect(listener))
            await asyncio.sleep(wait_s)
            attempt.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                (await attempt).abort()
        await net.until(lambda: not listener.connections and not listener.strangers)


def test_cancelling_connect_just_as_it_succeeds_leaks_no_connection(on_net: Any) -> None:
    """Cancel `connect` in each of the first loop iterations after the server admits the client."""

    @on_net
    async def _(net: Any) -> None:
        attempt: asyncio.Task[Any]

        def cancel_in(turns: int) -> None:
            if turns:
                asyncio.get_running_loop().call_soon(cancel_in, turns - 1)
            else:
                attempt.cancel()

        turns = 0
        listener = await net.listen(on_open=lambda _: cancel_in(turns))
        credentials = peer_credentials(bytes(range(32)))
        cancelled = 0
        for turns in range(12):  # noqa: B007
            attempt = asyncio.create_task(connect("127.0.0.1", listener.port, credentials))
            try:
                (await attempt).abort()
            except asyncio.CancelledError:
                cancelled += 1
        assert cancelled > 0
        await net.until(lambda: not listener.connections and not listener.strangers)


def test_closing_listener_ends_all_connections(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        connection = await net.connect(listener)
        stranger, _ = await net.raw(listener)
        await net.until(lambda: len(listener.strangers) == 1)
        await listener.close()
        await net.until(lambda: not connection.connected)
        assert b"the server is shutting down" in await asyncio.wait_for(stranger.read(), 8)


@pytest.mark.parametrize("name", ["max_in_flight", "max_frame_bytes", "stall_s", "interval_s"])
def test_invalid_option_value_is_refused(name: str) -> None:
    with pytest.raises(ValueError, match=name):
        Options(**{name: 0})
