"""OpenTelemetry instrumentation: record each client operation as a span.

Spans are recorded only if the program sets a tracer provider before it connects. This module never
imports OpenTelemetry itself, so programs that do not use it pay nothing.
"""

import sys
import time
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from functools import partial
from typing import Any, cast

from dynamo_ray.client.arguments import Columns, Row
from dynamo_ray.client.blocking.direct import DirectCalls
from dynamo_ray.client.exact.operations import ForgottenError
from dynamo_ray.client.tracing.traces import Attempt, Step, Trace
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.client.transport.shared_sessions import SharedSession
from dynamo_ray.core.messages.exact import Kind
from dynamo_ray.errors import DynamoError

API = "opentelemetry.trace"
SYSTEM = "dynamo_ray"
FAILED = frozenset({"refused", "lost", "unreached", "silent"})


def _api() -> Any:
    api = sys.modules.get(API)
    if api is None or not hasattr(api, "ProxyTracerProvider"):  # absent, or still being imported
        return None
    unset = api.ProxyTracerProvider, api.NoOpTracerProvider
    return None if isinstance(api.get_tracer_provider(), unset) else api


def with_spans(shared: SharedSession) -> SharedSession:
    api = _api()
    return shared if api is None else SpannedSession(shared, api)


class SpannedSession(SharedSession):
    def __init__(self, shared: SharedSession, api: Any) -> None:
        vars(self).update(vars(shared))
        self.inner = shared
        self.spans = spans = _Spans(shared, api)
        kinds: Any = shared.gets, shared.puts, shared.exact_gets, shared.exact_writes
        with_spans: Any = [_SpannedOperations(spans, kind) for kind in kinds]
        self.gets, self.puts, self.exact_gets, self.exact_writes = with_spans
        single_requests: Any = _SpannedSingleRequests(spans, shared.single_requests)
        self.single_requests = single_requests

    async def leave(self, wait_s: float) -> None:
        await self.inner.leave(wait_s)


