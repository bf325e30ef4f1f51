"""Encrypts the secrets and requests that travel through Ray, whose connections may have no TLS.

This protects them from whoever reads the network. Whoever can run code in Ray can ask for the key.
"""

import os
from hashlib import sha256

from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCMSIV

KEY_BYTES, NONCE_BYTES = 32, 12
_HPKE = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)


class Key:
    """A symmetric key that several processes share. Its `id` is public."""

    def __init__(self, raw: bytes) -> None:
        self.raw, self.id = raw, sha256(raw).digest()
        self._cipher = AESGCMSIV(raw)  # unlike GCM, it is safe with billions of random nonces

    def seal(self, data: bytes) -> bytes:
        nonce = os.urandom(NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, data, None)

    def open(self, sealed: bytes) -> bytes:
        return self._cipher.decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], None)


class Recipient:
    """A key pair for one exchange. It sends `public`, and opens what `seal_for` makes with that."""

    def __init__(self) -> None:
        self._private = X25519PrivateKey.generate()
        self.public = self._private.public_key().public_bytes_raw()

    def open(self, sealed: bytes) -> bytes:
        return _HPKE.decrypt(sealed, self._private)


def seal_for(public: bytes, data: bytes) -> bytes:
    return _HPKE.encrypt(data, X25519PublicKey.from_public_bytes(public))
