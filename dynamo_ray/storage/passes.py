"""Divides a recovery into passes, if the history of its data does not fit into memory at once.

A partition that is put off is dropped from memory, and the next pass replays it from the start.

A replay goes through a node's history, so it leaves gaps in memory. It can also hold more than the
node ever did, because a snapshot is no single moment, and the two logs are replayed one after the
other. Below the node's limit, the recovery ignores that, which is quickest. Above it, the node
first returns freed memory, and puts partitions off only if that is not enough. Taking snapshots
earlier would cost every running node, and bound nothing.
"""

from collections.abc import Sequence
from typing import Protocol

from dynamo_ray.storage.loader import StateLoader

GROUPS = 16  # partitions are put off in this many groups, and a pass loads at least one

Maps = Sequence[dict[bytes, bytes]]


class Room(Protocol):
    """The memory that a recovery may use."""

    def is_short(self, maps: Maps, share: float) -> bool:
        """Return freed memory if necessary, and say whether the process is still too large.

        `maps` are the tables of the current pass, which loads this `share` of the partitions.
        """

    def on_pass_end(self, maps: Maps, share: float) -> None:
        """Take the tables that are finished, which are this `share` of the partitions."""


class Passes:
    """The progress of one log's recovery. Partitions that never have keys do not count."""

    def __init__(self, room: Room) -> None:
        self.put_off: list[int] = []
        """The partitions that the current pass has left to the next."""
        self._room = room
        self._finished: dict[int, dict[bytes, bytes]] = {}
        self._kept: set[int] = set()  # those that had keys when others were put off

    def make_room(self, loader: StateLoader) -> None:
        """Put partitions off while the memory is short."""
        while self._room.is_short(loader.maps, self._share_of(loader)):
            loading = loader.filled()
            group = -(-self._count(len(loading)) // GROUPS)
            if not (leaving := loading[group:][-group:]):
                return
            loader.skip(leaving)
            self.put_off += leaving
            self._kept = self._kept.union(loading).difference(leaving)

    def end_pass(self, loader: StateLoader) -> list[int]:
        """Finish the current pass, and return the partitions of the next."""
        # Those that have ended empty count, since as many of the others will.
        self._finished |= {one: loader.maps[one] for one in (*self._kept, *loader.filled())}
        tables = list(self._finished.values())
        self._room.on_pass_end(tables, (len(tables) or 1) / self._count(0))
        waiting, self.put_off, self._kept = self.put_off, [], set()
        return waiting

    def _share_of(self, loader: StateLoader) -> float:
        if not self.put_off and not self._finished:
            return 1.0
        loading = len(loader.filled())
        return loading / self._count(loading)

    def _count(self, loading: int) -> int:
        return max(1, len(self._finished) + loading + len(self.put_off))
