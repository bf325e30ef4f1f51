"""A coordinator's cache of the sets of seen keys. An evicted set is reloaded from the cluster."""

from collections import OrderedDict

from dynamo_ray.add_ons.first_seen.logic.checksummed_log import ChecksummedLog
from dynamo_ray.add_ons.first_seen.logic.messages import MAX_INDEX_BYTES

IDLE_S = 600.0
LOG_BYTES = 4000  # of a set, besides its index


class LogCache:
    def __init__(self, value_bytes: int) -> None:
        self._value_bytes = value_bytes
        self._logs: OrderedDict[tuple[bytes, int], tuple[ChecksummedLog, float]] = OrderedDict()

    @property
    def size(self) -> int:
        """The estimated memory use of this cache, in bytes."""
        return sum(LOG_BYTES + log.size for log, _ in self._logs.values())

    def use(self, identity: tuple[bytes, int], now: float) -> ChecksummedLog:
        """Return the cache entry for a set of seen keys, creating it if needed, and mark it used.

        `identity` is the set's key prefix and a version that changes if the set is recreated.
        """
        cached = self._logs.pop(identity, None)
        log = cached[0] if cached else ChecksummedLog(*identity, self._value_bytes)
        self._logs[identity] = log, now
        return log

    def evict(self, now: float) -> None:
        """Evict long-unused cache entries, and the least recently used if the cache is too big."""
        excess = self.size - MAX_INDEX_BYTES
        # The latest set stays, even if it is full, because it is slow to load.
        for left, (identity, (log, used)) in enumerate(list(self._logs.items()), -len(self._logs)):
            if now < used + IDLE_S and (excess <= 0 or left == -1):
                break
            if log.is_idle:
                excess -= LOG_BYTES + log.size
                del self._logs[identity]
