"""The sets that a coordinator keeps in memory. Any of them can be loaded again from its log."""

from __future__ import annotations

from collections import OrderedDict

from dynamo_ray.first_seen.logic.checksummed_log import ChecksummedLog
from dynamo_ray.first_seen.logic.messages import MAX_INDEX_BYTES

IDLE_S = 600.0
LOG_BYTES = 4000  # of a set, besides its index


class LogCache:
    def __init__(self, value_bytes: int) -> None:
        self._value_bytes = value_bytes
        self._logs: OrderedDict[tuple[bytes, int], tuple[ChecksummedLog, float]] = OrderedDict()

    @property
    def size(self) -> int:
        """The bytes of all cached sets."""
        return sum(LOG_BYTES + log.size for log, _ in self._logs.values())

    def use(self, identity: tuple[bytes, int], now: float) -> ChecksummedLog:
        """Return the set's cached log, or cache a new one, and mark the log as used at `now`.

        `identity` is (the log's key prefix, the version of the key that holds the set's id).
        """
        cached = self._logs.pop(identity, None)
        log = cached[0] if cached else ChecksummedLog(*identity, self._value_bytes)
        self._logs[identity] = log, now
        return log

    def evict(self, now: float) -> None:
        """Drop the sets that have been unused for long, and the oldest ones if memory is short."""
        excess = self.size - MAX_INDEX_BYTES
        # The latest set stays, even if it is full, because it is slow to load.
        for left, (identity, (log, used)) in enumerate(list(self._logs.items()), -len(self._logs)):
            if now < used + IDLE_S and (excess <= 0 or left == -1):
                break
            if log.is_idle:
                excess -= LOG_BYTES + log.size
                del self._logs[identity]
