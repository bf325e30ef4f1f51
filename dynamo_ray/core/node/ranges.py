"""A storage node's handling of prefix queries, which it answers one page of keys at a time.

A query needs a sorted index of the keys. If there is none, the node builds it in short steps
between other requests, and queries wait until it is complete.
"""

from collections import deque
from collections.abc import Sequence

from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.messages.effects import Effect, Reply, ReplyTo, Wake
from dynamo_ray.core.messages.epochs import OTHER_EPOCH
from dynamo_ray.core.messages.ranges import SIZES, TTLS, Range, Ranged, strip_values
from dynamo_ray.core.node.exact_pages import has_all_votes, left_ms_of, live_summary_of
from dynamo_ray.core.replica.key_index import KeyIndex
from dynamo_ray.core.replica.pages import count_fitting
from dynamo_ray.core.replica.replica import Replica

MAX_KEYS = 1000
PAGE_BYTES = 1024 * 1024
PAUSE_MS, EARLY_MS = 5, 2  # pause in sorting after each tick; how early a timer may fire


class RangeQueries:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._exact: ExactOwner | None = None
        self._indexes = {False: replica.key_index, True: KeyIndex([{}])}
        # Requests that wait for the sorted index. An entry whose message is None will be refused.
        self._waiting: deque[tuple[ReplyTo, Range | None]] = deque()
        self._due_ms: int | None = None

    def begin_exact(self, exact: ExactOwner) -> None:
        self._exact = exact
        self._indexes[True] = KeyIndex(exact.registers.maps)
        exact.registers.keys_after = self._indexes[True].keys_after
        exact.registers.observers.append(self._indexes[True].on_changed)

    def on_request(self, to: ReplyTo, message: Range, now_ms: int) -> Sequence[Effect]:
        if self._indexes[message.exact].build_step():
            return self._answer(to, message, now_ms)
        self._waiting.append((to, message))
        return self._wake(now_ms)

    def on_wake(self, now_ms: int) -> Sequence[Effect]:
        if self._due_ms is None or now_ms + EARLY_MS < self._due_ms:
            return ()
        self._due_ms = None
        to, message = self._waiting[0]
        if message is not None and not self._indexes[message.exact].build_step():
            return self._wake(now_ms)
        self._waiting.popleft()
        answers: Sequence[Reply] = [Reply(to, OTHER_EPOCH)]
        if message is not None:
            answers = self._answer(to, message, now_ms)
        return [*answers, *self._wake(now_ms)] if self._waiting else answers

    def on_ring(self) -> None:
        """Refuse all waiting range requests, because the ring has changed since they arrived."""
        self._waiting = deque((to, None) for to, _ in self._waiting)

    @property
    def is_idle(self) -> bool:
        return not self._waiting

    def on_tick(self, now_ms: int) -> Sequence[Effect]:
        self._indexes[True].on_tick(now_ms)
        # A node's state machines all receive each other's timers, so duplicate timers can build up
        # between ticks. The pause gets rid of them, because `on_wake` ignores early timers.
        self._due_ms = None
        return self._wake(now_ms, PAUSE_MS) if self._waiting else ()

    def _wake(self, now_ms: int, after_ms: int = 0) -> Sequence[Wake]:
        if self._due_ms is not None:
            return ()
        self._due_ms = now_ms + after_ms
        return [Wake(after_ms)]

    def _doubted(self, is_exact: bool) -> frozenset[int]:
        if not is_exact:
            return self._replica.in_doubt
        exact, owned = self._exact, self._replica.owned
        return frozenset(p for p in owned if exact is None or not has_all_votes(exact, p))

    def _answer(self, to: ReplyTo, message: Range, now_ms: int) -> Sequence[Reply]:
        replica, exact, most = self._replica, self._exact, min(message.most, MAX_KEYS)
        index = self._indexes[message.exact]
        doubted = sorted(self._doubted(message.exact))
        if message.dead_at_ms:
            first = index.first_not_dead(message.prefix, message.after, message.dead_at_ms)
            keys = [] if first is None else [first]
            page = Ranged(keys, [b""] * len(keys), not keys, doubted)
            return [Reply(to, page, 0 if replica.queue.is_empty else replica.queue.last)]
        is_whole = message.exact or message.measure == SIZES
        read = index.ranged if is_whole else index.ranged_without_values
        keys, states = read(message.prefix, message.after, most)
        is_last = len(keys) < most
        measures = tuple(map(len, states)) if message.measure == SIZES else ()
        if not message.exact:
            states = [*map(strip_values, states)] if is_whole else states
            if sum(map(len, states)) > PAGE_BYTES:  # siblings can be many
                fits = count_fitting(states, PAGE_BYTES)
                keys, states, is_last = keys[:fits], states[:fits], is_last and fits == len(keys)
            page = Ranged(keys, states, is_last, doubted, (), measures[: len(keys)])
            return [Reply(to, page, replica.queue.pending_at(keys))]
        if exact is None:
            return [Reply(to, Ranged([], [], True, doubted))]
        rows = list(zip(keys, states, strict=True))
        summaries = [live_summary_of(exact, key, one, now_ms) for key, one in rows]
        if message.measure == TTLS:
            measures = tuple(left_ms_of(exact, key, one, now_ms) for key, one in rows)
        cutoffs = sorted(exact.acceptor.cutoffs.items())
        return exact.registers.reply_after_all(
            to, Ranged(keys, summaries, is_last, doubted, cutoffs, measures)
        )
