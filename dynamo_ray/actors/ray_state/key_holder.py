"""An actor that hands a key from Ray's head to one other process, through TLS.

The head may lack dynamo-ray and its dependencies. So this module is pickled by value (ray_key.py),
and imports only the standard library.

    head (`KeyHolder`)  ── hello ──►  ◄── answer ──  ── the key, encrypted ──►  caller (`Tunnel`)
"""

import ssl
from collections.abc import Callable
from contextlib import suppress

# A pre-shared key saves a certificate. It may be public, because TLS 1.3 adds a key exchange.
PUBLIC_PSK = bytes(32)


class Tunnel:
    """One end of a TLS connection whose bytes travel in Ray's calls."""

    def __init__(self, is_server: bool) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        if is_server:
            context.set_psk_server_callback(lambda _: PUBLIC_PSK)
        else:
            context.check_hostname = False
            context.set_psk_client_callback(lambda _: ("dynamo_ray", PUBLIC_PSK))
        self._received, self._sent = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._received, self._sent, server_side=is_server)

    def shake(self, received: bytes) -> bytes:
        """Take the other end's part of the handshake, and return the next part of this end."""
        self._received.write(received)
        with suppress(ssl.SSLWantReadError):
            self._tls.do_handshake()
        return self._sent.read()

    def encrypt(self, data: bytes) -> bytes:
        self._tls.write(data)
        return self._sent.read()

    def decrypt(self, received: bytes) -> bytes:
        self._received.write(received)
        return self._tls.read()


class KeyHolder:
    def __init__(self, read_key: Callable[[], bytes]) -> None:
        self._read_key, self._tunnel = read_key, Tunnel(is_server=False)

    def hello(self) -> bytes:
        return self._tunnel.shake(b"")

    def hand_over(self, answer: bytes) -> bytes:
        return self._tunnel.shake(answer) + self._tunnel.encrypt(self._read_key())
