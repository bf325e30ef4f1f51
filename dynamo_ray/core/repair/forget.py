"""The local steps of garbage collection, which change or check one node's own data.

A node frees expired values on its own, but removes a tombstone or an unused clock entry only after
all nodes have agreed. This module answers the requests of that agreement protocol (repair/reap.py).
"""

from __future__ import annotations

from collections.abc import Mapping

from dynamo_ray.core.messages.effects import Effect, Reply, ReplyTo
from dynamo_ray.core.messages.messages import Merged
from dynamo_ray.core.messages.repair import Confirm, Confirmed, Reap
from dynamo_ray.core.replica.hints import owners_in
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.replica.unpersisted import Changes
from dynamo_ray.core.versions.garbage import is_collectable, without_writers, writers_in
from dynamo_ray.core.versions.version import decode, digest


def purge(replica: Replica, partition: int, purged: Mapping[bytes, bytes]) -> list[Effect]:
    changes = Changes()
    of = replica.maps[partition]
    for key, state in purged.items():
        kept_for = replica.hints.of(key)
        changes.add(partition, key, of[key], state, kept_for)
        of[key] = state
        for owner in owners_in(kept_for):
            replica.hints.add(owner, key, partition, len(state))
    return [replica.record(changes)]


def confirm(replica: Replica, to: ReplyTo, message: Confirm, limit_ms: int) -> list[Effect]:
    """Reply with this node's vote on whether each key in `message` may be garbage-collected.

    Garbage is a tombstone, an expired value or an unused vector clock entry. An owner agrees if its
    copy of the key equals the sender's, and the garbage is no newer than the wall time `limit_ms`.
    Any other node agrees if it does not hold the key.
    """
    # The reply waits for an fsync, so that a power loss cannot bring back an older state afterwards
    # (rule durable-release).
    rows = zip(message.keys, message.partitions, message.digests, strict=True)
    same = [_holds(replica, *row) and _is_old(replica, *row[:2], limit_ms) for row in rows]
    return [Reply(to, Confirmed(same), replica.queue.last, durable=True)]


def reap(replica: Replica, to: ReplyTo, message: Reap) -> list[Effect]:
    changes = Changes()
    columns = message.keys, message.partitions, message.digests, message.writers
    for key, partition, expected, writers in zip(*columns, strict=True):
        if partition in replica.owned and _holds(replica, key, partition, expected):
            _remove(replica, key, partition, writers, changes)
    if not changes:
        return [Reply(to, Merged())]
    record = replica.record(changes)
    return [record, Reply(to, Merged(), record.position)]


def _is_old(replica: Replica, key: bytes, partition: int, limit_ms: int) -> bool:
    held = replica.maps[partition].get(key)
    return held is None or is_collectable(decode(held), limit_ms)


def _holds(replica: Replica, key: bytes, partition: int, expected: bytes) -> bool:
    held = replica.maps[partition].get(key)
    if partition not in replica.owned:
        return held is None
    if held is None or partition in replica.doubted or replica.hints.of(key):
        return False
    return digest(held) == expected


def _remove(
    replica: Replica, key: bytes, partition: int, writers: bytes | None, changes: Changes
) -> None:
    assert partition in replica.owned and partition not in replica.doubted
    if writers is None:
        replica.delete(partition, key, b"", changes)
        return
    of = replica.maps[partition]
    held = of[key]
    of[key] = without_writers(held, writers_in(writers))
    # The removal may expose an older writer id of this node, which must not be used again
    # (rule new-dots).
    replica.dots.watch(key, held, of[key])
    changes.add(partition, key, held, of[key], b"")
