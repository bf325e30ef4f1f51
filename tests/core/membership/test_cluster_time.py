"""Tests of the cluster's time, which one wrong clock cannot move (rule majority-time)."""

import pytest

from dynamo_ray.core.membership.cluster_time import ClusterTime, Reading

TRUE, HOUR = 1_000_000, 3600
ERRORS = pytest.mark.parametrize("error", [2 * HOUR, -2 * HOUR])


def member(machines="abc", own=0):
    """Return the estimate of node 0. `machines` has a letter for the machine of each node."""
    time = ClusterTime(0, HOUR)
    time.on_nodes(dict(enumerate(machines)))
    time.update(0, TRUE + own)
    return time


def errors_after(time, own, *others, now=0):
    """Read clocks with these errors. Return the errors of the times for reads and for removals."""
    settled = time.settled and Reading(time.settled, time.settled)  # all nodes behave alike
    for node, error in enumerate(others, 1):
        if error is None:
            time.on_lost(node)
        else:
            time.on_reading(node, Reading(TRUE + error, TRUE + error), settled)
    time.update(now, TRUE + own)
    times_ms = time.wall_ms((now + TRUE + own) * 1000, now), time.passed_ms(now)
    return tuple(one / 1000 - now - TRUE for one in times_ms)


@ERRORS
@pytest.mark.parametrize("wrong", range(3))
def test_one_wrong_clock_is_outvoted_however_long_it_lasts(error, wrong):
    time, errors = member(), [error * (node == wrong) for node in range(3)]
    for hour in range(5):
        assert errors_after(time, *errors, now=hour * HOUR) == (0, 0)


@ERRORS
def test_jump_of_the_own_clock_has_no_effect_even_before_the_next_update(error):
    time = member()
    errors_after(time, 0, 0, 0)
    assert time.wall_ms((TRUE + error) * 1000, 0) == TRUE * 1000
    assert time.wall_ms(TRUE * 1000 + 7, 0) == TRUE * 1000 + 7, "a right clock is used as it is"


@ERRORS
def test_wrong_clock_moves_nothing_while_the_third_node_is_down(error):
    time = member()
    errors_after(time, 0, 0, 0)
    for hour in range(3):
        assert errors_after(time, error, 0, None, now=hour * HOUR) == (0, 0)


@ERRORS
def test_member_that_starts_with_a_wrong_clock_takes_the_time_of_a_running_node(error):
    time, right = member(own=error), Reading(TRUE, TRUE)
    time.on_reading(1, right, right)
    assert errors_after(time, error) == (0, 0)


@ERRORS
def test_two_starting_nodes_that_disagree_settle_only_with_the_third(error):
    time = member(own=error)
    assert errors_after(time, error, 0) == (max(0, error), min(0, error))
    assert errors_after(time, error, 0, 0) == (0, 0)


def test_nodes_on_one_machine_count_as_one_clock():
    time = member("aaabc")
    errors_after(time, 0, 0, 0, 0, 0)
    assert errors_after(time, HOUR, HOUR, HOUR, 0, 0) == (0, 0)


def test_time_does_not_go_back_with_all_clocks_but_meets_them_in_the_end():
    time = member("aaa")
    errors_after(time, 0, 0, 0)
    for now in range(0, 8000, 100):
        assert errors_after(time, -60, -60, -60, now=now) == (max(-60, -now / 100),) * 2


def test_member_whose_monotonic_clock_has_jumped_returns_to_the_time_of_the_others():
    time, right = member(), Reading(TRUE - HOUR, TRUE - HOUR)
    errors_after(time, 0, 0, 0)
    time.on_jump()
    time.update(HOUR, TRUE - HOUR)
    assert time.passed_ms(HOUR) == 0
    for node in 1, 2:
        time.on_reading(node, right, right)
    assert errors_after(time, -HOUR, now=HOUR) == (-HOUR, -HOUR)


def test_jump_of_all_clocks_removes_nothing_until_it_has_lasted():
    time, error, cautious = member("aaa"), 2 * HOUR, (2 * HOUR, 0)
    errors_after(time, 0, 0, 0)
    assert errors_after(time, error, error, error) == cautious
    assert errors_after(time, 0, 0, 0, now=5) == (0, 0)
    assert errors_after(time, error, error, error, now=HOUR) == cautious
    assert errors_after(time, error, error, error, now=2 * HOUR - 1) == cautious
    assert errors_after(time, error, error, error, now=2 * HOUR) == (error, error)


def test_node_that_restarts_after_a_jump_of_its_machine_learns_of_it_from_the_others():
    time = member("aaa", own=HOUR)
    assert time.passed_ms(0) == 0
    time.on_reading(1, Reading(TRUE + HOUR, TRUE + HOUR), Reading(TRUE, TRUE))
    assert errors_after(time, HOUR) == (HOUR, 0)


def test_removals_keep_up_on_a_machine_that_is_suspended_every_ten_minutes():
    time = member("a")
    for turn in range(1000):
        _, removals = errors_after(time, turn * 60, now=turn * 600)
        assert turn - 14 <= removals / 60 <= turn


def test_slow_replies_do_not_move_the_time():
    time = member()
    errors_after(time, 0, 0, 0)
    for node in 1, 2:
        time.on_reading(node, Reading(TRUE - 0.1, TRUE + 4), None)
    assert errors_after(time, 0) == (0, pytest.approx(-0.1))


def test_nothing_is_removed_before_most_clocks_are_known():
    assert member().passed_ms(HOUR) == 0


def at(error):
    return Reading(TRUE + error, TRUE + error)


def test_node_whose_settled_time_has_moved_outdates_all_readings():
    time = member("abcde")
    errors_after(time, 0, 0, 0, 0, 0)
    errors_after(time, 0, 0, 0, 0, 0)
    time.on_reading(1, at(25), at(25))  # this machine has stood still for 25 s
    time.update(0, TRUE)
    assert (time.offset, time.agreed(), time.passed_ms(0)) == (TRUE + 25, None, 0)
    for node in 2, 3:
        time.on_reading(node, at(25), at(25))
    time.update(0, TRUE)
    assert time.offset == time.settled == TRUE + 25 and time.agreed() == at(25)


def test_frozen_node_follows_the_only_other_one_but_removes_by_its_own_time():
    time = member()
    errors_after(time, 0, 0, 0)
    time.on_lost(2)
    time.on_reading(1, at(25), at(25))
    assert errors_after(time, 0) == (25, 0)


def test_later_time_that_one_member_tells_counts_only_until_most_clocks_are_read():
    time = member()
    errors_after(time, 0, 0, 0)
    time.on_told(TRUE - HOUR)
    assert errors_after(time, 0) == (0, 0)
    time.on_told(TRUE + HOUR)
    assert errors_after(time, 0)[0] == HOUR and time.passed_ms(0) == 0
    assert errors_after(time, 0, 0, 0) == (0, 0)


def test_node_that_starts_beside_a_frozen_one_keeps_the_time_that_a_coordinator_tells():
    time = member()
    time.on_reading(1, at(-25), at(-25))
    time.update(0, TRUE)
    time.on_told(TRUE)
    time.on_reading(1, at(-25), at(-25))
    assert errors_after(time, 0) == (0, -25)


def test_time_is_known_once_it_is_compared_or_after_five_seconds_of_serving():
    time = member()
    time.on_serving(100)
    time.on_told(TRUE + HOUR)
    assert not time.is_known(104.9) and time.is_known(105)
    errors_after(time, 0, 0)
    assert time.is_known(101)
