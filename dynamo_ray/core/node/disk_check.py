"""Decides whether a node's disk is an old copy, and what the node must then give up.

Nodes keep two bookmarks (disk_history.py) of each other:

    seen      the latest one. A disk behind it may lack writes and votes, so the node rebuilds its
              partitions and recovers its votes, as after a lost disk.
    required  the one on which the removal of tombstones relies. A disk behind it may hold values
              whose tombstones are gone. A rebuild only merges, so the node first sets them aside.

A partition is set aside only on the word of one of its owners, and a node can know a bookmark
beyond another's disk only if its own disk is the newer one. So if all disks are old, each
partition's newest copy stays. An owner that had missed writes at that bookmark is not enough alone,
because the old disk may have their last copies. See the rule current-disks in
docs/internals/invariants.md, and specs/old_disks.pml.

The bookmarks travel as follows:

- A *seen* bookmark goes out in BOOKMARKS after each new connection's exchange of views, and, if it
  has changed, to four nodes per `times.sync_s`. Of two bookmarks of one disk, a node keeps the
  later. It sends another node an empty bookmark until it has examined the one which that node
  holds.
- A *required* bookmark comes in `Confirmed.bookmark`. Within 3/4 of a message lifetime, the asking
  node saves it. It then adds it to `Confirm.bookmarks`, until the receiver has confirmed a request
  with it on the present connection. Receivers save these before they answer. A node without doubted
  partitions also copies them from BOOKMARKS.

A node refuses `Confirm` until it has examined the bookmarks that all nodes hold of it.

A node *vouches* for its partitions that were once complete on its disk, unless that disk is behind
its own required bookmark. A partition that may have missed writes when the required bookmarks
advance is *behind* until it has caught up. N - W + 1 such owners must vouch together.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.repair import Confirmed
from dynamo_ray.core.node.disk_history import OPEN_END, Bookmark, DiskHistory, Extent

# A node that only coordinators reach serves after this long, so that a sole survivor is of use.
ALONE_MS = 10_000
SLOTS_PER_LIFETIME = 4


class Verdict(NamedTuple):
    """The steps that a node must take at its next start, before it loads its data."""

    is_old: bool  # False if the disk is merely damaged
    set_aside: frozenset[int]
    keep_after: int = OPEN_END
    """The log's records after this position stay: no removed tombstone can cover them."""
    kept: int = 0
    """The number of outdated partitions that stay, because the other owners may lack writes."""

    def leaves_open(self, found: Extent, held: frozenset[int]) -> frozenset[int]:
        """Return the `held` partitions that stay, although they may lack removed tombstones.

        The recovery that carries out a verdict may have `found` more damage than the one before.
        """
        # An old disk's log ends early without any damage, and the verdict has dealt with that.
        position = found.data if self.is_old and found.data is not None else self.keep_after
        return found.lacking(position, held - self.set_aside)


@dataclass(frozen=True, slots=True)
class Bookmarks:
    """The durable state of a node's check."""

    history: DiskHistory
    seen: Mapping[bytes, Bookmark] = field(default_factory=dict)
    required: Mapping[bytes, Bookmark] = field(default_factory=dict)
    filled: frozenset[int] = frozenset()
    """The owned partitions that were once complete on this disk, even if they are doubted now."""
    verdict: Verdict | None = None
    behind: frozenset[int] = frozenset()
    """The partitions that had missed writes when `required` advanced, until they have caught up."""


class Report(NamedTuple):
    """The bookmarks that one node sends to another, to check both disks."""

    node: bytes
    own: Bookmark | None
    seen: Bookmark | None  # the receiver's
    required: Mapping[bytes, Bookmark]
    vouched: frozenset[int]  # the partitions in which the sender's copy can replace an older one
    behind: frozenset[int] = frozenset()  # those in which it can only together with others


