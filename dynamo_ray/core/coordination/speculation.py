"""Hedged writes: if an owner is slow to mint (assign a version to) a put, another is asked too.

If both nodes mint, the put has two versions. To make that rare, the first node gets a deadline of
twice its p99 latency, and drops the request if it has not started by then. The second node is asked
only after that deadline. Times are in seconds of the coordinator's monotonic time.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Sequence
from heapq import heappop, heappush
from math import inf

from dynamo_ray.core.messages.messages import Code, Merged, Minted, Refused
from dynamo_ray.core.messages.unions import NodeReply

QUANTILE = 0.99
MIN_WAIT_S = 0.05  # shorter waits are normal jitter
MIN_REPLY_S = 0.15  # the minimum time to wait for a reply before a second mint
# The same two limits where a delay says more: the owners do not compete for one machine's cores,
# and no fsync comes between a mint and its reply.
QUICK_WAIT_S, QUICK_REPLY_S = 0.03, 0.02
SLOW_S = 10.0  # how long a node counts as slow if it gets no write to acknowledge
DEFAULT_P99_S = 0.1  # the assumed p99 of a node with too few samples
FAULT_S = 1.0  # higher latencies are caused by faults, and are not sampled
BUDGET_RATIO = 0.05  # the share of all mints that may be speculative
BURST = 50.0
LATE_WAKE_S = 0.025
MAX_KEYS = 64  # larger mints are slow because of their size, and are never speculated on


SilenceOf = Callable[[bytes], float]


class Speculation:
    def __init__(self) -> None:
        self.is_quick = False
        self._latencies = defaultdict[bytes, Latencies](Latencies)
        self._round_trips_s: dict[bytes, float] = {}
        self._slow_at: dict[bytes, float] = {}
        self._open: dict[int, tuple[bytes, float]] = {}
        self._timers: list[tuple[float, int]] = []
        self.slow: frozenset[bytes] = frozenset()
        """The nodes that were slow to mint and have acknowledged no write since."""
        self._tokens = BURST
        self.speculated = 0

    @property
    def has_budget(self) -> bool:
        return self._tokens >= 1.0

    def on_round_trip(self, node: bytes, took_s: float) -> None:
        self._round_trips_s[node] = took_s

    def p99_s(self, node: bytes) -> float:
        latencies = self._latencies.get(node)
        if latencies is not None and (p99_s := latencies.quantile(QUANTILE)):
            return p99_s
        # With routing by key, a coordinator rarely mints at most nodes, but it pings them all.
        round_trip_s = self._round_trips_s.get(node, inf) if self.is_quick else inf
        return min(DEFAULT_P99_S, 2 * round_trip_s)

    def patience_s(self, node: bytes) -> tuple[float, float]:
        """Return two time limits for a put, in seconds from sending it to `node`.

        After the first, `node` must drop the put unless it has started it. After the second, which
        adds time for the reply, the coordinator may hedge by sending the put to another node.
        """
        # A slow ping leaves the node's clock reading early by as much, and with it the deadline.
        usual_s = max(self.p99_s(node), min(DEFAULT_P99_S, self._round_trips_s.get(node, 0.0)))
        begin_s = max(QUICK_WAIT_S if self.is_quick else MIN_WAIT_S, 2 * usual_s)
        return begin_s, begin_s + max(QUICK_REPLY_S if self.is_quick else MIN_REPLY_S, usual_s)

    def on_latencies(self, node: bytes, mints: int, took_s: Sequence[float]) -> None:
        """Update the hedging budget and `node`'s latency estimate after `mints` fast-path puts."""
        self._tokens = min(BURST, self._tokens + BUDGET_RATIO * mints)
        self._sample(node, took_s)

    def _sample(self, node: bytes, took_s: Sequence[float]) -> None:
        for one_s in took_s:
            if one_s <= FAULT_S:
                self._latencies[node].add(one_s)

    def on_mint(self, call: int, node: bytes, now: float) -> float:
        """Start the hedging timer of a put sent to `node`.

        Returns the time in seconds after which `node` should drop the put if it has not begun it.
        """
        begin_s, late_s = self.patience_s(node)
        self._open[call] = node, now
        self._tokens = min(BURST, self._tokens + BUDGET_RATIO)
        heappush(self._timers, (now + late_s, call))
        return begin_s

    def on_reply(self, call: int, node: bytes, message: NodeReply, now: float) -> None:
        # A full node acknowledges nothing, so it would otherwise count as slow until it has room.
        is_full = isinstance(message, Refused) and message.code in (Code.READ_ONLY, Code.NO_MEMORY)
        if isinstance(message, Minted | Merged) or is_full:
            self.on_persisted(node)
        is_late = isinstance(message, Refused) and message.code == Code.EXPIRED
        if isinstance(message, Minted) or is_late:
            self.on_answer(call, now)
        else:
            self.on_end(call)

    def on_answer(self, call: int, now: float) -> None:
        node, sent_at = self._open.pop(call, (b"", 0.0))
        if node:
            self._sample(node, (now - sent_at,))

    def on_end(self, call: int) -> None:
        self._open.pop(call, None)

    def on_persisted(self, node: bytes) -> None:
        if self.slow:
            self.slow -= {node}

    def forget_slow(self, nodes: frozenset[bytes]) -> None:
        """Clear the slow flag of down or removed `nodes`, which will send no reply to clear it."""
        self.slow -= nodes

    def on_tick(self, now: float) -> None:
        for node in [node for node, at in self._slow_at.items() if at + SLOW_S < now]:
            del self._slow_at[node]
            self.slow -= {node}

    def on_speculated(self) -> None:
        assert self.has_budget
        self.speculated += 1
        self._tokens -= 1.0

    def late(self, now: float, silence_s: SilenceOf) -> list[int]:
        """Return the ids of write requests that are late enough to hedge. Mark their nodes slow.

        `silence_s(node)` gives the seconds since that node's last message.
        """
        found = []
        while self._timers and self._timers[0][0] <= now:
            due, call = heappop(self._timers)
            if call not in self._open:
                continue
            node, sent_at = self._open[call]
            active_at = sent_at + (QUICK_WAIT_S if self.is_quick else MIN_WAIT_S)
            if now - due > LATE_WAKE_S or now - silence_s(node) > active_at:
                # This timer fired late or the node is active, so the reply may be waiting unread.
                self.postpone(call, now)
            else:
                found.append(call)
                self._slow_at[node] = now
        self.slow = self.slow.union(self._open[call][0] for call in found)
        return found

    def postpone(self, call: int, now: float) -> None:
        heappush(self._timers, (now + MIN_WAIT_S, call))

    def wakes_at(self) -> float | None:
        while self._timers and self._timers[0][1] not in self._open:
            heappop(self._timers)
        return self._timers[0][0] if self._timers else None


GROWTH = 1.25
EDGES = tuple(0.0005 * GROWTH**turn for turn in range(45))  # upper edges of buckets, in seconds
DECAY_AT = 2000.0  # at this many samples all counts are halved
MIN_SAMPLES = 50  # the least number of samples for a quantile


class Latencies:
    """A latency histogram, in seconds, in which old samples gradually lose their weight."""

    __slots__ = ("_counts", "_samples", "_weight")

    def __init__(self) -> None:
        self._counts = [0.0] * len(EDGES)
        self._weight = 0.0
        self._samples = 0

    def add(self, seconds: float) -> None:
        self._counts[min(bisect_left(EDGES, seconds), len(EDGES) - 1)] += 1.0
        self._weight += 1.0
        self._samples = min(self._samples + 1, MIN_SAMPLES)
        if self._weight >= DECAY_AT:
            self._counts = [count / 2 for count in self._counts]
            self._weight /= 2

    def quantile(self, share: float) -> float | None:
        if self._samples < MIN_SAMPLES:
            return None
        wanted, below = share * self._weight, 0.0
        for edge, count in zip(EDGES, self._counts, strict=True):
            below += count
            if below >= wanted:
                return edge
        return EDGES[-1]
