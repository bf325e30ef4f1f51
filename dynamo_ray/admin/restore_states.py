"""Decides what a restore writes to one key, and reports. restore_blocks.py has the common cases."""

from collections.abc import Hashable
from typing import NamedTuple

from dynamo_ray.admin.add_ons import MergedValue, is_placeholder, merged_value
from dynamo_ray.admin.restore_report import Outcome
from dynamo_ray.codecs.add_ons import SHARED
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.restoring import live_versions, overwriting
from dynamo_ray.core.versions.version import State, Version, clock_of, decode


class Decision(NamedTuple):
    outcome: Outcome
    is_shared: bool
    state: bytes
    """The data that the key's owners must merge, or b"" for none."""


class _Contents(NamedTuple):
    """A key's live values as readers see them, without its causal history."""

    versions: list[Version]
    shared: MergedValue | None

    @property
    def expiry_ms(self) -> int:
        """The Unix time in ms at which the key's last sibling expires, or 0 for never."""
        expiries = [one.expiry_ms for one in self.versions if not is_placeholder(one)]
        return max(expiries) if expiries and all(expiries) else 0

    def exists(self, now_ms: int) -> bool:
        # While a deleted shared value is being changed, reads show the record of its delete.
        return any(not (is_placeholder(x) or 0 < x.expiry_ms <= now_ms) for x in self.versions)

    @property
    def identity(self) -> Hashable:
        if self.shared is not None:
            return self.shared.identity, self.expiry_ms
        newest_first = ((one.payload, one.expiry_ms) for one in reversed(self.versions))
        return tuple(dict.fromkeys(newest_first))


def merging(held: bytes | None, saved: bytes, now_ms: int) -> Decision:
    """Predict the outcome of merging a key's backed-up state into its current state `held`."""
    wanted, before = _contents(saved, now_ms), _contents(held, now_ms)
    after = _contents(merge(held or saved, saved), now_ms)
    if not wanted.versions:
        is_deleted = before.versions and not after.versions
        outcome = Outcome.DELETED if is_deleted else Outcome.WITHOUT_VALUE
    elif after.identity == wanted.identity:
        outcome = Outcome.PRESENT if before.identity == wanted.identity else Outcome.RESTORED
    elif not after.versions:
        outcome = Outcome.STAY_DELETED
    else:
        outcome = Outcome.KEEP_NEWER if after.identity == before.identity else Outcome.MERGED
    return Decision(outcome, wanted.shared is not None, saved)


def overwrite(key: bytes, held: bytes | None, saved: bytes, writer: bytes, now_ms: int) -> Decision:
    """Return the write that resets a key from its current state `held` to the backup's state."""
    both = merge(held or saved, saved)
    wanted, before = _contents(saved, now_ms), _contents(held, now_ms)
    shared = wanted.shared is not None
    if not wanted.versions:
        if after := live_versions(both, now_ms):
            return Decision(Outcome.ONLY_IN_CLUSTER, SHARED.matches(after[0].payload), saved)
        return merging(held, saved, now_ms)
    is_present = before.identity == wanted.identity
    if is_present and _contents(both, now_ms).identity == wanted.identity:
        # It is written all the same, because an interrupted run may have reached only one owner.
        return Decision(Outcome.PRESENT, shared, both)
    outcome = Outcome.OVERWRITTEN if before.versions else Outcome.RESTORED
    written = _replacing(key, both, before, wanted, writer, now_ms)
    return Decision(Outcome.PRESENT if is_present else outcome, shared, written)


def if_missing(
    key: bytes, held: bytes, saved: bytes, writer: bytes, now_ms: int, dated_ms: int
) -> Decision:
    """Return the write that gives a key the backup's values, dated `dated_ms`, if it has none."""
    wanted, before = _contents(saved, now_ms), _contents(held, now_ms)
    shared = wanted.shared is not None
    if not wanted.exists(now_ms):
        return Decision(Outcome.WITHOUT_VALUE, shared, b"")
    if not before.exists(now_ms):
        written = _replacing(key, merge(held or saved, saved), before, wanted, writer, dated_ms)
        return Decision(Outcome.RESTORED, shared, written)
    if before.identity == wanted.identity:  # an interrupted run may have reached only one owner
        return Decision(Outcome.PRESENT, shared, held)
    return Decision(Outcome.KEEP_NEWER, shared, b"")


def _replacing(
    key: bytes, both: bytes, before: _Contents, wanted: _Contents, writer: bytes, dated_ms: int
) -> bytes:
    # An absent key gets new dots too, because a node that is down may still have its tombstone.
    versions, dot = wanted.versions, Dot(writer, 1)
    if wanted.shared is not None:
        state = State(decode(clock_of(both)).clock, (*before.versions, *versions))
        payload, dot = wanted.shared.replacing(state, writer)
        versions = [versions[-1]._replace(payload=payload, expiry_ms=wanted.expiry_ms)]
    return overwriting(key, both, versions, dot, dated_ms)


def unsaved(held: bytes, now_ms: int) -> Decision | None:
    """Return the restore report's entry for a key that is in the cluster but not in the backup.

    `held` is the key's encoded state. Returns None if the key is deleted or expired.
    """
    if live := live_versions(held, now_ms):
        return Decision(Outcome.ONLY_IN_CLUSTER, SHARED.matches(live[0].payload), held)
    return None


def _contents(state: bytes | None, now_ms: int) -> _Contents:
    versions = live_versions(state, now_ms)
    return _Contents(versions, merged_value(versions))