class DiskCheck:
    """The check of one node. `state` includes the current run, which began at `position`.

    The caller saves `state` whenever it differs from `saved`, and then sets `saved`. Once a verdict
    is saved, it restarts the node.
    """

    def __init__(
        self, me: bytes, state: Bookmarks, position: int, ring: Ring, w: int, is_blank: bool
    ) -> None:
        self.state = state
        self.saved: Bookmarks | None = None
        self.is_suspect = False
        """Whether some bookmark is beyond this disk."""
        self.kept = 0
        """The number of outdated partitions that stay, as in a `Verdict`."""
        self._me, self._position = me, position
        self._needed = ring.copies - w + 1  # so many owners together have every write
        self._missed: Set[int] = frozenset()
        self._reached_ms: int | None = None
        self._every = frozenset(range(ring.partitions))
        self._has_waited = is_blank
        self._reports: dict[bytes, Report] = {}
        self._to_adopt: dict[bytes, Bookmark] = {}
        self._passed_run = 0  # the run that has passed the check against all nodes
        self._ring = ring
        self._others: frozenset[bytes] = frozenset()
        self._gone: frozenset[bytes] = frozenset()
        self._judge(None, state.required.get(me))

    @property
    def may_serve(self) -> bool:
        return self._has_waited and not self.is_suspect

    @property
    def has_passed(self) -> bool:
        """Whether all nodes have answered, and none has a bookmark beyond this disk."""
        return bool(self._passed_run) and not self.is_suspect

    @property
    def unheard(self) -> frozenset[bytes]:
        """The nodes that may hold a bookmark which this disk has not been compared with."""
        if self._passed_run:
            return frozenset()
        return self._others - self._reports.keys()

    def on_saved(self, state: Bookmarks) -> None:
        self.saved = state

    def on_members(
        self,
        ring: Ring,
        nodes: Iterable[bytes],
        removed: Iterable[bytes],
        empty: Set[bytes] = frozenset(),
    ) -> None:
        """Set the present and former nodes. Those that are `empty` are not waited for."""
        self._ring, state, gone = ring, self.state, frozenset(removed)
        self._gone = gone
        self._others = frozenset((*nodes, *(one.node for one in ring.members))) - gone - {self._me}
        self._others -= empty
        self._reports = {node: one for node, one in self._reports.items() if node not in gone}
        seen, required = (
            {node: one for node, one in known.items() if node not in gone}
            for known in (state.seen, state.required)
        )
        self.state = replace(state, seen=seen, required=required)

    def bookmark(self, data: int, votes: int) -> Bookmark | None:
        """Return this node's bookmark for these fsynced positions, if it may give one out."""
        if self.saved is None or not self.may_serve:
            return None
        history = self.saved.history
        return Bookmark(self._me, history.last_run, data, votes, history.disk)

    def report_for(self, node: bytes, own: Bookmark | None) -> Report:
        # A new bookmark overwrites the receiver's evidence, so that must have been examined first.
        state, own = self.state, own if node in self._reports else None
        seen = state.seen.get(node)
        return Report(self._me, own, seen, state.required, self._vouched(), state.behind)

    def on_report(self, report: Report) -> None:
        if report.node in self._gone:
            return
        self._reports[report.node] = report
        if (own := report.own) is not None:
            # Requests and replies use different connections, so reports can overtake each other.
            known = self.state.seen.get(report.node, own)
            latest = max(own, known) if own.disk == known.disk else own
            self.state = replace(self.state, seen={**self.state.seen, report.node: latest})
        self._to_adopt = latest_of(self._to_adopt, report.required.values())
        self._judge(report.seen, report.required.get(self._me))

    def on_reached(self, now_ms: int) -> None:
        """Record that a member has connected, which shows that the node's network works."""
        if self._reached_ms is None:
            self._reached_ms = now_ms

    def require(self, bookmarks: Iterable[Bookmark]) -> None:
        """Record that tombstones may be removed because the nodes have reached `bookmarks`."""
        current = (one for one in bookmarks if one.node not in self._gone)
        if (required := latest_of(self.state.required, current)) != self.state.required:
            behind = self.state.behind.union(self._missed)
            self.state = replace(self.state, required=required, behind=behind)

    def on_partitions(
        self, owned: frozenset[int], doubted: frozenset[int], missed: Set[int]
    ) -> None:
        """Record which partitions the node owns, and which may have lost or missed writes."""
        if not self.may_serve:
            return
        self._missed = missed
        if not self.state.behind <= missed:
            self.state = replace(self.state, behind=self.state.behind.intersection(missed))
        if (filled := owned - (doubted - self.state.filled)) != self.state.filled:
            self.state = replace(self.state, filled=filled)
        # With another node's bookmarks, this one claims to be as new. So it must have caught up.
        if self._to_adopt and owned.isdisjoint(doubted):
            self.require(self._to_adopt.values())
            self._to_adopt = {}

    def decide(self, now_ms: int, down: frozenset[bytes], held: Iterable[int], random: int) -> None:
        """Draw the conclusions from the reports. `held` are the partitions that have keys here."""
        if self.state.verdict is not None:
            return
        is_late = self._reached_ms is not None and now_ms - self._reached_ms >= ALONE_MS
        if not is_late and not self.unheard <= down:
            return
        if self.is_suspect:
            self._conclude(frozenset(held), random)
        self._has_waited = self._has_waited or is_late or self._has_witness()
        if not self._passed_run and not self.is_suspect and self._others <= self._reports.keys():
            history = self._above_reports(random).checked(self._position)
            self.state = replace(self.state, history=replace(history, is_new=False))
            self._passed_run = history.last_run

    def _has_witness(self) -> bool:
        return bool(self._reports) or not self.unheard or self._ring.copies == 1

    def _judge(self, seen: Bookmark | None, required: Bookmark | None) -> None:
        history = self.state.history
        is_behind = any(history.is_behind(one) for one in (seen, required) if one is not None)
        if is_behind or history.lacking(required, self._every):
            self.is_suspect = True

    def _vouched(self) -> frozenset[int]:
        # A disk that is behind its own file of bookmarks is not as new as that file suggests.
        state = self.state
        return state.filled - state.history.lacking(state.required.get(self._me), self._every)

    def _about_me(self) -> list[Bookmark]:
        found = [self.state.required.get(self._me)]
        for report in self._reports.values():
            found += report.seen, report.required.get(self._me)
        return [one for one in found if one is not None]

    def _above_reports(self, random: int) -> DiskHistory:
        # A lost run has the greater number if the clock was set back since.
        history = self.state.history
        highest = max((one.run for one in self._about_me()), default=0)
        return history.with_run(0, random, highest) if highest > history.last_run else history

    def _conclude(self, held: frozenset[int], random: int) -> None:
        history = self.state.history
        lacking = history.lacking(self.state.required.get(self._me), self._every)
        set_aside, vouchers = frozenset[int](), Counter[int]()
        for report in self._reports.values():
            stale = history.lacking(report.required.get(self._me), self._every)
            lacking |= stale
            vouched = self._replaceable(stale & held, report)
            vouchers.update(vouched)
            set_aside |= vouched - report.behind
        set_aside |= {partition for partition, count in vouchers.items() if count >= self._needed}
        unheard = self.unheard
        if any(unheard.intersection(self._ring.owners(p)) for p in (lacking & held) - set_aside):
            return  # an owner that is down may have removed tombstones that this copy lacks
        is_old = any(map(history.is_behind, self._about_me()))
        # Unlike an old disk, a damaged one may hold the last copy of writes since the last removal.
        known = self.state.required, *(report.required for report in self._reports.values())
        own = [of[self._me] for of in known if self._me in of and not is_old]
        keep_after = max(map(history.last_before, own), default=OPEN_END)
        history = self._above_reports(random)
        if lacking:
            # Only setting aside replaces the files, in which the next start may find more damage.
            history = history.checked(0 if set_aside else self._position)
        else:
            history = replace(history, doubted_before=history.last_run)
        self.kept = len(vouchers.keys() - set_aside)
        # A restart that changes nothing would find the same damage, and lead to the next.
        verdict = Verdict(is_old, set_aside, keep_after, self.kept) if is_old or set_aside else None
        filled = self._vouched() - set_aside
        self.state = replace(self.state, history=history, filled=filled, verdict=verdict)
        self.is_suspect = verdict is not None

    def _replaceable(self, stale: frozenset[int], report: Report) -> frozenset[int]:
        return frozenset(p for p in stale & report.vouched if report.node in self._ring.owners(p))


