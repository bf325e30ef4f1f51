"""Tests which stalls and fsync times a member reports as recurring."""

from collections.abc import Callable

import pytest

from dynamo_ray.core.membership.delays import WINDOW_S, FsyncTimes, RecurringDelay, Stalls


def stall_ms(seconds: int, late_s: Callable[[int], float]) -> float | None:
    """Tick ten times a second. `late_s` says how late the tick of each tenth is."""
    stalls, now = Stalls(), 0.0
    for tenth in range(10 * seconds):
        if (due := tenth / 10) >= now:
            stalls.on_tick(now := due + late_s(tenth), due)
    return stalls.ms(now)


def test_stall_counts_while_it_recurs() -> None:
    def late_s(tenth: int) -> float:
        return 0.08 if tenth % 10 == 3 and tenth < 200 else 0.001

    assert [stall_ms(seconds, late_s) for seconds in (20, 30)] == [80, 1]


@pytest.mark.parametrize("hang_s", [0.5, 3, 8])
def test_single_hang_does_not_count(hang_s: float) -> None:
    assert stall_ms(30, lambda tenth: hang_s * (tenth == 200)) == 0


def test_two_long_hangs_count() -> None:
    assert stall_ms(30, lambda tenth: 3.0 * (tenth in (200, 250))) == 3000


def test_start_does_not_count_and_reports_nothing() -> None:
    assert [stall_ms(seconds, lambda tenth: 0.08 * (tenth < 50)) for seconds in (6, 10)] == [
        None,
        0,
    ]


def test_delay_keeps_only_its_window_and_expires_without_measurements() -> None:
    delay = RecurringDelay()
    for second in range(1000):
        delay.note(second, 0.5)
    assert len(delay._seconds) == WINDOW_S
    assert (delay.ms(1000), delay.ms(1010)) == (500, None)


def test_one_prolonged_fsync_among_many_does_not_blame_the_disk() -> None:
    times, total_s = FsyncTimes(), 0.0
    for tenth in range(100):
        total_s += 0.1 if tenth % 10 == 3 else 0.0
        times.on_tick(tenth / 10, tenth, total_s, is_waiting=True)
    assert times.ms(10) == 10


@pytest.mark.parametrize(("is_waiting", "expected"), [(True, 6000), (False, None)])
def test_fsync_that_does_not_end_counts_but_an_idle_log_does_not(
    is_waiting: bool, expected: float | None
) -> None:
    times = FsyncTimes()
    for tenth in range(100):
        times.on_tick(tenth / 10, 0, 0.0, is_waiting)
    assert times.ms(10) == expected
