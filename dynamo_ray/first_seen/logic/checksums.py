"""The record that detects lost or altered data in the append-only log of a deduplication set.

    u8 format = 1 · u64 number of appends (segments) · their hash chain (16 bytes)
    · u64 version of the key that holds the set's id · checksum of these fields (16 bytes)

Both hashes are seeded with the log's key prefix, so a record is valid for only one log.
"""

from __future__ import annotations

import struct
from hashlib import blake2b
from typing import NamedTuple

from dynamo_ray.first_seen.logic.segments import FIRST_SEGMENT

FORMAT = 1
FIELDS = struct.Struct(">BQ16sQ")


class ChecksumRecord(NamedTuple):
    length: int
    checksum: bytes
    id_version: int = 0


def chained(checksum: bytes, segment: bytes) -> bytes:
    return blake2b(checksum + segment, digest_size=16).digest()


def empty_record(log: bytes) -> ChecksumRecord:
    return ChecksumRecord(0, chained(b"", log))


def first_record(log: bytes) -> ChecksumRecord:
    """Return the initial length and checksum of a deduplication set's log (key prefix `log`)."""
    return ChecksumRecord(1, chained(empty_record(log).checksum, FIRST_SEGMENT))


def encode_record(log: bytes, record: ChecksumRecord) -> bytes:
    fields = FIELDS.pack(FORMAT, *record)
    return fields + chained(log, fields)


def decode_record(log: bytes, stored: bytes) -> ChecksumRecord | None:
    """Decode a log's stored length and checksum; return None if corrupt or from another log."""
    if len(stored) < FIELDS.size:
        return None
    record = ChecksumRecord(*FIELDS.unpack_from(stored)[1:])
    return record if encode_record(log, record) == stored else None
