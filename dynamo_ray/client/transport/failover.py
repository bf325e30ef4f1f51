"""Performs the effects of a client's call: sends, pings and wakes. core/client/call.py decides."""

import asyncio
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from hashlib import blake2b
from typing import Any

from dynamo_ray.client.transport.batching import OnAnswer
from dynamo_ray.client.transport.channels import EXCHANGE_S, Channel
from dynamo_ray.client.transport.flow_control import FlowControl
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.client.attempts import Attempt
from dynamo_ray.core.client.call import UNREACHED, Answer, Call, Effects, Ping
from dynamo_ray.core.client.replies import REPLIES
from dynamo_ray.core.messages.encoding import BadMessageError, from_fields, to_fields
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.process import runtime
from dynamo_ray.wire.calls import Callbacks
from dynamo_ray.wire.errors import Failure

# How long a reply is still accepted after the time-out, in case the event loop was blocked.
LATE_REPLY_S = 10.0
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


@dataclass(slots=True, eq=False)
class Request:
    """The driver of one call."""

    traffic: FlowControl
    call: Call[Channel]
    weight: int  # the estimated size in bytes
    on_answer: OnAnswer
    _held: tuple[int, float] | None = None  # its weight in the congestion window, and since when
    _pings: Collection[tuple[Channel, Callable[[], bool]]] = ()  # whether each was heard since

    def send(self) -> None:
        session, call = self.traffic.session, self.call
        if session.opening is not None:
            session.opening.add_done_callback(lambda _: self.send())
            return
        session.begun()
        ordered, now = session.ordered(call.message.keys), self._now()
        if not ordered and session.channels.can_open:
            self._perform(call.start_later(now))
        else:
            self._perform(call.start(ordered[0] if ordered else None, now))

    def resume(self, channel: Channel) -> tuple[*Callbacks, float]:
        """Take over an attempt that the fast path has sent. Return how to await its reply."""
        self.traffic.session.begun()
        (attempt,) = self.call.start(channel, self.call.since)
        assert isinstance(attempt, Attempt)
        self._count(attempt)
        self._perform([])
        return self._awaiting(attempt)

    def on_wake(self, now: float) -> None:
        heard = [channel for channel, is_heard in self._pings if is_heard()]
        self.traffic.timeouts.on_wall_time(runtime.wall_s(), now)
        effects = self.call.on_wake(heard, now)
        for channel, _ in self._pings:
            self.traffic.session.refresh_if_unhealthy(channel)
        self._perform(effects)

    def _now(self) -> float:
        now = self.traffic.loop.time()
        self.traffic.timeouts.on_wall_time(runtime.wall_s(), now)
        return now

    def _perform(self, effects: Effects[Channel]) -> None:
        for effect in effects:
            if isinstance(effect, Attempt):
                self._count(effect)
                self._send(effect)
            elif isinstance(effect, Ping):
                self._pings = [(channel, channel.listen()) for channel in effect.coordinators]
            else:
                self._answer(effect)
        if not self.call.is_answered:
            self.traffic.timer.set(self, self.call.wake_at)

    def _count(self, attempt: Attempt[Channel]) -> None:
        if self._held is None:
            weight = self.weight * len(attempt.rows) // len(self.call.message.keys)
            self._held = weight, attempt.sent_at
            self.traffic.began(weight, attempt.sent_at - self.call.since)
        self.traffic.channels.begun(attempt.coordinator, len(attempt.rows))

    def _send(self, attempt: Attempt[Channel]) -> None:
        if (here := self.traffic.channels.here) is not None:
            here.ask(attempt.message, attempt.expires_in_s, partial(self._on_reply, attempt))
        else:
            kind, fields = encoded(attempt)
            # It arrives in `CoordinatorServer.on_message` (server/coordinator/server.py).
            attempt.coordinator.call(kind, fields, *self._awaiting(attempt))

    def _awaiting(self, attempt: Attempt[Channel]) -> tuple[*Callbacks, float]:
        wait_s = attempt.timeout_s + LATE_REPLY_S
        return partial(self._on_fields, attempt), partial(self._on_failure, attempt), wait_s

    def _on_fields(self, attempt: Attempt[Channel], kind: int, fields: list[Any]) -> None:
        reply = _decoded(kind, fields)
        if type(reply) not in (REPLIES[type(attempt.message)], Refused):
            reply = _undecodable(f"it is a {type(reply).__name__}")
        self._on_reply(attempt, reply)

    def _on_reply(self, attempt: Attempt[Channel], reply: Any) -> None:
        traffic, channel = self.traffic, attempt.coordinator
        traffic.channels.ended(channel, len(attempt.rows))
        if isinstance(reply, Refused) and reply.code == Code.NOT_READY:
            traffic.session.redialling.on_not_ready(channel)
        effects = self.call.on_reply(attempt, reply, self._now())
        if isinstance(reply, Refused):
            traffic.session.refresh_if_unhealthy(channel)
            if reply.code == Code.EXPIRED:
                channel.listen()  # re-measure the clock offset, which a blocked loop can skew
        self._perform(effects)

    def _on_failure(self, attempt: Attempt[Channel], failure: Failure) -> None:
        traffic, why = self.traffic, LOCAL_REFUSALS.get(failure, UNREACHED)
        traffic.channels.ended(attempt.coordinator, len(attempt.rows))
        effects = self.call.on_failure(attempt, failure.maybe_received, self._now(), why)
        traffic.session.refresh_if_unhealthy(attempt.coordinator)
        traffic.session.hurry_if_unconnected()
        self._perform(effects)

    def _answer(self, answer: Answer) -> None:
        traffic, held, self._held = self.traffic, self._held, None
        if not answer.open_rows:
            traffic.timer.discard(self)
            traffic.session.ended()
        if held is not None:
            traffic.ended(*held, answer.reply)
        self.on_answer(answer)
        if held is not None:
            traffic.check_idle()  # only now, because an answered batch begins a burst


