"""Measures how long a node's fsyncs take of late, and how far they lag behind its writes."""

from dynamo_ray.core.membership.delays import FsyncTimes
from dynamo_ray.core.node.status import last_acknowledged
from dynamo_ray.core.node.unsynced import UnsyncedWrites
from dynamo_ray.process import runtime
from dynamo_ray.server.node.log_driver import LogDriver
from dynamo_ray.server.node.register_store import RegisterStore


class FsyncWatch:
    """Samples the fsync totals of a node's two logs at each tick, for the node's status."""

    def __init__(self, log: LogDriver, registers: RegisterStore) -> None:
        self._log, self._registers = log, registers
        self._ordinary, self._exact = FsyncTimes(), FsyncTimes()
        self._unsynced = UnsyncedWrites()
        self._written_at: float | None = None  # of the first write since the last tick, if known

    def on_written(self, now: float) -> None:
        """Note that the log has a write that no tick has seen."""
        self._written_at = self._written_at or now

    def on_tick(self) -> None:
        now, fsyncs = runtime.monotonic(), self._log.storage.fsyncs
        self._ordinary.on_tick(now, fsyncs.count, fsyncs.total_s, self._log.is_syncing)
        seen_at, self._written_at = self._written_at or now, None
        self._unsynced.on_tick(seen_at, self._log.node.synced, last_acknowledged(self._log.node))
        if (votes := self._registers.log) is not None:
            fsyncs = votes.fsyncs
            self._exact.on_tick(now, fsyncs.count, fsyncs.total_s, self._registers.is_writing)

    def ms(self) -> float | None:
        """Return the recent fsync time of the slower log, or None if both are nearly idle."""
        now = runtime.monotonic()
        both = self._ordinary.ms(now), self._exact.ms(now)
        return max((one for one in both if one is not None), default=None)

    def unsynced_s(self) -> float:
        """Return the age of the oldest acknowledged write that is not fsynced, or 0."""
        return self._unsynced.age_s(runtime.monotonic())
