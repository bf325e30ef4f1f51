"""Tests of operation ids for exact keys: ordering, uniqueness, and tracking of finished ones."""

from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.client.ids import ID_BYTES, IdGenerator

ME, NOW, HOUR = b"12345", 1_800_000_000_000, 3_600_000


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


def test_learned_offset_fades_after_the_clock_was_corrected_and_timestamps_keep_rising() -> None:
    """Owners keep a tombstone until its timestamp is a minute old, so an offset costs memory."""
    clock = IdGenerator(ME)
    clock.learn(NOW, wall_ms=NOW - HOUR)
    times = []
    for wall_ms in range(NOW, NOW + 12 * HOUR + 1, 60_000):
        times.append(time_of(clock.begin(wall_ms, 1)[0]))
        clock.learn(times[-1], wall_ms)
    assert times == sorted(set(times)) and times[-1] == NOW + 12 * HOUR


def test_faded_offset_does_not_return_with_a_smaller_one() -> None:
    clock = IdGenerator(ME)
    clock.learn(NOW + HOUR, wall_ms=NOW)
    clock.learn(NOW + 24 * HOUR + 5, wall_ms=NOW + 24 * HOUR)
    assert time_of(clock.begin(NOW + 24 * HOUR, 1)[0]) == NOW + 24 * HOUR + 6


def test_offset_of_a_fast_clock_lasts_until_the_clock_is_corrected() -> None:
    """Timestamps would otherwise stay a minute old, which is where owners begin to refuse them."""
    clock = IdGenerator(ME)
    clock.begin(NOW + 48 * HOUR, 1)
    clock.learn(NOW, wall_ms=NOW + 48 * HOUR, is_refused=True)
    assert time_of(clock.begin(NOW + 72 * HOUR, 1)[0]) == NOW + 24 * HOUR
    corrected_ms = NOW + 25 * HOUR
    clock.learn(corrected_ms - 60_000, corrected_ms, is_refused=True)
    assert time_of(clock.begin(corrected_ms, 1)[0]) == corrected_ms
