"""The linearizable keys in which a `first_seen` set is stored. All begin with PREFIX.

    id:NAME                 the set's id, which names its log
    log:HASH:ID:NUMBER      a segment (segments.py)
    log:HASH:ID:CHECKSUM    the log's length and checksum (checksums.py)
    log:HASH:ID:VOID        a flag that the set was forgotten, while its log is being deleted

The keys of a log sort in this order.
"""

from __future__ import annotations

from hashlib import blake2b

PREFIX = b"dynamo-ray:first-seen:"
ID_PREFIX, LOG_PREFIX = PREFIX + b"id:", PREFIX + b"log:"
CHECKSUM, VOID = b"999999999998", b"999999999999"  # numbers that no segment reaches
ID_BYTES = 8
# Ends the id of a log whose checksum record was stored first. Earlier releases made none.
CHECKSUMMED = b"s"


def new_id(random: bytes) -> bytes:
    return random.hex().encode() + CHECKSUMMED


def is_id(value: bytes) -> bool:
    digits = value.removesuffix(CHECKSUMMED)
    return len(digits) == 2 * ID_BYTES and not digits.strip(b"0123456789abcdef")


def logs_of(name: bytes) -> bytes:
    """Return the prefix of all logs that the set `name` has had."""
    return b"%b%b:" % (LOG_PREFIX, blake2b(name, digest_size=16).hexdigest().encode())


def needs_checksum(log: bytes) -> bool:
    return log.endswith(CHECKSUMMED + b":")


def set_of_log(key: bytes) -> bytes:
    """Extract the hash of the set's name from the key of a log segment."""
    return key.removeprefix(LOG_PREFIX).partition(b":")[0]
