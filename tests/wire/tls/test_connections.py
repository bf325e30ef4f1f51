"""Tests of TLS connections: admission, how clients discover TLS, and the errors on refusal."""

import asyncio
import contextlib
import ssl
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trustme

from dynamo_ray.wire import handshake_protocol
from dynamo_ray.wire.errors import RefusalCode, RefusedError, UnreachableError
from dynamo_ray.wire.handshake import ConnectingHandshake, EncryptionInfo
from dynamo_ray.wire.keys import CLIENT, PEER, peer_credentials
from dynamo_ray.wire.tls.encryption import HAS_TLS_PSK, SECRET, known_encryption, remember
from tests.wire.conftest import ECHO, SILENT, only_real_sockets
from tests.wire.conftest import SECRET as KEY
from tests.wire.tls.conftest import EARLY, ENDED, HERE, write
from tests.wire.tls.ways import CLIENT_S, speaking
from tests.wire.tls.ways import how as how  # a fixture

pytestmark = pytest.mark.extended

OTHER = b"o" * 32


class Proxy:
    """A TCP proxy to a local port that records all the bytes it forwards."""

    def __init__(self, port: int) -> None:
        self.passed = b""
        self._port = port

    async def open(self, net: Any, **tls: Any) -> int:
        server = await asyncio.start_server(self._on_client, HERE, 0, **tls)
        net.closing.append(server.close)
        return int(server.sockets[0].getsockname()[1])

    async def _on_client(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there = await asyncio.open_connection(HERE, self._port, **self.upstream_options())
        ways = self._forward(reader, there[1]), self._forward(there[0], writer)
        with contextlib.suppress(OSError):
            await asyncio.gather(*ways)

    def upstream_options(self) -> dict[str, Any]:
        return {}

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while chunk := await reader.read(1 << 16):
                self.passed += chunk
                writer.write(chunk)
        writer.close()


async def reach(net: Any, port: int, credentials: Any = None, **options: Any) -> Any:
    """Open a test connection to a local port, such as a proxy's, instead of to a listener."""

    class There:
        pass

    There.port = port  # type: ignore[attr-defined]
    return await net.connect(There, credentials, **options)


def test_members_and_clients_connect_with_tls_1_3(on_net: Any, how: str) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=speaking(how))
        for credentials, role in ((None, PEER), (CLIENT_S, CLIENT)):
            connection = await net.connect(listener, credentials)
            assert connection.role == role
            tls = connection._transport.get_extra_info("ssl_object")
            assert tls.version() == "TLSv1.3"
            for n in range(50):
                net.ends.call(connection, ECHO, n, b"x" * 20_000)
            await net.until(net.ends.complete)
        assert net.ends.all() == [[n, b"x" * 20_000] for n in range(50)] * 2


def test_client_remembers_that_the_server_requires_tls(on_net: Any, how: str) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=speaking(how))
        proxy = Proxy(listener.port)
        port = await proxy.open(net)
        for begins in (b"DR", b"\x16"):
            proxy.passed = b""
            connection = await reach(net, port, CLIENT_S)
            await connection.request(ECHO, [b"nobody else reads this"], 8.0)
            assert proxy.passed.startswith(begins)
            assert listener.counts["redirected"] == 1
            assert b"nobody else" not in proxy.passed


def test_client_reaches_a_cluster_that_turned_encryption_off(on_net: Any, how: str) -> None:
    @on_net
    async def _(net: Any) -> None:
        remember(
            CLIENT_S,
            EncryptionInfo(how, (b"" if how == SECRET else Path(how, "ca.crt").read_bytes())),
        )
        listener = await net.listen()
        assert (await net.connect(listener, CLIENT_S)).connected
        assert known_encryption(CLIENT_S) is None


def test_tls_connection_with_a_wrong_cluster_secret_is_refused(on_net: Any, how: str) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=speaking(how))
        for known in (None, EncryptionInfo(how, b"")):
            other = peer_credentials(OTHER)
            remember(other, known)
            with pytest.raises(RefusedError) as caught:
                await net.connect(listener, other)
            assert caught.value.code is RefusalCode.WRONG_TOKEN


