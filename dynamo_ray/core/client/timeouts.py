"""The time-outs of a client's calls. Times are monotonic, in seconds.

A user's `timeout_s` includes the time in the client's queue. The default time-out starts when an
operation is sent, and grows while replies are slow. With it, an operation can wait in the queue for
up to MAX_WAIT_S, as long as the cluster answers other requests.
"""

from collections import deque
from math import inf
from typing import Protocol

from dynamo_ray.core.client.window import CongestionWindow
from dynamo_ray.core.settings import Settings

MAX_WAIT_S = 300.0
OVERLOAD_GRACE_S = 10.0
GRACE_S = 0.25  # for a reply's way, or to read the replies after the event loop was blocked
MIN_SLEEP_S = 1.0
STALL_S = 0.05  # a timer that fires this late indicates that the event loop was blocked


class DefaultTimeout(float):
    """The type that flags a time-out which the user did not choose."""


def overall_s(timeout_s: float) -> float | None:
    """Return the limit for all steps of a call such as `update`. The default time-out sets none."""
    return None if type(timeout_s) is DefaultTimeout else timeout_s


def queueing_s(timeout_s: float) -> float:
    """Return how long an operation may wait behind earlier ones."""
    return overall_s(timeout_s) or max(timeout_s, MAX_WAIT_S)


class Deadline:
    """The end of a time-out, and the time `at` which to give up.

    That time moves if it is noticed late, because replies may be waiting unread.
    """

    __slots__ = ("_stall_s", "at", "ends_at")

    def __init__(self, ends_at: float, grace_s: float = 0.0) -> None:
        self.ends_at, self.at = ends_at, ends_at + grace_s
        self._stall_s = STALL_S  # doubles, so that a loop that is always busy times out too

    def has_passed(self, now: float) -> bool:
        if now > self.at + self._stall_s:
            self.at, self._stall_s = now + GRACE_S, 2 * self._stall_s
        return now >= self.at


class Cluster(Protocol):
    settings: Settings


class Timeouts:
    """The recent answers to one client, as far as its default time-out depends on them."""

    def __init__(self, cluster: Cluster, now: float) -> None:
        self.cluster = cluster
        self.window = CongestionWindow(cluster.settings.times.timeout_s / 4)
        self._answered_at = now
        self._overloaded_since = inf  # the first refusal since the last answer
        self._wall_ahead_s = inf  # how far the wall clock is ahead of the monotonic one
        self._sleeps: deque[tuple[float, float]] = deque(maxlen=64)  # when noticed, and how long

    def on_wall_time(self, wall_s: float, now: float) -> None:
        """Notice if the machine was suspended, during which its monotonic clock stood still."""
        if (slept_s := wall_s - now - self._wall_ahead_s) > MIN_SLEEP_S:
            self._sleeps.append((now, slept_s))
        self._wall_ahead_s = wall_s - now

    def age_s(self, since: float, now: float) -> float:
        """Return the time from `since` until `now`, by whichever clock has advanced further."""
        return now - since + sum(slept_s for at, slept_s in self._sleeps if at > since)

    def on_answer(self, now: float) -> None:
        self._answered_at, self._overloaded_since = now, inf

    def on_overload(self, now: float) -> None:
        """Count a refusal as an answer for a while, because it shows that the cluster is alive."""
        self._overloaded_since = min(self._overloaded_since, now)
        if now < self._overloaded_since + OVERLOAD_GRACE_S:
            self._answered_at = now

    def default_s(self, now: float) -> float:
        times = self.cluster.settings.times
        return max(times.timeout_s, min(times.timeout_max_s, self.window.patience_s(now)))

    def left_s(self, since: float, timeout_s: float, now: float) -> float:
        """Return the time-out of a request that was submitted at `since`, and is sent `now`."""
        return self.default_s(now) if type(timeout_s) is DefaultTimeout else since + timeout_s - now

    def ends_at(self, since: float, timeout_s: float, now: float) -> float:
        """Return the last moment to send a request that was submitted at `since`."""
        if type(timeout_s) is not DefaultTimeout:
            return since + timeout_s
        default_s = self.default_s(now)
        return min(max(since, self._answered_at) + default_s, since + max(default_s, MAX_WAIT_S))

    def since(self, begun: float, timeout_s: float) -> float:
        """Return when the next request of a multi-key call counts as submitted."""
        return max(begun, self._answered_at) if type(timeout_s) is DefaultTimeout else begun
