"""Tests of retries after an epoch mismatch: first immediate, then with pauses, then given up."""

from dynamo_ray.core.scan.retries import PAUSE_S, TRIES, StaleRingRetries


def test_read_with_a_stale_ring_is_retried_at_once_then_with_pauses_up_to_a_limit() -> None:
    following = StaleRingRetries()
    pauses = [following.pause_s(b"a") for _ in range(TRIES + 2)]
    assert pauses == [0.0] + [PAUSE_S] * (TRIES - 1) + [None, None]


def test_read_gets_a_fresh_retry_budget_if_the_owners_change() -> None:
    following = StaleRingRetries()
    for _ in range(TRIES):
        following.pause_s(b"a")
    assert following.pause_s(b"b") == 0.0
    assert following.pause_s(b"b") == PAUSE_S
    assert following.pause_s(b"a") == 0.0
