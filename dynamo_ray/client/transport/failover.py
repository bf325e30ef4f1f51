"""Send a client request to a coordinator, and fail over to another one if necessary."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextvars import Context
from functools import partial
from hashlib import blake2b
from typing import Any, Protocol

from dynamo_ray.client.transport.batching import IsAwaited
from dynamo_ray.client.transport.channels import Channel, Channels, IsAlive, LocalCoordinator
from dynamo_ray.client.transport.expiry_timer import STALL_S
from dynamo_ray.core.client.attempts import NOT_STARTED, Answered, Attempt, Attempts, Effects
from dynamo_ray.core.client.hedging import has_usual_quorum, small_size
from dynamo_ray.core.client.replies import is_final, lacks_owners, select_rows, widened
from dynamo_ray.core.messages.encoding import BadMessageError, from_fields, to_fields, unknown_kind
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.settings import Settings
from dynamo_ray.wire.errors import Failure

GRACE_S = 0.25
# The longest wait for an answer before a ping, and for that ping before a retry elsewhere. It is
# shortened for a short time-out. Small requests are hedged sooner (core/client/hedging.py).
HEDGE_S = 0.2
MIN_HEDGE_S = 0.05
SILENCE_S = 0.5
# How long a reply is still accepted after the time-out, in case the event loop was blocked.
LATE_REPLY_S = 10.0
TOO_LATE = Refused(Code.EXPIRED, "the request timed out before it could be sent to a coordinator")
LOCAL_REFUSALS = {
    Failure.OVERLOADED: Refused(
        Code.OVERLOADED,
        "the client's send buffer is full, because it is sending requests faster than "
        "the coordinator reads them; keep fewer requests in flight",
    ),
    Failure.TOO_LONG: Refused(
        Code.BAD_REQUEST,
        "the request exceeds the maximum size of a network message; send fewer or smaller"
        " values at a time, or raise the setting limits.frame_bytes",
    ),
}


class Pool(Protocol):
    """The client's coordinators, as a request sees them."""

    @property
    def channels(self) -> Channels: ...

    @property
    def settings(self) -> Settings: ...

    def ordered(self, keys: Sequence[bytes] = ()) -> list[Channel]: ...

    def mark_silent(self, channel: Channel, is_alive: Callable[[], bool]) -> None: ...

    def mark_failed(self, channel: Channel) -> None: ...

    def begun(self) -> None: ...

    def ended(self) -> None: ...


def ask_local(
    pool: Pool,
    here: LocalCoordinator,
    message: Any,
    timeout_s: float,
    on_answer: Callable[[Any], None],
    awaits: IsAwaited,
) -> None:
    """Ask the coordinator in this process, and fail over unless its reply is final."""
    ends_at = asyncio.get_running_loop().time() + timeout_s

    def answered(reply: Any) -> None:
        pool.ended()
        if is_final(reply):
            on_answer(reply)
        else:
            left_s = ends_at - asyncio.get_running_loop().time()
            Request(pool, message, left_s, on_answer, awaits, reply)

    pool.begun()
    here.ask(message, timeout_s, answered)


async def ask_channel(pool: Pool, channel: Channel, request: Any, left_s: float) -> Any:
    """Send a request to one coordinator. Return its reply, or None if it fails or falls silent."""
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[Any] = loop.create_future()

    def on_reply(kind: int, fields: list[Any]) -> None:
        if not ended.done():
            try:
                ended.set_result(from_fields(kind, fields))
            except BadMessageError:
                ended.set_result(None)

    def on_failure(_: Failure) -> None:
        if not ended.done():
            ended.set_result(None)

    fields = (channel.remote_expiry(int(left_s * 1000)), *to_fields(request))
    channel.call(request.KIND, fields, on_reply, on_failure, left_s)
    until = loop.time() + left_s
    pool.channels.begun(channel, 1)  # keeps it open
    try:
        while not ended.done():
            is_alive = channel.listen()
            wait_s = min(SILENCE_S, until - loop.time())
            await asyncio.wait({ended}, timeout=max(0.0, wait_s))
            if not ended.done() and (loop.time() >= until or not is_alive()):
                pool.mark_silent(channel, is_alive)
                return None
    finally:
        pool.channels.ended(channel, 1)
    return ended.result()


