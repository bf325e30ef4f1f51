"""Tests of how long a client tries to connect."""

import pytest

from dynamo_ray.core.client.patience import Patience, Sign


def waited_s(sign_at, least_s=60.0, step_s=0.05):
    patience, now = Patience(5.0, least_s, 0.0), 0.0
    while not patience.is_over(sign_at(now), now):
        now += step_s
    return pytest.approx(now, abs=2 * step_s)


def test_absent_cluster_is_reported_after_five_seconds_whatever_the_timeout():
    assert waited_s(lambda _: Sign.NONE, 60.0) == 5
    assert waited_s(lambda now: Sign.SILENT if now % 1 < 0.48 else Sign.NONE) == 9.6


def test_cluster_with_signs_of_life_is_waited_for():
    assert waited_s(lambda _: Sign.SILENT) == 60
    assert waited_s(lambda _: Sign.SILENT, 90.0) == 90
    assert waited_s(lambda _: Sign.SILENT, 10.0) == 10
    assert waited_s(lambda now: Sign.BUSY if now < 1 else Sign.NONE, 10.0) == 60
    assert waited_s(lambda _: Sign.BUSY, None) == 5


def test_time_in_which_the_client_did_not_run_hardly_counts():
    assert waited_s(lambda _: Sign.NONE, step_s=2.0) == 34
    assert waited_s(lambda now: Sign.QUEUED if now < 100 else Sign.NONE) == 105
