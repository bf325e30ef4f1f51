"""Gets the threads of a blocking client back onto its fast path after the loop has reclaimed it.

The loop lends its socket only while it has no call in progress. Threads without a socket send their
operations through the loop, so a few busy threads would keep it from ever lending again.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING

from dynamo_ray.process import runtime

if TYPE_CHECKING:
    from dynamo_ray.client.blocking.background import BackgroundLoop, User

PAUSE_S = 0.01  # the longest time for which threads hold back their operations
QUIET_S = 3 * PAUSE_S  # a gap of this length ends a series of detours
# A pause may be in vain, as when a coordinator is unhealthy. So the number of detours before the
# next one doubles, from the first of these to the second.
FIRST_DETOURS, MOST_DETOURS = 32, 8192


class Detours:
    """Counts operations that found no socket and a busy loop, and pauses a long series of them.

    Threads use it without a lock. A race only moves a pause.
    """

    def __init__(self) -> None:
        self._count = 0
        self._pause_at_count = FIRST_DETOURS
        self._counted_at = self._paused_until = -inf

    def wait_for_socket(self, background: BackgroundLoop, user: User, is_exact_write: bool) -> bool:
        """Count a detour. During a pause, wait for the loop to lend its socket, and return True."""
        if not background.has_calls or background.in_own_thread or not background.may_lend:
            return False
        left_s = self.count(runtime.monotonic(), is_exact_write)
        if left_s > 0:
            background.wait_until_idle(user, left_s)
        return left_s > 0

    def count(self, now: float, is_exact_write: bool = False) -> float:
        """Count a detour, and return how many seconds of a pause are left."""
        if now > self._counted_at + QUIET_S:
            self._count, self._pause_at_count = 0, FIRST_DETOURS
        self._counted_at = now
        if now >= self._paused_until:
            # Frequent exact writes are faster in the loop's batches, which share Paxos rounds.
            self._count = 0 if is_exact_write else self._count + 1
            if self._count >= self._pause_at_count:
                self._count, self._pause_at_count = 0, min(2 * self._count, MOST_DETOURS)
                self._paused_until = now + PAUSE_S
        return max(0.0, self._paused_until - now)