def test_secrets_can_be_rotated_with_tls(on_net: Any, how: str) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=speaking(how))
        await net.connect(listener)
        listener.set_keys([OTHER, KEY])
        await net.connect(listener)
        await net.connect(listener, peer_credentials(OTHER))
        listener.set_keys([OTHER])
        with pytest.raises(RefusedError, match="no longer"):
            await net.connect(listener)
        await net.connect(listener, peer_credentials(OTHER))


# ---- unauthenticated connections


@only_real_sockets
def test_unauthenticated_tls_connections_are_bounded(in_virtual_time: Any, how: str) -> None:
    """Idle connections count towards the limit and time out before, during and after TLS setup."""

    @in_virtual_time
    async def _(net: Any) -> None:
        listener = await net.listen(options=speaking(how, max_strangers=3, handshake_s=0.6))
        silent, _ = await net.raw(listener)
        half, writer = await net.raw(listener)
        writer.write(b"\x16\x03\x01\x02\x00")
        remember(
            CLIENT_S,
            EncryptionInfo(how, b"" if how == SECRET else Path(how, "ca.crt").read_bytes()),
        )
        tls = await open_idle_tls_connection(net, listener.port)
        await net.until(lambda: len(listener.strangers) == 3)
        with pytest.raises(RefusedError) as caught:
            await net.connect(listener, CLIENT_S)
        assert caught.value.code is RefusalCode.BUSY
        for reader in (silent, half, tls):
            with contextlib.suppress(ConnectionError):
                await asyncio.wait_for(reader.read(), 8)
        await net.until(lambda: not listener.strangers)
        assert (await net.connect(listener, CLIENT_S)).connected


async def open_idle_tls_connection(net: Any, port: int) -> asyncio.StreamReader:
    """Complete a TLS handshake, send nothing more, and return the connection's reader."""
    from dynamo_ray.wire.tls.encryption import client_context

    received = known_encryption(CLIENT_S)
    assert received is not None
    context = client_context(received, CLIENT_S)
    reader, writer = await asyncio.open_connection(HERE, port, ssl=context)
    net.closing.append(writer.close)  # also keeps the writer from being garbage collected
    return reader


def test_closing_listener_ends_unfinished_tls_handshakes(on_net: Any, how: str) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=speaking(how))
        reader, writer = await net.raw(listener)
        writer.write(b"\x16\x03\x01\x02\x00")
        await net.until(lambda: listener._handshakes)
        await listener.close()
        assert not listener.strangers
        with contextlib.suppress(ConnectionError):
            assert await asyncio.wait_for(reader.read(), 8) == b""


# ---- certificates


def test_renewed_certificate_is_used_for_new_connections(
    on_net: Any, folder: Path, renew: Callable[..., Path]
) -> None:
    def server_certificate(connection: Any) -> bytes:
        return connection._transport.get_extra_info("ssl_object").getpeercert(True)  # type: ignore[no-any-return]

    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=speaking(str(folder)))
        before = await net.connect(listener, CLIENT_S)
        renew()
        after = await net.connect(listener, CLIENT_S)
        assert server_certificate(before) != server_certificate(after)
        assert (await before.request(ECHO, [1], 8.0))[1] == [1], "existing connections stay open"


def test_certificate_authority_can_be_replaced_while_listening(
    on_net: Any, tmp_path: Path, authority: trustme.CA, other_authority: trustme.CA
) -> None:
    """Trust both CAs, switch to a certificate from the new one, then drop the old CA."""
    both = authority.cert_pem.bytes() + other_authority.cert_pem.bytes()

    @on_net
    async def _(net: Any) -> None:
        folder = write(tmp_path / "tls", authority)
        listener = await net.listen(options=speaking(str(folder)))
        peer = peer_credentials(KEY)
        for credentials in (peer, CLIENT_S):
            await net.connect(listener, credentials)
        (folder / "ca.crt").write_bytes(both)
        await net.connect(listener, peer)
        write(folder, other_authority)
        (folder / "ca.crt").write_bytes(both)
        for credentials in (peer, CLIENT_S):
            await net.connect(listener, credentials)
        write(folder, other_authority)
        for credentials in (peer, CLIENT_S):
            await net.connect(listener, credentials)


