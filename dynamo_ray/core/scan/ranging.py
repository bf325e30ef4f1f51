"""Lists one page of the keys with a prefix, by sending one request to every node.

A key that exists throughout the listing appears exactly once, provided that a read quorum of owners
with complete data replies. A key that is written or deleted meanwhile may or may not appear.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from itertools import chain

from dynamo_ray.core.membership.ring import Ring, partition_of, partitions_of
from dynamo_ray.core.messages.exact import ExactDone
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.core.messages.ranges import TTLS, Range, Ranged, has_value
from dynamo_ray.core.messages.summaries import NO_VALUE, NO_VERSION, PROBABLY_EXPIRED, summary_from
from dynamo_ray.core.scan.partition_scan import EpochMismatch, FetchView, RequestPage
from dynamo_ray.core.scan.retries import StaleRingRetries
from dynamo_ray.core.values import value
from dynamo_ray.core.versions.columns import Shape, shapes_of
from dynamo_ray.core.versions.merge import merge

Columns = tuple[list[bytes], list[bytes]]  # keys, and their states
LIVE, HARD = int(Shape.LIVE), int(Shape.HARD)


@value
class KeyPage:
    """Effect: pass a page of listed keys to the caller. The next page starts after key `end`."""

    keys: list[bytes]
    end: bytes
    last: bool
    received: int
    incomplete: int
    expired: Sequence[bytes] = ()
    """The exact keys among `keys` that seem to be expired or deleted. The caller must get them,
    because their values can return until a majority of the owners has the tombstone."""


RangeEffect = RequestPage | FetchView | KeyPage
Answer = Ranged | EpochMismatch | None


class PrefixListing:
    """The state machine that collects one page of the keys with a prefix from all nodes.

    `needed` is the read quorum per partition. `away` holds the unreachable nodes, which are
    skipped. Values that have expired at the wall time `now_ms` are ignored. `shapes` may be a
    quicker `shapes_of`.
    """

    def __init__(
        self,
        request: Range,
        needed: int,
        now_ms: int,
        ring: Ring,
        away: Collection[bytes],
        shapes: Callable[[Sequence[bytes], int, bytes], bytes] = shapes_of,
    ) -> None:
        self._shapes_of = shapes
        self._request, self._needed, self._now_ms = request, needed, now_ms
        self._retries = StaleRingRetries()
        self._pages: dict[bytes, Ranged] = {}
        self._silent: set[bytes] = set()
        self._held: dict[bytes, bytes] = {}  # the latest summary of each exact key
        self._votes: list[tuple[bytes, bytes]] = []  # each owner's summary of each exact key
        self._ring, self._unreachable = ring, away

    def start(self) -> list[RangeEffect]:
        skipped = self._silent.union(self._pages, self._unreachable)
        nodes = [one.node for one in self._ring.members if one.node not in skipped]
        return [RequestPage(node, self._request.after, self._ring.epoch) for node in nodes] or [
            self._end()
        ]

    def on_ring(self, ring: Ring, away: Collection[bytes]) -> list[RangeEffect]:
        if ring.epoch != self._ring.epoch:
            # Start over, so that a slot's old and new owner are not both counted (rule same-ring).
            self._pages.clear()
            self._silent.clear()
        self._ring, self._unreachable = ring, away
        return self.start()

    def has_quorum(self, pages: Mapping[bytes, Answer]) -> bool:
        received = {node: page for node, page in pages.items() if isinstance(page, Ranged)}
        return not self._coverage(self._pages | received)[1]

    def on_late(self) -> list[RangeEffect]:
        return [self._end()]

    def on_pages(self, pages: Mapping[bytes, Answer]) -> list[RangeEffect]:
        refusing = [node for node, page in pages.items() if isinstance(page, EpochMismatch)]
        for node, page in pages.items():
            if isinstance(page, Ranged):
                self._pages[node] = page
            elif not isinstance(page, EpochMismatch):
                self._silent.add(node)
        if refusing:
            pause_s = self._retries.pause_s(self._ring.epoch)
            # A node that refuses again after a FetchView has an older ring, not a newer one.
            if pause_s == 0 or (pause_s and not self.has_quorum({})):
                return [FetchView(refusing, pause_s)]
        return [self._end()]

    def without_expired(self, page: KeyPage, reply: ExactDone | Refused) -> KeyPage:
        """Return `page` without expired keys.

        `reply` answers a linearizable get of the keys that a replica reported as expired.
        """
        failed, absent = page.expired, set(page.expired)
        if isinstance(reply, ExactDone):
            failed = [page.expired[failure.index] for failure in reply.failures]
            rows = zip(page.expired, reply.values, strict=True)
            absent = {key for key, found in rows if found is None}
        if failed and not page.incomplete:
            partitions = {partition_of(key, self._ring.partitions) for key in failed}
            page = replace(page, received=0, incomplete=len(partitions))
        return replace(page, keys=[key for key in page.keys if key not in absent], expired=())

    def with_uncommitted(self, page: KeyPage) -> KeyPage:
        """Return `page`, with a get also for the exact keys whose value no majority has shown."""
        owners = Counter(key for key, state in self._votes if _exists(state))
        doubtful = {*page.expired, *(k for k in page.keys if 2 * owners[k] <= self._ring.copies)}
        return replace(page, expired=sorted(doubtful))

    def ballots_of(self, page: KeyPage) -> list[tuple[bytes, bytes]]:
        """Return the latest ballot of each exact key in the range of `page`, even if deleted."""
        return [
            (key, ballot)
            for key, state in self._held.items()
            if (page.last or key <= page.end) and (ballot := summary_from(state).ballot)
        ]

    def measures_of(self, keys: Sequence[bytes]) -> list[int]:
        """Return each listed key's largest size, or the TTL of its latest write, if asked to."""
        found = dict.fromkeys(keys if self._request.measure else (), 0)
        is_any_copy = self._request.measure != TTLS
        for page in self._pages.values() if found else ():
            for key, state, number in zip(page.keys, page.states, page.measures, strict=False):
                if number > found.get(key, number) and (
                    is_any_copy or state == self._held.get(key)
                ):
                    found[key] = number
        return list(found.values())

    def _end(self) -> KeyPage:
        request, pages = self._request, self._pages.values()
        end = min((page.keys[-1] for page in pages if page.keys and not page.last), default=None)
        if request.dead_at_ms:
            after = request.after if end is None else max(request.after, _just_before(end))
            return KeyPage([], after, end is None, *self._coverage(self._pages))
        held = self._held = {}
        keys = self._exact_keys(held, end) if request.exact else self._ordinary_keys(end)
        keys.sort()
        is_last = end is None and len(keys) <= request.most
        keys = keys[: request.most]
        if len(keys) == request.most and not is_last:
            end = keys[-1]
        received, incomplete = self._coverage(self._pages)
        expired = tuple(key for key in keys if request.exact and not _exists(held[key]))
        end = end or request.after
        return KeyPage(keys, end, is_last, received, incomplete, expired)

    def _ordinary_keys(self, end: bytes | None) -> list[bytes]:
        """Return the keys up to `end` whose merged states have a value."""
        keys, states = _merged([_columns_until(page, end) for page in self._pages.values()])
        shapes = self._shapes_of(states, self._now_ms, b"")
        if shapes.count(LIVE) == len(shapes):
            return keys
        return [
            key
            for key, state, shape in zip(keys, states, shapes, strict=True)
            if shape == LIVE or (shape == HARD and has_value(state, self._now_ms))
        ]

    def _exact_keys(self, held: dict[bytes, bytes], end: bytes | None) -> list[bytes]:
        """Return the keys up to `end` that may exist, and put their latest summaries in `held`."""
        votes = self._votes = []
        listed = [*{*chain.from_iterable(page.keys for page in self._pages.values())}]
        partitions = dict(zip(listed, partitions_of(listed, self._ring.partitions), strict=True))
        for node, page in self._pages.items():
            rows = list(zip(*_columns_until(page, end), strict=True))
            seen = set(map(partitions.__getitem__, page.keys))
            voted = {one for one in seen if self._has_votes(node, page, one)}
            if voted != seen:
                rows = [row for row in rows if partitions[row[0]] in voted]
            votes += rows
            for key, state in rows:
                other = held.setdefault(key, state)
                if other != state:
                    held[key] = _later(other, state)
        for node, page in self._pages.items():
            if page.cutoffs:
                self._drop_removed(held, node, page)
        keys = [key for key, state in held.items() if _may_exist(state)]
        if len(keys) < len(held):
            # A tombstone at a minority may never be committed, so a get must decide about its key.
            keys += [
                key
                for (key, state), count in Counter(votes).items()
                if 2 * count <= self._ring.copies and held.get(key) == state
                if not _may_exist(state) and summary_from(state).ballot
            ]
        return keys

    def _drop_removed(self, held: dict[bytes, bytes], node: bytes, page: Ranged) -> None:
        """Remove from the listing `held` the keys that `node`'s reply (`page`) shows as deleted."""
        cutoffs = {partition: ballot for partition, ballot in page.cutoffs}
        rows = zip(page.keys, page.states, strict=True)
        present = {key for key, summary in rows if summary_from(summary).ballot}
        for key in held.keys() - present:
            partition = partition_of(key, self._ring.partitions)
            cutoff = cutoffs.get(partition, b"")
            # The node has garbage-collected its tombstones up to the Paxos ballot `cutoff`. So an
            # older key that it lacks was deleted, even if a stale replica still reports it.
            if summary_from(held[key]).ballot < cutoff and self._has_votes(node, page, partition):
                del held[key]

    def _has_votes(self, node: bytes, page: Ranged, partition: int) -> bool:
        # A former owner may still have a key that the owners have since removed.
        return partition not in page.doubted and node in self._ring.owners(partition)

    def _coverage(self, pages: Mapping[bytes, Ranged]) -> tuple[int, int]:
        """Return (fewest replies for any partition, number of partitions without a read quorum).

        Replies from replicas that may have lost data do not count.
        """
        ring = self._ring
        doubted = {node: frozenset(page.doubted) for node, page in pages.items()}
        if len(pages) == len(ring.members) and not any(doubted.values()):
            return ring.copies, 0
        received = [
            sum(
                node in doubted and partition not in doubted[node]
                for node in ring.owners(partition)
            )
            for partition in range(ring.partitions)
        ]
        return min(received), sum(count < self._needed for count in received)


