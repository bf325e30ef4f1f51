"""The coordinator's logic for `first_seen`, which tells callers which keys are new to a set.

A set is stored in the cluster as a log of numbered batches of keys (*segments*). The coordinator
looks keys up in its index of that log, and appends the new ones with a put-if-absent. If another
coordinator appended first, it reads the missing segments and tries again.

A key is reported as new only once its segment is stored. So the index is only a cache, and many
coordinators can serve one set. See the rule first-caller in docs/internals/invariants.md.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from dynamo_ray.add_ons.first_seen.logic import segments
from dynamo_ray.add_ons.first_seen.logic.callers import takes_over
from dynamo_ray.add_ons.first_seen.logic.index import KeyIndex
from dynamo_ray.add_ons.first_seen.logic.messages import DAMAGED, MAX_INDEX_BYTES, KeysAdded
from dynamo_ray.add_ons.first_seen.logic.segments import Entry, MalformedSegmentError, split_digests
from dynamo_ray.core.client.batching import BatchPolicy, BatchQueue
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.values import value

# Limits on the work of one step, so that it blocks the coordinator for at most about 10 ms.
STEP_BYTES = 128 * 1024
MAX_PAGE = 250
MAX_WAITING = 1000

LOADING = KeysAdded(None)
TIMED_OUT = Refused(Code.UNKNOWN, "the coordinator could not append to the set's log in time")
BUSY = Refused(Code.OVERLOADED, "too many calls of first_seen are waiting for this set")
TOO_LARGE = Refused(
    Code.BAD_REQUEST,
    "the set of first_seen has reached its limit of about 100 million keys; spread the keys over"
    " several names, or call forget_seen",
)


@value
class Read:
    """Tells the coordinator to read `count` log segments from `first` on, and call `on_read`."""

    first: int
    count: int


@value
class Append:
    """Tells the coordinator to write a log segment by put-if-absent, and call `on_appended`."""

    number: int
    segment: bytes


class Reply[To](NamedTuple):
    """Tells the coordinator to send `message` in reply to a client's `first_seen` request."""

    to: To
    message: KeysAdded | Refused


class Waiter[To](NamedTuple):
    to: To
    entry: Entry
    deadline: float

    def size(self) -> int:
        return segments.ENTRY_HEAD.size + len(self.entry.digests)


class _Round[To](NamedTuple):
    waiters: list[Waiter[To]]
    replies: list[Reply[To]]
    granted: list[Entry]


