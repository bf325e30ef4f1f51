"""The names of the linearizable keys that store a `first_seen` deduplication set.

A set is an append-only log of hashes. Its keys begin with PREFIX, and sort in this order:

    id:NAME                 the current ID of the set called NAME (HASH is the hash of NAME)
    log:HASH:ID:NUMBER      one batch of appended hashes (segments.py)
    log:HASH:ID:CHECKSUM    the log's length and checksum (checksums.py)
    log:HASH:ID:VOID        a flag that the set was deleted, kept while its log is being removed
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
    """Return the key prefix of all data, current or old, of the deduplication set `name`."""
    return b"%b%b:" % (LOG_PREFIX, blake2b(name, digest_size=16).hexdigest().encode())


def needs_checksum(log: bytes) -> bool:
    return log.endswith(CHECKSUMMED + b":")


def set_of_log(key: bytes) -> bytes:
    """Return the hashed name of the deduplication set whose data is stored under `key`."""
    return key.removeprefix(LOG_PREFIX).partition(b":")[0]
