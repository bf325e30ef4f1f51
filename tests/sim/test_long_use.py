"""Long use: after days of the same work, nothing has grown, drifted, overflowed or slowed down."""

from dataclasses import replace
from itertools import pairwise
from math import inf, nan
from statistics import median

import pytest

from dynamo_ray.core import lateness
from dynamo_ray.core.exact import proposer
from dynamo_ray.core.node import trend
from dynamo_ray.core.replica.recent_put_ids import RecentPuts
from dynamo_ray.core.tombstones.collector import Reaper
from dynamo_ray.server.coordinator.server import CoordinatorServer
from tests.sim.long_use import COORDINATORS, LIVE_KEYS, NODES, Day, Routine, live_through

WEEK = Routine(days=7, day_s=86_400, rounds=600, misses=5_000, tick_s=10.0)
SHORT_WEEK = Routine(days=6, day_s=720, rounds=10, misses=200, tick_s=3.0)
# Caches that may fill at any time in a run, with their limits in items of the census.
LIMITS = {
    "Trend._seen": 3 * (trend.DAY_S / trend.SAMPLE_INTERVAL_S + 1),
    "Lateness._peaks": 2 * lateness.COMPARED * 4 * (lateness.WINDOW_S / lateness.STEP_S + 1),
    "BulkProposer._prepared": 5 * proposer.MAX_PREPARED,
    # The deadline of each connection's last call is removed lazily.
    "PendingCalls._deadlines": 3 * len(NODES + COORDINATORS),
    # One view, from the first time that a client asks this member for it. Two would not fit.
    "ViewReplies._rows": 16 * len(NODES + COORDINATORS),
}


def problems_of(days: list[Day]) -> list[str]:
    """Compare the days after the first, in which caches fill."""
    start, days = days[0], days[2:]
    problems = [
        f"{day.copies} copies of {LIVE_KEYS} live keys are left after the night"
        for day in days
        if day.copies != 3 * LIVE_KEYS
    ]
    sizes = {name: [day.resources[name] for day in days] for name in days[-1].resources}
    sizes["events in an idle hour"] = [day.night_events // 20 for day in days]
    for process, last in days[-1].censuses.items():
        censuses = [day.censuses[process] for day in days]
        for name, size in last.sizes.items():
            if size > LIMITS.get(name, 0):
                sizes[f"{name} in {process}"] = [census.sizes[name] for census in censuses]
        for name in last.floats:
            values = [max(map(abs, census.floats.get(name, [0]))) for census in censuses]
            initial = max(map(abs, start.censuses[process].floats.get(name, [0])))
            if _drifts(initial, values):
                problems.append(f"{name} in {process} drifts: {values}")
    problems += [f"{name} grows: {series}" for name, series in sizes.items() if _grows(series)]
    latencies_s = [median(day.latencies_s) for day in days]
    if latencies_s[-1] > 1.2 * latencies_s[0]:
        problems.append(f"the median latency grows: {latencies_s}")
    return problems


def _grows(series: list[int]) -> bool:
    steps = [after - before for before, after in pairwise(series)]
    is_steady = min(steps) >= 0 and sum(step > 0 for step in steps) >= 3
    return is_steady or series[-1] > 1.5 * series[0] + 40


def _drifts(initial: float, values: list[float]) -> bool:
    """Return whether a float keeps changing its magnitude, or has reached zero or infinity."""
    first, last = values[0], values[-1]
    if initial == last:
        return False
    is_extreme = last and not 1e-12 < last < 1e15
    has_vanished = initial and not any(values)
    return bool(is_extreme or has_vanished or (first and last and not 1e-3 < last / first < 1e3))


@pytest.mark.parametrize(
    "values", [[1e-3, 1e-7], [2.5e-323, 2.5e-323], [0.0, 0.0], [inf, inf], [nan, nan]]
)
def test_numeric_drift_check_detects_a_float_that_decays_to_zero_or_overflows(values):
    assert _drifts(1.0, values)


def test_leak_check_detects_steady_growth_despite_one_day_without_growth():
    assert _grows([1000, 1100, 1100, 1200, 1300])
    assert not _grows([1000, 1100, 1000, 1100, 1100])


@pytest.mark.slow
@pytest.mark.timeout(14400)  # the release check gives it only idle time
def test_simulated_week_shows_no_memory_leak_or_numeric_drift():
    assert problems_of(live_through(WEEK)) == []


@pytest.mark.slow
def test_shortened_simulated_week_shows_no_memory_leak_or_numeric_drift():
    assert problems_of(live_through(SHORT_WEEK)) == []


@pytest.mark.slow
def test_long_simulation_detects_injected_memory_leaks_and_numeric_drift(monkeypatch):
    on_tick = CoordinatorServer.on_tick

    def decay(server):
        server.estimate = 0.9 * getattr(server, "estimate", 1.0)
        on_tick(server)

    monkeypatch.setattr(CoordinatorServer, "on_tick", decay)
    monkeypatch.setattr(RecentPuts, "on_tick", lambda *_: None)
    monkeypatch.setattr(Reaper, "on_tick", lambda *_: [])
    report = "\n".join(problems_of(live_through(replace(SHORT_WEEK, days=4, misses=0))))
    assert "RecentPuts._young in n1 grows" in report
    assert "live keys are left after the night" in report
    assert "CoordinatorServer.estimate in c1 drifts" in report
