"""Rate limits that keep background work from slowing down client requests (Dynamo §6.5).

Background work runs in short slices, for a *share* of the time. A node without clients gives it all
the time. Otherwise the share falls as the node's event loop gets busy, or waits for a processor.

For a request to another node, the wait for the reply counts as work, so a busy peer gets fewer
requests. Requests are also limited in bytes per second.

Each kind of work uses the share as follows:

- A snapshot runs all the time without clients. Otherwise the nodes of a machine divide half of the
  share, but each gets at least 10 %. A snapshot gets the whole half while the log grows half as
  fast as the snapshot, and all the time if the disk is nearly full.
- A node's anti-entropy, rebuild and backlog of hints together have a request in flight for the
  node's share. One block of hints per tick is exempt. With clients, comparisons begin 0.7 s after a
  node's return, when most hints have arrived. Those with one peer take 2 to 8 s, and longer as the
  share falls.
- The repair and rebuild of exact keys get that share again, and the first claim on
  `limits.repair_bytes`.
- All backups, restores, scans and `verify` at a node together get half of its share. Their pauses
  delay a request by at most half a second, so that the node is not taken for dead.
- All transfers from or to one machine together have a request in flight for the share. At most
  MAX_WAIT_MS of each wait count, because a busy machine has lowered the share already.
- No share limits an operator's repair, a rebuild or transfer of an idle node, or a transfer that
  blocks writes or cannot keep up with them.
"""

from math import ceil

MAX_PAUSE_S = 1.0
MIN_SHARE = 0.2  # so that a recovery ends under any load
SATURATED = 0.8  # the load that leaves no idle time
SMOOTHING_S = 0.3
FIRST_SAMPLES = 6
WAIT_WEIGHT = 3  # a request waits for a processor at its client and its coordinator too
TRANSFER_SHARE = 1.0  # divided among the sources on one machine (transfer/contention.py)
SLICE_KEYS = 300  # about a millisecond of bulk work, for which a small request may have to wait
PASSING_KEYS = 16  # a request with so few keys passes the slices that wait
SLICING_MS = 1000  # slices cost time, so batches get them only this long after such a request
SMALL_MESSAGE_MS, MIN_BYTES_PER_MS = 2, 4096
MAX_WAIT_MS = 10  # a longer wait for a reply is due to other processes, a disk or the distance
ROUNDING_MS = 1  # times are rounded down, so a timer may seem to fire this much early
NEVER = -(1 << 62)
# A part's `wake_ms` is the time from which a tick has work for it. These two are its extremes.
NEXT_TICK, NO_TICK = 0, 1 << 62


def pause_after(took_s: float, share: float) -> float:
    """Return how many seconds to pause after a slice of background work that took `took_s`."""
    return min(MAX_PAUSE_S, took_s / share - took_s)


