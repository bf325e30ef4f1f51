"""Tests of the quantiles of a latency histogram in which old samples decay."""

from __future__ import annotations

from math import ceil

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.coordination.speculation import DECAY_AT, EDGES, GROWTH, MIN_SAMPLES, Latencies


def of(samples: list[float]) -> Latencies:
    latencies = Latencies()
    for sample in samples:
        latencies.add(sample)
    return latencies


def test_quantile_is_unknown_with_too_few_samples() -> None:
    assert of([0.01] * (MIN_SAMPLES - 1)).quantile(0.99) is None
    assert of([0.01] * MIN_SAMPLES).quantile(0.99) == pytest.approx(0.01, rel=0.25)


def test_p99_ignores_one_outlier_in_a_hundred_but_not_two() -> None:
    assert of([0.002] * 99 + [0.5]).quantile(0.99) < 0.003  # type: ignore[operator]
    assert of([0.002] * 98 + [0.5] * 2).quantile(0.99) >= 0.5  # type: ignore[operator]


def test_old_samples_have_little_weight() -> None:
    latencies = of([0.5] * 1000)
    for _ in range(int(DECAY_AT) * 8):
        latencies.add(0.002)
    assert latencies.quantile(0.99) < 0.003  # type: ignore[operator]


@pytest.mark.extended
@given(
    st.lists(st.floats(0.0, 100.0), min_size=MIN_SAMPLES, max_size=300),
    st.sampled_from([0.5, 0.9, 0.99, 1.0]),
)
def test_at_least_the_requested_fraction_of_samples_lies_below_the_quantile(
    samples: list[float], share: float
) -> None:
    found = of(samples).quantile(share)
    assert found is not None
    within = sum(min(sample, EDGES[-1]) <= found for sample in samples)
    assert within >= share * len(samples) - 1e-6
    exact = sorted(min(s, EDGES[-1]) for s in samples)[ceil(share * len(samples)) - 1]
    assert found <= max(EDGES[0], exact * GROWTH) * 1.0001
