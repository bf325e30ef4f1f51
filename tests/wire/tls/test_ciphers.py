"""Tests of the two ciphers, and of the TLS transport with peers that use asyncio's own TLS."""

import asyncio
import ctypes
import random
import socket
import ssl
import sys
from contextlib import suppress

import pytest

from dynamo_ray.native import module
from dynamo_ray.native.openssl import NEWEST_PYTHON, has_native_cipher, native_cipher
from dynamo_ray.wire.tls.certificates import load_certificates
from dynamo_ray.wire.tls.ciphers import RECORD_BYTES, PythonCipher, new_cipher
from dynamo_ray.wire.tls.transport import TlsTransport
from tests.wire.tls.conftest import HERE

needs_native = pytest.mark.skipif(not has_native_cipher(), reason="C code cannot call OpenSSL")


class Side:
    def __init__(self, context, hostname=None):
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self.incoming, self.outgoing, hostname is None, hostname)

    def close_notify(self):
        with suppress(ssl.SSLWantReadError):
            self.tls.unwrap()
        return self.outgoing.read()


@pytest.fixture(params=[pytest.param(new_cipher, marks=needs_native), PythonCipher])
def sides(request, folder):
    """The two sides of a connection. The first has the cipher under test."""
    loaded = load_certificates(str(folder)).now()
    near, far = Side(loaded.accepting), Side(loaded.connecting, HERE)
    for one, other in [(far, near), (near, far)] * 2:
        with suppress(ssl.SSLWantReadError):
            one.tls.do_handshake()
        other.incoming.write(one.outgoing.read())
    near.cipher = request.param(near.tls, near.incoming, near.outgoing)
    far.cipher = PythonCipher(far.tls, far.incoming, far.outgoing)
    return near, far


@pytest.mark.skipif(module() is None, reason="the fast path is not built")
def test_native_cipher_exists_if_openssl_is_a_shared_library():
    """This fails if a new Python changes the private structure that native/loop/openssl.c reads."""
    path = getattr(sys.modules["_ssl"], "__file__", None)
    is_shared = path is not None and hasattr(ctypes.CDLL(path), "SSL_read")
    assert has_native_cipher() == (is_shared and sys.version_info[:2] <= NEWEST_PYTHON)


@needs_native
def test_native_cipher_is_not_used_on_an_untested_python(monkeypatch):
    monkeypatch.setattr("dynamo_ray.native.openssl.NEWEST_PYTHON", (3, sys.version_info[1] - 1))
    assert not has_native_cipher()


@needs_native
def test_native_cipher_refuses_unsupported_ssl_objects_and_a_mismatched_openssl_version():
    context = ssl.create_default_context()
    with socket.socket() as plain:
        on_a_socket = context._wrap_socket(plain, False, HERE)
        for other in (None, context, b"x" * 100, on_a_socket):
            assert module().native_cipher(other) is None
    assert native_cipher(object()) is None
    path = sys.modules["_ssl"].__file__
    assert not module().load_openssl(path, ssl.OPENSSL_VERSION_NUMBER + 1)
    assert not module().load_openssl(module().__file__, ssl.OPENSSL_VERSION_NUMBER)


def test_plaintext_survives_any_split_of_the_records(sides):
    rng = random.Random(1)
    sizes = [0, 1, 100, RECORD_BYTES - 1, RECORD_BYTES, RECORD_BYTES + 1, 300_000]
    for sender, receiver in (sides, sides[::-1]):
        messages = [rng.randbytes(size) for size in sizes * 3]
        records, plain = b"".join(map(sender.cipher.encrypt, messages)), b""
        assert messages[2] not in records
        while records:
            size = rng.choice([1, 4, 5, 6, 1000, RECORD_BYTES + 21, 100_000])
            plain += receiver.cipher.decrypt(records[:size])
            records = records[size:]
        assert plain == b"".join(messages) and not receiver.cipher.is_ended


