"""A congestion window that limits how much data a client has in flight.

A request that does not fit into the window waits in a queue in the client. Its time-out starts
only when it is sent, so waiting does not make it fail.

Data is measured as a weight: a request's bytes, plus KEY_WEIGHT per key. Times are in seconds.
"""

from math import exp2

KEY_WEIGHT = 256
INITIAL_SIZE = 512 * 1024
MIN_SIZE = 256 * 1024
MAX_SIZE = 8 * 1024 * 1024
# The number of requests that share a window: enough to keep client, coordinator and nodes busy at
# the same time.
SHARES = 4
# An answer may take this many times as long as the slowest recent one.
TIMEOUT_FACTOR = 4
DECAY = 0.95  # the decay of the estimated waiting time at each answer
HALF_LIFE_S = 10.0  # the half-life of that estimate while no answer arrives


class CongestionWindow:
    def __init__(self, late_s: float) -> None:
        self.size = float(INITIAL_SIZE)
        self.in_flight = 0
        self._patience_s = 0.0  # the estimated waiting time, as of the last answer
        self._answered_at = 0.0
        self._late_s = late_s
        self._min_rtt_s = late_s
        self._halved_at = float("-inf")

    @property
    def share(self) -> int:
        return int(self.size / SHARES)

    def patience_s(self, now: float) -> float:
        return self._patience_s * exp2((self._answered_at - now) / HALF_LIFE_S)

    def has_room(self, weight: int) -> bool:
        return not self.in_flight or self.in_flight + weight <= self.size

    def on_sent(self, weight: int) -> None:
        self.in_flight += weight

    def on_answer(self, weight: int, sent_at: float, now: float, is_load: bool = False) -> None:
        """Grow or shrink the congestion window after a request of size `weight` has finished.

        It shrinks if the reply was slow, or if `is_load` reports overload or a time-out.
        """
        was_full = 2 * self.in_flight >= self.size
        self.in_flight -= weight
        took_s = now - sent_at
        if not is_load:
            self._patience_s = max(TIMEOUT_FACTOR * took_s, DECAY * self.patience_s(now))
            self._answered_at = now
        if is_load or took_s > self._min_rtt_s + self._late_s:
            if sent_at > self._halved_at:
                self.size = max(float(MIN_SIZE), self.size / 2)
                self._halved_at = now
            return
        self._min_rtt_s = min(took_s, self._min_rtt_s)
        if was_full:
            self.size = min(float(MAX_SIZE), self.size + weight)
