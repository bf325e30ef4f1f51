"""Repairs a damaged data directory while its node is stopped.

A repair runs the startup recovery, records which partitions may lack data, and writes a snapshot
of the recovered data. It then moves each damaged log segment to `quarantine/`, and replaces it with
a copy of its intact frames. Those frames are kept because a node reads old put ids from the log to
recognise retried puts (rule known-outcomes).
"""

from collections.abc import Iterator

from dynamo_ray.storage import quarantine
from dynamo_ray.storage.checksummed import TEMP_SUFFIX as BESIDE
from dynamo_ray.storage.codec import Record, decode_payload, drop_rows, encode_columns
from dynamo_ray.storage.damage import Validator
from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.examine import validator_for, view_damages
from dynamo_ray.storage.frames import (
    CLOSED,
    SEGMENT_BYTES,
    Frame,
    StoreId,
    first_position,
    frame,
    scan,
    segment_header,
)
from dynamo_ray.storage.log import list_segments, segment_path
from dynamo_ray.storage.markers import REACHED
from dynamo_ray.storage.old_copies.bookmarks import record_damage
from dynamo_ray.storage.ownership import OpenOptions
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.recovery import READ_BYTES_MAX
from dynamo_ray.storage.store import Store
from dynamo_ray.storage.views import PATH as VIEW


def repair_store(
    disk: Disk, options: OpenOptions, random8: bytes, validator: Validator | None = None
) -> Recovery:
    """Repair a data directory, and return the recovered data and the damage that was found.

    `random8` is 8 random bytes for the next incarnation id, and `validator` replaces the default
    validator of records. An interrupted repair is safe to run again.
    """
    validator = validator or validator_for(options.partitions)
    store = Store.open(disk, options)
    try:
        found = store.recover(validator=validator)
        _save_damaged_files(disk, found)
        record_damage(disk, found)
        store.new_incarnation(options.now_ms, random8)
        take_snapshot(store, found)
        damaged = {damage.path for damage in [*found.damages, *view_damages(disk)]}
        for path in (REACHED, VIEW):  # close() recreates REACHED; a running node recreates VIEW
            if path in damaged and disk.exists(path):
                quarantine.replace(disk, path, "")
        for number in list_segments(disk):
            if segment_path(number) in damaged:
                _replace(disk, store.owner, number, options.partitions, validator)
    finally:
        store.close()
    return found


def _save_damaged_files(disk: Disk, found: Recovery) -> None:
    disk.make_dir(quarantine.FOLDER)
    for damage in found.damages:
        if "/" in damage.path and disk.exists(damage.path):  # a partly valid snapshot file
            disk.write(quarantine.path_for(damage.path), [disk.read(damage.path)])
    quarantine.make_durable(disk)


def take_snapshot(store: Store, found: Recovery) -> None:
    snapshot = store.begin_snapshot()
    for partition, states in enumerate(found.maps):
        records = (Record(partition, k, one, found.hints.get(k, b"")) for k, one in states.items())
        snapshot.write(partition, records)
    snapshot.finish()


def _replace(
    disk: Disk, owner: StoreId, number: int, partitions: int, validator: Validator
) -> None:
    path = segment_path(number)
    later = [one for one in list_segments(disk) if one > number]
    stop = first_position_in(disk, owner, later[0]) if later else None
    content = disk.read(path, 0, READ_BYTES_MAX)
    first = first_position_in(disk, owner, number)
    if first is None:
        quarantine.replace(disk, path, "")
        return
    frames = [one for one in scan(content, owner.seed, number) if isinstance(one, Frame)]
    kept = [one for one in frames if stop is None or one.position < stop]
    rewritten = _rewritten(kept, owner, number, partitions, validator)
    disk.write(path + BESIDE, [segment_header(owner, number, first), *rewritten])
    disk.sync(path + BESIDE)
    quarantine.replace(disk, path, path + BESIDE)


def first_position_in(disk: Disk, owner: StoreId, number: int) -> int | None:
    content = disk.read(segment_path(number), 0, READ_BYTES_MAX)
    first = first_position(content[:SEGMENT_BYTES], owner, number)
    if first is not None:
        return first
    pieces = scan(content, owner.seed, number)
    return next((one.position for one in pieces if isinstance(one, Frame)), None)


def _rewritten(
    frames: list[Frame], owner: StoreId, number: int, partitions: int, validator: Validator
) -> Iterator[bytes]:
    offset = SEGMENT_BYTES
    for one in frames:
        payload, places = one.payload, one.partitions
        if one.kind != CLOSED:
            columns = decode_payload(payload, partitions)
            if columns is not None:
                columns = drop_rows(columns, {invalid.row for invalid in validator(columns)})
            if columns is None or not columns.keys:
                continue
            payload, places = encode_columns(columns), tuple(sorted(set(columns.partitions)))
        encoded = frame(
            owner.seed, number, offset, one.position, places or (), payload or b"", one.kind
        )
        offset += len(encoded)
        yield encoded
