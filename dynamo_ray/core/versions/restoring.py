"""Builds the state that overwrites a key's current values with those from a backup.

A merge would drop the backup's original versions, because later writes have replaced them. So a
restore reads the key, and writes the backup's values as new versions whose clock covers the ones it
read. Any replica that merges the new state drops those old versions, as it would for a put.
"""

from collections.abc import Sequence
from hashlib import blake2b

from dynamo_ray.core.versions.clock import Clock, Dot, join, writer_id
from dynamo_ray.core.versions.duplicate_puts import value_versions, visible_state
from dynamo_ray.core.versions.mint import PUT_ID_BYTES
from dynamo_ray.core.versions.version import State, Version, clock_of, decode, encode

RESTORER = b"restored"  # in the place of a node's id


def restorer_id(now_ms: int, random: bytes) -> bytes:
    """Return a new vector clock id for restoring a backup, from the time and 8 `random` bytes."""
    return writer_id(RESTORER, now_ms.to_bytes(6, "big") + random, 0)


def live_versions(state: bytes | None, now_ms: int) -> list[Version]:
    """Return the versions whose values a read at `now_ms` shows, oldest first."""
    versions = value_versions(visible_state(state, now_ms)) if state else ()
    return sorted(versions, key=lambda one: one.wall_ms)


def overwriting(
    key: bytes, replaced: bytes, versions: Sequence[Version], first: Dot, now_ms: int
) -> bytes:
    """Return a state of `key` in which a backup's `versions` supersede the state `replaced`.

    The versions keep their values and expiries, but get consecutive new ids (dots) that start at
    `first`. The writer id in `first` must be new to the key.
    """
    # Wall times keep their order, so that `last_write_wins` chooses the same sibling as before.
    shift_ms = now_ms - max(one.wall_ms for one in versions)
    renewed = []
    for counter, one in enumerate(versions, first.counter):
        put_id = blake2b(b"%b%d:%b" % (first.writer, counter, key), digest_size=PUT_ID_BYTES)
        dot, wall_ms = Dot(first.writer, counter), max(0, one.wall_ms + shift_ms)
        renewed.append(one._replace(dot=dot, wall_ms=wall_ms, put_id=put_id.digest()))
    own = Clock({first.writer: renewed[-1].dot.counter})
    return encode(State(join(decode(clock_of(replaced)).clock, own), tuple(renewed)))
