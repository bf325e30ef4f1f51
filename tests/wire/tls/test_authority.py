"""Tests that a client configured with a CA file trusts only servers with a certificate from it."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
import trustme

from dynamo_ray.wire.errors import RefusedError
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import peer_credentials
from dynamo_ray.wire.tls.encryption import AUTHORITY, TLS_NAME, ServerTls, known_encryption
from tests.wire.conftest import SECRET as KEY
from tests.wire.tls.conftest import write
from tests.wire.tls.ways import CLIENT_S, speaking

pytestmark = pytest.mark.extended


@pytest.fixture
def named(tmp_path: Path, authority: trustme.CA, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Write the CA file that clients are configured to require, and return its path."""
    path = tmp_path / "authority.pem"
    path.write_bytes(authority.cert_pem.bytes())
    monkeypatch.setenv(AUTHORITY, str(path))
    return path


def test_client_with_a_configured_ca_uses_tls_from_the_first_attempt(
    on_net: Any, named: Path, folder: Path
) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=speaking(str(folder)))
        assert (await net.connect(listener, CLIENT_S)).connected
        assert listener.counts == {"admitted": 1}
        assert (await net.connect(listener, peer_credentials(KEY))).connected, "as a member"


def test_client_refuses_servers_not_signed_by_its_configured_ca(
    on_net: Any, tmp_path: Path, named: Path, other_authority: trustme.CA
) -> None:
    """Both servers have the cluster's secret, but one uses plaintext and the other another CA."""

    @on_net
    async def _(net: Any) -> None:
        clear = await net.listen()
        with pytest.raises(RefusedError, match=f"{AUTHORITY}={named} requires TLS"):
            await net.connect(clear, CLIENT_S)
        own = write(tmp_path / "own", other_authority)
        other = await net.listen(options=speaking(str(own)))
        with pytest.raises(
            RefusedError, match=f"cluster's authority.*{AUTHORITY}={named} requires"
        ):
            await net.connect(other, CLIENT_S)
        assert not clear.connections and not other.connections


@pytest.mark.parametrize(
    ("issued_for", "expected", "refusal"),
    [
        ("wiki.example", "", f"not for that address; if it is a tunnel.*set {TLS_NAME}"),
        ("10.0.0.11", "", "not for that address"),
        ("wiki.example", "carts.example", f"nor for {TLS_NAME}=carts.example"),
        ("10.0.0.1", "10.0.0.11", "neither"),
        ("*.example.org", "c1.carts.example.org", "neither"),
        ("*.example.org", "example.org", "neither"),
        ("10.0.0.11", "10.0.0.11", ""),
        ("10.0.0.12", "10.0.0.11, 10.0.0.12", ""),
        ("fd00::b", "FD00:0::B", ""),
        ("carts.example", "Carts.Example.", ""),
        ("*.example.org", "c1.example.org", ""),
        ("127.0.0.1", "10.0.0.11", ""),  # another member, dialled at its own address
    ],
)
def test_client_with_a_configured_ca_accepts_only_the_dialled_or_an_expected_name(
    on_net, tmp_path, named, authority, monkeypatch, issued_for, expected, refusal
):
    monkeypatch.setenv(TLS_NAME, expected)
    monkeypatch.setattr(ServerTls, "check_address", lambda *_: None)  # it listens behind a tunnel

    @on_net
    async def _(net):
        own = write(tmp_path / "own", authority, issued_for)
        listener = await net.listen(options=speaking(str(own)))
        if refusal:
            with pytest.raises(RefusedError, match=refusal):
                await net.connect(listener, CLIENT_S)
            assert not listener.connections
        else:
            assert (await net.connect(listener, CLIENT_S)).connected


def test_server_that_hangs_up_as_tls_begins_is_refused(on_net: Any, named: Path) -> None:
    """Members that encrypt with the cluster's secret, not with certificates, hang up like this."""

    @on_net
    async def _(net: Any) -> None:
        async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.read(1)
            writer.transport.abort()

        async with await asyncio.start_server(hang_up, "127.0.0.1", 0) as server:
            port = server.sockets[0].getsockname()[1]
            with pytest.raises(RefusedError, match=f"{AUTHORITY}={named} requires TLS"):
                await connect("127.0.0.1", port, CLIENT_S)


def test_running_client_picks_up_a_certificate_added_to_its_ca_file(
    on_net: Any,
    tmp_path: Path,
    named: Path,
    authority: trustme.CA,
    other_authority: trustme.CA,
) -> None:
    @on_net
    async def _(net: Any) -> None:
        named.write_bytes(authority.cert_pem.bytes())
        old, new = write(tmp_path / "old", authority), write(tmp_path / "new", other_authority)
        before = await net.listen(options=speaking(str(old)))
        after = await net.listen(options=speaking(str(new)))
        await net.connect(before, CLIENT_S)
        named.write_bytes(authority.cert_pem.bytes() + other_authority.cert_pem.bytes())
        for one in (before, after):
            assert (await net.connect(one, CLIENT_S)).connected


def test_unreadable_authority_file_is_reported(on_net: Any, named: Path, folder: Path) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(options=speaking(str(folder)))
        named.write_text("no certificate")
        with pytest.raises(RefusedError, match="no certificates in PEM format"):
            await net.connect(listener, CLIENT_S)
        named.unlink(missing_ok=True)
        with pytest.raises(RefusedError, match=r"authority\.pem cannot be read"):
            await net.connect(listener, CLIENT_S)
        assert known_encryption(CLIENT_S) is not None
