"""Delta log records, which avoid logging the whole state of a key that has many siblings.

The first byte of a log record gives its type. A record of type 1 is a whole state
(versions/version.py) and replaces the key's state. A record of type 2 is a delta. It has the same
layout, but is merged into the key's state. Replaying all records in order restores the state.
"""

from collections.abc import Iterable
from operator import itemgetter

from dynamo_ray.core.versions.merge import merge_into
from dynamo_ray.core.versions.version import FORMAT

STATE, DELTA = bytes((FORMAT,)), b"\x02"


def as_delta(state: bytes) -> bytes:
    return DELTA + state[1:]


def is_delta(record: bytes | None) -> bool:
    return record is not None and record.startswith(DELTA)


def has_delta(records: Iterable[bytes | None]) -> bool:
    """Return whether any of the log records is a delta, without a Python call for each."""
    return DELTA[0] in map(itemgetter(0), filter(None, records))


def state_in(record: bytes) -> bytes:
    return STATE + record[1:] if record.startswith(DELTA) else record


def apply_record(held: bytes | None, record: bytes) -> bytes:
    return merge_record(held, record)[0]


def merge_record(held: bytes | None, record: bytes) -> tuple[bytes, bool]:
    """Apply a log record to a key's state `held`, which is None if the key is absent.

    Return (the new state, whether the record may have removed versions).
    """
    if held is None:
        return state_in(record), False
    if not is_delta(record):
        return record, record != held
    after, gone = merge_into(held, state_in(record))
    return after, bool(gone)
