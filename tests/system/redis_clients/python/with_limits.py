"""The rate limiters of `limits`, whose own tests need Docker."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from limits import parse, strategies
from limits.storage import storage_from_string

LIMIT = parse("5/minute")


@pytest.fixture
def storage(url):
    return storage_from_string(url)


def test_fixed_window_admits_exactly_the_limit(storage):
    limiter = strategies.FixedWindowRateLimiter(storage)
    with ThreadPoolExecutor(4) as threads:
        assert sum(threads.map(lambda _: limiter.hit(LIMIT, "user"), range(20))) == 5
    assert limiter.get_window_stats(LIMIT, "user").remaining == 0
    limiter.clear(LIMIT, "user")
    assert limiter.hit(LIMIT, "user")


def test_fixed_window_admits_requests_again_after_it_ends(storage):
    limiter, limit = strategies.FixedWindowRateLimiter(storage), parse("1 per 2 seconds")
    assert [limiter.hit(limit), limiter.hit(limit)] == [True, False]
    time.sleep(2.1)
    assert limiter.hit(limit)


def test_storage_reset_clears_the_rate_limit(storage):
    limiter = strategies.FixedWindowRateLimiter(storage)
    assert limiter.hit(LIMIT, cost=5)
    storage.reset()
    assert limiter.hit(LIMIT)


def test_sliding_window_admits_exactly_the_limit(storage):
    limiter = strategies.SlidingWindowCounterRateLimiter(storage)
    assert sum(limiter.hit(LIMIT) for _ in range(6)) == 5


def test_moving_window_admits_exactly_the_limit(storage):
    limiter = strategies.MovingWindowRateLimiter(storage)
    assert sum(limiter.hit(LIMIT) for _ in range(6)) == 5
