"""The promises about the items of shared values. Each rule names the promise that it checks."""

from collections.abc import Hashable, Iterator, Sequence

from dynamo_ray.sim.black_box.calls import FAILED, FOREVER, OK, Calls, Change, Get, by_key
from dynamo_ray.sim.black_box.limits import Limits


class SharedCalls:
    """The successful reads of one shared value, and the changes that may have been applied."""

    def __init__(self, changes: Sequence[Change], reads: Sequence[Get], limits: Limits) -> None:
        self.limits = limits
        self.changes = [change for change in changes if change.outcome != FAILED]
        self.reads = [read for read in reads if read.outcome == OK]
        self.additions: dict[Hashable, list[Change]] = {}
        for change in self.changes:
            for item in sorted(change.adds, key=repr):
                self.additions.setdefault(item, []).append(change)
        self.removals = {
            item: [change for change in self.changes if change.removes(item)]
            for item in self.additions
        }
        self.expiry = {change: self._expiry(change) for change in self.changes}

    def _expiry(self, addition: Change) -> int:
        """Return the time by which an addition has expired, with all changes that renewed it."""
        end = addition.ended
        for change in self.changes:
            if change.began <= end:
                ttl_us = change.ttl_us or FOREVER
                end = max(end, self.limits.last_effect(change) + ttl_us + self.limits.tolerance_us)
        return end

    def may_have_expired(self, addition: Change, read: Get) -> bool:
        """Return whether an addition's lifetime may be over, even with the renewals that count."""
        limits, last = self.limits, addition
        for change in self.changes if addition.ttl_us else ():
            is_in_time = change.ended + limits.tolerance_us < last.began + last.ttl_us
            if is_in_time and limits.must_see(change, last) and limits.must_see(read, change):
                last = change
        return 0 < last.ttl_us <= read.ended + limits.tolerance_us - last.began

    def shown(self) -> Iterator[tuple[Get, Hashable, list[Change]]]:
        """Yield each item of each read, with the additions from which it may stem."""
        for read in self.reads:
            for item in sorted(read.values, key=repr):
                additions = self.additions.get(item, ())
                yield read, item, [one for one in additions if one.began <= read.ended]


def shared_values_of(calls: Calls, limits: Limits) -> list[SharedCalls]:
    changes, reads = by_key(calls.changes), by_key(calls.shared_reads)
    return [SharedCalls(changes.get(key, ()), of, limits) for key, of in reads.items()]


def items_added(value: SharedCalls) -> Iterator[str]:
    """Report the items that are read although no change can have added them.

    This checks the promise `truthful-errors`: every item comes from a change that had begun, and
    did not fail.
    """
    for read, item, additions in value.shown():
        if not additions:
            yield f"{read} shows {item!r}, which no change can have added"


def items_kept(value: SharedCalls) -> Iterator[str]:
    """Report the items that a read misses although nothing has removed them.

    This checks the promises `never-lost` and `fresh-reads`. A removal undoes only the additions
    that it finds, and a set's lifetime counts from its last change
    (docs/reference/values.md#ttls).
    """
    limits = value.limits
    for read in value.reads:
        for item, additions in value.additions.items():
            for added in additions if item not in read.values else ():
                removals = (one for one in value.removals[item] if one is not added)
                if any(added.began <= one.ended and one.began <= read.ended for one in removals):
                    continue
                if limits.must_see(read, added) and not value.may_have_expired(added, read):
                    yield f"{read} misses {item!r} of {added}, which nothing has removed"


def items_stay_removed(value: SharedCalls) -> Iterator[str]:
    """Report the items that are read after their removal.

    This checks the promise `lasting-removal`. A removal begins with a read, and an item stays if
    that read misses its addition (docs/using/shared.md#limits).
    """
    must_see = value.limits.must_see
    for read, item, additions in value.shown():
        removals = [one for one in value.removals.get(item, ()) if must_see(read, one)]
        if additions and all(any(must_see(one, add) for one in removals) for add in additions):
            yield f"{read} shows {item!r}, although {removals[-1]} removed it"


def items_expire(value: SharedCalls) -> Iterator[str]:
    """Report the items that are read after their shared value has expired.

    This checks the promise `timely-expiry`. The whole value expires at once, and its lifetime
    counts from its last change (docs/reference/values.md#ttls).
    """
    for read, item, additions in value.shown():
        if additions and all(value.expiry[one] < read.began for one in additions):
            yield f"{read} shows {item!r}, although the value had expired since {additions[-1]}"


RULES = items_added, items_kept, items_stay_removed, items_expire
