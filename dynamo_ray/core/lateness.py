"""When a member's answer is late, which members are slow, and how many requests may be hedged.

Clients judge coordinators with this, and coordinators judge nodes. Times are monotonic, in seconds.

docs/internals/resends.md has the main rules. These complete them:

- A member's *distance* is its quickest ping; for a node, since its last start. The distance
  outlasts a suspicion, or the first ping on a congested link would excuse every delay.
- If answers are rare, the usual time comes from the last five instead of the last second.
- A sudden load delays all members before any answer shows it. So while most nodes owe an answer,
  their waits so far count as answers. A client also allows a ping `load_s` for its keys in
  progress.
- A node is *congested*, and so slow, while its last two pings exceed CONGESTED_S + 2 × the slowest
  of the median node's last ten. After a start or a suspicion, the first ping decides alone.
  Congestion causes no suspicion, so writes that cannot be hedged would otherwise keep timing out.
  The rule also avoids a node that is that far away, and, until its restart, one whose route has
  become longer.
- Against the budget of hedges, a batch counts once for each key at a client, and once for each of
  its parts at a coordinator, because Python handles each of them.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import islice
from math import inf
from typing import NamedTuple

MIN_LATE_S = 0.01  # a shorter delay is a time slice of another process
FIRST_LATE_S = 0.1  # until any member has answered
MAX_LATE_S = 1.0
CONGESTED_S = 0.3  # a round trip between continents; a longer one has probably been queued
CONGESTED_PINGS, KEPT_PINGS = 2, 10
OVERDUE_S = 0.3  # beyond the time after which an answer is late; a busy machine rarely adds as much
DROP_SHARE = 1 / 3  # of a time-out; a longer wait for a mint's drop would leave another too little
KEPT_WAITS = 20  # ticks
FACTOR = 2  # an answer is late at this multiple of the usual peak
# A member's peak is its slowest answer in the last WINDOW_S. The window reaches further back if it
# would have fewer than MIN_STEPS with an answer, or the peak would be lost between rare requests.
WINDOW_S, STEP_S, MIN_STEPS = 1.2, 0.1, 5
# The usual peak is that of the members that have answered last. If they are too few to outvote one
# slow answer, older ones may lower it, as far as the last member's quickest step.
MIN_COMPARED, COMPARED, RECENT_S = 3, 9, 5.0
LATE_S_PER_BYTE = 1e-7
MAX_KEYS = 64  # larger requests are slow by their size: not sampled, and hedged only when overdue
FEW_KEYS, LOAD_S_PER_KEY = 8, 0.002
# A member is avoided briefly at first, and twice as long if it is late again soon after that.
FIRST_SLOW_S, MAX_SLOW_S = 0.25, 2.0
BUDGET_RATIO = 0.05
# A hedge costs many times as much as a request that C code serves, so the ratio is not enough.
MIN_HEDGES_PER_S, MAX_HEDGES_PER_S = 1.0, 50.0


def load_s(keys: int) -> float:
    """Return the delay that `keys` in progress may cause before the estimate can follow."""
    return max(0, keys - FEW_KEYS) * LOAD_S_PER_KEY


def drop_after_s(overdue_s: float, timeout_s: float) -> float:
    """Return how long after a mint is late its node drops it, at the latest."""
    return min(overdue_s, max(OVERDUE_S, DROP_SHARE * timeout_s))


class _Step(NamedTuple):
    """A member's slowest answer from the time `at` on, less its distance."""

    took_s: float
    at: float


