"""The replicas' replies to a quorum read of linearizable keys, which needs no Paxos round.

If a majority gives the same reply, its value is committed, and no later one was committed before
the read began. Otherwise the read falls back to Paxos. A reply's layout, with big-endian integers:

    has a value (u8), version (u64), lifetime in ms (u64), length (u16), stamp, value

The stamp is the ids of the partition's Paxos acceptors, followed by the accepted ballot.
"""

import struct
from collections.abc import Sequence
from typing import NamedTuple

HEAD = struct.Struct(">BQQH")
MAX_VALUE_BYTES = 16 * 1024
"""Larger values are read through a proposer, so that only one owner sends them."""


class AgreedValue(NamedTuple):
    version: int
    value: bytes | None
    left_ms: int


def encode_read_reply(stamp: bytes, value: bytes | None, version: int, ttl_ms: int) -> bytes | None:
    """Encode an owner's reply to a linearizable read. Return None if the value is too large."""
    if value is None:
        return HEAD.pack(False, 0, 0, len(stamp)) + stamp
    if len(value) > MAX_VALUE_BYTES:
        return None
    return HEAD.pack(True, version, ttl_ms, len(stamp)) + stamp + value


def has_value(read_reply: bytes | None) -> bool:
    return read_reply is not None and bool(read_reply[0])


def most_common(
    read_replies: Sequence[bytes | None], ages_ms: Sequence[int]
) -> tuple[bytes, list[int]]:
    """Return the most common reply to a read, and the `ages_ms` of the replicas that gave it.

    An age is how much of the value's TTL has elapsed, as measured by one replica.
    """
    best = max(filter(None, read_replies), key=read_replies.count, default=b"")
    return best, [age_ms for one, age_ms in zip(read_replies, ages_ms, strict=True) if one == best]


def agreed_value(read_reply: bytes, age_ms: int) -> AgreedValue | None:
    """Decode the reply that a majority of owners gave. Return None if the value has expired."""
    is_present, version, ttl_ms, length = HEAD.unpack_from(read_reply)
    if 0 < ttl_ms <= age_ms:
        return None  # the read falls back to Paxos
    value = read_reply[HEAD.size + length :] if is_present else None
    return AgreedValue(version, value, ttl_ms - age_ms if ttl_ms else 0)
