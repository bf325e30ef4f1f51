"""Tests of the exact-key benchmark: its clients store real values and verify their results."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from benchmarks import exact, workloads
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import ConditionFailedError
from tests.support.loopback import Loopback, run_for_real

SPACE = workloads.Keyspace(keys=100)


async def beside(
    folder: Path, scenario: Callable[[exact.Strict, exact.Exact], Awaitable[None]]
) -> None:
    """Start a loopback cluster and call `scenario` with its strict and exact benchmark clients."""
    async with Loopback(folder, nodes=3, settings=Settings(partitions=8)) as cluster:
        strict = exact.Strict()
        strict._client = (await cluster.connect()).with_options(strict=True)
        other = exact.Exact(strict)
        await other.start()
        await scenario(strict, other)


def test_strict_quorum_and_linearizable_benchmarks_read_what_they_wrote(tmp_path: Path) -> None:
    async def scenario(strict: exact.Strict, other: exact.Exact) -> None:
        again = exact.StrictAgain(strict)
        await again.start()
        for contestant in (strict, again, other):
            await workloads.load_and_check(contestant, SPACE)

    run_for_real(beside(tmp_path, scenario))


def test_put_if_absent_workload_fails_for_an_existing_key(tmp_path: Path) -> None:
    async def scenario(_: exact.Strict, other: exact.Exact) -> None:
        await other.put_new(b"1")
        await other.put(b"new-%012d" % 1, b"somebody")
        with pytest.raises(ConditionFailedError):
            await other.put_new(b"2")

    run_for_real(beside(tmp_path, scenario))


def test_benchmark_fails_if_the_counter_lacks_an_increment(tmp_path: Path) -> None:
    async def scenario(_: exact.Strict, other: exact.Exact) -> None:
        add = workloads.call_of(other, "add", SPACE)
        await workloads.closed_loop(add, 64, 500, 60)
        assert await exact.check_sum(other) == "exact key counted all of 500 additions"
        other.added += 1
        with pytest.raises(AssertionError, match="exact key counted 500 of 501"):
            await exact.check_sum(other)

    run_for_real(beside(tmp_path, scenario))