class SeenLog[To]:
    """Adds keys to one deduplication set, and tells each requester which of its keys were new.

    The set is stored as an append-only log of batches of key hashes, which this class caches. Only
    one read or append runs at a time. `on_segment(log length, batch)` is called for each batch that
    enters the cache.
    """

    def __init__(
        self, value_bytes: int, on_segment: Callable[[int, bytes], None] = lambda *_: None
    ) -> None:
        self.index = KeyIndex()
        self._on_segment = on_segment
        self._step_bytes = min(STEP_BYTES, value_bytes)
        self.length = 0  # of the part of the log that is in the index
        self.is_behind = True
        self._is_loading = False  # the last read made progress, so callers keep waiting
        self._is_reading = False
        self._page = 1
        self._queue: BatchQueue[Waiter[To]] = BatchQueue(BatchPolicy(), Waiter.size)
        self._round: _Round[To] | None = None

    @property
    def is_idle(self) -> bool:
        return not self._queue.rows and not self.has_request

    @property
    def has_request(self) -> bool:
        return self._is_reading or self._round is not None

    def catch_up(self) -> None:
        """Mark this cached copy of the deduplication log as stale.

        The log's new entries will then be fetched before more `first_seen` requests are processed.
        """
        self.is_behind = True

    def on_add_keys(self, to: To, entry: Entry, deadline: float) -> list[Reply[To]]:
        if len(self._queue.rows) >= MAX_WAITING:
            return [Reply(to, BUSY)]
        self._queue.rows.append(Waiter(to, entry, deadline))
        return []

    def expire(self, now: float) -> list[Reply[To]]:
        """Return a timeout or "still loading" reply for each queued request past its deadline."""
        late = LOADING if self._is_loading else TIMED_OUT
        replies = [Reply(one.to, late) for one in self._queue.rows if one.deadline <= now]
        if replies:
            self._queue.rows = deque(one for one in self._queue.rows if one.deadline > now)
        return replies

    def advance(self, now: float) -> list[Read | Append | Reply[To]]:
        """Return the next I/O to do: log reads, log appends and replies to `first_seen` clients.

        Call this after the `on_*` methods, and periodically so that waiting requests can time out.
        """
        effects: list[Read | Append | Reply[To]] = [*self.expire(now)]
        if not self._queue.rows or self.has_request:
            return effects
        if self.is_behind:
            self._is_reading = True
            return [*effects, Read(self.length, self._page)]
        round_ = self._next_round()
        if not round_.granted:
            return [*effects, *round_.replies]
        if self.index.size >= MAX_INDEX_BYTES:
            return [*effects, *(Reply(one.to, TOO_LARGE) for one in round_.waiters)]
        self._round = round_
        return [*effects, Append(self.length, segments.encode(round_.granted))]

    def on_read(self, page: Sequence[bytes | None]) -> list[Reply[To]]:
        """Load `page`, the next stored batches of the deduplication set, into the in-memory cache.

        A None in `page` means that there are no more batches. If a batch is malformed, returns an
        error reply for each client that is waiting to add keys to the set.
        """
        assert self._is_reading and self._round is None
        self._is_reading, self._is_loading, size = False, True, 0
        for count, segment in enumerate(page, 1):
            if segment is None:
                self.is_behind = self._is_loading = False
                self._page = 2
                break
            try:
                self._add(segment)
            except MalformedSegmentError:
                return self.on_failed(DAMAGED)
            size += len(segment)
            self._page = count if size >= STEP_BYTES else min(MAX_PAGE, 2 * count)
            if size >= STEP_BYTES:
                break
        return []

    def on_appended(self, is_stored: bool) -> list[Reply[To]]:
        """Handle the result of a log append, and return the replies that can now be sent."""
        assert self._round is not None
        round_, self._round = self._round, None
        if is_stored:
            self._add(segments.encode(round_.granted))
            return round_.replies
        # Another coordinator appended first, so catch up and then retry these requests.
        self.is_behind = True
        self._queue.rows.extendleft(reversed(round_.waiters))
        return []

    def on_failed(self, refusal: Refused) -> list[Reply[To]]:
        """Fail all waiting requests, because a log read or append failed or may have failed."""
        # A segment that is stored late is valid, and its callers find it when they ask again.
        waiters = [*(self._round.waiters if self._round else ()), *self._queue.rows]
        self._queue.rows.clear()
        self._round, self._page = None, 1
        self._is_reading = self._is_loading = False
        return [Reply(one.to, refusal) for one in waiters]

    def _add(self, segment: bytes) -> None:
        for entry in segments.decode(segment):
            self.index.add(entry)
        self.length += 1
        self._on_segment(self.length, segment)

    def _next_round(self) -> _Round[To]:
        waiters = self._queue.take(MAX_WAITING, self._step_bytes - len(segments.FORMAT))
        round_ = _Round[To](waiters, [], [])
        pending: dict[bytes, bytes] = {}  # the keys that this round has granted so far
        for waiter in waiters:
            flags, granted = self._decide(waiter.entry, pending)
            round_.replies.append(Reply(waiter.to, KeysAdded(flags)))
            if granted:
                round_.granted.append(Entry(waiter.entry.caller, b"".join(granted)))
                pending.update(dict.fromkeys(granted, waiter.entry.caller))
        return round_

    def _decide(self, entry: Entry, pending: dict[bytes, bytes]) -> tuple[bytes, list[bytes]]:
        """Return an "is new" flag for each key of a request, and the key hashes to be logged."""
        digests, caller = split_digests(entry.digests), entry.caller
        flags, granted = bytearray(), []
        for digest, stored in zip(digests, self.index.holders(digests), strict=True):
            holder = pending.get(digest, stored)
            is_granted = holder is None or takes_over(caller, holder)
            if is_granted:
                granted.append(digest)
            flags.append(is_granted or holder == caller)
        return bytes(flags), granted
