"""Blocks: the batches in which keys and states move between nodes, and into snapshots and backups.

`read_block` copies a block out of a node's memory, and `Replica.on_merge` merges one into it. With
the C extension, native/table/export.c and native/node/import.c do the work for each key.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

# Reading, sending or merging such a block takes about a millisecond.
BLOCK_KEYS = 1000
BLOCK_BYTES = 512 * 1024


class Block(NamedTuple):
    """Keys with their partitions and states, as parallel lists."""

    keys: list[bytes]
    partitions: list[int]
    states: list[bytes]
    size: int  # of the keys and states, in bytes
    consumed: int  # how many of the requested keys it covers, including absent ones


def read_block(
    maps: Sequence[Mapping[bytes, bytes]],
    partitions: list[int],
    keys: list[bytes],
    max_bytes: int = BLOCK_BYTES,
    logged: dict[bytes, bytes | None] | None = None,
) -> Block:
    """Read the leading `keys` that fit into `max_bytes`. The first one always fits.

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
            if block.keys and size + len(key) + len(state) > max_bytes:
                break
            block.keys.append(key)
            block.partitions.append(partition)
            block.states.append(state)
            size += len(key) + len(state)
        consumed += 1
    return block._replace(size=size, consumed=consumed)


def is_well_formed(keys: object, states: object) -> bool:
    """Return whether a received block consists of two equally long lists of bytes."""
    if not isinstance(keys, list | tuple) or not isinstance(states, list | tuple):
        return False
    return len(keys) == len(states) and {*map(type, keys), *map(type, states)} <= {bytes}
