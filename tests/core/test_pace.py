"""Tests of the byte and time budgets that throttle background work."""

import pytest

from dynamo_ray.core.pace import MAX_PAUSE_S, MIN_SHARE, IdleTime, Pacer, RateLimiter, busy_time_s


def asked_in_ten_seconds(took_ms: int, share: float = 0.25, is_urgent: bool = False) -> int:
    """Return how many requests the allowance permits in 10 s if each takes `took_ms`."""
    limiter = RateLimiter(1 << 40, share)
    asked, free_at = 0, 0.0
    for now in range(0, 10_000, 100):
        limiter.on_tick(now)
        free_at = max(free_at, now)
        while free_at < now + 100 and limiter.allows(is_urgent):
            asked, free_at = asked + 1, free_at + took_ms
            limiter.spend(1, took_ms)
    return asked


@pytest.mark.parametrize("took_ms", [2, 10, 80, 400])
def test_rate_limiter_holds_background_requests_to_the_configured_fraction_of_time(
    took_ms: int,
) -> None:
    for share in (0.25, 0.125):
        used = asked_in_ten_seconds(took_ms, share) * took_ms / 10_000
        assert share * 0.9 <= used <= share * 1.2 + 0.04


def test_repair_request_rate_falls_tenfold_if_replies_are_ten_times_slower() -> None:
    quiet, busy = asked_in_ten_seconds(5), asked_in_ten_seconds(50)
    assert 8 <= quiet / busy <= 12


def test_urgent_repair_is_exempt_from_the_time_budget_of_background_work() -> None:
    assert asked_in_ten_seconds(10, is_urgent=True) >= 990


def test_rate_limiter_caps_the_pause_after_a_background_request_that_took_very_long() -> None:
    limiter = RateLimiter(1 << 40, 0.25)
    limiter.on_tick(0)
    limiter.spend(0, 60_000)
    waits = next(s for s in range(1, 60) if limiter.on_tick(s * 1000) or limiter.allows(False))
    assert waits <= MAX_PAUSE_S / 0.25


def test_urgent_repair_obeys_the_byte_rate_limit_even_after_a_long_idle_period() -> None:
    limiter = RateLimiter(1000, 0.25)
    limiter.on_tick(0)
    limiter.on_tick(60_000)
    for is_urgent in (False, True):
        assert limiter.allows(is_urgent)
    limiter.spend(1000)
    for is_urgent in (False, True):
        assert not limiter.allows(is_urgent)
    limiter.on_tick(60_100)
    assert limiter.allows(True)


def test_rate_limiter_without_a_burst_allowance_pauses_after_each_background_request() -> None:
    limiter = RateLimiter(1000, 0.25, burst_ms=0)
    limiter.on_tick(60_000)
    limiter.on_tick(60_010)
    limiter.spend(1, 10)
    assert not limiter.allows(False) and limiter.allows(True)
    assert limiter.delay_ms == 30
    limiter.on_tick(60_020, 0.5)
    assert limiter.delay_ms == 10, "doubling the share halves the remaining pause"
    limiter.on_tick(60_030)
    assert limiter.allows(False)


def test_rate_limiter_reports_the_time_until_bytes_are_available() -> None:
    limiter = RateLimiter(1000, 1.0, burst_ms=0)
    limiter.on_tick(0)
    limiter.spend(1500)
    assert not limiter.allows(True) and limiter.delay_ms == 500


def settled_share(clients: float, idle_time: IdleTime, start_s: int = 0) -> float:
    """Return the share after 5 s in which clients and background work both load the node."""
    busy_s = float(start_s)
    for tick in range(50):
        busy_s += min(1.0, clients + idle_time.share) / 10
        idle_time.on_sample(start_s + tick / 10, busy_s, is_quiet=not clients)
    return idle_time.share


def test_background_work_takes_what_clients_leave_but_never_stops() -> None:
    shares = [settled_share(clients, IdleTime()) for clients in (0, 0.05, 0.4, 1)]
    assert shares == pytest.approx([1, 0.42, 0.22, MIN_SHARE], abs=0.01)


def test_node_that_starts_among_clients_begins_its_background_work_slowly() -> None:
    idle_time = IdleTime()
    idle_time.on_sample(0, 0, is_quiet=False)
    assert idle_time.share == MIN_SHARE


def test_share_of_background_work_recovers_after_an_overload() -> None:
    idle_time = IdleTime()
    assert settled_share(1, idle_time) == MIN_SHARE and settled_share(0.05, idle_time, 5) > 0.4


def test_waiting_work_has_one_timer_unless_it_may_go_on_sooner():
    pacer = Pacer()
    assert not pacer.needs_timer(100, 0) and not pacer.on_wake(100)
    assert pacer.needs_timer(100, 50)
    assert not any(pacer.needs_timer(110, delay_ms) for delay_ms in (39, 40, 500))
    assert pacer.needs_timer(110, 10)
    assert [pacer.on_wake(now_ms) for now_ms in (115, 119, 120, 150)] == [False, True, False, False]


def test_work_gets_a_new_timer_after_an_early_or_a_lost_one():
    pacer = Pacer()
    assert pacer.needs_timer(100, 50) and pacer.on_wake(149)
    assert pacer.needs_timer(149, 1) and pacer.needs_timer(200, 5)


def test_timers_of_other_work_do_not_multiply():
    pacers, timers = [Pacer(), Pacer()], 2
    assert all(pacer.needs_timer(0, 1) for pacer in pacers)
    for now_ms in range(1, 10):
        timers = sum(p.on_wake(now_ms) and p.needs_timer(now_ms, 1) for p in pacers * timers)
        assert timers == 2


@pytest.mark.parametrize(("ran_s", "waited_s", "share"), [(0.4, 0.0, 0.5), (0.2, 0.2, 0.2)])
def test_waiting_for_a_processor_lowers_the_share_more_than_running(ran_s, waited_s, share):
    idle = IdleTime()
    for second in range(10):
        idle.on_sample(second, second * busy_time_s(ran_s, waited_s), is_quiet=False)
    assert idle.share == pytest.approx(share)
