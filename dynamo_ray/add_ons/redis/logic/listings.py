"""Decides whether two listings of keys show one moment (rule redis-order)."""

from collections.abc import Iterable, Sequence

from dynamo_ray.add_ons.redis.logic.cell import TRACE_S


class ListingTrace:
    """What one listing has seen of the keys that exist, and of those deleted in the last minute.

    Each write of a key has a Paxos ballot of its own, so the ballots also reveal a key that was
    created and deleted between two listings.
    """

    def __init__(self, began: float) -> None:
        self._began = began
        self._existing = 0  # a sum of hashes, because the pages of two listings may end elsewhere
        self._deleted: set[int] = set()

    def add(self, keys: Sequence[bytes], ballots: Iterable[Sequence[bytes]]) -> None:
        """Note a page's existing `keys`, and the (key, ballot) of these and of the deleted ones."""
        existing = set(keys)
        for key, ballot in ballots:
            if key in existing:
                self._existing += hash((key, ballot))
            else:
                self._deleted.add(hash((key, ballot)))

    def confirms(self, earlier: ListingTrace, now: float) -> bool:
        """Return whether no key has changed between the `earlier` listing and this one."""
        # The removal of an old tombstone is no change.
        is_same = self._existing == earlier._existing and self._deleted <= earlier._deleted
        return is_same and now - earlier._began <= TRACE_S
