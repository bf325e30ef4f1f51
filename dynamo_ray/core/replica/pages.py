"""Paginated reads of a whole partition, in key order.

A reader first requests the keys after b"", and then the keys after the last key of each page, until
it gets a page that is not full. Each page reflects the data at the time of its request.
"""

from collections.abc import Iterable, Sequence
from itertools import chain
from operator import lt

from dynamo_ray.core.messages.effects import Reply, ReplyTo
from dynamo_ray.core.messages.repair import Copied, Copy, CopyWithin, Scan, Scanned
from dynamo_ray.core.replica.blocks import BLOCK_KEYS, read_block
from dynamo_ray.core.replica.replica import Replica

COPY_KEYS = BLOCK_KEYS
SCAN_KEYS = 2000


def page_of(replica: Replica, to: ReplyTo, message: Copy | Scan, max_bytes: int) -> Reply:
    """Return the reply, addressed to `to`, to a request for one page of a partition.

    A `Scan` request gets only keys. A `Copy` request also gets states, up to about `max_bytes`.
    """
    partition, after = message.partition, message.after
    is_complete = partition not in replica.in_doubt
    if isinstance(message, Scan):
        keys = replica.key_index.keys_after(partition, after, SCAN_KEYS)
        return Reply(to, Scanned(keys, SCAN_KEYS, is_complete), replica.queue.pending_at(keys))
    prefix = message.prefix if isinstance(message, CopyWithin) else b""
    keys = replica.key_index.keys_after(partition, after, COPY_KEYS, prefix)
    return block_reply(replica, to, partition, keys, COPY_KEYS, max_bytes)


def block_reply(
    replica: Replica, to: ReplyTo, partition: int, keys: list[bytes], most: int, max_bytes: int
) -> Reply:
    """Return a reply with one block of the leading `keys`. Fewer than `most` are the last ones."""
    block = read_block(replica.maps, [partition] * len(keys), keys, max_bytes)
    # If the byte limit shortened the page, report it as full so that the reader continues.
    size = most if block.consumed == len(keys) else block.consumed
    copied = Copied(block.keys, block.states, size, partition not in replica.in_doubt)
    return Reply(to, copied, replica.queue.pending_at(block.keys))


def is_ascending(after: bytes, keys: Sequence[bytes]) -> bool:
    """Return whether the `keys` of a page are in ascending order and all sort after `after`."""
    return all(map(lt, chain([after], keys), keys, strict=False))


def count_fitting(states: Iterable[bytes], max_bytes: int) -> int:
    """Return how many leading `states` fit in a page of `max_bytes`. The first one always does."""
    size = count = 0
    for state in states:
        size += len(state)
        if size > max_bytes and count:
            break
        count += 1
    return count
