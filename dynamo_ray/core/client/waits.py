"""The client's state machine for waiting until a linearizable key changes.

    new waiter ──► read the key ──► other? ── yes ──► the waiter gets this state
                       ▲              │ no
                       └─ notified ◄─ watch the version that was read

Only a read that began after a waiter's call can end its wait, so waits are linearizable. All
waiters on a key share its reads and its watch. Reads back off if they fail, or if notifications
keep coming for an unchanged key. While no watch can be set, this amounts to polling.
"""

from collections.abc import Hashable, Iterable
from math import inf

from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.deadlines import Deadlines
from dynamo_ray.core.messages.long_polls import Subscription
from dynamo_ray.core.messages.watches import ClientPoll, Notices, Watch

FIRST_PAUSE_S, MAX_PAUSE_S = 0.01, 1.0
MAX_READS = 500  # in flight, so that a crowd of waiters leaves room for other operations
SLOW_READS_PER_S = 5000  # the pauses grow beyond MAX_PAUSE_S to stay below this rate


class _Key[W: Hashable]:
    __slots__ = (
        "asked_at",
        "error",
        "is_reading",
        "new",
        "pause_s",
        "read_at",
        "seen",
        "timeout_s",
        "waiting",
    )

    def __init__(self) -> None:
        self.new: dict[W, int] = {}  # the waiters that came after the last read began, with `after`
        self.waiting: dict[int, dict[W, None]] = {}  # the others, by `after`
        self.seen: int | None = None  # the version that was read last
        self.error: Exception | None = None  # of the last read
        self.is_reading = False
        self.read_at = self.pause_s = 0.0
        self.asked_at = 0.0  # when the first read after the last successful one began
        self.timeout_s = inf  # the shortest of the waiters' clients