def test_member_without_a_certificate_is_refused(on_net: Any, folder: Path) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=speaking(str(folder)))
        peer = peer_credentials(KEY)
        authority = (folder / "ca.crt").read_bytes()
        with pytest.MonkeyPatch.context() as patch:
            from dynamo_ray.wire.tls.certificates import trust_context

            patch.setattr(handshake_protocol, "client_context", lambda *_: trust_context(authority))
            with pytest.raises(RefusedError, match="need a certificate") as caught:
                await net.connect(listener, peer)
        assert caught.value.code is RefusalCode.CERTIFICATE


def test_member_certificate_of_another_authority_is_refused(
    on_net: Any,
    tmp_path: Path,
    authority: trustme.CA,
    other_authority: trustme.CA,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Both the connecting and the accepting member check this. The accepting one logs why."""
    theirs = write(tmp_path / "theirs", other_authority)

    @on_net
    async def _(net: Any) -> None:
        here = write(tmp_path / "here", authority)
        listener = await net.listen(options=speaking(str(here)))
        peer = peer_credentials(KEY)
        from dynamo_ray.wire.tls.certificates import load_certificates, trust_context

        with pytest.MonkeyPatch.context() as patch:
            other = load_certificates(str(theirs)).now().connecting
            patch.setattr(handshake_protocol, "client_context", lambda *_: other)
            with pytest.raises(RefusedError, match=rf"of {HERE}:\d+ is not from the cluster's"):
                await net.connect(listener, peer)
            both = trust_context((here / "ca.crt").read_bytes())
            both.load_cert_chain(theirs / "tls.crt", theirs / "tls.key")
            patch.setattr(handshake_protocol, "client_context", lambda *_: both)
            with pytest.raises(
                UnreachableError, match="rejects this side's certificate: see its log"
            ):
                await net.connect(listener, peer)
            assert "the certificate of a member was rejected" in caplog.text


@pytest.mark.parametrize(
    ("given", "why"),
    [
        (ENDED, "has expired; renew it there"),
        (EARLY, "is not valid yet"),
    ],
)
def test_client_error_says_why_a_server_certificate_is_invalid(
    on_net: Any, folder: Path, renew: Callable[..., Path], given: Any, why: str
) -> None:
    @on_net
    async def _(net: Any) -> None:
        renew()
        listener = await net.listen(options=speaking(str(folder)))
        renew(**given)
        loaded = listener.lock._certificates.now().accepting
        loaded.load_cert_chain(folder / "tls.crt", folder / "tls.key")  # skips validation
        with pytest.raises(RefusedError, match=why) as caught:
            await net.connect(listener, CLIENT_S)
        assert caught.value.code is RefusalCode.CERTIFICATE


def test_only_members_check_the_address_in_a_certificate(
    on_net: Any, folder: Path, renew: Callable[..., Path]
) -> None:
    @on_net
    async def _(net: Any) -> None:
        renew()
        listener = await net.listen(options=speaking(str(folder)))
        remember(peer := peer_credentials(KEY), EncryptionInfo(str(folder), is_fixed=True))
        dial = partial(handshake_protocol.connect, "localhost", listener.port)  # not in its names
        (await dial(CLIENT_S)).close()
        with pytest.raises(RefusedError, match="is not for that address"):
            await dial(peer)


# ---- man in the middle


def test_man_in_the_middle_with_a_valid_certificate_is_refused(
    on_net: Any, tmp_path: Path, folder: Path, authority: trustme.CA
) -> None:
    """A proxy with a certificate from the cluster's CA relays the handshake unchanged."""
    own = write(tmp_path / "own", authority)

    class TlsProxy(Proxy):
        def upstream_options(self) -> dict[str, Any]:
            context = ssl.create_default_context(cafile=str(own / "ca.crt"))
            context.load_cert_chain(own / "tls.crt", own / "tls.key")
            return {"ssl": context}

    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=speaking(str(folder)))
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(own / "tls.crt", own / "tls.key")
        port = await TlsProxy(listener.port).open(net, ssl=context)
        for credentials in (peer_credentials(KEY), CLIENT_S):
            remember(credentials, EncryptionInfo(str(folder), (folder / "ca.crt").read_bytes()))
            with pytest.raises((RefusedError, UnreachableError)):
                await reach(net, port, credentials)
        await net.until(lambda: listener.counts["refused"] >= 2)
        assert not listener.connections


