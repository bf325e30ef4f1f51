"""Tests of the pauses between retries."""

from random import Random

from dynamo_ray.core.backoff import Backoff


def test_pauses_double_up_to_the_maximum_and_start_again_after_a_reset() -> None:
    backoff = Backoff(1, 5)
    assert [backoff.next_s() for _ in range(5)] == [1, 2, 4, 5, 5]
    backoff.reset()
    assert backoff.next_s() == 1


def test_backoff_pause_does_not_grow_if_no_maximum_is_given() -> None:
    backoff = Backoff(3)
    assert [backoff.next_s(), backoff.next_s(), backoff.nth_s(9)] == [3, 3, 3]


def test_backoff_pause_stays_at_its_maximum_even_for_the_millionth_attempt() -> None:
    assert [Backoff(1, 50, factor=3).nth_s(n) for n in (0, 2, 10**6)] == [1, 9, 50]


def test_jitter_takes_one_random_draw_per_pause_and_does_not_accumulate() -> None:
    backoff, same = Backoff(1, 4, Random(7), jitter=(0.5, 1.5)), Random(7)
    for pause_s in (1, 2, 4, 4):
        assert backoff.next_s() == pause_s * same.uniform(0.5, 1.5)


def test_retry_time_limit_counts_from_the_first_check_not_from_creation_of_the_backoff() -> None:
    backoff = Backoff(1)
    assert [backoff.has_lasted(10, now) for now in (100, 109, 110)] == [False, False, True]