class Waits[W: Hashable]:
    def __init__(self, subscriber: bytes) -> None:
        self._keys: dict[bytes, _Key[W]] = {}
        self._due: Deadlines[bytes] = Deadlines()  # when to read each key that needs it
        self._reads = 0
        self._subscription = Subscription(subscriber, ClientPoll)
        self._retry_at = 0.0  # after a poll has failed
        self._backoff = Backoff(FIRST_PAUSE_S, MAX_PAUSE_S)
        self._repeat_at = 0.0  # of a poll that changes no watch

    @property
    def is_empty(self) -> bool:
        return not self._keys

    @property
    def reads_at(self) -> float:
        """The time at which the next read of a watched key is due, or infinity if none is."""
        return self._due.earliest if self._reads < MAX_READS else inf

    def add(self, key: bytes, after: int, waiter: W, now: float, timeout_s: float = inf) -> None:
        one = self._keys.get(key)
        if one is None:
            one = self._keys[key] = _Key()
        if not one.new and not one.is_reading:
            self._due.set(key, now)
        one.new[waiter], one.timeout_s = after, min(one.timeout_s, timeout_s)

    def remove(self, key: bytes, after: int, waiter: W) -> None:
        """Cancel `waiter`'s wait for `key` to change from version `after`, if still pending."""
        one = self._keys.get(key)
        if one is None:
            return
        one.new.pop(waiter, None)
        if after in one.waiting:
            one.waiting[after].pop(waiter, None)
            if not one.waiting[after]:
                del one.waiting[after]
        self._drop_if_unused(key, one)

    def last_error(self, key: bytes) -> Exception | None:
        """Return the error of the key's last read, or None if it has not failed."""
        return self._keys[key].error

    def outage(self, key: bytes, now: float) -> tuple[float, float]:
        """Return for how long an awaited key's reads have failed, and its clients' time-out."""
        one = self._keys.get(key)
        return (now - one.asked_at, one.timeout_s) if one and one.error else (0.0, inf)

    # ---- reads

    def take_reads(self, now: float) -> list[bytes]:
        """Return the keys to read now. Pass each outcome to `on_read` or `on_read_failed`."""
        keys = self._due.pop_due(now, MAX_READS - self._reads)
        self._reads += len(keys)
        for key in keys:
            one = self._keys[key]
            for waiter, after in one.new.items():
                one.waiting.setdefault(after, {})[waiter] = None
            one.new, one.is_reading = {}, True
            if one.error is None:
                one.asked_at = now
        return keys

    def on_read(self, key: bytes, version: int, now: float) -> list[W]:
        """Handle a read of `key`. Remove and return the waiters for which the key has changed."""
        one = self._end_read(key, None, now)
        ended = _pop_all(one, [after for after in one.waiting if after != version])
        if version != one.seen:
            self._unwatch(key, one)
            one.seen, one.pause_s = version, 0.0
        if one.waiting:
            self._subscription.add((key, version))
        self._drop_if_unused(key, one)
        return ended

    def on_read_failed(self, key: bytes, error: Exception, may_retry: bool, now: float) -> list[W]:
        """Handle a failed read of `key`. Unless `may_retry`, remove and return its waiters."""
        one = self._end_read(key, error, now)
        ended = [] if may_retry else _pop_all(one, list(one.waiting))
        one.pause_s = max(one.pause_s, FIRST_PAUSE_S)
        self._read_after_pause(key, one)
        self._drop_if_unused(key, one)
        return ended

    def on_read_cancelled(self, key: bytes, now: float) -> None:
        one = self._end_read(key, self.last_error(key), now)
        self._read_after_pause(key, one)
        self._drop_if_unused(key, one)

    def _end_read(self, key: bytes, error: Exception | None, now: float) -> _Key[W]:
        one = self._keys[key]
        self._reads -= 1
        one.is_reading, one.error, one.read_at = False, error, now
        if one.new:
            self._due.set(key, now)
        return one

    def _read_after_pause(self, key: bytes, one: _Key[W]) -> None:
        if not one.is_reading and not one.new:
            self._due.set(key, one.read_at + one.pause_s)
        longest_s = max(MAX_PAUSE_S, len(self._due) / SLOW_READS_PER_S)
        one.pause_s = min(longest_s, max(FIRST_PAUSE_S, 2 * one.pause_s))

    def _unwatch(self, key: bytes, one: _Key[W]) -> None:
        if one.seen is not None:
            self._subscription.remove((key, one.seen))

    def _drop_if_unused(self, key: bytes, one: _Key[W]) -> None:
        if not (one.new or one.waiting or one.is_reading):
            self._unwatch(key, one)
            self._due.discard(key)
            del self._keys[key]

    # ---- polls

    @property
    def polls_at(self) -> float:
        """The time at which to send the next long poll for key changes, or infinity for never."""
        if not self._subscription.wants_poll:
            return inf
        return max(self._retry_at, 0.0 if self._subscription.has_updates else self._repeat_at)

    def take_poll(self) -> ClientPoll:
        return self._subscription.next_poll()

    def on_polled(self, poll: ClientPoll, outcome: Notices | None, now: float) -> bool:
        """Handle a long poll's reply (None on failure). Return False if the subscription ended."""
        if not self._subscription.is_open(poll.number):
            return True
        if outcome is None or outcome.is_lost:
            self.on_unsubscribed(now)
            return False
        self._backoff.reset()
        self._repeat_at = now + outcome.pause_ms / 1000
        self._on_notices(self._subscription.on_notices(poll.number, outcome), now)
        return True

    def on_unsubscribed(self, now: float) -> None:
        """Handle a lost subscription: reread all watched keys, as changes may have been missed."""
        self._retry_at = now + self._backoff.next_s()
        self._on_notices(self._subscription.reset(), now)

    def _on_notices(self, watches: Iterable[Watch], now: float) -> None:
        for key, _ in watches:
            one = self._keys[key]
            if now > one.read_at + one.pause_s + 2 * MAX_PAUSE_S:  # the watch has worked
                one.pause_s = 0.0
            self._read_after_pause(key, one)


def _pop_all[W: Hashable](one: _Key[W], afters: list[int]) -> list[W]:
    return [waiter for after in afters for waiter in one.waiting.pop(after)]
