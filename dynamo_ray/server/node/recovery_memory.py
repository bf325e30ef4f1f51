"""Keeps a node's process near its memory limit while it loads its two logs."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property

from dynamo_ray.core.node.loading import LoadingLimit
from dynamo_ray.core.node.memory import max_put_ids, memory_of
from dynamo_ray.core.replica.recent_put_ids import RecentPuts
from dynamo_ray.server.host import resident
from dynamo_ray.server.node.reclaiming import reclaim_now
from dynamo_ray.storage.passes import Maps


class RecoveryMemory:
    """The `Room` of a starting node. `get_bound` returns its memory limit, or 0 for none."""

    def __init__(self, get_bound: Callable[[], int]) -> None:
        self.get_bound = get_bound
        self._puts: RecentPuts | None = None
        self._loaded: dict[int, dict[bytes, bytes]] = {}  # the finished tables, by their identity
        self._is_watching = False  # a small log ends before its first look at the memory

    def collect_in(self, puts: RecentPuts | None) -> None:
        """Name the put ids that the replay of the next log collects, if it does."""
        self._puts = puts

    def is_short(self, maps: Maps, share: float) -> bool:
        if not (taken := resident()) or not self._bound:
            return False
        self._is_watching = True
        if self._puts is not None:
            self._puts.limit(int(max_put_ids(self._bound) * share))
        return self._limit.wants_reclaim(taken) and self._reclaim(maps)

    def on_pass_end(self, maps: Maps, share: float) -> None:
        self._loaded |= {id(table): table for table in maps}
        if self._is_watching:
            # The node builds indexes on top of what is loaded.
            if share < 1 or 2 * resident() > self._bound:
                self._reclaim(())
            self._limit.on_loaded(resident(), memory_of(maps) if share < 1 else 0, share)
        if self._puts is not None and share < 1:
            self._puts.set_aside()

    def _reclaim(self, maps: Maps) -> bool:
        put_ids = self._puts.generations if self._puts is not None else ()
        reclaim_now([*self._loaded.values(), *maps, *put_ids])
        return self._limit.on_reclaimed(resident())

    @cached_property
    def _bound(self) -> int:
        return self.get_bound()

    @cached_property
    def _limit(self) -> LoadingLimit:
        return LoadingLimit(self._bound)
