"""Decides which expiry a change keeps if its caller has given no TTL."""

from dynamo_ray.add_ons.crdt.logic.header import is_compaction_notice, is_reservation
from dynamo_ray.add_ons.crdt.logic.policy import large_versions
from dynamo_ray.core.versions.expiry import DELETED_MS
from dynamo_ray.core.versions.version import Kind, State


def kept_expiry_ms(state: State, wall_ms: int) -> int:
    """Return when the shared value in a read's `state` expires, or 0 for never.

    That is the latest expiry of its siblings. One without an expiry does not cancel it, because
    its writer asked for none and had only not seen it yet. `wall_ms` is the client's time.
    """
    expiries = {
        one.expiry_ms
        for one in state.versions
        if one.kind == Kind.VALUE and not (is_reservation(one) or is_compaction_notice(one))
    } - {DELETED_MS}
    latest = max(expiries, default=0)
    if 0 not in expiries:
        return latest
    # A large value gets a TTL only by a rewrite. Its small siblings may be of a change that failed.
    if {one.expiry_ms for one in large_versions(state)} == {0}:
        return 0
    # A read also shows an expired sibling that removes an item from one that stays.
    return latest if latest > max(wall_ms, *(one.wall_ms for one in state.versions)) else 0
