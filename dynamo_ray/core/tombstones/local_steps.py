"""The local steps of garbage collection, which change or check one node's own data.

A node frees expired values on its own, but removes a tombstone or an unused clock entry only after
all nodes have agreed. This module answers the requests of that agreement protocol (collector.py).
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import compress

from dynamo_ray.core.messages.effects import Effect, Reply, ReplyTo
from dynamo_ray.core.messages.messages import Merged
from dynamo_ray.core.messages.repair import Confirm, Confirmed, Reap
from dynamo_ray.core.replica.blocks import read_block
from dynamo_ray.core.replica.hints import owners_in
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.replica.unpersisted import Changes
from dynamo_ray.core.versions.duplicate_puts import without_hidden_values
from dynamo_ray.core.versions.pruning import (
    digest_of_writers,
    with_dates,
    without_writers,
    writers_in,
)
from dynamo_ray.core.versions.version import digest, hide_expired

MAX_BLOCK_BYTES = 2 * 1024 * 1024


def purge(replica: Replica, partition: int, keys: Sequence[bytes], expired_ms: int) -> list[Effect]:
    """Replace the values of these keys that had expired at `expired_ms` by their hashes."""
    return rewrite(
        replica, partition, keys, partial(hide_expired, now_ms=expired_ms, keeps_deletes=True)
    )


def rewrite(
    replica: Replica, partition: int, keys: Sequence[bytes], edit: Callable[[bytes], bytes]
) -> list[Effect]:
    """Apply `edit` to the states of these keys. It may change only their payloads and kinds."""
    changes = Changes()
    of = replica.maps[partition]
    for key in keys:
        held = of.get(key)
        if held is None or (state := edit(held)) == held:
            continue
        kept_for = replica.hints.of(key)
        changes.add(partition, key, held, state, kept_for)
        of[key] = state
        for owner in owners_in(kept_for):
            replica.hints.add(owner, key, partition, len(state))
    return [replica.record(changes)] if changes else []


def drop(replica: Replica, partition: int, keys: Sequence[bytes], retried_ms: int) -> list[Effect]:
    """Remove expired keys that need no tombstone, with their hints."""
    changes = Changes()
    replica.remove_block(partition, keys, retried_ms, changes)
    replica.removed += len(keys)
    return [replica.record(changes)]


def confirm(replica: Replica, to: ReplyTo, message: Confirm, backups: bytes) -> list[Effect]:
    """Reply with this node's vote on whether each key in `message` may be garbage-collected.

    An owner agrees if its copy of the key equals the sender's. Any other node agrees if it does not
    hold the key. The reply includes `backups`, this node's record of the backups.
    """
    # The reply waits for an fsync, so that a power loss cannot bring back an older state afterwards
    # (rule durable-release).
    held = replica.held_among(message.unlisted)
    reply = Confirmed(_holds_each(replica, message), backups, held=tuple(held))
    return [Reply(to, reply, replica.queue.last, durable=True)]


def reap(replica: Replica, to: ReplyTo, message: Reap, retried_ms: int) -> list[Effect]:
    changes = Changes()
    dead: dict[int, dict[bytes, None]] = {}  # a scan may have found a key twice
    dates = message.dates_s or [0] * len(message.keys)
    columns = message.keys, message.partitions, message.digests, message.writers, dates
    rows = compress(zip(*columns, strict=True), _holds_each(replica, message))
    for key, partition, expected, writers, date_s in rows:
        if partition in replica.owned:
            if writers is None:
                dead.setdefault(partition, {})[key] = None
            elif not writers:
                held = replica.maps[partition][key]
                replica.maps[partition][key] = state = without_hidden_values(held)
                changes.add(partition, key, held, state, b"")
            elif _holds(replica, key, partition, expected, writers):  # unless just pruned
                _prune(replica, key, partition, expected, writers_in(writers), date_s, changes)
    for partition, keys in dead.items():
        replica.remove_block(partition, list(keys), retried_ms, changes)
        replica.removed += len(keys)
    if not changes:
        return [Reply(to, Merged())]
    record = replica.record(changes)
    return [record, Reply(to, Merged(), record.position)]


def _holds_each(replica: Replica, message: Confirm | Reap) -> list[bool]:
    """Return `_holds` for each key. Most are hashed as one block, to keep up with writes in C."""
    block = read_block(replica.maps, list(message.partitions), list(message.keys), MAX_BLOCK_BYTES)
    found = dict(zip(block.keys, replica.forest.hasher.digests(block.states), strict=True))
    whole, hinted = replica.owned - replica.doubted, replica.hints.of_key
    columns = message.keys, message.partitions, message.digests, message.writers
    return [
        (found.get(key) == expected and partition in whole and key not in hinted)
        or _holds(replica, key, partition, expected, writers)
        for key, partition, expected, writers in zip(*columns, strict=True)
    ]


def _holds(
    replica: Replica, key: bytes, partition: int, expected: bytes, writers: bytes | None = None
) -> bool:
    held = replica.maps[partition].get(key)
    if partition not in replica.owned:
        return held is None
    if held is None or partition in replica.doubted or key in replica.hints.of_key:
        return False
    if writers and digest_of_writers(held, writers_in(writers)) == expected:
        return True
    return digest(held) == expected


def _prune(
    replica: Replica,
    key: bytes,
    partition: int,
    expected: bytes,
    writers: list[bytes],
    date_s: int,
    changes: Changes,
) -> None:
    assert partition in replica.owned and partition not in replica.doubted
    of = replica.maps[partition]
    held = of[key]
    of[key] = with_dates(held, writers, date_s) if date_s else without_writers(held, writers)
    if not date_s and digest(held) != expected:  # only the entries were confirmed: a busy key
        replica.pruned.add(key, held, writers)
    # The removal may expose an older writer id of this node, which must not be used again
    # (rule new-dots).
    replica.dots.watch(key, held, of[key])
    changes.add(partition, key, held, of[key], b"")