def test_man_in_the_middle_cannot_remove_the_encryption(on_net: Any, folder: Path) -> None:
    """A proxy uses TLS to the member, and plaintext to a client that does not yet expect TLS."""

    class DowngradeProxy(Proxy):
        def upstream_options(self) -> dict[str, Any]:
            return {"ssl": ssl.create_default_context(cafile=str(folder / "ca.crt"))}

    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=speaking(str(folder)))
        port = await DowngradeProxy(listener.port).open(net)
        with pytest.raises(RefusedError, match="the message was altered"):
            await reach(net, port, CLIENT_S)
        assert not listener.connections


def test_tls_redirect_without_a_valid_mac_is_refused() -> None:
    hello = ConnectingHandshake(CLIENT_S, b"n" * 32)
    hello.on_message([0, 5, "encrypted", "come to me", "certificates", b"mine", b"m" * 32], 0)
    assert isinstance(hello.outcome, RefusedError)
    assert hello.outcome.code is RefusalCode.IMPOSTOR


@pytest.mark.skipif(not HAS_TLS_PSK, reason="needs pre-shared keys")
def test_pre_shared_key_tls_fails_with_a_server_that_uses_certificates(
    on_net: Any, folder: Path
) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=speaking(str(folder)))
        from dynamo_ray.wire.tls.encryption import client_context

        with pytest.raises(ssl.SSLError):
            await asyncio.open_connection(
                HERE, listener.port, ssl=client_context(EncryptionInfo(SECRET), CLIENT_S)
            )


class SlowProxy(Proxy):
    """A TCP proxy that forwards only a few megabytes per second."""

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while chunk := await reader.read(1 << 15):
                writer.write(chunk)
                await asyncio.sleep(0.005)
        writer.close()


def test_slow_connection_is_not_closed_as_stalled(on_net: Any, how: str) -> None:
    """The TLS write buffer does not shrink while an earlier large message is still being sent."""

    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=speaking(how))
        port = await SlowProxy(listener.port).open(net)
        connection = await reach(net, port, CLIENT_S, stall_s=0.7)
        for _ in range(2):
            net.ends.call(connection, SILENT, bytes(12_000_000), timeout_s=2.5)
            await asyncio.sleep(0.01)
        await net.until(net.ends.complete, 20.0)
        assert connection.connected


def test_server_closes_the_connection_of_a_client_that_stops_reading(on_net: Any, how: str) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=speaking(how, stall_s=0.2))
        connection = await net.connect(listener, CLIENT_S)
        (there,) = listener.connections
        connection._transport.pause_reading()
        there.send(ECHO, [bytes(16_000_000)])
        await net.until(lambda: not there.connected)
        assert "accepted no data" in there.closed_by


def test_large_message_is_encrypted_only_as_fast_as_it_is_sent(on_net: Any, how: str) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=speaking(how))
        connection = await net.connect(listener, CLIENT_S)
        (there,) = listener.connections
        connection._transport.pause_reading()
        there.send(ECHO, [bytes(32_000_000)])
        there.flush()
        assert there._transport.get_write_buffer_size() < 4_000_000 < there.unsent_bytes


def test_tls_client_is_told_that_the_server_lacks_files(
    on_net: Any, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dynamo_ray.wire.listener.shortage", lambda _: "no files")

    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=speaking(how))
        authority = b"" if how == SECRET else Path(how, "ca.crt").read_bytes()
        remember(CLIENT_S, EncryptionInfo(how, authority))
        with pytest.raises(RefusedError, match="no files"):
            await net.connect(listener, CLIENT_S)
        assert not listener.strangers
