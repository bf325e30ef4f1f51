"""Keeps a starting node near its memory limit while it replays its write-ahead logs.

A node has two logs, one for ordinary keys and one for exact keys. Each is normally replayed in one
pass. If memory runs short, the replay leaves some partitions to later passes (storage/passes.py).
"""

from collections.abc import Callable
from functools import cached_property

from dynamo_ray.core.node.loading import LoadingLimit
from dynamo_ray.core.node.memory import max_put_ids, memory_of
from dynamo_ray.core.replica.recent_put_ids import RecentPuts
from dynamo_ray.server.host import resident
from dynamo_ray.server.node.reclaiming import reclaim_now
from dynamo_ray.storage.passes import Maps


class RecoveryMemory:
    """Watches and frees a node's memory during a replay. It implements `Room` (storage/passes.py).

    The replay calls `is_short` from time to time, and `on_pass_end` after each pass. `get_bound`
    returns the node's memory limit in bytes, or 0 for no limit.
    """

    def __init__(self, get_bound: Callable[[], int]) -> None:
        self.get_bound = get_bound
        self._puts: RecentPuts | None = None
        # The tables of the partitions that are completely loaded, by their `id()`.
        self._finished_tables: dict[int, dict[bytes, bytes]] = {}
        # The replay of a small log ends before it ever calls `is_short`. This flag then stays
        # False, and `on_pass_end` does not measure or free memory.
        self._has_checked_memory = False

    def collect_in(self, puts: RecentPuts | None) -> None:
        """Register the table in which the next replay collects the ids of recent puts.

        The node keeps these ids to recognise retried puts. The table takes memory too, so this
        class limits and compacts it. Pass None if the next replay collects no ids.
        """
        self._puts = puts

    def is_short(self, maps: Maps, share: float) -> bool:
        """Return whether the process is too large, so that some partitions must wait for a pass.

        If the process is above its limit, this first returns unused memory to the system. It also
        limits the number of put ids that are kept.

        `maps` are the tables that the current pass is filling, and `share` is the fraction of the
        partitions that this pass loads.
        """
        if not (resident_bytes := resident()) or not self._bound:
            return False
        self._has_checked_memory = True
        if self._puts is not None:
            self._puts.limit(int(max_put_ids(self._bound) * share))
        return self._limit.wants_reclaim(resident_bytes) and self._reclaim(maps)

    def on_pass_end(self, maps: Maps, share: float) -> None:
        """Record the tables that are completely loaded, and free memory for what comes next.

        `share` is the fraction of the log's partitions that `maps` hold; it is 1 after the last
        pass.
        """
        self._finished_tables |= {id(table): table for table in maps}
        if self._has_checked_memory:
            # Free memory before a further pass. After the last pass, do so if over half of the
            # limit is in use, because the node still has to build indexes of the loaded data.
            if share < 1 or 2 * resident() > self._bound:
                self._reclaim(())
            self._limit.on_loaded(resident(), memory_of(maps) if share < 1 else 0, share)
        if self._puts is not None and share < 1:
            self._puts.set_aside()

    def _reclaim(self, maps: Maps) -> bool:
        """Compact the tables and release unused memory. Return whether memory is still short."""
        put_ids = self._puts.generations if self._puts is not None else ()
        reclaim_now([*self._finished_tables.values(), *maps, *put_ids])
        return self._limit.on_reclaimed(resident())

    @cached_property
    def _bound(self) -> int:
        return self.get_bound()

    @cached_property
    def _limit(self) -> LoadingLimit:
        return LoadingLimit(self._bound)
