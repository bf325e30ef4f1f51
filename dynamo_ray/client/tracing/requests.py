"""Send requests with tracing, for clients that have the `trace` option."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Callable, Hashable, Sequence
from contextvars import copy_context
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from types import SimpleNamespace
from typing import Any, cast

from dynamo_ray.client.arguments import Row
from dynamo_ray.client.exact.operations import ExactGets, ExactWrites
from dynamo_ray.client.tracing.spans import SpannedSession, with_spans
from dynamo_ray.client.tracing.traces import Attempt, Trace, steps_of
from dynamo_ray.client.transport.batching import BatchOptions, IsAwaited
from dynamo_ray.client.transport.channels import Channel, IsAlive, OnFailure, OnReply
from dynamo_ray.client.transport.failover import Request
from dynamo_ray.client.transport.flow_control import FlowControl
from dynamo_ray.client.transport.operations import GetOperations, OperationKind, PutOperations
from dynamo_ray.client.transport.reply_errors import error_of_key, error_of_request
from dynamo_ray.client.transport.session import Session
from dynamo_ray.client.transport.shared_sessions import SharedSession
from dynamo_ray.core.client.replies import has_writes
from dynamo_ray.core.messages.encoding import unknown_kind
from dynamo_ray.core.messages.exact import ClientExact, Kind
from dynamo_ray.core.messages.messages import ClientPut, ClientTraced, Code, Refused, Traced
from dynamo_ray.errors import DynamoError, WrongTypeError
from dynamo_ray.process import runtime
from dynamo_ray.wire.errors import Failure

_log = logging.getLogger("dynamo_ray.client")

TraceFunction = Callable[[Trace], Any]
NO_STEPS = "answered; it runs an earlier version, which reports no steps"
ENDS = {
    Failure.LOST: "connection lost",
    Failure.UNSENT: "not reached",
    Failure.TIMED_OUT: "no answer",
}


def traced(shared: SharedSession, trace: Any) -> SharedSession:
    on_trace = check_trace(trace)
    if isinstance(shared, SpannedSession):
        return with_spans(TracedSession(shared.inner, on_trace))
    return TracedSession(shared, on_trace)


class TracedSession(SharedSession):
    def __init__(self, shared: SharedSession, on_trace: TraceFunction) -> None:
        self.origin: SharedSession = shared.origin if isinstance(shared, TracedSession) else shared
        self.session, self.loop, self.on_trace = shared.session, shared.loop, on_trace
        session = cast("Session", _RecordingSession(shared.session, on_trace))
        self.traffic = traffic = FlowControl(session, shared.loop)
        self.add_on_state = shared.add_on_state
        self.puts, self.gets = _Puts(traffic), _Gets(traffic)
        self.exact_gets, self.exact_writes = _ExactGets(traffic), _ExactWrites(traffic)
        self.turns, self.exact_locks = shared.turns, shared.exact_locks
        self.waits = shared.waits
        self.single_requests = cast("Any", SimpleNamespace(sender=None))  # no fast path

    async def leave(self, wait_s: float) -> None:
        await self.origin.leave(wait_s)


class _Unbatched(OperationKind):
    # Disables batching, so that each operation gets its own trace.
    def add(self, row: Row, options: BatchOptions, client: Hashable = None) -> asyncio.Future[Any]:
        self.check(row)
        loop = self._traffic.loop
        future: asyncio.Future[Any] = loop.create_future()
        settle = partial(self._settle_one, future)
        self.send(tuple(zip(row)), options, loop.time(), settle, lambda row: not future.done())
        return future


class _Puts(_Unbatched, PutOperations):
    pass


class _Gets(_Unbatched, GetOperations):
    pass


class _ExactGets(_Unbatched, ExactGets):
    pass


class _ExactWrites(_Unbatched, ExactWrites):
    pass


@dataclass
class _RecordingSession:
    session: Session
    on_trace: TraceFunction

    @property
    def settings(self) -> Any:
        return self.session.settings

    def explained(self, error: DynamoError) -> DynamoError:
        return self.session.explained(error)

    def ask(
        self, message: Any, timeout_s: float, on_answer: Callable[[Any], None], awaits: IsAwaited
    ) -> None:
        recorder = _Recorder(self.session, message, self.on_trace, on_answer)
        Request(recorder, message, timeout_s, recorder.end, awaits)  # type: ignore[arg-type]


@dataclass(eq=False)
class _Recorder:
    """A proxy of the Session for one traced request, which records each attempt to send it."""

    session: Session
    message: Any
    on_trace: TraceFunction
    on_answer: Callable[[Any], None]

    def __post_init__(self) -> None:
        self._traced: dict[Channel, _TracedChannel] = {}
        self._began, self._at_ms = runtime.monotonic(), round(runtime.wall_s() * 1000, 3)
        self._context = copy_context()
        self.attempts: list[Attempt] = []
        self.timer = self.session.channels.timer

    def now_ms(self) -> float:
        return round(1000 * (runtime.monotonic() - self._began), 3)

    def end(self, reply: Any) -> None:
        try:
            self._context.run(self.on_trace, self._trace(reply))
        except Exception:
            _log.exception("a client's trace callback raised an exception")
        self.on_answer(reply)

    # ---- the Pool protocol (transport/failover.py)

    @property
    def channels(self) -> _Recorder:
        # This class also implements the methods of Channels that a request uses.
        return self

    def ordered(self, keys: Sequence[bytes] = ()) -> list[Channel]:
        return [self._traced_channel(channel) for channel in self.session.ordered(keys)]

    def ping_after_s(self, traced: _TracedChannel, size: int) -> float:
        return self.session.channels.ping_after_s(traced.channel, size)

    def hedge_after_s(self, traced: _TracedChannel) -> float:
        return self.session.channels.hedge_after_s(traced.channel)

    def overdue_s(self, traced: _TracedChannel, request: Any, timeout_s: float) -> float:
        """Return infinity, because a traced request waits for slow nodes by design."""
        return inf

    leave_after_s = overdue_s

    @property
    def settings(self) -> Any:
        return self.session.settings

    def on_lacking_owners(
        self, traced: _TracedChannel, is_retry: bool, is_usual: bool
    ) -> list[Channel]:
        others = self.session.channels.on_lacking_owners(traced.channel, is_retry, is_usual)
        return list(map(self._traced_channel, others))

    def on_latency(self, traced: _TracedChannel, request: Any, took_s: float) -> None:
        """Ignore a traced request's latency, because its reply waits for the end of the trace."""

    def listen_to_others(self, traced: _TracedChannel) -> IsAlive:
        return self.session.channels.listen_to_others(traced.channel)

    def try_hedge(self, traced: _TracedChannel, keys: int) -> bool:
        return self.session.channels.try_hedge(traced.channel, keys)

    def _traced_channel(self, channel: Channel) -> Channel:
        traced = self._traced.get(channel)
        if traced is None:
            named = self.session.channels.named()
            name = next((name for name, one in named.items() if one is channel), "coordinator")
            traced = self._traced[channel] = _TracedChannel(channel, name, self)
        return traced

    def mark_silent(self, traced: _TracedChannel, is_alive: IsAlive) -> None:
        traced.note("no sign of life")
        self.session.mark_silent(traced.channel, is_alive)

    def mark_failed(self, traced: _TracedChannel) -> None:
        self.session.mark_failed(traced.channel)

    def begun(self, traced: _TracedChannel | None = None, work: int = 0) -> None:
        if traced is None:
            self.session.begun()
        else:
            self.session.channels.begun(traced.channel, work)

    def ended(self, traced: _TracedChannel | None = None, work: int = 0) -> None:
        if traced is None:
            self.session.ended()
        else:
            self.session.channels.ended(traced.channel, work)

    # ---- the trace

    def _trace(self, reply: Any) -> Trace:
        message, settings = self.message, self.session.settings
        if isinstance(message, ClientExact):
            needed = settings.n // 2 + 1
        elif isinstance(message, ClientPut):
            needed = message.options.quorum or settings.w
        else:
            needed = message.options.quorum or settings.r
        took_ms = self.now_ms()
        answers = [one for one in self.attempts if one.answered_ms is not None]
        if answers and answers[-1] is self.attempts[-1]:
            took_ms = answers[-1].answered_ms or took_ms  # excludes the delay caused by tracing
        return Trace(
            operation_of(message),
            tuple(message.keys),
            self._at_ms,
            took_ms,
            needed,
            settings.n,
            self._error(reply, needed),
            tuple(self.attempts),
        )

    def _error(self, reply: Any, needed: int) -> str:
        is_write = has_writes(self.message)
        if isinstance(reply, Refused):
            return str(error_of_request(reply, is_write, needed))
        if not reply.failures:
            return ""
        first = str(error_of_key(reply.failures[0], is_write, self.session.settings.limits))
        count = len(reply.failures)
        return first if count == 1 else f"{count} of {len(self.message.keys)} keys: {first}"