def _just_before(key: bytes) -> bytes:
    """Return a lower key, such that hardly any key lies between the two."""
    return key[:-1] + (bytes([key[-1] - 1]) + b"\xff" * 8 if key[-1] else b"")


def _columns_until(page: Ranged, end: bytes | None) -> Columns:
    count = len(page.keys) if end is None else bisect_right(page.keys, end)
    return list(page.keys[:count]), list(page.states[:count])


def _merged(pages: Sequence[Columns]) -> Columns:
    """Return each ordinary key of the pages once, with the merge of its states."""
    if pages and all(page == pages[0] for page in pages[1:]):  # each node owns all keys
        return pages[0]
    held: dict[bytes, bytes] = {}
    for keys, states in pages:
        firsts = list(map(held.setdefault, keys, states, strict=False))
        for key, first, state in zip(keys, firsts, states, strict=True) if firsts != states else ():
            if first != state:
                held[key] = merge(first, state)
    return list(held), list(held.values())


def _later(one: bytes, other: bytes) -> bytes:
    return max(one, other, key=_authority)


def _authority(summary: bytes) -> tuple[bytes, int]:
    # As in a get, a value has expired once any owner has observed that, or all have estimated it.
    ballot, version, size = summary_from(summary)
    return ballot, 1 if version else 0 if size == PROBABLY_EXPIRED else 2


def _may_exist(summary: bytes) -> bool:
    return not summary.startswith(NO_VALUE)


def _exists(summary: bytes) -> bool:
    return not summary.startswith(NO_VERSION)
