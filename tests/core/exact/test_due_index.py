"""Tests of the index of exact keys by due time."""

import random

from dynamo_ray.core.exact.due_index import BUCKET_MS, DueIndex


def test_timer_wheel_fires_each_timer_on_time_and_cascades_it_at_most_four_times() -> None:
    rng, index, now_ms = random.Random(1), DueIndex(), 5000
    due = {(n % 4, b"%d" % n): now_ms + int(10 ** rng.uniform(0, 13)) for n in range(2000)}
    for place, due_ms in due.items():
        index.add(*place, rng.randrange(10**9), now_ms)
        index.add(*place, due_ms, now_ms)
    assert len(index) == len(due)
    early = dict.fromkeys(due, 0)
    while index._buckets:
        now_ms = min(index._buckets) * BUCKET_MS
        assert index.pop_due(now_ms - 1, 10) == {}
        for key, partition in index.pop_due(now_ms, 10).items():
            place = partition, key
            if due[place] > now_ms:
                early[place] += 1
                index.add(*place, due[place], now_ms)
            else:
                assert now_ms - due.pop(place) < BUCKET_MS
    assert not due and max(early.values()) <= 4


def test_timer_wheel_groups_distant_deadlines_into_few_buckets_and_frees_empty_ones() -> None:
    index, keys = DueIndex(), [b"%d" % n for n in range(5000)]
    for second, key in enumerate(keys):
        index.add(0, key, 86_400_000 + 1000 * second, 0)
    assert len(index._buckets) < 50
    for key in keys:
        index.discard(0, key)
    assert not index._buckets and not index._bucket_of
