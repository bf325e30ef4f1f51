"""The phi accrual failure detector that each member runs (Hayashibara et al. 2004, Dynamo §4.8.3).

Phi measures how unusual it is for a node to have been unresponsive this long. A node is suspected
when phi exceeds 8, or at once when its connection is closed or refused. Requests are routed around
a suspected node, but it remains a member of the cluster.
"""

# Phi is computed from a normal distribution fitted to the recent intervals between signs of life.
# To tolerate rare long pauses, the standard deviation is raised until the longest recent interval
# is within four deviations of the mean. The resulting timeout is clamped to between one and four
# times the setting `suspect_s`.

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from math import ceil, dist, exp, inf, log1p
from typing import NamedTuple

from dynamo_ray.core.settings import Times

PHI = 8.0
# Number of standard deviations at which phi is 8, by the logistic approximation of `_phi`.
DEVIATIONS = 5.22599
MAX_TIMEOUT_FACTOR = 4.0  # the maximum timeout, as a multiple of suspect_s
WINDOW = 200  # number of intervals kept, which is 20 s of heartbeats
PINGS_PER_BEAT = 10  # with up to this many nodes, every node is pinged on every heartbeat
# A node that is pinged by the other one looks at its own connection only every so many beats, and
# skips so many pings in a row, at most.
PASSIVE_INTERVALS, MAX_SKIPPED_PINGS = 2, 5
LN_10 = 2.302585092994046


def beat_s(times: Times, nodes: int) -> float:
    """Return the seconds between two pings to the same node, when `nodes` nodes are monitored."""
    # Use a whole number of heartbeats, so that all members on a machine wake up together. Cap it so
    # that even a late first ping arrives within `suspect_s`.
    most = max(1, int((times.suspect_s - times.heartbeat_s) / times.heartbeat_s + 1e-9))
    return times.heartbeat_s * min(max(1, ceil(nodes / PINGS_PER_BEAT)), most)


def is_pinger(me: bytes, other: bytes) -> bool:
    """Return whether node `me` is the one that pings `other`. Of any two nodes, only one pings."""
    return (me < other) == ((me[-1] ^ other[-1]) & 1 == 0)


class HeartbeatHistory:
    __slots__ = ("intervals", "last", "sample_from")

    def __init__(self, now: float) -> None:
        self.last = now
        self.sample_from: float | None = None
        self.intervals: deque[float] = deque(maxlen=WINDOW)


class Silence(NamedTuple):
    silence_s: float
    phi: float
    suspect_s: float


