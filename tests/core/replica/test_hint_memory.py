"""Tests that delivered hints leave no memory behind."""

import tracemalloc

from dynamo_ray.core.replica import hints


def test_delivered_hints_take_no_memory() -> None:
    held, keys = hints.Hints(10**9), [b"%d" % number for number in range(2000)]
    tracemalloc.start()
    try:
        for key in keys:
            held.add(bytes(8), key, 0, 1)
        for key in keys:
            held.remove(bytes(8), key)
        own = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, hints.__file__)])
    finally:
        tracemalloc.stop()
    assert sum(trace.size for trace in own.traces) < 5000
