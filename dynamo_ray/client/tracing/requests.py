"""Send requests with tracing, for clients that have the `trace` option."""

import asyncio
import json
import logging
from collections.abc import Callable, Hashable
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

from dynamo_ray.client.arguments import Row
from dynamo_ray.client.exact.operations import ExactGets, ExactWrites
from dynamo_ray.client.tracing.spans import SpannedSession, with_spans
from dynamo_ray.client.tracing.traces import Attempt, Trace, steps_of
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.client.transport.channels import Channel, OnReply
from dynamo_ray.client.transport.failover import Request, encoded
from dynamo_ray.client.transport.flow_control import FlowControl
from dynamo_ray.client.transport.operations import (
    ClockOperations,
    GetOperations,
    OperationKind,
    PutOperations,
)
from dynamo_ray.client.transport.reply_errors import error_of_key, error_of_request
from dynamo_ray.client.transport.shared_sessions import SharedSession
from dynamo_ray.core.client import attempts
from dynamo_ray.core.client.call import Answer
from dynamo_ray.core.client.replies import has_writes
from dynamo_ray.core.messages.exact import ClientExact, Kind
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientPut,
    ClientTraced,
    Code,
    Refused,
    Traced,
)
from dynamo_ray.errors import WrongTypeError
from dynamo_ray.process import runtime
from dynamo_ray.wire.errors import Failure

_log = logging.getLogger("dynamo_ray.client")

TraceFunction = Callable[[Trace], Any]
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
        self.traffic = traffic = FlowControl(shared.session, shared.loop)
        self.add_on_state = shared.add_on_state
        terms = traffic, partial(_TracedRequest, on_trace)
        self.puts, self.gets = _Puts(_Clocks(*terms), *terms), _Gets(*terms)
        self.exact_gets, self.exact_writes = _ExactGets(*terms), _ExactWrites(*terms)
        self.turns, self.exact_locks = shared.turns, shared.exact_locks
        self.waits = shared.waits
        self.single_requests = cast("Any", SimpleNamespace(sender=None))  # no fast path

    async def leave(self, wait_s: float) -> None:
        await self.origin.leave(wait_s)


class _Unbatched(OperationKind):
    # Disables batching, so that each operation gets its own trace.
    def add(
        self, row: Row, options: BatchOptions, client: Hashable = None, has_begun: bool = False
    ) -> asyncio.Future[Any]:
        self.check(row)
        loop = self._traffic.loop
        future: asyncio.Future[Any] = loop.create_future()
        self.request_for(row, options, future, loop.time()).send()
        return future


class _Clocks(_Unbatched, ClockOperations):
    pass


class _Puts(_Unbatched, PutOperations):
    pass


class _Gets(_Unbatched, GetOperations):
    pass


class _ExactGets(_Unbatched, ExactGets):
    pass


class _ExactWrites(_Unbatched, ExactWrites):
    pass


class _TracedRequest(Request):
    """The driver of a traced call. `attempts` has the record of each attempt in `_sent`."""

    def __init__(self, on_trace: TraceFunction, *terms: Any) -> None:
        super().__init__(*terms)
        self.call.is_traced = True
        self.session, self.message, self._on_trace = (
            self.traffic.session,
            self.call.message,
            on_trace,
        )
        self._began, self._at_ms = runtime.monotonic(), round(runtime.wall_s() * 1000, 3)
        self._context = copy_context()
        self._sent: list[attempts.Attempt[Channel]] = []
        self.attempts: list[Attempt] = []

    def now_ms(self) -> float:
        return round(1000 * (runtime.monotonic() - self._began), 3)

    def _answer(self, answer: Answer) -> None:
        if not answer.open_rows:
            for at, sent in enumerate(self._sent):
                if sent.is_given_up and self.attempts[at].until_ms is None:
                    self.attempts[at] = replace(self.attempts[at], said="no sign of life")
            try:
                self._context.run(self._on_trace, self._trace(answer.reply))
            except Exception:
                _log.exception("a client's trace callback raised an exception")
        super()._answer(answer)

    def _trace(self, reply: Any) -> Trace:
        message, settings = self.message, self.session.settings
        if isinstance(message, ClientExact):
            needed = settings.n // 2 + 1
        elif isinstance(message, ClientPut | ClientClocks):
            needed = message.options.quorum or settings.w
        else:
            needed = message.options.quorum or settings.r
        took_ms = self.now_ms()
        answers = [one for one in self.attempts if one.answered_ms is not None]
        if answers and answers[-1] is self.attempts[-1]:
            took_ms = answers[-1].answered_ms or took_ms  # excludes the delay caused by tracing
        if isinstance(message, ClientClocks) and answers and not self._error(reply, needed):
            last = answers[-1]  # such a read ends with its answer, as it repairs nothing
            steps = [replace(x, said="unneeded") if x.said == "silent" else x for x in last.steps]
            self.attempts[self.attempts.index(last)] = replace(last, steps=tuple(steps))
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

    def _send(self, attempt: attempts.Attempt[Channel]) -> None:
        channel, named = attempt.coordinator, self.session.channels.named()
        name = next((name for name, one in named.items() if one is channel), "coordinator")
        (kind, fields), (on_reply, on_failure, timeout_s) = (
            encoded(attempt),
            self._awaiting(attempt),
        )
        at, (expires, *arguments) = len(self._sent), fields
        self._sent.append(attempt)
        self.attempts.append(Attempt(name, self.now_ms()))

        def replied(kind_of_reply: int, reply: list[Any]) -> None:
            if kind_of_reply == Traced.KIND:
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
        channel.call(ClientTraced.KIND, message, replied, failed, timeout_s)

    def _replied(
        self, index: int, on_reply: OnReply, outcome: str, kind: int, fields: list[Any]
    ) -> None:
        if kind == Refused.KIND:
            outcome = f"refused: {fields[1] if len(fields) > 1 else Code(fields[0]).name.lower()}"
        self._end(index, outcome)
        on_reply(kind, fields)

    def _end(self, index: int, outcome: str, **more: Any) -> None:
        until_ms = self.now_ms()
        self.attempts[index] = replace(
            self.attempts[index], until_ms=until_ms, said=outcome, **more
        )

    def _record_steps(self, index: int, outcome: str, report: dict[str, Any]) -> None:
        # Convert the coordinator's times to the client's, assuming equal delay in both directions.
        one, now_ms = self.attempts[index], self.now_ms()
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
    return "clock" if isinstance(message, ClientClocks) else "get"