class _TracedChannel:
    def __init__(self, channel: Channel, name: str, record: _Recorder) -> None:
        self.channel = channel
        self._name = name
        self._record = record
        self.listen = channel.listen
        self.remote_expiry = channel.remote_expiry
        self.set_address = channel.set_address
        self.close = channel.close

    @property
    def connected(self) -> bool:
        return self.channel.connected

    def call(
        self,
        kind: int,
        fields: Sequence[Any],
        on_reply: OnReply,
        on_failure: OnFailure,
        timeout_s: float | None = None,
    ) -> int:
        expires, *arguments = fields
        at, from_ms = len(self._record.attempts), self._record.now_ms()
        self._record.attempts.append(Attempt(self._name, from_ms))

        def replied(kind_of_reply: int, reply: list[Any]) -> None:
            if kind_of_reply == Refused.KIND and reply[1:] == [unknown_kind(ClientTraced.KIND)]:
                without_steps = partial(self._replied, at, on_reply, NO_STEPS)
                self.channel.call(kind, fields, without_steps, failed, timeout_s)
            elif kind_of_reply == Traced.KIND:
                inner, answer, steps = reply
                said = f"refused: {answer[1]}" if inner == Refused.KIND else "answered"
                self._record_steps(at, said, json.loads(steps))
                on_reply(inner, answer)
            else:
                self._replied(at, on_reply, "answered", kind_of_reply, reply)

        def failed(failure: Failure) -> None:
            self._end(at, ENDS.get(failure, f"not asked: {failure}"))
            on_failure(failure)

        message = (expires, kind, arguments)
        return self.channel.call(ClientTraced.KIND, message, replied, failed, timeout_s)

    def note(self, outcome: str) -> None:
        attempts = self._record.attempts
        for index in range(len(attempts)):
            if attempts[index].coordinator == self._name and attempts[index].until_ms is None:
                attempts[index] = replace(attempts[index], said=outcome)

    def _replied(
        self, index: int, on_reply: OnReply, outcome: str, kind: int, fields: list[Any]
    ) -> None:
        if kind == Refused.KIND:
            outcome = f"refused: {fields[1] if len(fields) > 1 else Code(fields[0]).name.lower()}"
        self._end(index, outcome)
        on_reply(kind, fields)

    def _end(self, index: int, outcome: str, **more: Any) -> None:
        attempts = self._record.attempts
        until_ms = self._record.now_ms()
        attempts[index] = replace(attempts[index], until_ms=until_ms, said=outcome, **more)

    def _record_steps(self, index: int, outcome: str, report: dict[str, Any]) -> None:
        # Convert the coordinator's times to the client's, assuming equal delay in both directions.
        one, now_ms = self._record.attempts[index], self._record.now_ms()
        network_ms = max(0.0, now_ms - one.from_ms - report["ended_ms"])
        begun_ms = one.from_ms + network_ms / 2
        self._end(
            index,
            outcome,
            decided_ms=round(begun_ms + report["answered_ms"], 3),
            answered_ms=round(one.from_ms + network_ms + report["answered_ms"], 3),
            passed_by=tuple(report.get("passed_by", ())),
            steps=steps_of(report, begun_ms),
        )


def check_trace(trace: Any) -> TraceFunction:
    """Validate and return a `trace` callback. Raises WrongTypeError if it is not callable."""
    if not callable(trace):
        raise WrongTypeError(f"trace must be a callback function, not {type(trace).__name__}")
    return cast("TraceFunction", trace)


def operation_of(message: Any) -> str:
    if isinstance(message, ClientExact):
        kinds = {Kind(kind).name.lower() for kind in message.kinds}
        return f"exact {kinds.pop() if len(kinds) == 1 else 'write'}"
    if isinstance(message, ClientPut):
        return "delete" if all(value is None for value in message.values) else "put"
    return "get"