def encoded(attempt: Attempt[Channel]) -> tuple[int, tuple[Any, ...]]:
    """Return the kind and the fields of an attempt's request."""
    expiry = attempt.coordinator.remote_expiry(round(attempt.expires_in_s * 1000))
    return attempt.message.KIND, (expiry, *to_fields(attempt.message))


def _decoded(kind: int, fields: list[Any]) -> Any:
    try:
        return from_fields(kind, fields)
    except BadMessageError as error:
        return _undecodable(str(error))


def _undecodable(why: str) -> Refused:
    advice = "check that the client and the cluster run compatible releases"
    return Refused(Code.UNKNOWN, f"cannot decode the coordinator's reply: {why} ({advice})")


async def ask_channel(session: Session, channel: Channel, request: Any, left_s: float) -> Any:
    """Make one attempt of a request without keys. Return None if it fails or gets no reply."""
    loop, channels = asyncio.get_running_loop(), session.channels
    ended: asyncio.Future[Any] = loop.create_future()
    attempt = Attempt(channels.coordinators, channel, request, loop.time(), left_s)
    channel.call(
        *encoded(attempt),
        lambda kind, fields: ended.set_result(_decoded(kind, fields)),
        lambda _: ended.set_result(None),
        left_s,
    )
    channels.begun(channel, 1)  # keeps it open
    try:
        while not ended.done():
            pings = [one.listen() for one in attempt.pinged]
            wake_at = min(attempt.wake_at, attempt.sent_at + left_s)
            await asyncio.wait({ended}, timeout=wake_at - loop.time())
            heard = [channel for is_heard in pings if is_heard()]
            if ended.done() or wake_at < attempt.wake_at:
                break
            if attempt.on_wake(heard, max(wake_at, loop.time())):
                session.refresh_if_unhealthy(channel)
                # Unlike a hedge, this loses the reply.
                if channels.is_unhealthy(channel, min(EXCHANGE_S, left_s / 2)):
                    break
    finally:
        channels.ended(channel, 1)
    reply = ended.result() if ended.done() else None
    if isinstance(reply, Refused) and reply.code == Code.NOT_READY:
        session.redialling.on_not_ready(channel)
    return reply


async def ask_preferred(
    session: Session, subject: bytes, request: Any, left_s: float
) -> tuple[Any, bool]:
    """Send a request to the coordinator that rendezvous hashing picks for `subject`.

    Returns (reply or None, whether the request may have run). Healthy coordinators are preferred.
    """
    channels = session.channels
    session.ordered()  # asks for a new view if none is connected

    def rank(name: str) -> tuple[bool, bool, bytes]:
        return *channels.faults_of(name), blake2b(subject + name.encode(), digest_size=8).digest()

    names = channels.all_names()
    if not names or (channel := await channels.reach(min(names, key=rank))) is None:
        return None, False
    reply = await ask_channel(session, channel, request, left_s)
    if isinstance(reply, Refused) and reply.code in (Code.NOT_READY, Code.UNAVAILABLE):
        channels.coordinators.on_failed(channel, channels.now())  # it leaves, or is cut off
        session.refresh_if_unhealthy(channel)
    return reply, True
