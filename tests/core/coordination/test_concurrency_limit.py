"""Tests of the coordinator's concurrency limit, which adapts to the nodes' response time."""

import pytest

from dynamo_ray.core.coordination.concurrency_limit import (
    DRAIN_S,
    KEY_COST,
    MAX_LIMIT,
    SOLO_FACTOR,
    TARGET_QUEUED,
    ConcurrencyLimit,
)

MIB = 1024 * 1024
GROUP = 100 * KEY_COST


def run(
    depth: ConcurrencyLimit, pace: float, way_s: float, seconds: float = 20.0, group: int = GROUP
) -> float:
    """Keep simulated nodes as busy as the limit allows, and return the total work done.

    The nodes do `pace` units of work per second, in order. Each answer takes the queueing time plus
    the round-trip time `way_s`.
    """
    depth.begin(1)
    depth.on_answer(1, "way", way_s)  # a first sample, taken without load
    now, free_at, done = 0.0, 0.0, 0.0
    queue: list[tuple[float, float]] = []
    while now < seconds:
        while depth.has_room:
            depth.begin(group)
            free_at = max(free_at, now) + group / pace
            queue.append((free_at + way_s, now))
        now, begun_at = queue.pop(0)
        depth.on_answer(group, "way", now - begun_at)
        done += group
    return done


def test_concurrency_limit_saturates_low_latency_nodes_and_keeps_their_queue_short() -> None:
    for pace in (10 * MIB, 100 * MIB):
        depth = ConcurrencyLimit()
        assert run(depth, pace, 0.0005) > 0.95 * 20 * pace
        assert depth.size < 1.3 * TARGET_QUEUED


def test_concurrency_limit_keeps_throughput_high_despite_network_latency() -> None:
    depth, pace, way_s = ConcurrencyLimit(), 100 * MIB, 0.1
    assert run(depth, pace, way_s) > 0.75 * 20 * pace
    assert depth.size < pace * way_s + 2 * TARGET_QUEUED


def test_concurrency_limit_stops_growing_at_its_maximum() -> None:
    depth = ConcurrencyLimit()
    run(depth, 1000 * MIB, 1.0, seconds=300.0)
    assert depth.size == MAX_LIMIT


def test_one_heavy_request_may_exceed_the_concurrency_limit_if_nothing_else_runs() -> None:
    depth = ConcurrencyLimit()
    assert depth.has_room
    depth.begin(10 * TARGET_QUEUED)
    assert not depth.has_room
    depth.begin(0)
    depth.on_answer(0, "way", 1.0)
    assert not depth.has_room, "work of weight 0 does not affect the capacity"
    depth.on_answer(10 * TARGET_QUEUED, "way", 1.0)
    assert depth.has_room


@pytest.mark.parametrize("pace", [100 * MIB, 10 * MIB, 4 * MIB, MIB // 2])
def test_concurrency_limit_for_a_single_client_scales_with_node_throughput(pace: int) -> None:
    """Slow nodes, as on a busy machine, get a low limit even if there is only one client."""
    depth = ConcurrencyLimit()
    depth.is_shared = False
    assert run(depth, pace, 0.0005) > 0.95 * 20 * pace
    soon = min(SOLO_FACTOR * depth.size, max(depth.size, DRAIN_S * pace))
    assert 0.75 * soon < depth.in_progress < 1.2 * soon + GROUP
    depth.is_shared = True
    assert depth.has_room == (depth.in_progress < depth.size)


def test_moving_average_of_response_times_converges_to_the_recent_response_time() -> None:
    depth = ConcurrencyLimit()
    for took_s in (3.0, 0.5):
        for _ in range(100):
            depth.begin(GROUP)
            depth.on_answer(GROUP, "way", took_s)
        assert depth.took_s == pytest.approx(took_s, rel=0.01)


@pytest.mark.parametrize("took_s", [0.0, 0.001, 5.0])
def test_requests_sent_one_at_a_time_do_not_change_the_concurrency_limit(took_s: float) -> None:
    depth = ConcurrencyLimit()
    for _ in range(1000):
        depth.begin(GROUP)
        depth.on_answer(GROUP, "way", took_s)
    assert (depth.size, depth.in_progress) == (TARGET_QUEUED, 0)


@pytest.mark.parametrize("busy", [0, 1000, TARGET_QUEUED // 2 - 2])
def test_light_load_does_not_change_the_concurrency_limit(busy: int) -> None:
    for beyond, adapts in ((0, False), (1, True)):
        limit = ConcurrencyLimit()
        limit.begin(busy)
        weight = limit.light_room + beyond
        limit.begin(weight)
        limit.on_answer(weight, "get", 0.001)
        assert bool(limit._throughput) == adapts


def test_latencies_reported_in_bulk_give_the_same_average_as_single_ones() -> None:
    singly, together = ConcurrencyLimit(), ConcurrencyLimit()
    for _ in range(5):
        singly.begin(KEY_COST)
        singly.on_answer(KEY_COST, "get", 0.002)
    together.on_latencies("get", 5, 0.002, 0.002)
    assert together.took_s == pytest.approx(singly.took_s)
    assert (together._min_rtt_s, together.size) == (singly._min_rtt_s, singly.size)


def test_request_ended_by_shutdown_is_not_a_latency_sample() -> None:
    limit = ConcurrencyLimit()
    limit.begin(1000)
    limit.on_answer(1000, False, float("inf"))
    assert (limit.in_progress, limit.took_s) == (0, 0.0)