def _median_peak_s(members: list[deque[_Step]]) -> float:
    return sorted(max(one).took_s for one in members)[(len(members) - 1) // 2]  # of two, the lower


@dataclass(slots=True)
class _SlowPeriod:
    since: float
    late_at: float
    length_s: float
    is_silent: bool = True


class Lateness[M]:
    """Estimates how long an answer may take, and keeps track of the members that were late.

    The estimate follows the median member. A member's own latency would learn its slowness, and a
    constant would find every member late on an overloaded machine.
    """

    def __init__(self) -> None:
        self.slow: frozenset[M] = frozenset()
        """The members that were late recently, and should be asked last."""
        self.overdue_s = OVERDUE_S
        """How long after an answer is late its member becomes overdue."""
        self._usual_s: float | None = FIRST_LATE_S
        self._distances_s: dict[M, float] = {}
        self._incarnations: dict[M, bytes] = {}  # those to which the distances were measured
        self._pings_s: dict[M, deque[float]] = {}  # of each connected member, newest first
        self._peaks: dict[M, deque[_Step]] = {}  # in the order of their last answers
        self._periods: dict[M, _SlowPeriod] = {}  # also those that have just ended
        self._first_late_at: dict[M, float] = {}
        self._waits_s: deque[Mapping[M, float]] = deque([{}], KEPT_WAITS)  # at the last ticks

    @property
    def usual_s(self) -> float:
        """The time after which a small request to a member at no distance is late."""
        if self._usual_s is None:
            latest = list(reversed(self._peaks.values()))
            since = latest[0][-1].at - RECENT_S
            recent = [one for one in latest if one[-1].at >= since]
            with_older_s = _median_peak_s(latest[:MIN_COMPARED] + recent[MIN_COMPARED:])
            peak_s = min(_median_peak_s(recent), max(with_older_s, min(latest[0]).took_s))
            self._usual_s = min(MAX_LATE_S, max(MIN_LATE_S, FACTOR * peak_s))
        return self._usual_s

    def distance_s(self, member: M) -> float:
        """Return the quickest round trip to `member`, or 0 if none is known."""
        return self._distances_s.get(member, 0.0)

    def late_s(self, member: M, size: int = 0) -> float:
        """Return the time after which a request of `size` bytes to `member` is late."""
        return self.usual_s + self.distance_s(member) + size * LATE_S_PER_BYTE

    def slow_s(self, now: float) -> dict[M, float]:
        """Return for how long each slow member has been slow."""
        return {
            one: now - period.since for one, period in self._periods.items() if one in self.slow
        }

    def on_round_trip(self, member: M, took_s: float, incarnation: bytes = b"") -> bool:
        """Record a ping's duration. Return whether the member's distance has changed."""
        pings_s = self._pings_s.setdefault(member, deque(maxlen=KEPT_PINGS))
        if not pings_s or took_s != pings_s[0]:  # callers repeat a duration until the next ping
            pings_s.appendleft(took_s)
        if incarnation == self._incarnations.get(member) and took_s >= self._distances_s[member]:
            return False
        # A restarted member may be elsewhere, so its first ping counts even if it is slower.
        self._incarnations[member], self._distances_s[member] = incarnation, took_s
        return True

    def on_disconnected(self, member: M) -> None:
        """Stop counting a member among those that could answer."""
        # Its distance stays: measured anew on a congested link, it would excuse the congestion.
        self._pings_s.pop(member, None)

    def congested(self) -> list[M]:
        """Return the members whose last pings were all far slower than the median member's peak."""
        # Where all links are erratic, single pings would keep changing the node that mints a key.
        pings_s = self._pings_s
        delayed = [one for one in pings_s if pings_s[one][0] > CONGESTED_S]
        if not delayed:
            return []
        limit_s = CONGESTED_S + FACTOR * sorted(map(max, pings_s.values()))[(len(pings_s) - 1) // 2]
        return [one for one in delayed if min(islice(pings_s[one], CONGESTED_PINGS)) > limit_s]

    def overdue(self, waits_s: Mapping[M, float], factor: int = 1) -> list[M]:
        """Return the members that have owed an answer for far longer than the median member has.

        Call this at each tick, with the age of each member's oldest open request of any size.
        """
        before_s = self._waits_s[-1]
        waits_s = {one: wait_s for one, wait_s in waits_s.items() if wait_s > MIN_LATE_S}
        self._waits_s.append(waits_s)
        self.overdue_s = factor * OVERDUE_S + FACTOR * self._median_wait_s()
        # The last tick must agree, or this process may have stalled while the answers arrived.
        agreed_s = {one: min(waits_s[one], 2 * before_s.get(one, 0.0)) for one in waits_s}
        return [one for one in agreed_s if agreed_s[one] > self.late_s(one) + self.overdue_s]

    def _median_wait_s(self) -> float:
        """Return the longest recent wait at the median member."""
        peaks_s: dict[M, float] = {}
        for waits_s in filter(None, self._waits_s):
            peaks_s |= {one: max(waits_s[one], peaks_s.get(one, 0.0)) for one in waits_s}
        middle = max(len(self._pings_s), len(peaks_s)) // 2  # of two, the lower
        return sorted(peaks_s.values(), reverse=True)[middle] if middle < len(peaks_s) else 0.0

    def may_learn(self, member: M, took_s: float, now: float) -> bool:
        """Return False if `on_answer` is needless, as it is for most answers under load."""
        if not (steps := self._peaks.get(member)) or member in self.slow:
            return True
        peak_s, at = steps[-1]
        return now >= at + STEP_S or (took_s > peak_s and FACTOR * took_s > MIN_LATE_S)

    def on_answer(self, member: M, took_s: float, now: float, size: int = 0) -> None:
        """Record a request's latency, or the highest of several."""
        if member in self.slow:
            period = self._periods[member]
            self.on_heard(member, now)
            if took_s > self.late_s(member, size):
                period.late_at = max(period.late_at, now)
            if not self.slow.issuperset(self._peaks):  # the others show what is usual
                if self._peaks.pop(member, None):
                    self._usual_s = None
                return
        took_s -= self.distance_s(member) + size * LATE_S_PER_BYTE
        self._peaks[member] = steps = self._peaks.pop(member, None) or deque()
        if len(self._peaks) > COMPARED:
            del self._peaks[next(iter(self._peaks))]
        if not steps or now >= steps[-1].at + STEP_S:
            steps.append(_Step(took_s, now))
            while len(steps) > MIN_STEPS and steps[0].at < now - WINDOW_S:
                steps.popleft()
            self._usual_s = None
        elif took_s > steps[-1].took_s:
            steps[-1], self._usual_s = _Step(took_s, steps[-1].at), None

    def on_waits(self, waits_s: Mapping[M, float], now: float) -> None:
        """Record for how long members have owed an answer, in case that most of them are delayed.

        After a sudden rise of the load, answers show what is usual only when all have been late.
        """
        least_s = self.usual_s / FACTOR
        delayed = [one for one in waits_s if waits_s[one] - self.distance_s(one) > least_s]
        if 2 * len(delayed) > max(MIN_COMPARED, len(self._pings_s)):
            for member in delayed:
                if member not in self.slow:
                    self.on_answer(member, waits_s[member], now)

    def on_delay(self, member: M, sent_at: float, now: float) -> None:
        """Count `member` as slow if it had been late shortly before this request was sent.

        On a busy machine each member is late now and then. Avoiding a node after one such delay
        would add a second writer to the clocks of many keys, for good.
        """
        first_at = self._first_late_at.get(member, -inf)
        if member in self.slow or self._was_slow(member, now):
            self.on_late(member, now)
        elif sent_at > first_at + MAX_SLOW_S:
            self._first_late_at[member] = now
        elif sent_at >= first_at:
            self.on_late(member, now)

    def _was_slow(self, member: M, now: float) -> bool:
        period = self._periods.get(member)
        return period is not None and now < period.late_at + period.length_s + MAX_SLOW_S

    def on_late(self, member: M, now: float) -> None:
        """Count `member` as slow, at least until it is heard from."""
        period = self._periods.get(member)
        if period is not None and member in self.slow:
            period.late_at = now
            return
        is_again = self._was_slow(member, now)
        length_s = min(MAX_SLOW_S, 2 * period.length_s) if period and is_again else FIRST_SLOW_S
        self._periods[member] = _SlowPeriod(now, now, length_s)
        self.slow |= {member}

    def on_heard(self, member: M, at: float) -> None:
        period = self._periods.get(member)
        if period is not None and period.is_silent and at >= period.since:
            # A member that has hung needs some time to catch up.
            period.length_s = min(MAX_SLOW_S, max(period.length_s, at - period.since))
            period.late_at, period.is_silent = max(period.late_at, at), False

    def on_tick(self, now: float) -> None:
        for member in self.slow:
            period = self._periods[member]
            if not period.is_silent and now >= period.late_at + period.length_s:
                self.slow -= {member}

    def forget(self, members: Iterable[M]) -> None:
        """Drop what is known about members that are gone."""
        for member in members:
            self._distances_s.pop(member, None)
            self._incarnations.pop(member, None)
            self._pings_s.pop(member, None)
            if len(self._peaks) > 1 and member in self._peaks:
                del self._peaks[member]
                self._usual_s = None
            self._periods.pop(member, None)
            self._first_late_at.pop(member, None)
            if member in self.slow:
                self.slow -= {member}


class HedgeBudget:
    """Limits hedging, which adds load just when overload makes answers late."""

    def __init__(self, burst: int) -> None:
        self.left = float(burst)
        """How many requests may be hedged now."""
        self.requests = 0
        """The requests since the last tick. The owner adds to this."""
        self._burst = burst
        self._ticked_at = inf

    def spend(self, count: int = 1) -> None:
        self.left = max(0.0, self.left - count)

    def on_tick(self, now: float) -> None:
        passed_s, earned = max(0.0, now - self._ticked_at), BUDGET_RATIO * self.requests
        earned = min(max(earned, MIN_HEDGES_PER_S * passed_s), MAX_HEDGES_PER_S * passed_s)
        self.left = min(self._burst, self.left + earned)
        self.requests, self._ticked_at = 0, now
