"""Builds a node's report when it merges a put without a context (rules overwrites, effect-once).

Such a put replaces only what its minter held. A node that has seen more replies with its state, in
which the coordinator looks for survivors. So does a node that knows that the put is replaced.
"""

from collections.abc import Mapping, Sequence
from itertools import compress

from dynamo_ray.core.messages.messages import Merge
from dynamo_ray.core.replica.recent_put_ids import RecentPuts
from dynamo_ray.core.versions.digests import digest_of
from dynamo_ray.core.versions.duplicate_puts import (
    has_marks,
    marked_puts,
    replaced_mark,
    replaced_puts,
    with_mark,
    with_replaced_shown,
)
from dynamo_ray.core.versions.self_contained import is_droppable
from dynamo_ray.core.versions.survivors import has_seen_more
from dynamo_ray.core.versions.taking_effect import any_had_context
from dynamo_ray.core.versions.version import clock_of, decode, put_ids_of

Maps = Sequence[Mapping[bytes, bytes]]


def rows_to_report(
    maps: Maps, message: Merge, expired_ms: int, removed: RecentPuts
) -> dict[int, set[bytes]]:
    """Return the rows to report, each with its resent puts that were replaced here.

    Call it before the merge.
    """
    rows = {}
    for row in compress(range(len(message.keys)), message.overwrites):
        held, put = maps[message.partitions[row]].get(message.keys[row]), message.states[row]
        # Owners drop an expired key at different moments, and nothing of it can be read.
        if not held or is_droppable(held, expired_ms):
            continue
        replaced = _replaced_here(held, put, removed) if has_marks(put) else set()
        if replaced or has_seen_more(held, put):
            rows[row] = replaced
    return rows


def _replaced_here(held: bytes, put: bytes, removed: RecentPuts) -> set[bytes]:
    """Return the resent puts in the state `put` that a write here has replaced."""
    sent, here = decode(put), decode(held)
    resent = marked_puts(sent.clock).intersection(put_ids_of(put))
    unknown = resent.difference(put_ids_of(held))
    kept = {version.dot for version in sent.versions}
    going = {x.put_id for x in here.versions if sent.clock.covers(x.dot) and x.dot not in kept}
    going |= replaced_puts(here.clock) - replaced_puts(sent.clock)
    return (resent & going) | {one for one in unknown if removed.get(one)}


def reports_of(
    maps: Maps, message: Merge, rows: Mapping[int, set[bytes]], room: int
) -> list[tuple[int, bytes]]:
    """Return `Merged.reports`: each row with its state, which beyond `room` has no values."""
    reports = []
    for row, replaced in rows.items():
        state = with_replaced_shown(maps[message.partitions[row]][message.keys[row]], replaced)
        if len(state) > room:
            is_digest = message.digest_reports
            state = digest_of(state) if is_digest else _bare_clock(state, message.states[row])
        reports.append((row, state))
        room -= len(state)
    return reports


def _bare_clock(state: bytes, put: bytes) -> bytes:
    """Return a state's clock. It calls a put replaced if a write here may have had its context."""
    clock, here, sent = clock_of(state), decode(state), decode(put)
    if not any_had_context(one for one in here.versions if not sent.clock.covers(one.dot)):
        return clock
    for version in sent.versions:
        if version not in here.versions:
            clock = with_mark(clock, replaced_mark(version.put_id, version.wall_ms))
    return clock
