"""Tests that samples of real servers finish in time, even while members hang or restart."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trustme

from dynamo_ray.core.membership.membership import MemberRecord
from dynamo_ray.monitor import collecting
from dynamo_ray.monitor.collecting import Collector
from dynamo_ray.monitor.history import History
from dynamo_ray.monitor.samples import Sample
from dynamo_ray.process import runtime
from dynamo_ray.wire.tls.encryption import ENVIRONMENT
from tests.support.loopback import Loopback
from tests.support.loopback import run as run_in_virtual_time
from tests.support.loopback import run_for_real as run
from tests.wire.tls.conftest import _nothing_is_remembered, write  # noqa: F401  # a fixture


@asynccontextmanager
async def _collecting(folder: Path, nodes: int = 3) -> AsyncIterator[tuple[Loopback, Collector]]:
    async with Loopback(folder, nodes=nodes, coordinators=1) as cluster:
        client = await cluster.connect()
        collector = Collector(client.session, cluster.credentials)
        try:
            yield cluster, collector
        finally:
            collector.close()


async def _until(collector: Collector, wanted: dict[str, str]) -> Sample:
    """Take samples until the members are in the `wanted` states, and return the last one."""
    for _ in range(300):
        sample = await collector.poll(5.0)
        if wanted.items() <= {n: s.partition(" ")[0] for n, s in sample.states.items()}.items():
            return sample
        await asyncio.sleep(0.02)
    raise TimeoutError(f"expected the states {wanted}, got {sample.states}")


@pytest.mark.extended
def test_sample_contains_all_members_and_partition_owners(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with _collecting(tmp_path) as (cluster, collector):
            client = await cluster.connect()
            await client.put_many({f"k{i}": b"x" for i in range(30)}, w=3)
            first, second = await collector.poll(5.0), await collector.poll(5.0)
            assert first.states == {"n1": "up", "n2": "up", "n3": "up", "c1": "up"}
            assert second.at > first.at and second.owners is first.owners
            assert set(first.owners[17]) == {"n1", "n2", "n3"} and len(first.owners) == 256
            assert first.copies_up == {3: 256}
            numbers = second.numbers()
            assert numbers["n1"]["dynamo_keys"] == [[30]]
            assert "dynamo_operations_total" in numbers["c1"]

    run(scenario())


@pytest.mark.extended
def test_samples_follow_a_system_clock_that_steps_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rates and the time for which a member has hung are computed from the samples' times."""

    async def scenario() -> None:
        async with _collecting(tmp_path) as (_, collector):
            clock = Mock(wraps=time, time=Mock(side_effect=[5000.0, 1000.0, 1001.0]))
            monkeypatch.setattr(collecting, "time", clock)
            history = History()
            for _ in range(3):
                history.add(await collector.poll(5.0))
            assert history.times() == [1000.0, 1001.0]

    run(scenario())


@pytest.mark.extended
def test_collector_reuses_its_connections(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with _collecting(tmp_path) as (cluster, collector):
            await collector.poll(5.0)
            before = {name: len(one.listener.connections) for name, one in cluster.nodes.items()}
            for _ in range(5):
                await collector.poll(5.0)
            after = {name: len(one.listener.connections) for name, one in cluster.nodes.items()}
            assert after == before

    run(scenario())


@pytest.mark.extended
def test_collector_sees_node_die_and_restart(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with _collecting(tmp_path) as (cluster, collector):
            before = await collector.poll(5.0)
            await cluster.kill_node("n2")
            sample = await collector.poll(5.0)
            assert sample.states["n2"] == "down" and sample.copies_up == {2: 256}
            assert sample.numbers()["n2"] == {"dynamo_member_up": [[0]]}, "no stale metrics"
            await cluster.start_node("n2", first_start=False)
            after = await _until(collector, {"n2": "up"})
            runs = [one.status.nodes[1].incarnation for one in (before, after)]
            assert runs[0] != runs[1]

    run(scenario())


@pytest.mark.extended
def test_node_with_closed_connection_is_reported_as_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node with a closed connection is down, even while the reconnect is still pending."""

    async def scenario() -> None:
        async with _collecting(tmp_path) as (cluster, collector):
            await collector.poll(5.0)
            monkeypatch.setattr(collecting, "connect_to", lambda *to, **given: asyncio.sleep(60))
            await cluster.kill_node("n2")
            assert (await collector.poll(2.0)).states["n2"] == "down"

    run(scenario())


def test_poll_returns_by_its_deadline_if_nodes_hang(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(time=lambda: runtime.wall_s(), perf_counter=lambda: runtime.monotonic())
    monkeypatch.setattr(f"{Collector.__module__}.time", clock)

    async def scenario() -> None:
        async with _collecting(tmp_path) as (cluster, collector):
            await collector.poll(5.0)
            cluster.hang("n1")
            cluster.hang("n3")
            started = asyncio.get_running_loop().time()
            sample = await collector.poll(0.3)
            assert round(clock.time() - sample.at, 3) >= 0.3, (
                "the reading must be dated by its start"
            )
            took_s = asyncio.get_running_loop().time() - started
            assert took_s < 0.9, "the reading must not wait for the 1 s request timeout"
            assert sample.states["n1"] == "silent" and sample.status.nodes[0].pid == 0
            cluster.wake("n1")
            cluster.wake("n3")
            await _until(collector, {"n1": "up", "n3": "up"})

    run_in_virtual_time(scenario())


@pytest.mark.extended
def test_hung_node_is_reported_as_unresponsive_and_a_killed_node_as_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def never_listens(record: MemberRecord) -> bool:
        return False

    async def scenario() -> None:
        async with _collecting(tmp_path) as (cluster, collector):
            await collector.poll(5.0)
            cluster.hang("n1")
            await _until(collector, {"n1": "silent"})
            await collector.poll(5.0)  # by now a reconnect has been tried and has failed
            monkeypatch.setattr(collecting, "is_listening", never_listens)
            for _ in range(2):
                assert (await collector.poll(5.0)).states["n1"] == "silent"
            await cluster.kill_node("n1")
            await _until(collector, {"n1": "down"})

    run(scenario())


@pytest.mark.extended
def test_collector_reads_encrypted_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ENVIRONMENT, str(write(tmp_path / "tls", trustme.CA())))

    async def scenario() -> None:
        async with _collecting(tmp_path) as (_, collector):
            sample = await _until(collector, {"n1": "up", "c1": "up"})
            for member in ("n1", "c1"):
                [[ends]] = sample.numbers()[member]["dynamo_certificate_expiry_timestamp_seconds"]
                assert ends > sample.at

    run(scenario())
