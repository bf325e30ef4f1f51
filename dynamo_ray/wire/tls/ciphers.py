"""Encrypts and decrypts the records of a TLS connection whose handshake is complete.

The native cipher (native/loop/cipher.c) calls the OpenSSL that `ssl` has loaded. PythonCipher is
the fallback where that is impossible, for example if OpenSSL is linked into the Python executable.
"""

import ssl
from typing import Protocol

from dynamo_ray.native.openssl import native_cipher
from dynamo_ray.wire.tls.certificates import ssl_reason

RECORD_BYTES = 1 << 14  # the most plaintext in one TLS record


class Cipher(Protocol):
    """Encrypts and decrypts a connection's TLS records. Errors set `problem` instead of raising."""

    is_ended: bool  # the other side has sent close_notify, or there is a problem
    problem: str | None

    def encrypt(self, plain: bytes | bytearray | memoryview, /) -> bytes:
        """Encrypt `plain` into TLS records. Return empty bytes if the cipher has failed."""

    def decrypt(self, records: bytes, /) -> bytes:
        """Feed in received TLS bytes, and return the plaintext of all records now complete."""


class PythonCipher:
    """Encrypts and decrypts TLS records with the `ssl` module, if the C cipher is unavailable.

    Other threads and signal handlers can run during its calls, so use it only from the event loop's
    thread.
    """

    def __init__(
        self, tls: ssl.SSLObject, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO
    ) -> None:
        self.is_ended = False
        self.problem: str | None = None
        self._tls, self._incoming, self._outgoing = tls, incoming, outgoing

    def encrypt(self, plain: bytes | bytearray | memoryview, /) -> bytes:
        if self.problem is not None:
            return b""
        try:
            records, rest = [], memoryview(plain)
            while rest:  # one record at a time, because a MemoryBIO never shrinks
                rest = rest[self._tls.write(rest[:RECORD_BYTES]) :]
                records.append(self._outgoing.read())
            return b"".join(records)
        except (ssl.SSLError, MemoryError) as error:
            self._fail(error)
            return b""

    def decrypt(self, records: bytes, /) -> bytes:
        if self.is_ended:
            return b""
        plain = b""
        try:
            self._incoming.write(records)
            while self._incoming.pending and not self.is_ended:
                piece = self._tls.read(RECORD_BYTES)
                self.is_ended = not piece
                plain += piece
        except ssl.SSLWantReadError:
            pass  # the last record is incomplete
        except ssl.SSLZeroReturnError:
            self.is_ended = True
        except (ssl.SSLError, MemoryError) as error:
            self._fail(error)
        return plain

    def _fail(self, error: Exception) -> None:
        self.is_ended = True
        self.problem = ssl_reason(error) if isinstance(error, ssl.SSLError) else "out of memory"


def new_cipher(tls: ssl.SSLObject, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> Cipher:
    """Return an object that encrypts and decrypts for `tls`: in C if possible, else in Python."""
    return native_cipher(tls) or PythonCipher(tls, incoming, outgoing)
