"""The header that distinguishes a stored CRDT from an ordinary value.

    MAGIC (9 bytes) · u8 format = 1 · u8 kind · body (crdt/encoding.py)

Two special values carry no data:

- A header alone is a placeholder. A client puts it to obtain a unique version id, from which it
  derives ids for the items that it adds to the CRDT (names.py).
- A header plus an empty array tells other clients that its writer intends to merge the key's
  siblings (policy.py).
"""

from dynamo_ray.add_ons.crdt.logic.value import Kind
from dynamo_ray.core.versions.version import Kind as VersionKind
from dynamo_ray.core.versions.version import Version, value_hash

MAGIC = b"\x00\xffshared\x00"
FORMAT = 1
FORMAT_AT, KIND_AT, BODY_AT = len(MAGIC), len(MAGIC) + 1, len(MAGIC) + 2


def header(kind: Kind) -> bytes:
    return MAGIC + bytes((FORMAT, kind))


def compaction_notice(kind: Kind) -> bytes:
    # msgpack's long form of an empty array, which the encoder of values never writes
    return header(kind) + b"\xdc\x00\x00"


_NOTICES = frozenset(map(compaction_notice, Kind))
_RESERVATIONS = frozenset(map(header, Kind))
_HIDDEN_RESERVATIONS = frozenset(map(value_hash, _RESERVATIONS))


def is_shared(payload: bytes) -> bool:
    return payload.startswith(MAGIC)


def is_compaction_notice(version: Version) -> bool:
    return len(version.payload) <= 2 * BODY_AT and version.payload in _NOTICES


def is_reservation(version: Version) -> bool:
    # Reads return only a hash of a value that has expired, or whose duplicate was overwritten.
    known = _HIDDEN_RESERVATIONS if version.kind == VersionKind.PURGED else _RESERVATIONS
    return len(version.payload) <= 2 * BODY_AT and version.payload in known
