"""The record that detects lost or altered data in the append-only log of a deduplication set.

    u8        format = 1
    u64       the number of appends (segments) in the log
    16 bytes  a chained hash of those appends
    u64       the version of the key that points to the log, used to detect a restore from backup
    16 bytes  a hash of the fields above

Both hashes are seeded with the log's key prefix, so a record is valid for only one log.
"""

import struct
from hashlib import blake2b
from typing import NamedTuple

from dynamo_ray.add_ons.first_seen.logic.segments import FIRST_SEGMENT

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
    """Return the length and checksum of a newly created log, which holds one empty entry.

    `log` is the common prefix of the keys under which the log is stored.
    """
    return ChecksumRecord(1, chained(empty_record(log).checksum, FIRST_SEGMENT))


def encode_record(log: bytes, record: ChecksumRecord) -> bytes:
    fields = FIELDS.pack(FORMAT, *record)
    return fields + chained(log, fields)


def decode_record(log: bytes, stored: bytes) -> ChecksumRecord | None:
    """Decode `stored`, the record of the length and checksum of a deduplication set's log.

    `log` is the log's key prefix. Returns None if the record is corrupt or belongs to another log.
    """
    if len(stored) < FIELDS.size:
        return None
    record = ChecksumRecord(*FIELDS.unpack_from(stored)[1:])
    return record if encode_record(log, record) == stored else None