def test_cipher_processes_no_more_data_after_a_damaged_tls_record(sides):
    near, far = sides
    first, second, third = (far.cipher.encrypt(one) for one in (b"first", b"second", b"third"))
    assert near.cipher.decrypt(first + damaged(second) + third) == b"first"
    problem = near.cipher.problem  # its wording depends on OpenSSL's version
    assert near.cipher.is_ended and "record" in problem
    assert near.cipher.decrypt(second) == near.cipher.encrypt(b"reply") == b""
    assert near.cipher.problem == problem


def test_tls_close_notify_ends_decryption_without_an_error(sides):
    near, far = sides
    assert near.cipher.decrypt(far.cipher.encrypt(b"last") + far.close_notify() + b"x") == b"last"
    assert near.cipher.is_ended and near.cipher.problem is None
    assert near.cipher.decrypt(bytes(100)) == b"" and near.cipher.problem is None


@needs_native
@pytest.mark.parametrize("sides", [new_cipher], indirect=True)
def test_native_cipher_ignores_old_openssl_errors_and_clears_its_own(sides):
    """OpenSSL keeps one queue of errors for all connections of a thread."""
    (near, far), openssl = sides, ctypes.CDLL(sys.modules["_ssl"].__file__)
    first, second = far.cipher.encrypt(b"first"), far.cipher.encrypt(b"second")
    assert not openssl.BIO_new_file(b"", b"r") and openssl.ERR_peek_error()
    assert near.cipher.decrypt(first[:9]) + near.cipher.decrypt(first[9:]) == b"first"
    near.cipher.decrypt(damaged(second))
    assert near.cipher.is_ended and not openssl.ERR_peek_error()


def damaged(record):
    return record[:-1] + bytes([record[-1] ^ 1])


class Recorder(asyncio.Protocol):
    def __init__(self):
        self.received, self.lost = b"", []

    def data_received(self, data):
        self.received += data

    def connection_lost(self, error):
        self.lost.append(error)


@pytest.mark.extended
@pytest.mark.parametrize("is_server", [False, True])
@pytest.mark.parametrize("closes_first", [False, True])
def test_transport_exchanges_data_and_close_notify_with_a_strict_peer(
    on_net, folder, is_server, closes_first
):
    """A peer may use the event loop's TLS, which waits for the answer to its close_notify."""
    loaded, data = load_certificates(str(folder)).now(), random.Random(1).randbytes(1 << 20)
    accepting, connecting = (loaded.accepting, None), (loaded.connecting, HERE)
    ours, theirs = (accepting, connecting) if is_server else (connecting, accepting)

    def peer(plain):
        plain.settimeout(20)
        with theirs[0].wrap_socket(
            plain, not is_server, suppress_ragged_eofs=False, server_hostname=theirs[1]
        ) as tls:
            tls.sendall(b"hello")
            received = tls.makefile("rb").read(None if closes_first else len(data))
            if not closes_first:
                tls.unwrap()
            return received

    @on_net
    async def _(net):
        (near, far), recorder = socket.socketpair(), Recorder()
        received = asyncio.create_task(asyncio.to_thread(peer, far))
        transport = TlsTransport(recorder, *ours)
        await transport.start(near)
        await net.until(lambda: recorder.received == b"hello")
        transport.write(data)
        if closes_first:
            transport.close()
            transport.write(b"too late")
        assert await received == data
        await net.until(lambda: recorder.lost)
        assert recorder.lost == [None]


@pytest.mark.extended
def test_starting_a_tls_transport_propagates_an_exception_from_connection_made(on_net, folder):
    loaded = load_certificates(str(folder)).now()

    class Refusing(Recorder):
        def connection_made(self, transport):
            raise OSError("the socket was reset")

    @on_net
    async def _(net):
        near, far = socket.socketpair()
        ends = (
            TlsTransport(Refusing(), loaded.connecting, HERE),
            TlsTransport(Recorder(), loaded.accepting),
        )
        starts = asyncio.gather(ends[0].start(near), ends[1].start(far), return_exceptions=True)
        assert str((await asyncio.wait_for(starts, 10))[0]) == "the socket was reset"
        ends[1].abort()