class ConfirmedBookmarks:
    """Holds back the bookmarks from answers to `Confirm` for half to 3/4 of a message lifetime.

    They are due in time for a batch's second `Confirm`, which waits for a whole lifetime. The delay
    makes the nodes save them rarely, and lets disk snapshots that are seconds apart keep all data.
    """

    def __init__(self, lifetime_ms: int) -> None:
        self._slot_ms = max(1, lifetime_ms // SLOTS_PER_LIFETIME)
        self._slots: dict[int, dict[bytes, Bookmark]] = {}

    def add(self, bookmark: Bookmark, now_ms: int) -> None:
        slot = self._slots.setdefault(now_ms // self._slot_ms, {})
        slot[bookmark.node] = max(bookmark, slot.get(bookmark.node, bookmark))

    @property
    def is_idle(self) -> bool:
        return not self._slots

    def take_due(self, now_ms: int) -> list[Bookmark]:
        last = now_ms // self._slot_ms - (SLOTS_PER_LIFETIME - 1)
        due = [number for number in self._slots if number <= last]
        return [one for number in due for one in self._slots.pop(number).values()]


class SentBookmarks:
    """Remembers which required bookmarks each node has saved, so that it gets only the others.

    That holds for one connection. Behind the next, the node may have another disk.
    """

    def __init__(self) -> None:
        self._saved: dict[bytes, tuple[object, Mapping[bytes, Bookmark]]] = {}

    def unsaved(
        self, node: bytes, connection: object, required: Mapping[bytes, Bookmark]
    ) -> list[Bookmark]:
        """Return what to send to `node` on `connection`, which is None if there is none yet."""
        used, saved = self._saved.get(node, (None, {}))
        if connection is None or connection is not used:
            saved = {}
        return [one for of, one in required.items() if saved.get(of) != one]

    def on_answer(
        self, node: bytes, connection: object, required: Mapping[bytes, Bookmark], answer: object
    ) -> None:
        """Record the end of a request that had the `unsaved` part of `required`."""
        if isinstance(answer, Confirmed):
            self._saved[node] = connection, required

    def on_removed(self, node: bytes) -> None:
        self._saved.pop(node, None)


def latest_of(known: Mapping[bytes, Bookmark], more: Iterable[Bookmark]) -> dict[bytes, Bookmark]:
    """Return each node's latest bookmark among `known` and `more`."""
    latest = dict(known)
    for one in more:
        latest[one.node] = max(one, latest.get(one.node, one))
    return latest
