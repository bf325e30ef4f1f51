"""Tests of the exact-key benchmark: its clients store real values and verify their results."""

import asyncio
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from benchmarks.harness import workloads
from benchmarks.harness.processes import family
from benchmarks.harness.report import Round
from benchmarks.questions import exact_key_speed
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import ConditionFailedError
from tests.support.loopback import Loopback, run_for_real

SPACE = workloads.Keyspace(keys=100)


async def beside(
    folder: Path,
    scenario: Callable[[exact_key_speed.Strict, exact_key_speed.Exact], Awaitable[None]],
) -> None:
    """Start a loopback cluster and call `scenario` with its strict and exact benchmark clients."""
    async with Loopback(folder, nodes=3, settings=Settings(partitions=8)) as cluster:
        strict = exact_key_speed.Strict()
        strict._client = (await cluster.connect()).with_options(strict=True)
        other = exact_key_speed.Exact(strict)
        await other.start()
        await scenario(strict, other)


@pytest.mark.extended
def test_strict_quorum_and_linearizable_benchmarks_read_what_they_wrote(tmp_path: Path) -> None:
    async def scenario(strict: exact_key_speed.Strict, other: exact_key_speed.Exact) -> None:
        again = exact_key_speed.StrictAgain(strict)
        await again.start()
        for contestant in (strict, again, other):
            await workloads.load_and_check(contestant, SPACE)
            assert await contestant.get(SPACE.keys[-1]) == SPACE.values[-1]

    run_for_real(beside(tmp_path, scenario))


@pytest.mark.extended
def test_put_if_absent_workload_fails_for_an_existing_key(tmp_path: Path) -> None:
    async def scenario(_: exact_key_speed.Strict, other: exact_key_speed.Exact) -> None:
        await other.put_new(b"1")
        await other.put(b"new-%012d" % 1, b"somebody")
        with pytest.raises(ConditionFailedError):
            await other.put_new(b"2")

    run_for_real(beside(tmp_path, scenario))


@pytest.mark.extended
def test_benchmark_fails_if_the_counter_lacks_an_increment(tmp_path: Path) -> None:
    async def scenario(_: exact_key_speed.Strict, other: exact_key_speed.Exact) -> None:
        add = workloads.call_of(other, "add", SPACE)
        await workloads.closed_loop(add, 64, 500, 60)
        assert await exact_key_speed.check_sum(other) == "exact key counted all of 500 additions"
        other.added += 1
        with pytest.raises(AssertionError, match="exact key counted 500 of 501"):
            await exact_key_speed.check_sum(other)

    run_for_real(beside(tmp_path, scenario))


def test_ratios_to_etcd_leave_out_the_cpu_time_of_clients() -> None:
    name = "put, 64 in flight"
    results = {(name, "exact key"): [Round((1.0,) * 4, 1.0, servers_s=1.0, client_s=9.0)]}
    assert not list(exact_key_speed.beside_etcd(results))
    results[name, "etcd"] = [Round((2.0,) * 4, 2.0, servers_s=4.0, client_s=1.0)]
    [line] = exact_key_speed.beside_etcd(results)
    assert "p50 ms × 0.50" in line and "keys/s × 2.00" in line and "µs/key × 0.25" in line


def test_etcd_is_skipped_if_it_is_not_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    with pytest.raises(workloads.Missing, match="etcd-server"):
        asyncio.run(exact_key_speed.Etcd().start())


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("etcd"), reason="etcd is not installed")
def test_etcd_wrapper_stores_values_raises_on_invalid_puts_and_stops_its_processes() -> None:
    async def scenario() -> None:
        etcd = exact_key_speed.Etcd()
        await etcd.start()
        try:
            # These values exceed HTTP/2's first window in both directions.
            await workloads.load_and_check(etcd, workloads.Keyspace(keys=100, value_bytes=5000))
            assert await etcd.get(b"new") is None
            assert await etcd.client.put_if_absent(b"new", b"1")
            assert not await etcd.client.put_if_absent(b"new", b"2")
            with pytest.raises(ConnectionError, match="refused"):
                await etcd.put(b"", b"etcd allows no empty key")
            assert await etcd.get(b"new") == b"1"
        finally:
            await etcd.close()

    before = set(family())
    asyncio.run(asyncio.wait_for(scenario(), 60))
    assert set(family()) <= before
