"""Decides what the manual promises for a call, given the settings and the injected faults.

Every excuse of the checkers is here, and cites the section of the manual that allows it.

The methods of `Limits` explain the excuses that depend on a call. These apply too:

- A put that may have been resent may be dated up to its timeout later. Its value may be a sibling
  again until the cluster has settled, or permanently if it overlapped another write and neither had
  a context, or if the nodes have forgotten it.
- A TTL may be off by twice the plan's skew, and by 2 s more in a run with a fault of clocks.
- One faulty machine may fail calls if R or W equals N, or if the plan has one coordinator or a
  timeout below the default.
- A call's own R counts for a change of a shared value only if the change must read: it removes
  items, shares a batch with a removal, or finds too many siblings.

A backup counts as a read of every key.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import chain

from dynamo_ray.sim.black_box.calls import FOREVER, OK, SECOND, BackedUp, Call, Change, Get, Put

HEDGE_US = (
    10_000  # the shortest wait before a call is hedged (docs/reference/connections.md#slow-members)
)
MISDATED = "the value may expire early"
EVERY_MEMBER = "every member"


@dataclass(slots=True)
class Span:
    """The time in which something happened to a member. For an event, the bounds of its moment.

    If it happened to a link, `peer` is the other end, and either end can be taken for the cause.
    """

    member: str
    began: int
    ended: int = FOREVER
    peer: str = field(default="", kw_only=True)

    def overlaps(self, call: Call) -> bool:
        return self.began <= call.ended and call.began <= self.ended


@dataclass(slots=True)
class Loss(Span):
    """A fault that may have cost a node data. At `healed`, the cluster was healthy again."""

    healed: int = FOREVER


@dataclass(slots=True)
class Limits:
    """A cluster's settings, and what was done to it."""

    n: int = 3
    w: int = 2
    timeout_us: int = 2 * SECOND
    has_stand_ins: bool = True
    """False if the cluster never has more than N nodes, so that every quorum is strict."""
    tolerance_us: int = 1000
    """How far the times of two members may be apart."""
    breaks: list[Span] = field(default_factory=list)
    """When a member's process ended, or its connections were reset."""
    losses: list[Loss] = field(default_factory=list)
    replaced: list[Span] = field(default_factory=list)
    """The times during which nodes that had been replaced still ran."""
    faults: list[Span] = field(default_factory=list)
    """When members or links were faulty in any way, until the cluster had noticed the end."""
    changes: list[Span] = field(default_factory=list)
    """When slots were moving, so that stand-ins took writes although nothing was faulty."""
    healthy: list[int] = field(default_factory=list)
    """Moments at which nothing was faulty, and all hints had been delivered."""
    machines: dict[str, str] = field(default_factory=dict)
    """The machine of each member or client that shares one."""
    can_lose_machine: bool = True
    """False if the quorums, the coordinators or the time-out leave no way around a machine."""
    r: int = 2
    siblings: int = 256
    """How many versions of a key fit into the limits on their number and their size."""
    remembers_puts: bool = True
    """False if nodes overwrite so many values that they forget a put before its last attempt."""
    nodes: frozenset[str] = frozenset()
    """The members that are known to be storage nodes."""
    _during: dict[tuple[int, int], list[Span]] = field(default_factory=dict, init=False, repr=False)

    def is_faultless(self, call: Call) -> bool:
        """Return whether no fault and no change of nodes overlaps a call."""
        return not self._faults_during(call) and not any(x.overlaps(call) for x in self.changes)

    def must_be_available(self, call: Call) -> bool:
        """Return whether a call has default options, and at most one other machine was faulty."""
        reads = isinstance(call, Get) or (isinstance(call, Change) and call.reads)
        writes = not isinstance(call, Get)
        if call.strict or (reads and call.r > self.r) or (writes and call.w > self.w):
            return False
        causes = [
            {self.machines.get(name, name) for name in (one.member, one.peer) if name}
            for one in self._faults_during(call)
        ]
        if not causes or not self.can_lose_machine:
            return self.can_lose_machine
        own = self.machines.get(call.client, call.client)
        return bool(set.intersection(*causes) - {own, EVERY_MEMBER})

    def may_be_degraded(self, call: Call) -> bool:
        """Return whether too few owners may have answered. One faulty node leaves enough."""
        if call.strict or self.is_faultless(call):
            return False
        if not self.must_be_available(call) or any(x.overlaps(call) for x in self.changes):
            return True
        return not self.nodes.intersection(*({x.member, x.peer} for x in self._faults_during(call)))

    def has_never_failed(self, first: Call, last: Call) -> bool:
        """Return whether the cluster was up before `first`, and had no fault until `last` ended.

        For a while after a fault, racing writes without a context may still ask different nodes,
        and so leave siblings (docs/internals/rare-limits.md#writes-without-a-context).
        """
        if not self.healthy or first.began < self.healthy[0]:
            return False
        spans = chain(self.faults, self.breaks, self.losses, self.replaced, self.changes)
        return not any(0 < one.began <= last.ended for one in spans)

    def may_refuse(self, write: Put | Change, of_key: Sequence[Call]) -> bool:
        """Return whether a write may fail although enough nodes answer, given its key's writes.

        With wrong clocks, a put fails if a freeze has shortened its lifetime
        (docs/internals/rare-limits.md#ttls). A write also fails if its key has too many
        siblings, which the promise `always-writable` allows. Writes without a context leave none
        unless something has failed.
        """
        if write.error.startswith("TooManySiblingsError"):
            others = [one for one in of_key if one is not write and one.began <= write.ended]
            are_plain = all(isinstance(x, Put) and x.context is None for x in (write, *others))
            if are_plain and self.has_never_failed(of_key[0], write):
                return False
            return self.n * len(others) >= self.siblings  # each owner may mint a put
        return MISDATED in write.error and write.ttl_us > 0 and self.tolerance_us > SECOND

    def may_be_resent(self, call: Call) -> bool:
        """Return whether a fault may have delayed a write until it was hedged, or cut it off."""
        if call.outcome != OK or (isinstance(call, Put) and call.was_repeated):
            return True
        if self.is_faultless(call):
            return False
        return call.ended - call.began >= HEDGE_US or any(x.overlaps(call) for x in self.breaks)

    def last_effect(self, write: Call) -> int:
        """Return the last time at which a node may apply a write, or a delayed attempt of it."""
        return write.ended + self.timeout_us * self.may_be_resent(write)

    def must_see(self, read: Call, write: Call) -> bool:
        """Return whether a read must reflect a write.

        By the promise `fresh-reads`, it must if R + W > N and only owners answered both calls
        (docs/using/guide.md#consistency-during-failures). By `copies-converge`, a final read of all
        owners must too.
        """
        if write.outcome != OK or write.ended > read.began:
            return False
        if isinstance(read, BackedUp) and self._must_contain(read, write):
            return True
        if read.is_final and read.r == self.n:
            return self._copies(write, read.ended) > 0
        if isinstance(read, Get) and read.degraded is not None:
            # A read is `degraded` only if fewer than R owners answer.
            return not read.degraded and self._meets(write, read, read.r)
        has_owners = read.strict or self.is_faultless(read)
        has_owners |= not self.has_stand_ins and not isinstance(read, Get)
        return has_owners and self._meets(write, read, read.r)

    def must_overwrite(self, write: Put, earlier: Put) -> bool:
        """Return whether a write without a context must replace an earlier one.

        It need not if the two writes have no owner in common that has kept its data. That can
        happen if one of them was degraded, or if their W add up to no more than N
        (docs/internals/rare-limits.md#writes-without-a-context).
        """
        if earlier.outcome != OK or earlier.ended > write.began or write.degraded:
            return False
        quorum = write.w - len(self._lost_during(write))
        return self._is_strict(write) and self._meets(earlier, write, quorum)

    def _must_contain(self, backup: BackedUp, write: Call) -> bool:
        """Return whether a backup has read some node that kept the write, owner or stand-in.

        A backup contains every write that was acknowledged before it started
        (docs/operating/backup.md#backup-and-restore).
        """
        lost = {one.member for one in self._lost_between(write, backup)}
        return write.w - len(lost) - self._replaced_during(write) > backup.missing

    def _is_strict(self, write: Call) -> bool:
        """Return whether W owners must have taken a write.

        Without a fault, owners also take a sloppy write. A write that fewer than W owners took is
        `degraded` (docs/using/guide.md#consistency-during-failures).
        """
        if write.strict or not self.has_stand_ins or write.degraded is False:
            return True
        return self.is_faultless(write)

    def _is_handed_off(self, write: Call, later: Call) -> bool:
        """Return whether stand-ins had given their copies of a write to owners before `later`."""
        was_healthy = any(write.ended < at <= later.began for at in self.healthy)
        return was_healthy and not self._lost_between(write, later)

    def _faults_during(self, call: Call) -> list[Span]:
        # The keys of a batch share their times.
        if (times := (call.began, call.ended)) not in self._during:
            spans = chain(self.faults, self.breaks, self.losses, self.replaced)
            self._during[times] = [one for one in spans if one.overlaps(call)]
        return self._during[times]

    def _meets(self, write: Call, later: Call, quorum: int) -> bool:
        """Return whether `quorum` owners that answer `later` include one that has the write."""
        is_at_owners = self._is_strict(write) or self._is_handed_off(write, later)
        if not is_at_owners or self._replaced_during(later) >= quorum:
            return False
        return self._copies(write, later.ended) + quorum > self.n + self._extra_owners(later)

    def _extra_owners(self, call: Call) -> int:
        """Count the successors beyond the first that replaced nodes may have had during a call.

        If two commands replace one node at once, both successors answer for it
        (docs/internals/membership.md#replacements).
        """
        names = [one.member for one in self.replaced if one.began <= call.ended]
        extra = len(names) - len(set(names))
        return extra if extra and any(one.overlaps(call) for one in self.changes) else 0

    def _copies(self, write: Call, at: int) -> int:
        """Return how many copies of an acknowledged write can be relied on at a later time.

        A write is lost with all of its W copies, by lost disks or by replacing nodes that are only
        cut off (docs/internals/rare-limits.md#lost-and-old-disks).
        """
        if self._replaced_during(write) >= write.w:
            return 0
        early = self._lost_during(write)
        later = [one for one in self.losses if write.ended < one.began <= at]
        for loss in later:
            at_once = {one.member for one in later if one.began <= loss.began <= one.healed}
            if len(early | at_once) >= write.w:
                return 0
        # A node gets back what was acknowledged before its loss, by the cluster's W.
        lost = early | {one.member for one in later if write.w < self.w}
        return max(0, write.w - len(lost))

    def _lost_between(self, first: Call, last: Call) -> list[Loss]:
        return [one for one in self.losses if first.began <= one.ended and one.began <= last.ended]

    def _lost_during(self, call: Call) -> set[str]:
        return {one.member for one in self.losses if one.overlaps(call)}

    def _replaced_during(self, call: Call) -> int:
        """Count the replaced nodes that may have answered a call.

        Such a node can still acknowledge writes with W=1 that no other node has, and show deleted
        values to reads with R=1 and to degraded reads. Larger quorums are safe
        (docs/internals/membership.md#replacements).
        """
        return sum(one.overlaps(call) for one in self.replaced)
