"""The names of the linearizable keys that store a `first_seen` deduplication set.

A set is an append-only log of hashes. Its keys begin with PREFIX, and sort in this order:

    id:<set name>                            the id of the set's current log
    log:<name hash>:<log id>:<batch number>  one batch of appended hashes (segments.py)
    log:<name hash>:<log id>:999999999998    the log's length and checksum (checksums.py)
    log:<name hash>:<log id>:999999999999    a deletion marker, kept until the log is removed
"""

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
