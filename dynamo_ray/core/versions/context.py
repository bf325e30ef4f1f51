"""Context tokens: what a reader has seen, as opaque bytes that a client cannot forge.

A token contains a clock and a MAC over the clock, the key and the cluster id:

    u8 format = 1 · u8 id of the MAC key · MAC (16 bytes) · clock (versions/version.py)

A put replaces every version that its context covers. Without the MAC, a client could forge a
context that deletes siblings it never saw, even future ones. A token that was altered, or that
belongs to another key or cluster, is rejected rather than treated as an empty context.
"""

import hmac
import struct
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from operator import add

FORMAT = 1
MAC_BYTES = 16
CLOCK_AT = 2 + MAC_BYTES
LENGTH = struct.Struct(">I")


class ContextKeys:
    """Signs and verifies context tokens, the form in which clients get the clock of a read.

    The first of the `secrets` is used for signing. A token signed with any of them is accepted.
    """

    def __init__(self, cluster_id: bytes, secrets: Sequence[bytes]) -> None:
        self._cluster_id = cluster_id
        self.set_secrets(secrets)

    def set_secrets(self, secrets: Sequence[bytes]) -> None:
        self._keys = [
            blake2b(b"context" + self._cluster_id, key=secret[:64], digest_size=32).digest()
            for secret in secrets
        ]
        self._ids = [blake2b(key, digest_size=1).digest()[0] for key in self._keys]
        self._signer = blake2b(key=self._keys[0], digest_size=MAC_BYTES)
        self._head = bytes((FORMAT, self._ids[0]))

    @property
    def signing_params(self) -> tuple[bytes, bytes]:
        """The (MAC key, token header) that the fast path needs to sign new context tokens."""
        return self._keys[0], self._head

    def token(self, key: bytes, clock: bytes) -> bytes:
        return self.tokens((key,), (clock,))[0]

    def macs(self, keys: Iterable[bytes], clocks: Iterable[bytes]) -> list[bytes]:
        """Return the signature (header and MAC) of each pair of key and encoded clock.

        A signature followed by its clock is a complete context token.
        """
        copy, head, pack = self._signer.copy, self._head, LENGTH.pack
        macs: list[bytes] = []
        for key, clock in zip(keys, clocks, strict=True):
            mac = copy()
            mac.update(pack(len(key)) + key + clock)
            macs.append(head + mac.digest())
        return macs

    def tokens(self, keys: Sequence[bytes], clocks: Sequence[bytes]) -> list[bytes]:
        return list(map(add, self.macs(keys, clocks), clocks, strict=False))

    def open(self, key: bytes, token: bytes) -> bytes | None:
        """Verify a context token for `key`. Return its encoded clock, or None if invalid."""
        if len(token) <= CLOCK_AT or token[0] != FORMAT:
            return None
        clock = token[CLOCK_AT:]
        signed = LENGTH.pack(len(key)) + key + clock
        for key_id, secret in zip(self._ids, self._keys, strict=True):
            mac = blake2b(signed, key=secret, digest_size=MAC_BYTES).digest()
            if key_id == token[1] and hmac.compare_digest(mac, token[2:CLOCK_AT]):
                return clock
        return None
