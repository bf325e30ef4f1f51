"""A member's record of the copies that nodes have missed, until those nodes know of it.

Only a coordinator knows that it skipped an owner, or that a copy never arrived. It reports the
partitions to that owner, which then compares them (anti_entropy/schedule.py). While it cannot reach
the owner, it also has another node pass the report on, because a coordinator inside a client is in
no status, and may exit at any time.
"""

from collections.abc import Collection, Iterable, Sequence
from math import inf
from typing import NamedTuple

RELAY_EVERY_S = 1.0
# A status may ask the node just before a report arrives, and this member just after.
STATUS_SKEW_S = 0.5


class Report(NamedTuple):
    to: bytes
    owner: bytes
    partitions: frozenset[int]


class MissedCopies:
    def __init__(self, may_relay: bool) -> None:
        self._may_relay = may_relay
        self._unsent: dict[bytes, set[int]] = {}
        self._unrelayed: set[bytes] = set()
        self._told_at: dict[bytes, float] = {}  # infinite while a report is in flight
        self._relayed_at, self._relays = -inf, 0

    @property
    def owners(self) -> set[bytes]:
        """The nodes that have missed copies, and whose own status may not say so."""
        return self._unsent.keys() | self._told_at.keys()

    def add(self, owner: bytes, partitions: Iterable[int]) -> None:
        self._unsent.setdefault(owner, set()).update(partitions)
        if self._may_relay:
            self._unrelayed.add(owner)

    def on_tick(
        self, now_s: float, reachable: Sequence[bytes], ignored: Collection[bytes]
    ) -> list[Report]:
        """Return the reports to send now. Those for the `ignored` nodes are dropped."""
        self._told_at = {n: at for n, at in self._told_at.items() if at + STATUS_SKEW_S >= now_s}
        reports, may_relay = [], self._relayed_at + RELAY_EVERY_S <= now_s
        for owner in list(self._unsent):
            if owner in ignored:
                del self._unsent[owner]
            elif owner in reachable and self._told_at.get(owner) != inf:
                self._told_at[owner] = inf
                reports.append(Report(owner, owner, frozenset(self._unsent.pop(owner))))
            elif owner not in reachable and owner in self._unrelayed and reachable and may_relay:
                self._unrelayed.remove(owner)
                self._relayed_at, self._relays = now_s, self._relays + 1
                relay = reachable[self._relays % len(reachable)]
                reports.append(Report(relay, owner, frozenset(self._unsent[owner])))
        self._unrelayed &= self._unsent.keys()
        return reports

    def on_end(self, report: Report, is_received: bool, now_s: float) -> None:
        if report.to == report.owner:
            self._told_at[report.owner] = now_s
        if not is_received:
            self.add(report.owner, report.partitions)
