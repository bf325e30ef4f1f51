"""An adaptive limit on the work that a coordinator has in progress at the nodes.

The limit keeps the nodes busy without building long queues there. As in TCP Vegas, the coordinator
estimates how much work is queued by comparing each latency with the lowest one seen. The limit
grows while the estimate is below TARGET_QUEUED, and shrinks otherwise.

Work is measured as a weight: the bytes of the values, plus KEY_COST per key. Times are in seconds.
"""

import math

from dynamo_ray.core.messages.sizes import KEY_COST as KEY_COST

# The target for the work that one coordinator has queued at the nodes. They process this much in
# under 10 ms. With a quarter of it, messages were too small to be efficient.
TARGET_QUEUED = 256 * 1024
MAX_LIMIT = 32 * 1024 * 1024
# The limit's multiplier for a single client, so that large batches keep several members busy.
SOLO_FACTOR = 16
DRAIN_S = 0.25
# Between these round trips, the keys that the inline server may have in progress grow in
# proportion.
NEAR_S, FAR_S = 0.002, 0.032
EWMA_SAMPLES = 8  # about how many answers the moving averages cover


class ConcurrencyLimit:
    __slots__ = ("_min_rtt_s", "_throughput", "in_progress", "is_shared", "size", "took_s")

    def __init__(self) -> None:
        self.size = TARGET_QUEUED
        self.is_shared = True  # several clients send requests
        self.in_progress = 0
        self.took_s = 0.0  # moving average of the latency
        self._throughput = 0.0  # moving average of the throughput under load, in weight per second
        self._min_rtt_s: dict[bool, float] = {}

    @property
    def has_room(self) -> bool:
        size = self.size
        if not self.is_shared:
            # Allow more only as far as the nodes can finish it within DRAIN_S.
            size = max(size, min(SOLO_FACTOR * size, int(DRAIN_S * self._throughput)))
        return self.in_progress < size

    @property
    def light_room(self) -> int:
        """The number of request bytes that can still be admitted while the load stays light.

        The load is light while the bytes in flight are below half of their limit.
        """
        return (self.size - 1) // 2 - self.in_progress

    @property
    def inline_keys(self) -> int:
        """The limit on keys in flight in the coordinator's C fast path for small requests.

        The limit grows with the round-trip time to the storage nodes, to keep distant nodes busy.
        """
        trip_s = min(FAR_S, max([NEAR_S, *self._min_rtt_s.values()]))
        return int(TARGET_QUEUED / KEY_COST * trip_s / NEAR_S)

    def begin(self, weight: int) -> None:
        self.in_progress += weight

    def on_answer(self, weight: int, is_read: bool, took_s: float) -> None:
        """Count a request as finished, and adapt the concurrency limit to its latency `took_s`.

        `weight` is the request's size in bytes, as counted against the limit.
        """
        in_progress, self.in_progress = self.in_progress, self.in_progress - weight
        if not 0 < took_s < math.inf:
            return  # no node was involved, or the coordinator is closing: there is no sample
        self.on_latencies(is_read, 1, took_s, took_s)
        quickest_s = self._min_rtt_s[is_read]
        if in_progress < self.size / 2:
            return  # the limit was far from reached, so this sample says nothing about it
        self._throughput += (in_progress / took_s - self._throughput) / EWMA_SAMPLES
        # The steps add up to TARGET_QUEUED / 2 per round trip.
        step = weight * TARGET_QUEUED // (2 * self.size)
        if in_progress * (1 - quickest_s / took_s) < TARGET_QUEUED:
            self.size = min(MAX_LIMIT, self.size + step)
        else:
            self.size = max(TARGET_QUEUED, self.size - step)

    def on_latencies(self, is_read: bool, count: int, quickest_s: float, mean_s: float) -> None:
        """Update the latency estimates from `count` finished requests, but not the limit."""
        if 0 < quickest_s < self._min_rtt_s.get(is_read, math.inf):
            self._min_rtt_s[is_read] = quickest_s
        self.took_s += (mean_s - self.took_s) * (1 - (1 - 1 / EWMA_SAMPLES) ** count)

    def on_ring(self) -> None:
        """Forget the lowest measured latencies after a ring change, as the nodes may differ now."""
        self._min_rtt_s.clear()
