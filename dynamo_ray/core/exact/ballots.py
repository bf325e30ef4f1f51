"""The byte encodings of Paxos acceptor ids, ballots and per-key acceptor state ("registers").

    acceptor id   number (u32), unique suffix (8 bytes)
    acceptor ids  one for each replica of the partition, in order
    ballot        acceptor ids, counter (u64), node id (8 bytes); b"" is lower than every ballot
    register      length (u16), promised ballot, length (u16), accepted ballot, content

Integers are big-endian, so ballots can be compared as bytes. An acceptor that has lost its state
takes an id with a greater number, so ballots with the new id outrank the earlier ones.
"""

import struct
from functools import lru_cache
from typing import NamedTuple

ACCEPTOR_ID_BYTES = 12
NUMBER = struct.Struct(">I")
COUNT = struct.Struct(">Q")
LENGTH = struct.Struct(">H")
NO_BALLOT = b""
NO_NODE_ID = bytes(8)  # below every node's id
BALLOT_TAIL_BYTES = COUNT.size + len(NO_NODE_ID)  # the part after the acceptor ids


def initial_acceptor_ids(copies: int) -> bytes:
    return bytes(ACCEPTOR_ID_BYTES * copies)


def acceptor_id_of(ids: bytes, copy: int) -> bytes:
    return ids[ACCEPTOR_ID_BYTES * copy : ACCEPTOR_ID_BYTES * (copy + 1)]


@lru_cache(maxsize=1024)
def merged_acceptor_ids(one: bytes, other: bytes) -> bytes:
    if one == other or not other:
        return one
    if not one:
        return other
    starts = range(0, len(one), ACCEPTOR_ID_BYTES)
    both = b"".join(
        max(one[at : at + ACCEPTOR_ID_BYTES], other[at : at + ACCEPTOR_ID_BYTES]) for at in starts
    )
    return one if both == one else both


def with_new_acceptor_id(ids: bytes, index: int, suffix: bytes, used: bytes = b"") -> bytes:
    """Return `ids` with a new id for the `index`-th Paxos acceptor, which has lost its state.

    Ballots begin with the acceptor ids. The new id is greater than the old one and than `used`, so
    that new ballots outrank those from before the loss. `suffix` is 8 bytes that make it unique.
    """
    (number,) = NUMBER.unpack_from(max(acceptor_id_of(ids, index), used))
    start = ACCEPTOR_ID_BYTES * index
    return ids[:start] + NUMBER.pack(number + 1) + suffix + ids[start + ACCEPTOR_ID_BYTES :]


def make_ballot(ids: bytes, number: int, node: bytes) -> bytes:
    return ids + COUNT.pack(number) + node


def ballot_counter(ballot: bytes) -> int:
    return int(COUNT.unpack_from(ballot, len(ballot) - BALLOT_TAIL_BYTES)[0]) if ballot else 0


def has_acceptor_ids(ballot: bytes, ids: bytes) -> bool:
    return len(ballot) == len(ids) + BALLOT_TAIL_BYTES and ballot.startswith(ids)


class Register(NamedTuple):
    promised: bytes = NO_BALLOT
    accepted: bytes = NO_BALLOT
    content: bytes = b""

    def to_bytes(self) -> bytes:
        return encode_register(*self)


def encode_register(promised: bytes, accepted: bytes, content: bytes) -> bytes:
    return LENGTH.pack(len(promised)) + promised + LENGTH.pack(len(accepted)) + accepted + content


def decode_register(data: bytes) -> Register:
    """Decode a key's Paxos acceptor state. Raises struct.error if `data` is truncated."""
    return Register(*split_register(data))


def split_register(data: bytes) -> tuple[bytes, bytes, bytes]:
    """Decode a key's Paxos state into the tuple (promised ballot, accepted ballot, content)."""
    middle = 2 + LENGTH.unpack_from(data)[0]
    end = middle + 2 + LENGTH.unpack_from(data, middle)[0]
    return data[2:middle], data[middle + 2 : end], data[end:]


def content_in(data: bytes) -> bytes:
    middle = 2 + (data[0] << 8) + data[1]
    return data[middle + 2 + (data[middle] << 8) + data[middle + 1] :]


def accepted_in(data: bytes) -> bytes:
    start = 4 + (data[0] << 8) + data[1]
    return data[start : start + (data[start - 2] << 8) + data[start - 1]]
