"""Decides what the manual promises for a call, given the settings and the injected faults.

Every excuse of the checkers is here, and quotes docs/using/limits.md or the page that it names.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from dynamo_ray.sim.outside.calls import FOREVER, OK, SECOND, Call, Get, Put

HEDGE_US = 10_000  # guide.md: a call "is also sent to another after ... at least 10 ms"


@dataclass(slots=True)
class Span:
    """The time in which something happened to a member. For an event, the bounds of its moment."""

    member: str
    began: int
    ended: int = FOREVER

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
    overwrites: bool = True
    """False if members run a release in which a put replaces only what one node holds."""
    tolerance_us: int = 1000
    """How far the times of two members may be apart."""
    breaks: list[Span] = field(default_factory=list)
    """When a member's process ended, or its connections were reset."""
    losses: list[Loss] = field(default_factory=list)
    replaced: list[Span] = field(default_factory=list)
    """The times during which nodes that had been replaced still ran."""

    def may_be_resent(self, call: Call) -> bool:
        """Return whether a write was slow enough to be hedged, or may have lost a connection."""
        if call.outcome != OK or (isinstance(call, Put) and call.was_repeated):
            return True
        return call.ended - call.began >= HEDGE_US or any(x.overlaps(call) for x in self.breaks)

    def last_effect(self, write: Call) -> int:
        """Return the last time at which a node may apply a write, or a delayed attempt of it."""
        return write.ended + self.timeout_us * self.may_be_resent(write)

    def must_see(self, read: Call, write: Call) -> bool:
        """Return whether a read must reflect a write.

        guide.md: "To be sure that a read sees your earlier write, use R + W > N and pass
        strict=True to both calls." README: "Replicas of ordinary keys converge once faults stop."
        """
        if write.outcome != OK or write.ended > read.began:
            return False
        if read.is_final and read.r == self.n:
            return self._copies(write, read.ended) > 0
        # guide.md: only if fewer than R owners answer is a read `degraded`.
        has_owners = not read.degraded if isinstance(read, Get) else self._is_strict(read)
        return has_owners and self._meets(write, read, read.r)

    def must_overwrite(self, write: Put, earlier: Put) -> bool:
        """Return whether a write without a context must replace an earlier one.

        It need not "if the two writes have no owner in common that has kept its data: one was
        sloppy, or their W add up to no more than N".
        """
        if not self.overwrites or earlier.outcome != OK or earlier.ended > write.began:
            return False
        quorum = write.w - len(self._lost_during(write))
        return self._is_strict(write) and self._meets(earlier, write, quorum)

    def _is_strict(self, call: Call) -> bool:
        return call.strict or not self.has_stand_ins

    def _meets(self, write: Call, later: Call, quorum: int) -> bool:
        """Return whether `quorum` owners that answer `later` include one that has the write."""
        if not self._is_strict(write) or self._replaced_during(later) >= quorum:
            return False
        return self._copies(write, later.ended) + quorum > self.n

    def _copies(self, write: Call, at: int) -> int:
        """Return how many copies of an acknowledged write can be relied on at a later time.

        "A write is lost with all of its W copies: by lost disks, or by replacing nodes that are
        only cut off."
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

    def _lost_during(self, call: Call) -> set[str]:
        return {one.member for one in self.losses if one.overlaps(call)}

    def _replaced_during(self, call: Call) -> int:
        """Count the replaced nodes that may have answered a call.

        nodes.md: such a node "can still acknowledge writes with W=1 that no other node has, and
        show deleted values to reads with R=1 and to degraded reads. Larger quorums are safe".
        """
        return sum(one.overlaps(call) for one in self.replaced)
