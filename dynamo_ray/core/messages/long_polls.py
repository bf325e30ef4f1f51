"""Long polling, by which one process is notified of changes to the keys that it watches.

    Subscription ── Poll 1: add watches ──────► Subscribers    holds the poll
                 ── Poll 2: add, drop some ───►                answers poll 1, holds poll 2
                 ◄─ Notices ───────────────────                a watch has fired, or HOLD_S is over

A client subscribes at one coordinator, and a coordinator at each node. One poll serves all of a
subscriber's watches, so an idle watch causes no work. If a poll fails or is out of order, the
subscriber assumes that all its keys may have changed. A notification is therefore never lost.

A poll's deadline and epoch are ignored. A poll through a Ray call is answered at once, and the
reply says how long to pause before the next one.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from itertools import chain, islice

from dynamo_ray.core.deadlines import Deadlines
from dynamo_ray.core.messages.effects import Reply, ReplyTo
from dynamo_ray.core.messages.watches import MAX_WATCHES, Notices, Poll, Watch

HOLD_S = 2.0
POLL_TIMEOUT_S = HOLD_S + 1.5
FORGET_S = 10.0  # a subscriber that has not polled for this long is dropped
UNHELD_PAUSE_MS = 200  # between the polls of a subscriber whose polls cannot be held
MAX_POLLS = 2  # one is held, and the next one replaces it
PAGE_BYTES = 64 * 1024  # of the keys in each list of a message
MAX_BYTES = 256 * 1024 * 1024  # of all subscribers and watches at one member
ENTRY_BYTES = 1000  # of each, besides its key
DROPS_PER_TICK = 10_000
LOST = Notices(is_lost=True)

Queue = OrderedDict[Watch, None]


class Subscription[P: Poll]:
    """The client side of long polling: tracks the watched keys and builds the poll requests."""

    def __init__(self, subscriber: bytes, poll: type[P]) -> None:
        self._subscriber, self._poll = subscriber, poll
        self._number = 0
        self._open: set[int] = set()  # the polls without a reply
        self._sent: dict[Watch, int] = {}  # the other end's watches, and the poll that added each
        self._adds, self._ends = Queue(), Queue()

    @property
    def has_updates(self) -> bool:
        return bool(self._adds or self._ends)

    @property
    def wants_poll(self) -> bool:
        if self.has_updates:
            return len(self._open) < MAX_POLLS
        return bool(self._sent) and not self._open

    def add(self, watch: Watch) -> None:
        self._ends.pop(watch, None)
        if watch not in self._sent:
            self._adds[watch] = None

    def remove(self, watch: Watch) -> None:
        self._adds.pop(watch, None)
        if watch in self._sent:
            self._ends[watch] = None

    def next_poll(self) -> P:
        is_first = not self._sent and not self._open
        adds, ends = _take_page(self._adds), _take_page(self._ends)
        self._number += 1
        self._open.add(self._number)
        self._sent.update(dict.fromkeys(adds, self._number))
        for watch in ends:
            del self._sent[watch]
        columns = *_columns(adds), *_columns(ends)
        return self._poll(self._subscriber, self._number, is_first, *columns)

    def is_open(self, number: int) -> bool:
        """Return whether long poll `number` is unanswered and was not cancelled by `reset`."""
        return number in self._open

    def on_notices(self, number: int, notices: Notices) -> list[Watch]:
        """Handle the reply to poll `number`. Return the watches whose keys may have changed."""
        self._open.remove(number)
        ended = []
        for watch in zip(notices.keys, notices.versions, strict=True):
            # If a later poll has added the watch again, the other end still has it.
            if self._sent.get(watch, number + 1) <= number:
                del self._sent[watch]
                if watch in self._ends:
                    del self._ends[watch]
                else:
                    ended.append(watch)
        return ended

    def reset(self) -> list[Watch]:
        """Cancel and return all key watches, because notifications for them may have been lost."""
        ended = [*(watch for watch in self._sent if watch not in self._ends), *self._adds]
        self._open, self._sent, self._adds, self._ends = set(), {}, Queue(), Queue()
        return ended


class _Subscriber:
    __slots__ = ("held", "id", "may_hold", "notices", "number", "watches")

    def __init__(self, id_: bytes, number: int) -> None:
        self.id, self.number = id_, number
        self.held: ReplyTo | None = None  # the reply address of the poll that waits
        self.may_hold = True
        self.watches: dict[Watch, None] = {}
        self.notices = Queue()


class Subscribers:
    """The server's side of long polling for key changes: holds polls and queues notifications.

    Clients subscribe to a (key, version) pair, called a watch. The constructor takes two callbacks:
    `begin` runs when a watch gets its first subscriber, and `end` when it loses its last.
    """

    def __init__(self, begin: Callable[[Watch], None], end: Callable[[Watch], None]) -> None:
        self._begin, self._end = begin, end
        self._by_id: dict[bytes, _Subscriber] = {}
        self._by_watch: dict[Watch, dict[_Subscriber, None]] = {}
        # When to answer each one's poll, or else to drop it.
        self._deadlines: Deadlines[_Subscriber] = Deadlines()
        self._dropped: list[_Subscriber] = []  # their watches are removed bit by bit
        self._ready: dict[_Subscriber, None] = {}
        self._replies: list[Reply] = []
        self._bytes = 0
        self.count = 0
        """The number of watches, counted once for each subscriber."""

    def on_poll(self, to: ReplyTo, poll: Poll, now: float, may_hold: bool = True) -> None:
        one = self._subscriber_of(poll)
        if one is None:
            self._replies.append(Reply(to, LOST))
            return
        if one.held is not None:
            self._answer(one, now)
        one.held, one.number, one.may_hold = to, poll.number, may_hold
        self._deadlines.set(one, now + HOLD_S)
        for watch in zip(poll.ended_keys, poll.ended_versions, strict=True):
            self._remove(one, watch)
        for watch in zip(poll.keys, poll.versions, strict=True):
            self._add(one, watch)
        if one.notices or not one.watches or not may_hold:
            self._ready[one] = None

    def notify(self, watch: Watch) -> None:
        """Queue a change notification for all subscribers of `watch`, and remove the watch."""
        if (subscribers := self._by_watch.pop(watch, None)) is not None:
            for one in subscribers:
                del one.watches[watch]
                one.notices[watch] = self._ready[one] = None
            self.count -= len(subscribers)
            assert self.count >= 0
            self._end(watch)

    @property
    def is_idle(self) -> bool:
        return not (self._by_id or self._dropped)

    def on_tick(self, now: float) -> None:
        for one in self._deadlines.pop_due(now):
            if one.held is None:
                self._drop(one)
            else:
                self._answer(one, now)
        left = DROPS_PER_TICK
        while self._dropped and left:
            one = self._dropped[-1]
            some = list(islice(chain(one.watches, one.notices), left))
            for watch in some:
                self._remove(one, watch)
            left -= len(some)
            if left:
                self._dropped.pop()

    def drop_all(self) -> None:
        for one in list(self._by_id.values()):
            self._drop(one)

    def take_replies(self, now: float) -> list[Reply]:
        ready, self._ready = self._ready, {}
        for one in ready:
            if one.held is not None:
                self._answer(one, now)
        replies, self._replies = self._replies, []
        return replies

    def _subscriber_of(self, poll: Poll) -> _Subscriber | None:
        """Find or register the subscriber that sent `poll`. Return None to reject the poll."""
        one = self._by_id.get(poll.subscriber)
        if not poll.is_first:
            return one if one is not None and poll.number == one.number + 1 else None
        if one is not None and poll.number <= one.number:
            return None
        if one is not None:
            self._drop(one)
        if self._bytes >= MAX_BYTES:
            return None
        self._bytes += ENTRY_BYTES
        self._by_id[poll.subscriber] = one = _Subscriber(poll.subscriber, poll.number)
        return one

    def _add(self, one: _Subscriber, watch: Watch) -> None:
        if watch in one.watches or watch in one.notices:
            return
        self._bytes += _size(watch)
        if self._bytes > MAX_BYTES:  # the subscriber then reads the key from time to time
            one.notices[watch] = None
            return
        is_new = watch not in self._by_watch
        one.watches[watch] = self._by_watch.setdefault(watch, {})[one] = None
        self.count += 1
        if is_new:
            self._begin(watch)

    def _remove(self, one: _Subscriber, watch: Watch) -> None:
        if watch in one.notices:
            del one.notices[watch]
            self._bytes -= _size(watch)
        elif watch in one.watches:
            del one.watches[watch], self._by_watch[watch][one]
            self._bytes -= _size(watch)
            self.count -= 1
            assert self.count >= 0
            if not self._by_watch[watch]:
                del self._by_watch[watch]
                self._end(watch)

    def _answer(self, one: _Subscriber, now: float) -> None:
        assert one.held is not None, "each poll has one reply"
        page = _take_page(one.notices)
        self._bytes -= sum(map(_size, page))
        pause_ms = 0 if one.may_hold or one.notices else UNHELD_PAUSE_MS
        self._replies.append(Reply(one.held, Notices(*_columns(page), pause_ms)))
        one.held = None
        self._deadlines.set(one, now + FORGET_S)

    def _drop(self, one: _Subscriber) -> None:
        del self._by_id[one.id]
        self._deadlines.discard(one)
        self._bytes -= ENTRY_BYTES
        assert self._bytes >= 0
        if one.held is not None:
            self._replies.append(Reply(one.held, LOST))
            one.held = None
        if one.watches or one.notices:
            self._dropped.append(one)


def _size(watch: Watch) -> int:
    return len(watch[0]) + ENTRY_BYTES


def _take_page(queue: Queue) -> list[Watch]:
    page, size = list[Watch](), 0
    while queue and size < PAGE_BYTES and len(page) < MAX_WATCHES:
        page.append(queue.popitem(last=False)[0])
        size += len(page[-1][0])
    return page


def _columns(watches: Sequence[Watch]) -> tuple[list[bytes], list[int]]:
    return [key for key, _ in watches], [version for _, version in watches]
