"""The comparisons of exact keys that a node has yet to make: which partition, with which owner."""

from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass
from enum import IntFlag
from itertools import islice

from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.membership.ring import Ring

MAX_ROOTS = 512  # in one request
RETRIES = Backoff(0.05, 2.0)
MAX_DEMANDED_FAILURES = 3


class Reason(IntFlag):
    PERIODIC = 0
    MISSED = 1  # this node may lack writes
    BOTH_WAYS = 2  # the other owner may lack writes without knowing
    DEMANDED = 4  # by an operator


@dataclass(slots=True, eq=False)
class Check:
    node: bytes
    partition: int
    reason: Reason
    keys: int | None = None  # the other owner's, once the roots are known to differ
    failures: int = 0
    retry_ms: int = 0


class CheckSchedule:
    def __init__(self, me: bytes, ring: Ring) -> None:
        self.failed = 0
        """The number of demanded comparisons that have failed."""
        self._me, self._ring = me, ring
        self._checks: dict[bytes, dict[int, Check]] = {}

    def __iter__(self) -> Iterator[Check]:
        return (check for checks in self._checks.values() for check in checks.values())

    def add(self, partitions: Iterable[int], reason: Reason, skip: Container[bytes] = ()) -> None:
        """Schedule a comparison of each partition with its other owners, except those in `skip`."""
        for partition in partitions:
            owners = self._ring.owners(partition)
            for node in owners if self._me in owners else ():
                if node == self._me or node in skip:
                    continue
                checks = self._checks.setdefault(node, {})
                if partition not in checks:
                    checks[partition] = Check(node, partition, reason)
                elif reason:  # a comparison that has begun may have passed the missed keys
                    checks[partition] = Check(node, partition, reason | checks[partition].reason)

    def on_ring(self, ring: Ring) -> None:
        self._ring = ring
        for check in list(self):
            if not {self._me, check.node}.issubset(ring.owners(check.partition)):
                self.on_done(check)

    def next(self, now_ms: int, away: Container[bytes], voting: Container[int]) -> list[Check]:
        """Return one check whose roots differ, or several whose roots are not yet compared."""
        for node, checks in self._checks.items():
            due = (x for x in checks.values() if x.partition in voting and x.retry_ms <= now_ms)
            if node not in away and (first := next(due, None)):
                self._checks[node] = self._checks.pop(node)  # the owners take turns
                if first.keys is not None:
                    return [first]
                return [first, *islice((x for x in due if x.keys is None), MAX_ROOTS - 1)]
        return []

    def on_done(self, check: Check) -> None:
        checks = self._checks[check.node]
        if (current := checks.pop(check.partition)) is not check:
            checks[check.partition] = current  # it was scheduled again, and waits for its turn
        elif not checks:
            del self._checks[check.node]

    def on_failed(self, check: Check, now_ms: int) -> None:
        check.retry_ms = now_ms + int(1000 * RETRIES.nth_s(check.failures))
        check.failures, check.keys = check.failures + 1, None
        checks = self._checks[check.node]
        checks[check.partition] = checks.pop(check.partition)
        if check.failures > MAX_DEMANDED_FAILURES:
            self.fail_demand(check)

    def fail_demand(self, check: Check) -> None:
        self.failed += Reason.DEMANDED in check.reason
        check.reason &= ~Reason.DEMANDED
