"""Tests of the benchmark that measures how a joining node affects client latency."""

from __future__ import annotations

import asyncio
import itertools

import pytest

from benchmarks import joining
from benchmarks.five import is_quiet
from benchmarks.joining import Change, Window
from benchmarks.report import Round
from dynamo_ray import DynamoError


def a_window(p50_ms: float, p99_ms: float, failed: int = 0, elapsed_s: float = 1.0) -> Window:
    latencies = [p50_ms / 1000] * 970 + [p99_ms / 1000] * 30
    return Window(Round(tuple(latencies), elapsed_s), failed)


def test_latency_during_a_node_join_is_compared_with_a_baseline_from_the_same_trial() -> None:
    """Ratios are computed within each round, so a uniformly slow round does not distort them."""
    starting = a_window(1.1, 18, elapsed_s=2.0)
    rounds = [
        Change(a_window(1, 10), a_window(1, 9), starting, moving, 50_000, size)
        for moving, size in (
            (a_window(1.2, 18, failed=2, elapsed_s=40.0), 60_000_000),
            (a_window(2.0, 27, elapsed_s=48.0), 48_000_000),
        )
    ]
    slow = a_window(2, 20), a_window(2, 18), a_window(2.2, 36, elapsed_s=2.0)
    rounds.insert(1, Change(*slow, a_window(2.4, 36, 1, elapsed_s=44.0), 50_000, 66_000_000))
    first, moved, *lines = joining.told(rounds)
    assert first.startswith("3 rounds: began after 2.0 (half") and ", done in 44.0 (" in first
    assert moved.startswith("moved 1.50 (")
    assert [line.partition(" (")[0] for line in lines[:6]] == [
        "p50 before that × 1.10",
        "p50 meanwhile × 1.20",
        "p50 of the same twice × 1.00",
        "p99 before that × 2.00",
        "p99 meanwhile × 2.00",
        "p99 of the same twice × 0.90",
    ]
    assert lines[6:] == [
        "failed: 3 of 6,000 of the change",
        "failed: 0 of 6,000 of the quiet windows",
    ]


def test_failures_outside_a_membership_change_are_reported() -> None:
    quiet = a_window(1, 9, 4), a_window(1, 9, 1)
    lines = joining.told([Change(*quiet, a_window(1, 9), a_window(1, 9), 50_000, 60_000_000)])
    assert lines[-1] == "failed: 5 of 2,000 of the quiet windows"


def test_measurement_is_rejected_if_the_join_moved_too_few_keys() -> None:
    joining.check_share(49_000, 100_000)
    with pytest.raises(SystemExit, match="its share is 50,000"):
        joining.check_share(500, 100_000)


def test_measurement_period_counts_failed_operations() -> None:
    class Failing:
        async def put(self, key: str, value: bytes) -> None:
            await asyncio.sleep(0)
            raise DynamoError("no")

        async def get(self, key: str) -> None:
            await asyncio.sleep(0)

    turns = itertools.count()
    found = asyncio.run(joining.window(Failing(), ["k"], b"v", lambda: next(turns) >= 200))
    assert len(found.taken.latencies_s) == 200
    assert 0 < found.failed < 200 and found.taken.elapsed_s > 0


@pytest.mark.parametrize(
    ("repair", "expected"),
    [
        ({"round_s": 3.0, "running": None}, True),
        ({"round_s": None, "running": None}, False),  # some comparisons have never run
        ({"round_s": 3.0, "running": 7}, False),
        ({}, False),  # the node does not answer
    ],
)
def test_node_is_idle_only_if_no_anti_entropy_exchange_is_due(
    repair: dict[str, object], expected: bool
) -> None:
    assert is_quiet(repair) is expected
