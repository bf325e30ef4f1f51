"""Tests that tracing a request records its steps and does not change its result."""

import asyncio
from pathlib import Path

import pytest

import dynamo_ray
from dynamo_ray import UnavailableError, WrongTypeError
from dynamo_ray.client.tracing.traces import Trace
from dynamo_ray.server.coordinator.embedded import embedded_channel
from tests.support.loopback import Loopback, Threaded, run, until


def test_trace_of_put_and_get_lists_nodes_and_requests(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client, traces = await cluster.connect(), list[Trace]()
            traced = client.with_options(trace=traces.append)
            await traced.put("k", b"v")
            assert (await traced.get("k")).value == (await client.get("k")).value == b"v"
            clock, put, get = traces
            owners = cluster.owners_of(b"k")
            assert (clock.operation, clock.needed, clock.error) == ("clock", 2, "")
            texts = sorted(step.text for step in clock.attempts[0].steps)
            assert texts == ["holds nothing", "holds nothing", "not waited for"]
            assert [step.asks for step in put.attempts[0].steps] == ["mint", "merge", "merge"]
            assert [step.node for step in get.attempts[0].steps] == owners
            assert {step.said for step in get.attempts[0].steps} == {"fetched"}
            assert (put.operation, get.operation, get.keys, get.error) == (
                "put",
                "get",
                (b"k",),
                "",
            )
            assert {put.attempts[0].coordinator, get.attempts[0].coordinator} <= {"c1", "c2"}

    run(scenario())


def test_trace_shows_a_hung_node_and_the_fallback_replica_used_instead(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            traces = list[Trace]()
            traced = (await cluster.connect()).with_options(trace=traces.append)
            written = await traced.put("k", b"v")
            last = cluster.owners_of(b"k")[2]
            cluster.hang(last)
            await traced.put("k", b"w", written.context)  # it waits until the node is suspected
            cluster.wake(last)
            steps = {step.node: step for step in traces[-1].attempts[0].steps}
            assert steps[last].suspected_ms is not None
            (stand_in,) = [step for step in steps.values() if step.hint_for]
            assert stand_in.hint_for == last and stand_in.said == "merged"
            assert traces[-1].took_ms < steps[last].suspected_ms  # the quorum was reached earlier

    run(scenario())


@pytest.mark.extended
def test_trace_shows_retry_at_another_coordinator_if_one_hangs(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            traces = list[Trace]()
            traced = (await cluster.connect()).with_options(trace=traces.append)
            await traced.put("k", b"v")
            cluster.hang("c1")
            for _ in range(2):  # one of the gets goes to c1 first
                await traced.get("k")
            cluster.wake("c1")
            tries = [[one.coordinator for one in trace.attempts] for trace in traces]
            assert ["c1", "c2"] in tries
            silent = traces[tries.index(["c1", "c2"])].attempts[0]
            assert silent.said == "no sign of life" and silent.until_ms is None

    run(scenario())


def test_trace_of_a_failed_request_contains_the_error(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            traces = list[Trace]()
            traced = (await cluster.connect()).with_options(trace=traces.append, strict=True)
            for name in cluster.owners_of(b"k")[:2]:
                await cluster.kill_node(name)
            with pytest.raises(UnavailableError) as raised:
                await traced.get("k")
            assert traces[-1].error == str(raised.value)
            assert "failed after" in str(traces[-1])

    run(scenario())


@pytest.mark.extended
def test_tracing_works_for_linearizable_keys_and_with_an_embedded_coordinator(
    tmp_path: Path,
) -> None:
    from dynamo_ray.client.async_client import AsyncClient
    from dynamo_ray.client.transport.session import Session

    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            await cluster.settled()
            # Nodes refuse exact keys until their next tick finds their peers reachable.
            exact = [node.node.exact for node in cluster.nodes.values()]
            await until(lambda: not any(one.proposer._unreachable for one in exact))
            traces = list[Trace]()
            channel = await embedded_channel(cluster.config, cluster.secrets, cluster.view())
            async with AsyncClient(Session([], None, {"here": channel})) as client:
                traced = client.with_options(trace=traces.append)
                await traced.exact.put("k", b"v")
                await traced.put("k", b"v")
                assert (await traced.exact.get("k")).value == b"v"
            kinds = [[step.asks for step in one.attempts[0].steps] for one in traces]
            assert kinds == [["operate"], ["fetch"] * 3, ["mint", "merge", "merge"], ["fetch"] * 3]
            assert [one.operation for one in traces] == ["exact put", "clock", "put", "exact get"]

    run(scenario())


@pytest.mark.extended
def test_synchronous_client_reports_traces(tmp_path: Path) -> None:
    with Threaded(tmp_path) as threaded:
        traces = list[Trace]()
        options = {"address": ",".join(threaded.address), "token": threaded.cluster.token}
        with dynamo_ray.connect(**options) as client:
            client.with_options(trace=traces.append).update("k", lambda value: b"v")
            with pytest.raises(WrongTypeError, match="must be a callback function, not bool"):
                client.with_options(trace=True)  # type: ignore[arg-type]
        assert [one.operation for one in traces] == ["get", "put"]


@pytest.mark.extended
def test_concurrent_operations_have_a_trace_each(tmp_path: Path) -> None:
    """Traced operations are not batched, so that each trace shows one operation's latency."""

    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            traces = list[Trace]()
            traced = (await cluster.connect()).with_options(trace=traces.append)
            await asyncio.gather(*(traced.get(f"k{at}") for at in range(9)))
            assert sorted(one.keys for one in traces) == [(b"k%d" % at,) for at in range(9)]

    run(scenario())


def test_request_succeeds_if_the_trace_function_raises_an_error(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def broken(trace: Trace) -> None:
        raise RuntimeError(trace.title)

    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            await client.with_options(trace=broken).put("k", b"v")
            assert (await client.get("k")).value == b"v"

    run(scenario())
    assert "a client's trace callback raised an exception" in caplog.text


@pytest.mark.extended
def test_traced_requests_are_counted_in_the_metrics(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, coordinators=1) as cluster:
            traced = (await cluster.connect()).with_options(trace=lambda trace: None)
            await traced.put("k", b"v")
            await traced.get("k")
            rows = cluster.coordinators["c1"].status()["metrics"]["dynamo_operations_total"]
            counts = {(op, outcome): count for op, outcome, count in rows}
            assert counts["put", "ok"] == counts["get", "ok"] == 1

    run(scenario())
