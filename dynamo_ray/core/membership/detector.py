"""The phi accrual failure detector that each member runs (Hayashibara et al. 2004, Dynamo §4.8.3).

Members exchange heartbeats with the nodes. The server calls `on_heard` for each sign of life from a
node, and `on_tick` at regular intervals to find the nodes that have been silent for too long.

Phi measures how unusual a node's current silence is, given its recent heartbeats. A node becomes
*suspected* when phi exceeds 8, or at once when its connection is closed or refused. Requests are
routed around a suspected node until it answers reliably again, but it remains a member.

The detector differs from Akka's in these ways:

- The standard deviation is at least (longest interval - mean) / 4, because one stall would hardly
  change the variance.
- At most two intervals are sampled per heartbeat period, so that traffic cannot crowd out the
  heartbeats.
- An interval that caused a false suspicion is sampled too, or the detector would never adapt.
- A silence above 4 × `suspect_s` is a fault, not jitter. It always counts, and is not sampled.
- One message does not end a suspicion, because the message may be old.
- A member ignores the silence while it was suspended itself, because it could receive nothing.
- Pings cost CPU time. So of two nodes only one pings at every heartbeat, and above ten nodes, pings
  are up to 0.5 s apart.

The C code sends and answers most pings (native/loop/heartbeats.h). Python learns of them whenever
it next runs, and before a silence can count. It takes over at once for a missed or slow answer,
changed flags, a clock that has jumped, or a node that is suspected or slow.
"""

# Phi is computed from a normal distribution fitted to the recent intervals between signs of life.
# To tolerate rare long pauses, the standard deviation is raised until the longest recent interval
# is within four deviations of the mean. The resulting timeout is clamped to between one and four
# times the setting `suspect_s`.

from collections import deque
from collections.abc import Iterable
from math import ceil, dist, exp, inf, log1p
from typing import NamedTuple

from dynamo_ray.core.settings import Times

PHI = 8.0
# Phi reaches 8 when a silence is this many standard deviations longer than the mean interval, by
# the logistic approximation in `_phi`.
DEVIATIONS = 5.22599
MAX_TIMEOUT_FACTOR = 4.0  # The longest timeout is this multiple of the setting `suspect_s`.
# The number of intervals that are kept for each node. In an idle cluster of up to ten nodes, that
# is about 20 s of heartbeats.
WINDOW = 200
PINGS_PER_BEAT = 10  # With up to this many nodes, every node is pinged on every heartbeat.
# Of two nodes, normally only one sends pings. The other node checks its own connection to the
# pinger only every PASSIVE_INTERVALS heartbeats, and sends a ping itself after it has skipped
# MAX_SKIPPED_PINGS in a row (wire/peers.py).
PASSIVE_INTERVALS, MAX_SKIPPED_PINGS = 2, 5
LN_10 = 2.302585092994046


def beat_s(times: Times, nodes: int) -> float:
    """Return the seconds between two pings to the same node, when `nodes` nodes are monitored."""
    # The interval is a whole number of heartbeats, so that all members on a machine wake up
    # together. It is capped so that even a late first ping arrives within `suspect_s`.
    max_beats = max(1, int((times.suspect_s - times.heartbeat_s) / times.heartbeat_s + 1e-9))
    return times.heartbeat_s * min(max(1, ceil(nodes / PINGS_PER_BEAT)), max_beats)


def is_pinger(me: bytes, other: bytes) -> bool:
    """Return whether node `me` is the one that pings `other`. Of any two nodes, only one pings."""
    return (me < other) == ((me[-1] ^ other[-1]) & 1 == 0)


class HeartbeatHistory:
    """The recent signs of life of one node.

    `last` is the time of the latest, and `intervals` holds the recent gaps between them.
    `sample_from` is the time at which the current gap began, or None if that gap must not be used.
    """

    __slots__ = ("intervals", "last", "sample_from")

    def __init__(self, now: float) -> None:
        self.last = now
        self.sample_from: float | None = None
        self.intervals: deque[float] = deque(maxlen=WINDOW)


class Silence(NamedTuple):
    """How long a node has been silent, its phi, and the silence at which it becomes suspected."""

    silence_s: float
    phi: float
    suspect_s: float


