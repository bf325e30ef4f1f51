"""Tests of operation ids for exact keys: ordering, uniqueness, and tracking of finished ones."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.client.ids import ID_BYTES, IdGenerator

ME = b"12345"


def time_of(id_: bytes) -> int:
    return int.from_bytes(id_[:8], "big")


def test_id_contains_time_client_and_number() -> None:
    clock = IdGenerator(ME)
    assert clock.begin(5, 2) == [b"\0\0\0\0\0\0\0\x0512345\0\0\0", b"\0\0\0\0\0\0\0\x0512345\0\0\1"]
    assert clock.begin(5, 1) == [b"\0\0\0\0\0\0\0\x0512345\0\0\2"]


@given(st.lists(st.tuples(st.integers(0, 2**48), st.integers(0, 2**48)), max_size=20))
def test_operation_id_timestamps_never_decrease_or_lag_behind_the_local_or_cluster_clock(
    steps: list[tuple[int, int]],
) -> None:
    clock, last = IdGenerator(ME), 0
    for wall_ms, cluster_ms in steps:
        clock.learn(cluster_ms, wall_ms)
        (id_,) = clock.begin(wall_ms, 1)
        assert len(id_) == ID_BYTES
        assert time_of(id_) >= max(last, cluster_ms, wall_ms)
        last = time_of(id_)


def test_id_generator_with_a_slow_clock_keeps_the_offset_learned_from_the_cluster() -> None:
    clock = IdGenerator(ME)
    clock.learn(1_000, wall_ms=400)
    assert [time_of(clock.begin(wall_ms, 1)[0]) for wall_ms in (400, 900)] == [1_001, 1_501]


def test_operation_id_clock_does_not_advance_on_receiving_its_own_timestamp() -> None:
    clock = IdGenerator(ME)
    for _ in range(100):
        (id_,) = clock.begin(50, 1)
        clock.learn(time_of(id_), wall_ms=50)
    assert time_of(id_) == 50


def test_id_generator_tracks_the_start_time_of_the_oldest_unfinished_operation() -> None:
    clock = IdGenerator(ME)
    slow, quick, more = clock.begin(10, 1), clock.begin(20, 2), clock.begin(20, 1)
    clock.end(quick)
    assert clock.settled_ms == 10
    clock.end(slow)
    assert clock.settled_ms == 20
    clock.end(more)
    last = clock.begin(30, 1)
    assert clock.settled_ms == 30
    clock.end(last)
    assert clock.settled_ms == 30


def test_id_generator_with_a_fast_clock_switches_to_cluster_time_after_an_id_is_refused() -> None:
    clock = IdGenerator(ME)
    (far,) = clock.begin(90_000_000, 1)
    clock.learn(1_000, wall_ms=90_000_000, is_refused=True)
    clock.end([far])
    (near,) = clock.begin(90_000_005, 1)
    assert time_of(near) == 1_005 == clock.settled_ms
    assert near != far


def test_timestamps_advance_after_the_clock_stepped_back_until_it_has_caught_up() -> None:
    clock = IdGenerator(ME)
    clock.begin(5000, 1)
    times = [time_of(clock.begin_in_thread(wall_ms, "caller")) for wall_ms in range(12_000)]
    assert times == sorted(times) and times[1000] > times[0] and times[-1] == 11_999


def test_refusal_of_a_slow_operation_does_not_set_a_correct_clock_back() -> None:
    clock = IdGenerator(ME)
    clock.begin(20_000, 1)
    clock.learn(15_000, wall_ms=20_000, is_refused=True)
    assert time_of(clock.begin(20_001, 1)[0]) == 20_001
