"""Helpers for storage tests: open a store, build records, and check the result of a recovery."""

from collections.abc import Iterable
from typing import Any

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.versions.clock import Clock, Dot
from dynamo_ray.core.versions.version import Kind, State, Version, encode
from dynamo_ray.storage.codec import Record, columns_of, decode_columns, encode_columns
from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.frames import StoreId
from dynamo_ray.storage.ownership import OpenOptions
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.store import Store

CLUSTER, NODE, OTHER = b"C" * 16, b"N" * 8, b"O" * 8
OWNER = StoreId(CLUSTER, NODE)
PARTITIONS = 8
WRITER = b"w" * 30
RANDOM8 = b"r" * 8
Held = dict[bytes, tuple[int, bytes]]


def encode_batch(records: list[Record]) -> bytes:
    return encode_columns(columns_of(records))


def decode_batch(message: bytes) -> list[Record]:
    return list(map(Record, *decode_columns(message), strict=False))


def opening(**changes: Any) -> OpenOptions:
    """Return default arguments for `Store.open`, for a node's first start, with overrides."""
    usual = {
        "cluster_id": CLUSTER,
        "node_id": None,
        "fresh_id": NODE,
        "name": "n1",
        "partitions": PARTITIONS,
        "durability": "written",
        "boot_id": "boot 1",
        "now_ms": 1_000,
        "first_start": True,
    }
    return OpenOptions(**{**usual, **changes})


def recovered(disk: Disk, segment_bytes: int = 1 << 20, **changes: Any) -> tuple[Store, Recovery]:
    """Open a store on `disk` and run its recovery. Return the store and the recovery result."""
    store = Store.open(disk, opening(**changes), segment_bytes=segment_bytes)
    return store, store.recover()


def started(disk: Disk, segment_bytes: int = 1 << 20, **changes: Any) -> Store:
    """Return a store that is recovered, has a new incarnation, and so accepts appends."""
    store, _ = recovered(disk, segment_bytes, **changes)
    store.new_incarnation(1_000, RANDOM8)
    return store


def looked_at(disk: Disk, **changes: Any) -> Recovery:
    """Run recovery on `disk` and return its result, without closing the store cleanly."""
    _, found = recovered(disk, **changes)
    disk.close()
    return found


def record(n: int, size: int = 40) -> Record:
    """Return test record number `n`, whose key and state are unique to that number."""
    return Record(n % PARTITIONS, b"key %d" % n, (b"state %d " % n).ljust(size, b"."), b"")


def written_by_a_node(n: int, value: bytes = b"", kind: Kind = Kind.VALUE) -> Record:
    """Return a realistic record, with a validly encoded state and its key's correct partition."""
    key, dot = b"key %d" % n, Dot(WRITER, n + 1)
    payload = b"" if kind == Kind.TOMBSTONE else value or b"value %d" % n
    version = Version(dot, kind, 1_000 + n, 0, n.to_bytes(16, "big"), payload)
    state = encode(State(Clock({WRITER: n + 1}), (version,)))
    return Record(partition_of(key, PARTITIONS), key, state, b"")


def silently_wrong(found: Recovery, truth: Held, ever: Iterable[Record]) -> list[bytes]:
    """Return the keys that were recovered wrongly although their partition is not doubted.

    `truth` is the expected data. Also asserts that every recovered state is in `ever`, the records
    that the test has written.
    """
    got = held(found)
    places = {key: partition for partition, key, _, _ in ever}
    made_up = {(key, *what) for key, what in got.items()} - {(k, p, s) for p, k, s, _ in ever if s}
    assert not made_up, "recovery returned a state that was never written"
    wrong = {key for key in {*got, *truth} if got.get(key) != truth.get(key)}
    return [key for key in wrong if places[key] not in found.doubted]


def held(found: Recovery) -> Held:
    """Return the recovered data as {key: (partition, state)}."""
    return {
        key: (partition, state)
        for partition, of in enumerate(found.maps)
        for key, state in of.items()
    }


def replayed(records: Iterable[Record]) -> Held:
    """Return the data that replaying `records` should give, as {key: (partition, state)}."""
    after: Held = {}
    for partition, key, state, _ in records:
        if state is None:
            after.pop(key, None)
        else:
            after[key] = partition, state
    return after
