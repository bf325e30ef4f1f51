"""Tests of the client's window, which adapts the bytes in flight to response times."""

import pytest

from dynamo_ray.core.client.window import INITIAL_SIZE, MAX_SIZE, MIN_SIZE, SHARES, CongestionWindow

MIB = 1024 * 1024


def run(
    window: CongestionWindow, pace: float, seconds: float = 20.0, least_s: float = 0.002
) -> float:
    """Keep a simulated cluster as busy as the window allows, and return the bytes processed.

    The cluster processes `pace` bytes per second, one request after another.
    """
    now, free_at, done = 0.0, 0.0, 0.0
    queue: list[tuple[float, int, float]] = []
    while now < seconds:
        while window.has_room(window.share):
            free_at = max(free_at, now) + window.share / pace
            queue.append((free_at + least_s, window.share, now))
            window.on_sent(window.share)
        now, weight, sent_at = queue.pop(0)
        window.on_answer(weight, sent_at, now)
        done += weight
    return done


def test_congestion_window_grows_to_its_maximum_and_saturates_a_fast_cluster() -> None:
    window = CongestionWindow(0.5)
    assert run(window, 200 * MIB) > 0.9 * 20 * 200 * MIB
    assert window.size == MAX_SIZE


def test_congestion_window_saturates_a_slow_cluster_without_long_queueing_delays() -> None:
    """At any pace, the cluster is saturated and answers take about the window's target time."""
    for pace in (1 * MIB, 3 * MIB, 10 * MIB):
        window = CongestionWindow(0.5)
        assert run(window, pace) > 0.9 * 20 * pace
        assert window.size / pace < 1.2, pace


def test_congestion_window_reaches_its_maximum_despite_high_network_latency() -> None:
    window = CongestionWindow(0.5)
    run(window, 200 * MIB, least_s=0.4)
    assert window.size == MAX_SIZE


def test_adaptive_timeout_follows_the_latency_of_recent_replies() -> None:
    window = CongestionWindow(0.5)
    window.on_answer(0, 0.0, 1.5)
    window.on_answer(0, 0.0, 9.0, is_load=True)
    assert window.patience_s(1.5) == 6.0, "a request without an answer is no latency sample"
    for _ in range(100):
        window.on_answer(0, 10.0, 10.1)
    assert window.patience_s(10.1) < 0.41


def test_adaptive_timeout_decays_while_no_requests_are_made() -> None:
    window = CongestionWindow(0.5)
    window.on_answer(0, 0.0, 2.0)
    learnt = [window.patience_s(2.0 + 10 * turn) for turn in range(4)]
    assert learnt == [8.0, 4.0, 2.0, 1.0]
    window.on_answer(0, 61.9, 62.0)
    assert window.patience_s(62.0) == pytest.approx(0.4)


def test_congestion_window_halves_only_once_if_several_concurrent_requests_are_refused() -> None:
    window = CongestionWindow(0.5)
    for _ in range(SHARES):
        window.on_sent(window.share)
    for _ in range(SHARES):
        window.on_answer(INITIAL_SIZE // SHARES, 1.0, 1.1, is_load=True)
    assert (window.size, window.in_flight) == (INITIAL_SIZE / 2, 0)
    for turn in range(9):
        window.on_sent(1)
        window.on_answer(1, 2.0 + turn, 2.1 + turn, is_load=True)
    assert window.size == MIN_SIZE


def test_congestion_window_admits_a_request_of_any_size_if_nothing_is_in_flight() -> None:
    window = CongestionWindow(0.5)
    assert window.has_room(100 * MAX_SIZE)
    window.on_sent(1)
    assert not window.has_room(INITIAL_SIZE)


def test_small_requests_do_not_grow_the_congestion_window() -> None:
    window = CongestionWindow(0.5)
    for turn in range(1000):
        window.on_sent(100)
        window.on_answer(100, turn, turn + 0.001)
    assert window.size == INITIAL_SIZE