def work_ms(took_ms: int, size: int) -> int:
    """Return how much of the time of a repair's request, which moved `size` bytes, was work."""
    # A small message that waited behind clients' requests has given way to them already.
    return min(took_ms, SMALL_MESSAGE_MS + size // MIN_BYTES_PER_MS)


def transfer_ms(took_ms: int, size: int) -> int:
    """Return how much of the time of a transfer's request counts against its share."""
    # A transfer is in no hurry, as all copies exist, so a wait counts too. But a busy machine both
    # lengthens the waits and lowers the share, and the product of the two would all but stop it.
    return min(took_ms, work_ms(took_ms, size) + MAX_WAIT_MS)


def busy_time_s(ran_s: float, waited_s: float) -> float:
    """Return the time that counts as the load of a loop which ran, and waited for a processor."""
    return ran_s + WAIT_WEIGHT * waited_s


def block_keys(most: int, share: float) -> int:
    """Return the number of keys for a block, which has `most` at a node without clients."""
    return most if share >= 1 else min(most, SLICE_KEYS)


class IdleTime:
    """An estimate of the `share` of a node's time that its clients leave to background work.

    `nodes_on_host` counts the nodes that use its machine's processors, including itself.
    """

    def __init__(self) -> None:
        self.share = 1.0
        self.nodes_on_host = 1
        self._load = 0.0
        self._samples = 0
        self._last: tuple[float, float] | None = None

    @property
    def lesser_share(self) -> float:
        """The share of commands, which also load other threads and processes."""
        return 1.0 if self.share >= 1 else self.share / 2

    @property
    def snapshot_share(self) -> float:
        """The share of a snapshot. The nodes of a machine divide `lesser_share` among them."""
        if self.share >= 1:
            return 1.0
        return max(MIN_SHARE / 2, self.lesser_share / self.nodes_on_host)

    @property
    def is_measured(self) -> bool:
        return self._samples == FIRST_SAMPLES

    def on_nodes_on_host(self, nodes: int) -> None:
        self.nodes_on_host = nodes

    def on_sample(self, now_s: float, busy_s: float, is_quiet: bool) -> None:
        """Update the share. `busy_s` is the event loop's total `busy_time_s`."""
        last, self._last = self._last, (now_s, busy_s)
        if last is not None and (passed_s := now_s - last[0]) > 0:
            load = min(1.0, max(0.0, (busy_s - last[1]) / passed_s))
            self._load += (load - self._load) * min(1.0, passed_s / SMOOTHING_S)
        # A node has most to do at its start, before its load is measured.
        assumed = SATURATED * (1 - self._samples / FIRST_SAMPLES)
        self._samples = min(FIRST_SAMPLES, self._samples + 1)
        # The load includes the background work, which thus never fills the node.
        self.share = 1.0 if is_quiet else max(MIN_SHARE, 1 - max(self._load, assumed) / SATURATED)


class RateLimiter:
    """A rate limiter for background requests to other nodes.

    Requests may transfer `bytes_per_s` bytes per second, and may be in flight for the fraction
    `share` of the time. Up to `burst_ms` of unused time can be saved for a later burst.
    """

    def __init__(self, bytes_per_s: int, share: float, burst_ms: int = 1000) -> None:
        assert 0 < share <= 1
        self.bytes_per_s = bytes_per_s
        self.share = share
        self.is_lifted = False
        self._burst_ms = burst_ms
        self._bytes = 0.0
        self._next_send_ms: float = NEVER  # when the next request may be sent
        self._now_ms = NEVER

    def on_tick(self, now_ms: int, share: float | None = None) -> None:
        now_ms = max(now_ms, self._now_ms)
        passed_s = min(1.0, (now_ms - self._now_ms) / 1000)
        self._bytes = min(self.bytes_per_s, self._bytes + self.bytes_per_s * passed_s)
        self._now_ms = now_ms
        if share is not None:
            if self._next_send_ms > now_ms:
                self._next_send_ms = now_ms + (self._next_send_ms - now_ms) * self.share / share
            self.share = share

    def spend(self, size: int, took_ms: int = 0) -> None:
        assert size >= 0
        if self.is_lifted:
            return
        self._bytes -= size
        if took_ms:
            took = min(took_ms, MAX_PAUSE_S * 1000)
            began_ms = max(self._next_send_ms, self._now_ms - took - self._burst_ms)
            self._next_send_ms = began_ms + took / self.share

    def allows(self, is_urgent: bool) -> bool:
        """Return whether another request may be sent now. Urgent ones obey only the byte limit."""
        if self.is_lifted:
            return True
        return self._bytes > 0 and (is_urgent or self._next_send_ms <= self._now_ms)

    @property
    def delay_ms(self) -> int:
        bytes_ms = -self._bytes * 1000 / self.bytes_per_s
        return max(1, ceil(max(self._next_send_ms - self._now_ms, bytes_ms)))


class PriorityLimiter(RateLimiter):
    """A limiter with its own share of the time, which takes its bytes from `others`."""

    def __init__(self, others: RateLimiter) -> None:
        super().__init__(others.bytes_per_s, others.share, others._burst_ms)
        self._others = others

    def on_tick(self, now_ms: int, share: float | None = None) -> None:
        self.bytes_per_s = self._others.bytes_per_s
        super().on_tick(now_ms, self._others.share)

    def spend(self, size: int, took_ms: int = 0) -> None:
        super().spend(size, took_ms)
        self._others.spend(size)


class Pacer:
    """Keeps a timer for work that waits, however often that work asks.

    A timer cannot be cancelled, and every part of a node hears all of them. So the work sets one
    only if `needs_timer`, and goes on when `on_wake` says that its time has come.
    """

    def __init__(self) -> None:
        self._due_ms = NEVER  # of the timer that is set
        self._woken_ms = NEVER

    def needs_timer(self, now_ms: int, delay_ms: int) -> bool:
        """Return whether the caller must set a timer, to go on after a `delay_ms` above 0."""
        if not delay_ms or now_ms <= self._due_ms <= now_ms + delay_ms + ROUNDING_MS:
            return False
        self._due_ms = now_ms + delay_ms
        return True

    def on_wake(self, now_ms: int) -> bool:
        """Note that some timer has fired. Return whether this one was due."""
        # Only the first timer of a millisecond may be early, or each would set another.
        early_ms = ROUNDING_MS if now_ms > self._woken_ms else 0
        is_due = NEVER < self._due_ms <= now_ms + early_ms
        if is_due:
            self._due_ms = NEVER
            self._woken_ms = now_ms
        return is_due
