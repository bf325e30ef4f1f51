"""Tests that operations create OpenTelemetry spans only if the program has set a provider."""

import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import ProxyTracerProvider, SpanKind, StatusCode

import dynamo_ray
from dynamo_ray import InvalidContextError, UnavailableError
from dynamo_ray.client.tracing.spans import SpannedSession, as_spans, with_spans
from dynamo_ray.native import module
from tests.support.loopback import Loopback, Threaded
from tests.support.loopback import run_for_real as run

EXPORTER = InMemorySpanExporter()


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> Iterator[InMemorySpanExporter]:
    """Yield an exporter of a patched-in tracer provider, since a real one can be set only once."""
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(EXPORTER))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)
    EXPORTER.clear()
    yield EXPORTER
    EXPORTER.clear()


def named(spans: InMemorySpanExporter) -> dict[str, ReadableSpan]:
    return {span.name: span for span in spans.get_finished_spans()}


@pytest.mark.extended
def test_operations_create_spans_under_span_of_caller(
    tmp_path: Path, spans: InMemorySpanExporter
) -> None:
    """The span context crosses from the caller's thread to the client's background thread."""
    with Threaded(tmp_path) as threaded:
        options = {"address": ",".join(threaded.address), "token": threaded.cluster.token}
        with dynamo_ray.connect(**options) as client:
            with trace.get_tracer("shop").start_as_current_span("checkout"):
                client.put("k", b"v")
                assert client.get("k").value == b"v"
            client.delete("k")
            client.put_many({"a": b"1", "b": b"2"})
            client.get_many(["a"])
            client.exact.add("n", 2)
            client.exact.get("n")
    found = named(spans)
    expected = {"get", "put", "delete", "put_many", "get_many", "add"}
    assert found.keys() == {f"{name} loopback" for name in expected} | {"checkout"}
    get, checkout = found["get loopback"], found["checkout"]
    assert get.kind is SpanKind.CLIENT and get.status.status_code is StatusCode.UNSET
    assert dict(get.attributes or {}) == {
        "db.system.name": "dynamo_ray",
        "db.operation.name": "get",
        "db.namespace": "loopback",
    }
    below = [one for one in spans.get_finished_spans() if one.parent == checkout.context]
    assert [one.name for one in below] == ["put loopback", "get loopback"]
    many = found["put_many loopback"].attributes or {}
    assert many["db.operation.name"] == "put_many" and many["dynamo_ray.keys"] == 2
    assert (found["get_many loopback"].attributes or {})["dynamo_ray.keys"] == 1
    for one in spans.get_finished_spans():  # multi-key is no batch in OpenTelemetry
        assert "db.operation.batch.size" not in (one.attributes or {})


@pytest.mark.extended
@pytest.mark.skipif(module() is None, reason="the fast path is not built")
def test_blocking_calls_keep_the_fast_path_and_get_one_span_each(
    tmp_path: Path, spans: InMemorySpanExporter, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended: list[tuple[Any, int]] = []
    monkeypatch.setattr(spans, "export", lambda new: ended.append((new[0], threading.get_ident())))
    with Threaded(tmp_path) as threaded:
        options = {"address": ",".join(threaded.address), "token": threaded.cluster.token}
        with dynamo_ray.connect(**options) as client:
            for _ in range(10):
                context = client.update("k", lambda _: b"v").context
                client.put("k", b"v")
                client.exact.add("n")
                with pytest.raises(InvalidContextError):
                    client.delete("other", context)
    seen = [(span.name.split()[0], span.attributes.get("error.type")) for span, _ in ended]
    expected = [(name, None) for name in ("get", "put", "put", "add")]
    expected += [("delete", "InvalidContextError")]
    assert seen == expected * 10
    assert threading.get_ident() in {thread for _, thread in ended}


@pytest.mark.extended
def test_trace_has_a_span_for_each_replica_write_and_records_the_type_of_an_error(
    tmp_path: Path, spans: InMemorySpanExporter
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = (await cluster.connect())._share()
            await client.with_options(trace=as_spans).put("k", b"v")
            put = named(spans)["put loopback"]
            _, attempt = [s for s in spans.get_finished_spans() if s.parent == put.context]
            assert all(s.status.is_unset for s in spans.get_finished_spans())
            steps = [s for s in spans.get_finished_spans() if s.parent == attempt.context]
            owners = cluster.owners_of(b"k")
            assert [s.name for s in steps] == [
                f"mint {owners[0]}",
                f"merge {owners[1]}",
                f"merge {owners[2]}",
            ]
            assert put.start_time and attempt.start_time and attempt.start_time >= put.start_time
            for name in owners[:2]:
                await cluster.kill_node(name)
            with pytest.raises(UnavailableError):
                await client.get("k", strict=True)
            get = named(spans)["get loopback"]
            assert get.status.status_code is StatusCode.ERROR
            assert (get.attributes or {})["error.type"] == "UnavailableError"

    run(scenario())


def test_operations_are_not_traced_without_provider() -> None:
    line: Any = object()
    assert isinstance(trace.get_tracer_provider(), ProxyTracerProvider)
    assert with_spans(line) is line and not isinstance(line, SpannedSession)
    as_spans(None)  # type: ignore[arg-type]  # ignored without a provider


@pytest.mark.extended
def test_opentelemetry_is_not_imported_by_package() -> None:
    code = (
        "import sys, dynamo_ray; dynamo_ray.connect; from dynamo_ray.client.tracing import spans;"
    )
    code += "print([name for name in sys.modules if name.startswith('opentelemetry')])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"
