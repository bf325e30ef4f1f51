"""Tests of when a loading node returns memory and puts partitions off."""

from dynamo_ray.core.node.loading import LoadingLimit
from dynamo_ray.core.replica.recent_put_ids import RecentPuts


def test_memory_is_returned_only_above_the_limit_and_after_new_growth() -> None:
    limit = LoadingLimit(1000)
    assert not limit.wants_reclaim(1000) and limit.wants_reclaim(1001)
    assert not limit.on_reclaimed(1020)
    assert not limit.wants_reclaim(1030) and limit.wants_reclaim(1060)
    assert limit.on_reclaimed(1100) and limit.wants_reclaim(1100)


def test_data_that_exceeds_the_limit_anyway_is_loaded_in_the_second_pass() -> None:
    limit = LoadingLimit(1000)
    limit.on_loaded(resident=1000, data=900, share=0.25)
    assert not limit.wants_reclaim(3700) and limit.on_reclaimed(4200)


def test_put_ids_that_no_replay_has_loaded_leave_after_two_periods() -> None:
    puts = RecentPuts(keep_ms=1000, most=4)
    puts.remember([(b"id", b"dot")])
    for now_ms, is_known in (5000, True), (6000, False):
        puts.on_tick(now_ms)
        assert bool(puts.get(b"id")) == is_known


def test_put_ids_of_each_pass_outlast_the_later_passes_and_the_first_tick() -> None:
    puts = RecentPuts(keep_ms=1000, most=4)
    puts.remember([(b"newest of the first pass", b"dot")])
    puts.set_aside()
    for number in range(10):
        puts.remember([(b"%d" % number, b"dot")])
    puts.on_loaded()
    for now_ms, is_known in (5000, True), (5999, True), (6000, False):
        puts.on_tick(now_ms)
        assert bool(puts.get(b"newest of the first pass")) == bool(puts.get(b"9")) == is_known
