"""Tests of latency histograms: quantiles, and the difference between two readings."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.metrics.histogram import BOUNDS, Histogram, histogram_from

DURATIONS = st.lists(st.floats(0, 100), max_size=40)


def _of(durations):
    histogram = Histogram()
    for one in durations:
        histogram.observe(one)
    return histogram


@pytest.mark.extended
@given(DURATIONS, DURATIONS)
def test_difference_of_two_histograms_has_the_samples_between_them(first, then):
    earlier, later = histogram_from(_of(first).to_row()), _of(first + then)
    between = histogram_from(later.to_row()).since(earlier)
    assert between.counts == _of(then).counts
    assert (_of(first) + _of(then)).counts == later.counts


def test_difference_of_histograms_equals_the_later_one_if_the_counts_were_reset():
    assert _of([0.01]).since(_of([0.01, 0.5])).counts == _of([0.01]).counts


@given(st.lists(st.floats(1e-4, 10), min_size=1, max_size=200), st.floats(0.01, 1))
def test_quantile_lies_in_the_same_bucket_as_the_exact_value(durations, share):
    found = _of(durations).quantile(share)
    exact = next(
        one for place, one in enumerate(sorted(durations), 1) if place >= share * len(durations)
    )
    above = next(bound for bound in BOUNDS if bound >= exact)
    below = max((bound for bound in BOUNDS if bound < exact), default=0.0)
    assert below <= found <= above


def test_duration_above_all_bounds_counts_in_the_last_bucket():
    assert _of([1e9]).counts[-1] == 1 and _of([1e9]).quantile(1) == BOUNDS[-1]
    assert Histogram().quantile(0.5) is None