async def ask_preferred(
    pool: Pool, subject: bytes, request: Any, left_s: float, too_old: list[Channel]
) -> tuple[Any, bool]:
    """Send a request to the coordinator that rendezvous hashing picks for `subject`.

    Returns (reply or None, whether the request may have run). Healthy coordinators are preferred.
    `too_old` lists the coordinators to skip because they do not know this message type. The call
    may append to that list.
    """
    channels = pool.channels
    pool.ordered()  # lets coordinators that have recovered count as healthy again

    def rank(name: str) -> tuple[bool, bool, bytes]:
        return *channels.faults_of(name), blake2b(subject + name.encode(), digest_size=8).digest()

    names = [name for name in channels.all_names() if channels.named().get(name) not in too_old]
    if not names or (channel := await channels.reach(min(names, key=rank))) is None:
        return None, False
    reply = await ask_channel(pool, channel, request, left_s)
    if isinstance(reply, Refused):
        if reply.text == unknown_kind(request.KIND):
            too_old.append(channel)
        elif reply.code in (Code.NOT_READY, Code.UNAVAILABLE):  # leaving, or cut off from nodes
            pool.mark_failed(channel)
    return reply, channel not in too_old


class Request:
    """A client request in flight, with failover between coordinators.

    `on_answer` is called exactly once, with the reply or a Refused message. `Attempts`
    (core/client/attempts.py) decides where to send and what to answer. This class sends, and finds
    out with one timer whether the coordinator that it asked last (`_current`) is silent:

        sent ──no reply yet──► _ping ──after `_patience_s`──► _after_ping ──silent──► next attempt
                                 ▲                                 │ alive
                                 └────────after `_patience_s`──────┘

    The request waits for a coordinator that answers pings, because the delay may be the nodes'. A
    small request does so only until it is overdue (`Hedging.overdue_s`), and a large one until
    `leave_after_s`.

    `_patience_s` never exceeds `_max_patience_s`. It starts lower for the first attempt of a small
    request, and doubles with each ping. So short a silence counts only if `_try_hedge` agrees.

    Most requests end before they need a timer. So `_timer` is None until the channels' shared timer
    calls `start_timer`. `_ends_at` is the caller's deadline, plus `GRACE_S` for the reply's way.
    """

    __slots__ = (
        "_attempts",
        "_awaits",
        "_current",
        "_ends_at",
        "_first",
        "_key_count",
        "_max_patience_s",
        "_on_answer",
        "_original",
        "_patience_s",
        "_pool",
        "_timer",
        "sent_at",
    )

    def __init__(
        self,
        pool: Pool,
        message: Any,
        timeout_s: float,
        on_answer: Callable[[Any], None],
        awaits: IsAwaited,
        first: Any = None,
        sent_to: Channel | None = None,
        waited_s: float = 0.0,
    ) -> None:
        """Send `message` to a coordinator, or take over a request that was already sent once.

        Row i is resent only while `awaits(i)`. To take over a request, pass one of these:

        - `first`: the reply to the first attempt, if that has already arrived.
        - `sent_to`: the channel on which the first attempt is still pending, since `waited_s` ago.
          The caller must then forward that attempt's outcome to `on_reply` or `on_failure`.
        """
        self._pool = pool
        self._on_answer = on_answer
        self._awaits = awaits
        self._original = message
        ordered = pool.ordered(message.keys)
        if sent_to is not None:
            ordered = [sent_to, *[other for other in ordered if other is not sent_to]]
        self._attempts = Attempts(message, ordered)
        self._key_count = len(message.keys)
        self._current: Channel | None = None
        now = asyncio.get_running_loop().time()
        self._ends_at = now + timeout_s + GRACE_S
        self._max_patience_s = min(HEDGE_S, max(MIN_HEDGE_S, timeout_s / 4))
        self._patience_s = self._max_patience_s
        self.sent_at = now - waited_s
        self._first = ordered[0] if ordered and first is None else None  # until it has replied
        self._timer: asyncio.TimerHandle | None = None
        if sent_to is None:
            pool.channels.timer.add(self)
        else:
            self.start_timer()
        pool.begun()
        effects = self._attempts.start()
        if first is not None:
            self._current = pool.ordered()[0]
            effects = self._on_message(self._current, first)
        if sent_to is not None:
            self._current = sent_to
            pool.channels.begun(sent_to, self._key_count)
        else:
            self._perform(effects)

    # ---- attempts and their replies

    def _perform(self, effects: Effects[Channel]) -> None:
        for effect in effects:
            if isinstance(effect, Answered):
                if self._timer is None:
                    self._pool.channels.timer.remove(self)
                else:
                    self._timer.cancel()
                self._pool.ended()
                self._on_answer(effect.reply)
            elif effect.wait_s:
                # A pause past the deadline would turn a refusal into an unknown outcome.
                loop = asyncio.get_running_loop()
                left_s = self._ends_at - GRACE_S - loop.time()
                loop.call_later(max(0.0, min(effect.wait_s, left_s)), self._send, effect)
            else:
                self._send(effect)

    def _send(self, effect: Attempt[Channel]) -> None:
        if self._attempts.answered:
            return
        left_s = self._ends_at - GRACE_S - asyncio.get_running_loop().time()
        if left_s <= 0:
            self._perform(self._attempts.on_reply(TOO_LATE))
            return
        message = effect.message
        rows = None
        if self._current is not None:
            awaited = self._rows_to_resend()
            if not awaited:
                self._perform(self._attempts.on_deadline())
                return
            if len(awaited) < len(message.keys):
                message = select_rows(message, awaited)
                rows = awaited
        channel = effect.coordinator
        self._current = channel
        self._pool.channels.begun(channel, self._key_count)
        channel.call(
            message.KIND,
            (channel.remote_expiry(int(left_s * 1000)), *to_fields(message)),
            partial(self.on_reply, channel, request=effect.message, rows=rows),
            partial(self.on_failure, channel),
            left_s + LATE_REPLY_S,
        )

    def _rows_to_resend(self) -> list[int]:
        # A cancelled put must not be resent, because it could overwrite a later write. One that
        # is stored already cannot, and still needs its flag (rule one-event).
        return [
            at
            for at, row in enumerate(self._attempts.rows)
            if self._awaits(row) or self._attempts.is_stored_already(row)
        ]

    def on_reply(
        self,
        channel: Channel,
        kind: int,
        fields: list[Any],
        request: Any = None,
        rows: Sequence[int] | None = None,
    ) -> None:
        """Handle the reply to `request`, of which only `rows` were sent, if those are given."""
        self._pool.channels.ended(channel, self._key_count)
        if channel is self._first:
            self._first = None
            took_s = asyncio.get_running_loop().time() - self.sent_at
            self._pool.channels.on_latency(channel, self._original, took_s)
        try:
            message = from_fields(kind, fields)
        except BadMessageError as error:
            message = Refused(
                Code.UNKNOWN,
                f"cannot decode the coordinator's reply: {error} (check that the client and the "
                "cluster run compatible releases)",
            )
        if rows is not None:
            message = widened(request, rows, message)
        self._perform(self._on_message(channel, message, request or self._original))

    def _on_message(self, channel: Channel, message: Any, request: Any = None) -> Effects[Channel]:
        if isinstance(message, Refused) and message.code in NOT_STARTED:
            self._pool.mark_failed(channel)
            if message.code == Code.EXPIRED:
                channel.listen()  # re-measure the clock offset, which a blocked loop can skew
        elif lacks_owners(message):
            is_retry = not self._attempts.is_first
            is_usual = has_usual_quorum(self._original, self._pool.settings)
            others = self._pool.channels.on_lacking_owners(channel, is_retry, is_usual)
            return self._attempts.on_reply(message, request, others)
        return self._attempts.on_reply(message, request)

    def on_failure(self, channel: Channel, failure: Failure) -> None:
        self._pool.channels.ended(channel, self._key_count)
        if failure is Failure.LOST:
            self._pool.mark_failed(channel)
        if failure in LOCAL_REFUSALS:
            self._perform(self._attempts.on_reply(LOCAL_REFUSALS[failure]))
        else:
            if failure is Failure.UNSENT:  # the client may have exchanged its coordinators
                self._attempts.add(self._connected())
            self._perform(self._attempts.on_failure(failure.maybe_received))

    def _connected(self) -> list[Channel]:
        return [channel for channel in self._pool.ordered() if channel.connected]

    # ---- the timer

    def start_timer(self) -> None:
        """Schedule the first check of whether the coordinator is alive."""
        loop = asyncio.get_running_loop()
        wait_s = self._max_patience_s
        if self._first is not None and (size := small_size(self._original)):
            self._patience_s = 0.0  # until the first ping
            wait_s = min(wait_s, self._pool.channels.ping_after_s(self._first, size))
        wait_s = max(0.0, self.sent_at + wait_s - loop.time())
        self._timer = loop.call_later(wait_s, self._ping, context=Context())

    def _ping(self) -> None:
        """Ping the current coordinator. If the wait is short, ping others too, for comparison."""
        if self._current is None:
            self._patience_s = self._max_patience_s
            self._set_timer(self._ping)
            return
        if not self._attempts.is_first:
            self._patience_s = self._max_patience_s
        elif self._patience_s < self._max_patience_s:
            wait_s = max(self._patience_s, self._pool.channels.hedge_after_s(self._current))
            self._patience_s = min(self._max_patience_s, wait_s)
        due = asyncio.get_running_loop().time() + self._patience_s
        is_alive = self._current.listen()
        is_other_alive = None
        if self._patience_s < self._max_patience_s:
            is_other_alive = self._pool.channels.listen_to_others(self._current)
        self._set_timer(self._after_ping, self._current, is_alive, is_other_alive, due)

    def _after_ping(
        self, channel: Channel, is_alive: IsAlive, is_other_alive: IsAlive | None, due: float
    ) -> None:
        """Ask another coordinator too if `channel` is silent or overdue, and plan the next ping."""
        loop = asyncio.get_running_loop()
        waited_s = self._patience_s
        self._patience_s = min(self._max_patience_s, 2 * waited_s)
        was_blocked = loop.time() > due + waited_s  # the event loop may then have unread replies
        if was_blocked or is_alive():
            if was_blocked or not self._try_overdue_hedge(channel):
                self._set_timer(self._ping)
                return
        elif is_other_alive is not None and not self._try_hedge(channel, is_other_alive, waited_s):
            self._ping()  # at once, or pauses would double the time until failover
            return
        if is_other_alive is None and small_size(self._original):
            # Several coordinators may hang, so the next one is pinged as soon as it is asked.
            self._timer = loop.call_later(0, self._ping)
        else:
            self._set_timer(self._ping)
        self._pool.mark_silent(channel, is_alive)
        self._perform(self._attempts.on_silence(channel, self._connected()))

    def _try_hedge(self, channel: Channel, is_other_alive: IsAlive, waited_s: float) -> bool:
        """Return whether only `channel` is late, and the budget allows a hedge. If so, spend it."""
        channels = self._pool.channels
        is_late = self._attempts.is_first and channels.hedge_after_s(channel) <= 2 * waited_s
        return is_late and is_other_alive() and channels.try_hedge(channel, self._key_count)

    def _try_overdue_hedge(self, channel: Channel) -> bool:
        """Return whether to hedge although `channel` answers pings. If so, spend the budget."""
        if not self._attempts.is_first:
            return False
        channels, timeout_s = self._pool.channels, self._ends_at - GRACE_S - self.sent_at
        waited_s = asyncio.get_running_loop().time() - self.sent_at
        if channels.leave_after_s(channel, self._original, timeout_s) <= waited_s < timeout_s:
            return channels.try_leave(channel) or channels.try_hedge(channel, self._key_count)
        is_overdue = channels.overdue_s(channel, self._original, timeout_s) <= waited_s < timeout_s
        return is_overdue and channels.try_hedge(channel, self._key_count)

    def _set_timer(self, act: Callable[..., None], *args: Any) -> None:
        """Call `act` after `_patience_s`, unless the deadline comes first."""
        loop = asyncio.get_running_loop()
        left_s = self._ends_at - loop.time()
        if left_s > self._patience_s:
            self._timer = loop.call_later(self._patience_s, act, *args)
        else:
            self._timer = loop.call_later(left_s, self._on_deadline)

    def _on_deadline(self, due: float | None = None, stall_s: float = STALL_S) -> None:
        """Time out, unless the event loop was blocked, so that a reply may be waiting unread."""
        loop = asyncio.get_running_loop()
        now = loop.time()
        if now > (due or self._ends_at) + stall_s:
            # Double the tolerance, so that a loop that is always busy still times out eventually.
            self._timer = loop.call_later(GRACE_S, self._on_deadline, now + GRACE_S, 2 * stall_s)
        else:
            self._perform(self._attempts.on_deadline())