class FailureDetector:
    """Tracks which nodes are suspected to be down. All times are monotonic, in seconds."""

    def __init__(self, times: Times) -> None:
        self._times = times
        self.beat_s = times.heartbeat_s
        self._min_timeout_s = times.suspect_s
        self._max_timeout_s = MAX_TIMEOUT_FACTOR * times.suspect_s
        self._min_deviation = (times.suspect_s - times.heartbeat_s) / DEVIATIONS
        self._stalled_s = max(3 * times.tick_s, times.suspect_s / 2)
        self._histories: dict[bytes, HeartbeatHistory] = {}
        self._down: set[bytes] = set()
        self._returning: dict[bytes, float] = {}
        self.suspected: frozenset[bytes] = frozenset()
        self._last_tick: float | None = None

    def watch(self, nodes: Iterable[bytes], now: float) -> None:
        """Set the nodes to monitor. A newly monitored node counts as last heard from at `now`."""
        wanted = set(nodes)
        self.beat_s = beat_s(self._times, len(wanted))
        for node in wanted - self._histories.keys():
            self._histories[node] = HeartbeatHistory(now)
        for node in self._histories.keys() - wanted:
            del self._histories[node]
            self._returning.pop(node, None)
        self._down &= wanted
        self.suspected &= wanted

    def on_heard(self, node: bytes, at: float) -> bool:
        """Record a message from `node` at time `at`. Return True if it stops being suspected."""
        history = self._histories.get(node)
        if history is None or at < history.last:
            return False
        silence_s, history.last = at - history.last, at
        self._sample(history, at)
        if node not in self.suspected or not self._has_recovered(node, at, silence_s):
            return False
        self._down.discard(node)
        self._returning.pop(node, None)
        self.suspected -= {node}
        return True

    def on_down(self, node: bytes, now: float) -> frozenset[bytes]:
        """Suspect `node` because its connection was closed or refused.

        Return {node} if it is newly suspected, and otherwise an empty set.
        """
        history = self._histories.get(node)
        if history is None:
            return frozenset()
        # Timeouts are checked only on ticks, which first detect whether this process was stalled.
        history.sample_from = None
        self._down.add(node)
        new = frozenset({node}) - self.suspected
        self.suspected |= new
        return new

    @property
    def wake_at(self) -> float:
        """The time from which a tick may suspect a node; 0 while one is suspected."""
        if self.suspected:
            return 0.0
        last = min([history.last for history in self._histories.values()], default=inf)
        return last + self._min_timeout_s

    def on_awake(self, now: float) -> None:
        """Note that this process has not stalled, although a tick was left out."""
        self._last_tick = now

    def on_tick(self, now: float) -> frozenset[bytes]:
        if self._is_stalled(now):
            # This process was stalled, so restart the timeouts. Existing suspicions remain.
            for node, history in self._histories.items():
                history.sample_from = None
                if node not in self.suspected:
                    history.last = max(history.last, now)
        self._last_tick = now
        new = frozenset(
            node
            for node, history in self._histories.items()
            if now - history.last > self._min_timeout_s  # cheap check that is rarely true
            and node not in self.suspected
            and now - history.last > self._timeout_s(*self._distribution(history))
        )
        self.suspected |= new
        return new

    def silence_s(self, node: bytes, now: float) -> float:
        history = self._histories.get(node)
        return 0.0 if history is None else now - history.last

    def is_long_silent(self, node: bytes, now: float) -> bool:
        """Return whether `node` is suspected, and may know of a replacement that is no longer new.

        A tombstone can leave one message lifetime after a replacement. After a shorter silence
        than this, half of that time is left for gossip.
        """
        limit_s = self._times.max_message_lifetime_s / 2
        return node in self.suspected and self.silence_s(node, now) > limit_s

    def silence_of(self, node: bytes, now: float) -> Silence:
        history = self._histories.get(node) or HeartbeatHistory(now)
        silence_s = now - history.last
        mean, deviation = self._distribution(history)
        phi = _phi((silence_s - mean) / deviation)
        return Silence(silence_s, phi, self._timeout_s(mean, deviation))

    def _has_recovered(self, node: bytes, at: float, silence_s: float) -> bool:
        if node in self._down:
            return True
        first = self._returning.get(node)  # one sign of life alone may be a delayed message
        if first is None or silence_s > self._min_timeout_s:
            self._returning[node] = at
            return False
        return at - first >= self.beat_s / 2

    def _sample(self, history: HeartbeatHistory, at: float) -> None:
        # Sample at most one interval per half heartbeat, so that a burst of traffic cannot push the
        # heartbeat intervals out of the window. Skip intervals above the maximum timeout, gaps
        # between connections, and periods in which this process itself was stalled.
        since = history.sample_from
        if since is not None:
            interval_s = at - since
            if interval_s < self.beat_s / 2:
                return
            if interval_s <= self._max_timeout_s and not self._is_stalled(at):
                history.intervals.append(interval_s)
        history.sample_from = at

    def _is_stalled(self, now: float) -> bool:
        return self._last_tick is not None and now - self._last_tick > self._stalled_s

    def _timeout_s(self, mean: float, deviation: float) -> float:
        return min(self._max_timeout_s, mean + DEVIATIONS * deviation)

    def _distribution(self, history: HeartbeatHistory) -> tuple[float, float]:
        mean, deviation = self.beat_s, self._min_deviation
        if intervals := history.intervals:
            count = len(intervals)
            average = sum(intervals) / count
            spread = dist(intervals, [average] * count) / count**0.5
            mean = max(mean, average)
            deviation = max(deviation, spread, (max(intervals) - mean) / 4)
        return mean, deviation


def _phi(deviations: float) -> float:
    # Phi is −log10 of the normal distribution's upper tail, here by a logistic approximation.
    slope = deviations * (1.5976 + 0.070566 * deviations * deviations)
    # log(1 + e^slope), without overflow; the tail is 1 / (1 + e^slope).
    softplus = max(slope, 0.0) + log1p(exp(-abs(slope)))
    return softplus / LN_10
