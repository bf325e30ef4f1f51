"""Generates the ids by which owners recognise retried operations on linearizable keys.

An id has 16 bytes: a timestamp (u64, ms since 1970), the client id (5 bytes) and a counter (u24).

Owners refuse an id whose timestamp is too old to be checked for duplicates, or more than a day in
the future. Each reply therefore contains a timestamp, which a client with a wrong system clock uses
to correct the timestamps of its next ids. No reply shows that a correction has become needless, so
one that moves timestamps ahead fades: owners keep a tombstone until its timestamp is a minute old.
"""

from collections.abc import Iterable
from itertools import islice
from struct import Struct

from dynamo_ray.core.messages.exact import MAX_AHEAD_MS

ID_BYTES = 16
CLIENT_BYTES = 5
COUNTER_RANGE = 1 << 24
SET_BACK_MS = 1000
FADE_AFTER_MS = 60_000
FADE_DIVISOR = 8  # an offset of an hour fades in this many hours
_ID = Struct(">QQ")  # the timestamp; the client id and the counter


class IdGenerator:
    """Generates one client's operation ids, and tracks which operations are unfinished.

    Any thread may call the `*_in_thread` methods and read `settled_ms`. There is no lock, as it
    could deadlock a signal handler that uses the client. A race never duplicates an id. At worst,
    a new operation is taken for finished, and the replicas refuse it as too old.
    """

    def __init__(self, client: bytes) -> None:
        assert len(client) == CLIENT_BYTES
        self.client = client
        self._client_bits = int.from_bytes(client, "big") * COUNTER_RANGE
        self._numbers = iter(range(1 << 62))  # `next` is atomic, unlike `+=`
        self._ahead_ms = self._learned_at = 0
        self._latest_ms = self._advanced_at = 0
        self._open: dict[int, int] = {}  # start time -> number of unfinished operations
        self._open_in_threads: dict[object, int] = {}  # caller -> start time

    def begin(self, wall_ms: int, count: int) -> list[bytes]:
        """Return `count` new operation ids. Call `self.end(ids)` when the operations finish."""
        self._latest_ms = latest_ms = self._timestamp(wall_ms)
        if count:
            self._open[latest_ms] = self._open.get(latest_ms, 0) + count
        bits, numbers = self._client_bits, self._numbers
        if count == 1:  # quicker than the loop
            return [_ID.pack(latest_ms, bits + next(numbers) % COUNTER_RANGE)]
        return [_ID.pack(latest_ms, bits + n % COUNTER_RANGE) for n in islice(numbers, count)]

    def begin_in_thread(self, wall_ms: int, caller: object) -> bytes:
        """Return a new operation id, from any thread. Call `end_in_thread(caller)` when done."""
        self._open_in_threads[caller] = self._latest_ms = latest_ms = self._timestamp(wall_ms)
        return _ID.pack(latest_ms, self._client_bits + next(self._numbers) % COUNTER_RANGE)

    def _timestamp(self, wall_ms: int) -> int:
        latest_ms, now_ms = self._latest_ms, wall_ms
        if self._ahead_ms:
            now_ms += self._offset_ms(wall_ms)
        # After the system clock has stepped back, timestamps advance at up to half speed until it
        # catches up. If they stood still, ids would repeat, and replicas would keep them all.
        if now_ms < latest_ms - SET_BACK_MS and wall_ms // 2 != self._advanced_at:
            self._advanced_at = wall_ms // 2
            return latest_ms + 1
        return max(latest_ms, now_ms)

    def _offset_ms(self, wall_ms: int) -> int:
        """Return what is left of the learned offset. A negative one stays only if it is large."""
        ahead_ms = self._ahead_ms
        if ahead_ms < -MAX_AHEAD_MS // 2:  # without it, owners might refuse the ids
            return ahead_ms
        faded_ms = max(0, wall_ms - self._learned_at - FADE_AFTER_MS) // FADE_DIVISOR
        return max(0, ahead_ms - faded_ms)

    def end_in_thread(self, caller: object) -> None:
        self._open_in_threads.pop(caller, None)

    def has_made(self, id_: bytes) -> bool:
        return id_.startswith(self.client, 8)

    def end(self, ids: Iterable[bytes]) -> None:
        for id_ in ids:
            began_ms = _ID.unpack(id_)[0]
            self._open[began_ms] -= 1
            if not self._open[began_ms]:
                del self._open[began_ms]

    @property
    def settled_ms(self) -> int:
        """The timestamp in ms before which all of this client's operations have finished."""
        latest_ms = self._latest_ms
        starts_ms = [*self._open, *self._open_in_threads.values()]  # each is copied atomically
        return min(starts_ms) if starts_ms else latest_ms

    def on_refused(self, usable_ms: Iterable[int], wall_ms: int) -> None:
        """Make the very next ids suit keys that have refused others, and named these timestamps.

        A wrong clock can leave keys days apart. The ids then suit the earliest of them.
        """
        if not (times_ms := sorted(filter(None, usable_ms))):  # 0 names none
            return
        limit_ms = times_ms[0] + MAX_AHEAD_MS // 2
        least_ms = max(one for one in times_ms if one <= limit_ms)
        if not least_ms <= max(self._latest_ms, wall_ms + self._offset_ms(wall_ms)) <= limit_ms:
            self._ahead_ms, self._latest_ms = least_ms - wall_ms, least_ms
            self._learned_at = wall_ms

    def learn(self, cluster_ms: int, wall_ms: int, is_refused: bool = False) -> None:
        """Adjust the timestamps of future operation ids to the cluster's time, `cluster_ms`.

        `wall_ms` is the client's own wall time. Timestamps only move forward, unless the cluster
        has refused an id (`is_refused`) and they are far ahead.
        """
        if cluster_ms > self._latest_ms:
            self._ahead_ms = max(self._offset_ms(wall_ms), cluster_ms + 1 - wall_ms)
            self._learned_at = wall_ms
        elif is_refused and 0 < cluster_ms < self._latest_ms - MAX_AHEAD_MS // 2:
            self._ahead_ms, self._latest_ms = cluster_ms - wall_ms, cluster_ms
            self._learned_at = wall_ms
