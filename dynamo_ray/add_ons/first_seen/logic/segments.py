"""The storage format of a set of seen keys: an append-only log of the keys' hashes.

The log is split into numbered segments, each written once to a linearizable key of its own:

key      the log's prefix · the segment's number, in 12 decimal digits, counted from 0
value    u8 format = 1, then for each entry: caller id (24 bytes) · u32 count · the hashes
"""

import struct
from collections.abc import Iterable
from typing import NamedTuple

from dynamo_ray.add_ons.first_seen.logic.messages import CALLER_BYTES, DIGEST_BYTES

FORMAT = b"\x01"
ENTRY_HEAD = struct.Struct(f">{CALLER_BYTES}sI")
FIRST_SEGMENT = FORMAT + bytes(ENTRY_HEAD.size)
"""An entry without keys, with which a log begins unless an earlier release has created it."""


class Entry(NamedTuple):
    caller: bytes
    digests: bytes


class MalformedSegmentError(ValueError):
    """A stored piece of the log of seen keys is corrupt, or has an unknown format."""


def segment_key(log: bytes, number: int) -> bytes:
    return b"%b%012d" % (log, number)


def digests_that_fit(value_bytes: int) -> int:
    """Return how many key hashes fit in a stored value of `value_bytes` bytes, but at least 1.

    Assumes that all hashes come from one request, since each request needs its own header.
    """
    return max(1, (value_bytes - len(FORMAT) - ENTRY_HEAD.size) // DIGEST_BYTES)


def split_digests(digests: bytes) -> list[bytes]:
    return [digests[at : at + DIGEST_BYTES] for at in range(0, len(digests), DIGEST_BYTES)]


def encode(entries: Iterable[Entry]) -> bytes:
    parts = [FORMAT]
    for caller, digests in entries:
        parts += ENTRY_HEAD.pack(caller, len(digests) // DIGEST_BYTES), digests
    return b"".join(parts)


def decode(segment: bytes) -> list[Entry]:
    entries, at = [], len(FORMAT)
    while segment.startswith(FORMAT) and at + ENTRY_HEAD.size <= len(segment):
        caller, count = ENTRY_HEAD.unpack_from(segment, at)
        start = at + ENTRY_HEAD.size
        at = start + count * DIGEST_BYTES
        entries.append(Entry(caller, segment[start:at]))
    if not entries or at != len(segment):
        raise MalformedSegmentError
    return entries