class FailureDetector:
    """Tracks which nodes are suspected to be down. All times are monotonic, in seconds.

    suspected           the nodes that are currently suspected
    beat_s              the time between two pings to the same node
    _histories          the recent signs of life of each monitored node
    _disconnected       the suspected nodes whose connections were closed or refused
    _first_heard_again  when each suspected node gave the first sign of life after its silence
    _stalled_s          the gap between two ticks beyond which this process counts as stalled
    """

    def __init__(self, times: Times) -> None:
        self._times = times
        self.beat_s = times.heartbeat_s
        self._min_timeout_s = times.suspect_s
        self._max_timeout_s = MAX_TIMEOUT_FACTOR * times.suspect_s
        self._min_deviation = (times.suspect_s - times.heartbeat_s) / DEVIATIONS
        self._stalled_s = max(3 * times.tick_s, times.suspect_s / 2)
        self._histories: dict[bytes, HeartbeatHistory] = {}
        self._disconnected: set[bytes] = set()
        self._first_heard_again: dict[bytes, float] = {}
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
            self._first_heard_again.pop(node, None)
        self._disconnected &= wanted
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
        self._disconnected.discard(node)
        self._first_heard_again.pop(node, None)
        self.suspected -= {node}
        return True

    def on_down(self, node: bytes, now: float) -> frozenset[bytes]:
        """Suspect `node` because its connection was closed or refused.

        Return {node} if it is newly suspected, and otherwise an empty set.
        """
        history = self._histories.get(node)
        if history is None:
            return frozenset()
        # Do not check the other nodes' timeouts here. Only `on_tick` does that, because it first
        # finds out whether this process itself was stalled.
        history.sample_from = None
        self._disconnected.add(node)
        new = frozenset({node}) - self.suspected
        self.suspected |= new
        return new

    @property
    def wake_at(self) -> float:
        """The earliest time at which a tick could suspect a node, or 0 if any is suspected now."""
        if self.suspected:
            return 0.0
        last = min([history.last for history in self._histories.values()], default=inf)
        return last + self._min_timeout_s

    def on_awake(self, now: float) -> None:
        """Record that this process is running, so that a skipped tick is not taken for a stall."""
        self._last_tick = now

    def on_tick(self, now: float) -> frozenset[bytes]:
        """Suspect the nodes that have been silent for too long, and return the newly suspected."""
        if self._is_stalled(now):
            # This process was stalled and could not hear the nodes, so restart their timeouts.
            # Nodes that were already suspected stay suspected.
            for node, history in self._histories.items():
                history.sample_from = None
                if node not in self.suspected:
                    history.last = max(history.last, now)
        self._last_tick = now
        new = frozenset(
            node
            for node, history in self._histories.items()
            # This first test is cheap and rarely true, so the distribution is seldom computed.
            if now - history.last > self._min_timeout_s
            and node not in self.suspected
            and now - history.last > self._timeout_s(*self._distribution(history))
        )
        self.suspected |= new
        return new

    def silence_s(self, node: bytes, now: float) -> float:
        history = self._histories.get(node)
        return 0.0 if history is None else now - history.last

    def is_long_silent(self, node: bytes, now: float) -> bool:
        """Return whether `node` is suspected and has been silent for over half a message lifetime.

        During such a silence, this member may have missed the news that some node was replaced.
        That matters because tombstones can be removed one message lifetime after a replacement.
        After a shorter silence, at least half of that time remains for gossip to bring the news.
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
        """Return whether a suspected node that was heard from at `at` counts as up again.

        A node whose connection was lost is up at its first message. A node that fell silent needs
        two signs of life, at least half a ping interval apart.
        """
        if node in self._disconnected:
            return True
        # A single sign of life proves little, because it may be an old message that was delayed.
        first = self._first_heard_again.get(node)
        if first is None or silence_s > self._min_timeout_s:
            self._first_heard_again[node] = at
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
        """Return the mean and standard deviation of a node's intervals, with their lower bounds."""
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
    # The tail is 1 / (1 + e^slope), so its negative logarithm is log(1 + e^slope). This form of
    # that expression cannot overflow.
    softplus = max(slope, 0.0) + log1p(exp(-abs(slope)))
    return softplus / LN_10
