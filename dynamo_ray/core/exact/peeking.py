"""Reads exact keys without a vote, for a backup of a cluster whose owners cannot log votes.

The value with the highest ballot among a majority is the one that the next Paxos round would adopt.
It includes every acknowledged write, and may include one whose outcome was unknown. Nothing is
written back, so this is not linearizable, and no client reads this way.

An owner's answer for a key is its age in ms (u64), followed by a register without a promise.
"""

import struct
from collections.abc import Sequence

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.ballots import NO_BALLOT, decode_register, encode_register
from dynamo_ray.core.exact.content import decode_content
from dynamo_ray.core.messages.read_replies import AgreedValue

AGE = struct.Struct(">Q")


def peek(acceptor: Acceptor, partition: int, key: bytes, now_ms: int) -> bytes:
    """Return what this owner has last accepted for a key."""
    _, accepted, content = acceptor.register(partition, key)
    if accepted == NO_BALLOT:  # the key's tombstone may have been removed by a compaction
        accepted = acceptor.meta(partition).cutoff or NO_BALLOT
    age_ms = max(0, acceptor.age_ms(partition, key, content, now_ms))
    return AGE.pack(age_ms) + encode_register(NO_BALLOT, accepted, content)


def latest_value(answers: Sequence[bytes]) -> AgreedValue:
    """Return a key's value, given the answers of a majority of its owners."""
    registers = [(decode_register(one[AGE.size :]), AGE.unpack_from(one)[0]) for one in answers]
    (_, _, encoded), age_ms = max(registers, key=lambda one: (one[0].accepted, one[1]))
    value, version, ttl_ms, *_ = decode_content(encoded)
    if value is None or 0 < ttl_ms <= age_ms:
        return AgreedValue(0, None, 0)
    return AgreedValue(version, value, ttl_ms and ttl_ms - age_ms)
