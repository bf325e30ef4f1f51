"""Tests of predicting when a resource runs out from its growth over the last day."""

import pytest

from dynamo_ray.core.node.trend import DAY_S, SAMPLE_INTERVAL_S, Trend


def test_time_until_capacity_runs_out_is_predicted_from_the_growth_so_far() -> None:
    trend = Trend()
    assert trend.time_left_s(0, 10, 100) is None
    trend.on_sample(0, 10)
    assert trend.time_left_s(SAMPLE_INTERVAL_S / 2, 50, 100) is None, "too little history"
    assert trend.time_left_s(100, 60, 110) == 100
    assert trend.time_left_s(100, 120, 110) == 0
    assert trend.time_left_s(100, 10, 110) is None and trend.time_left_s(100, 5, 110) is None


def test_time_until_capacity_runs_out_is_predicted_from_the_last_day_only() -> None:
    trend, used = Trend(), 0
    for minute in range(3 * 1440):
        used += 0 if minute < 1440 else 1
        trend.on_sample(minute * SAMPLE_INTERVAL_S, used)
    assert len(trend._seen) <= DAY_S / SAMPLE_INTERVAL_S + 1
    assert trend.time_left_s(3 * DAY_S, used, used + 1440) == pytest.approx(DAY_S, rel=0.01)


def test_forecast_of_resource_exhaustion_follows_a_sudden_rise_in_usage_after_a_flat_day() -> None:
    trend = Trend()
    for minute in range(1440):
        trend.on_sample(minute * SAMPLE_INTERVAL_S, max(0, minute - 1430))
    assert trend.time_left_s(DAY_S, 10, 12) == 2 * SAMPLE_INTERVAL_S
