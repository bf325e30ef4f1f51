"""The encoding of a linearizable key's summary, which replaces its value in listings.

A summary consists of the version number (u64, 0 if the key is absent), the size of the value (u32)
and the accepted ballot.
"""

import struct
from typing import NamedTuple

HEAD = struct.Struct(">QI")
NO_VERSION, NO_VALUE = bytes(8), bytes(HEAD.size)
"""How a summary begins if its version is 0, and if its size is 0 too."""
PROBABLY_EXPIRED = 1
"""With version 0, this size says that the value has expired if the owner's estimate is right."""
EXPIRED = 2
"""With version 0, this size says that the value has expired, but is not yet a tombstone."""


class KeySummary(NamedTuple):
    ballot: bytes
    version: int
    size: int

    def to_bytes(self) -> bytes:
        return HEAD.pack(self.version, self.size) + self.ballot


def summary_from(data: bytes) -> KeySummary:
    """Decode a key's ballot, version and size. Raises struct.error if `data` is truncated."""
    version, size = HEAD.unpack_from(data)
    return KeySummary(data[HEAD.size :], version, size)
