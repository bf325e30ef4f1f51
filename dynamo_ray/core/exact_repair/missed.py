"""Remembers which writes of this proposer an owner has missed, until that owner has been told.

Nothing here is stored. A node that restarts compares all its partitions instead (repairer.py).
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from math import inf
from typing import NamedTuple

from dynamo_ray.core.batches import batches_of
from dynamo_ray.core.exact.ballots import NO_BALLOT
from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.exact.registers import KeyRef
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import Send
from dynamo_ray.core.messages.paxos import (
    Accept,
    Accepted,
    MissedWrites,
    RegistersTransferred,
    Vote,
    Voted,
)
from dynamo_ray.core.messages.unions import PeerResult

MAX_KEYS = 8192  # beyond these, only partitions are remembered
MESSAGE_KEYS = 1024
# Competing rounds often refuse single votes. These count as writes in flight for this long.
GRACE_MS = 2000


class Miss(NamedTuple):
    ballot: bytes
    size: int
    since_ms: int
    last_ms: int  # later than `since_ms` if the key was missed again


class Misses(dict[KeyRef, Miss]):
    """The writes that one owner may lack. META_KEY stands for a whole partition."""

    def add(self, place: KeyRef, miss: Miss) -> None:
        if len(self) >= MAX_KEYS and place not in self:
            place, miss = (place[0], META_KEY), miss._replace(ballot=NO_BALLOT, size=0)
        ballot, _, since_ms, _ = self.get(place, miss)
        self[place] = Miss(max(ballot, miss.ballot), miss.size, since_ms, miss.last_ms)

    def add_partition(self, partition: int, now_ms: int) -> None:
        self.add((partition, META_KEY), Miss(NO_BALLOT, 0, now_ms, now_ms))

    def discard(self, done: Iterable[tuple[KeyRef, Miss]], end_ms: float = inf) -> None:
        """Remove these entries. Keep keys that were missed again since, or from `end_ms` on."""
        for place, miss in done:
            now = self.pop(place, None)
            if now is not None and (now is not miss or now.last_ms >= end_ms):
                self[place] = now._replace(since_ms=now.last_ms)

    def keep_owned(self, node: bytes, ring: Ring) -> None:
        for place in [place for place in self if node not in ring.owners(place[0])]:
            del self[place]

    def overdue(self, now_ms: int) -> set[int]:
        """Return the partitions that count as unhealed."""
        old_ms = now_ms - GRACE_MS
        return {p for (p, key), one in self.items() if key == META_KEY or one.since_ms < old_ms}

    def before(self, end_ms: int, max_bytes: int) -> list[tuple[KeyRef, Miss]]:
        """Return as many entries from before `end_ms` as fit into a message."""
        rows = (row for row in self.items() if row[1].since_ms < end_ms)
        return next(batches_of(((x, len(x[0][1])) for x in rows), MESSAGE_KEYS, max_bytes), [])


class Reports:
    """The `MissedWrites` that this node has yet to deliver."""

    def __init__(self, max_bytes: int) -> None:
        self.to: defaultdict[bytes, Misses] = defaultdict(Misses)
        self._max_bytes = max_bytes
        self._open: dict[bytes, tuple[list[tuple[KeyRef, Miss]], int]] = {}

    def send(self, end_ms: int, away: frozenset[bytes]) -> Iterator[Send[MissedWrites]]:
        """Report the misses from before `end_ms`."""
        for node, misses in self.to.items():
            is_free = node not in away and node not in self._open
            if is_free and (rows := misses.before(end_ms, self._max_bytes)):
                self._open[node] = rows, end_ms
                fields = [(key, p, one.ballot, one.size) for (p, key), one in rows]
                yield Send(node, MissedWrites(*map(list, zip(*fields, strict=True))))

    def on_reply(self, node: bytes, reply: PeerResult) -> None:
        sent = self._open.pop(node)
        if isinstance(reply, RegistersTransferred):
            self.to[node].discard(*sent)
            if not self.to[node]:
                del self.to[node]

    def on_ring(self, ring: Ring) -> None:
        for node, misses in list(self.to.items()):
            misses.keep_owned(node, ring)
            if not misses:
                del self.to[node]


def missed_in(
    request: Accept | Vote, reply: PeerResult, now_ms: int
) -> Iterator[tuple[KeyRef, Miss]]:
    """Yield the writes in `request` that `reply` does not confirm."""
    rows: Iterable[int] = range(len(request.keys))
    if isinstance(reply, Accepted):
        rows = reply.refused
    elif isinstance(reply, Voted):
        rows = [row for row, is_done in enumerate(reply.done) if not is_done]
    for row in rows:
        if (content := request.contents[row]) is not None:
            place = request.partitions[row], request.keys[row]
            yield place, Miss(request.ballots[row], len(place[1]) + len(content), now_ms, now_ms)