class _Spans:
    def __init__(self, shared: SharedSession, api: Any) -> None:
        self._api = api
        self._tracer = api.get_tracer("dynamo_ray")
        try:
            self._cluster = shared.session.config.name
        except ValueError:  # the config has not been received yet
            self._cluster = ""

    def _start(self, operation: str, keys: int | None = None, began_ns: int | None = None) -> Any:
        attributes: dict[str, Any] = {"db.system.name": SYSTEM, "db.operation.name": operation}
        if self._cluster:
            attributes["db.namespace"] = self._cluster
        if keys is not None:  # the conventions do not count a multi-key operation as a batch
            attributes["dynamo_ray.keys"] = keys
        return self._tracer.start_span(
            f"{operation} {self._cluster}".rstrip(),
            kind=self._api.SpanKind.CLIENT,
            attributes=attributes,
            start_time=began_ns,
        )

    def record(self, operation: str, began_ns: int, error: Exception | None = None) -> None:
        """Record the span of an operation that has just ended."""
        span = self._start(operation, None, began_ns)
        if error is not None:
            self._fail(span, error)
        span.end()

    async def around(
        self, operation: str, work: Callable[[], Awaitable[Any]], keys: int | None = None
    ) -> Any:
        with self._api.use_span(
            self._start(operation, keys),
            end_on_exit=True,
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            try:
                result = await work()
            except Exception as error:
                self._fail(span, error)
                raise
            if isinstance(result, list):
                failed = [one for one in result if isinstance(one, DynamoError)]
                if failed:
                    self._fail(span, failed[0])
            return result

    def _fail(self, span: Any, error: Exception) -> None:
        span.set_attribute("error.type", type(error).__name__)
        span.set_status(self._api.StatusCode.ERROR, str(error))


class _SpannedOperations:
    def __init__(self, spans: _Spans, kind: Any) -> None:
        self._spans = spans
        self._kind = kind
        self.ids = getattr(kind, "ids", None)
        self.generator = getattr(kind, "generator", None)

    async def one(self, row: Sequence[Any], options: BatchOptions, client: Hashable = None) -> Any:
        work = self._kind.one
        return await self._spans.around(name_of(row), lambda: work(row, options, client))

    async def add(self, row: Sequence[Any], options: BatchOptions, client: Hashable = None) -> Any:
        work = self._kind.add
        return await self._spans.around(name_of(row), lambda: work(row, options, client))

    async def many(self, columns: Columns, options: BatchOptions) -> list[Any]:
        count, work = len(columns[0]), self._kind.many
        name = name_of([column[0] for column in columns]) if count else "get"
        results = await self._spans.around(f"{name}_many", lambda: work(columns, options), count)
        return cast("list[Any]", results)

    async def find(self, keys: Sequence[bytes], options: BatchOptions, resolver: Any) -> list[Any]:
        work = partial(self._kind.find, keys, options, resolver)
        results: list[Any] = await self._spans.around("get_many", work, len(keys))
        return results


class _SpannedSingleRequests:
    def __init__(self, spans: _Spans, single_requests: Any) -> None:
        self._spans = spans
        self._single_requests = single_requests

    @property
    def sender(self) -> _SpannedSingleRequests | None:
        return None if self._single_requests.sender is None else self

    def submit(
        self, row: Sequence[Any], options: BatchOptions, is_exact: bool = False
    ) -> Awaitable[Any] | None:
        future = self._single_requests.sender.submit(row, options, is_exact)
        return None if future is None else self._spans.around(name_of(row), lambda: future)


class SpannedDirectCalls(DirectCalls):
    """The blocking client's fast path, with a span for each operation that takes it."""

    def __init__(self, shared: SpannedSession, *terms: Any) -> None:
        super().__init__(shared.inner.single_requests, *terms)
        self._spans = shared.spans

    def _send(self, row: Row, *terms: Any, **named: Any) -> Any:
        # The span is made afterwards, because an operation that is not sent gets one in the loop.
        began_ns = time.time_ns()
        try:
            result = super()._send(row, *terms, **named)
        except ForgottenError:  # the loop repeats the write with a new id
            raise
        except Exception as error:
            self._spans.record(name_of(row), began_ns, error)
            raise
        if result is not None:
            self._spans.record(name_of(row), began_ns)
        return result


def name_of(row: Sequence[Any]) -> str:
    if len(row) == 1:
        return "get"
    if len(row) >= 6:
        return Kind(row[2]).name.lower()
    return "delete" if row[1] is None else "put"


def as_spans(trace: Trace) -> None:
    """Record the steps of a traced request as OpenTelemetry child spans of its operation.

    Use it as `client.with_options(trace=as_spans)`, in a program that has set up OpenTelemetry.
    """
    api = _api()
    if api is None:
        return
    tracer = api.get_tracer("dynamo_ray")

    def add(
        parent: Any, name: str, times: tuple[float, float], attributes: Mapping[str, Any]
    ) -> Any:
        begun, ended = (int((trace.at_ms + ms) * 1_000_000) for ms in times)
        span = tracer.start_span(name, parent, start_time=begun, attributes=attributes)
        if attributes.get("dynamo_ray.said") in FAILED:
            span.set_status(api.StatusCode.ERROR, str(attributes.get("dynamo_ray.why", "")))
        span.end(ended)
        return api.set_span_in_context(span, parent)

    for one in trace.attempts:
        until_ms = trace.took_ms if one.until_ms is None else one.answered_ms or one.until_ms
        attributes = {"dynamo_ray.coordinator": one.coordinator, "dynamo_ray.said": one.said}
        name = f"ask {one.coordinator}"
        inner = add(None, name, (one.from_ms, max(one.from_ms, until_ms)), attributes)
        for step in one.steps:
            add(inner, f"{step.asks} {step.node}", _times(step, one), _attributes(step))


def _times(step: Step, attempt: Attempt) -> tuple[float, float]:
    if step.said == "sent":
        return step.from_ms, step.from_ms
    return step.from_ms, max(step.from_ms, step.until_ms or attempt.until_ms or 0.0)


def _attributes(step: Step) -> dict[str, Any]:
    known = {"node": step.node, "said": step.said, "why": step.why, "hint_for": step.hint_for}
    return {f"dynamo_ray.{name}": value for name, value in known.items() if value}
