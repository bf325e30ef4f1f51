"""Blocks: the batches in which keys and states move between nodes, and into snapshots and backups.

`read_block` copies a block out of a node's memory, and `Replica.on_merge` merges one into it. With
the C extension, native/table/export.c and native/node/import.c do the work for each key.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from dynamo_ray.core.messages.messages import Merge
from dynamo_ray.core.versions.version import is_canonical

if TYPE_CHECKING:
    from dynamo_ray.core.replica.unpersisted import Changes

# Reading, sending or merging such a block takes about a millisecond.
BLOCK_KEYS = 1000
BLOCK_BYTES = 512 * 1024


class Block(NamedTuple):
    """Keys with their partitions and states, as parallel lists."""

    keys: list[bytes]
    partitions: list[int]
    states: list[bytes]
    size: int  # of the states, in bytes
    consumed: int  # how many of the requested keys it covers, including absent ones


class Importer:
    """The parts of `Replica.on_merge` that the C extension can take over."""

    def are_canonical(self, states: Sequence[bytes]) -> bool:
        return all(map(is_canonical, states))

    def merge(self, block: Merge, changes: Changes) -> Iterator[int]:
        """Merge some rows into the node's data and `changes`, and yield the others in between."""
        return iter(range(len(block.keys)))


def read_block(
    maps: Sequence[Mapping[bytes, bytes]],
    partitions: list[int],
    keys: list[bytes],
    max_bytes: int = BLOCK_BYTES,
    logged: dict[bytes, bytes | None] | None = None,
) -> Block:
    """Read the leading `keys` whose states fit into `max_bytes`. The first one always fits.

    Absent keys are left out. The states in `logged` replace newer ones (rule persist-first).
    """
    compiled = getattr(maps[partitions[0]], "read_block", None) if keys else None
    if compiled is not None:
        return Block(*compiled(maps, partitions, keys, max_bytes, logged or {}))
    block = Block([], [], [], 0, 0)
    size = consumed = 0
    for partition, key in zip(partitions, keys, strict=True):
        state = maps[partition].get(key)
        if state is not None and logged:
            state = logged.get(key, state)
        if state is not None:
            if block.keys and size + len(state) > max_bytes:
                break
            block.keys.append(key)
            block.partitions.append(partition)
            block.states.append(state)
            size += len(state)
        consumed += 1
    return block._replace(size=size, consumed=consumed)


def is_well_formed(keys: object, states: object) -> bool:
    """Return whether a received block consists of two equally long lists of bytes."""
    if not isinstance(keys, list | tuple) or not isinstance(states, list | tuple):
        return False
    return len(keys) == len(states) and {*map(type, keys), *map(type, states)} <= {bytes}
