"""Opens and checks the store of a node's exact (linearizable) keys, in the folder `exact/`.

That store uses the main store's log and snapshot formats, but holds one Paxos register per key. An
offline repair drops unreadable registers and marks their partitions as incomplete. The node then
queries the other owners of those partitions before it votes again.
"""

import struct
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from dynamo_ray.core.exact.ballots import decode_register
from dynamo_ray.core.exact.metadata import META_KEY as META_KEY
from dynamo_ray.core.exact.metadata import decode_meta
from dynamo_ray.core.membership.ring import partitions_of
from dynamo_ray.storage.codec import Columns
from dynamo_ray.storage.damage import NODE, Damage, InvalidRecord, Validator
from dynamo_ray.storage.disk import Disk, RealDisk
from dynamo_ray.storage.errors import DamagedIdentityError
from dynamo_ray.storage.markers import FOLDER, has_voted
from dynamo_ray.storage.ownership import OpenOptions
from dynamo_ray.storage.store import SYNCED

LOST = Damage(FOLDER, 0, 0, "the folder of exact keys is gone, so the node's votes are lost", NODE)


def mark_doubted(maps: list[dict[bytes, bytes]], doubted: frozenset[int]) -> None:
    """Stop this node from voting in the `doubted` partitions, whose Paxos state it may have lost.

    `maps` has one {key: register} dict per partition, and is changed in place. Nothing is written
    to disk, so this also works when the disk is full.
    """
    for partition in doubted:
        registers = maps[partition]
        if META_KEY in registers:
            meta = decode_meta(registers[META_KEY])
            registers[META_KEY] = meta._replace(voting_as=b"").to_bytes()


@contextmanager
def recovery_advice(disk: Disk) -> Iterator[None]:
    """Add repair instructions to a DamagedIdentityError that is raised in the `with` block."""
    try:
        yield
    except DamagedIdentityError as error:
        raise DamagedIdentityError(
            f"{disk.name}/IDENTITY is damaged or gone; move {disk.name} aside and restart the node,"
            " which then fetches its exact keys from the other owners"
        ) from error


def exact_options(home: Disk, options: OpenOptions) -> OpenOptions:
    return replace(options, durability=SYNCED, first_start=not has_voted(home))


def open_exact_dir(home: Disk) -> RealDisk | None:
    folder = Path(home.name) / FOLDER
    return RealDisk(folder, create=False) if folder.is_dir() else None


def validator_for(partitions: int) -> Validator:
    def validator(columns: Columns) -> Iterator[InvalidRecord]:
        hashed = partitions_of(columns.keys, partitions)
        for row, (place, key, register, _) in enumerate(zip(*columns, strict=True)):
            if key != META_KEY and place != hashed[row]:
                yield InvalidRecord(
                    row, "whose exact keys belong to other partitions", (place, hashed[row])
                )
            elif register is not None and not _is_valid(key, register):
                yield InvalidRecord(row, "whose registers cannot be decoded", (place,))

    return validator


def _is_valid(key: bytes, register: bytes) -> bool:
    try:
        read = decode_meta(register) if key == META_KEY else decode_register(register)
    except struct.error:
        return False
    return read.to_bytes() == register
