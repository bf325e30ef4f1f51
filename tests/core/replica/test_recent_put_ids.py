"""Tests of remembering the put ids of replaced versions, within limits on time and count."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.replica.recent_put_ids import RecentPuts
from dynamo_ray.core.versions.clock import Dot, clock
from dynamo_ray.core.versions.version import Kind, State, Version, encode


def put_id(number: int) -> bytes:
    return number.to_bytes(16, "big")


def dot_bytes(number: int) -> bytes:
    return bytes(30) + number.to_bytes(8, "big")


def test_put_id_is_remembered_until_it_expires() -> None:
    puts = RecentPuts(keep_ms=100, most=10)
    puts.on_tick(1_000)
    puts.remember([(put_id(1), dot_bytes(7))])
    puts.on_tick(1_099)
    assert puts.get(put_id(1)) == dot_bytes(7)
    puts.on_tick(1_100)  # moved to the older generation
    assert puts.get(put_id(1)) == dot_bytes(7)
    puts.on_tick(1_200)
    assert puts.get(put_id(1)) is None
    assert puts.get(put_id(2)) is None


def test_remembered_put_ids_can_be_removed_before_they_expire() -> None:
    puts = RecentPuts(keep_ms=100, most=10)
    puts.remember([(put_id(1), dot_bytes(1))])
    puts.on_tick(100)
    puts.remember([(put_id(2), dot_bytes(2))])
    puts.forget([(put_id(1), b""), (put_id(2), b""), (put_id(3), b"")])
    assert len(puts) == 0


def test_oldest_put_ids_are_dropped_first_over_the_limit() -> None:
    puts = RecentPuts(keep_ms=10**9, most=10)
    for number in range(100):
        puts.remember([(put_id(number), dot_bytes(number))])
        assert len(puts) <= 10
    assert puts.get(put_id(99)) == dot_bytes(99)
    assert puts.get(put_id(0)) is None


@given(
    st.lists(st.tuples(st.integers(0, 60), st.booleans()), max_size=40),
)
def test_put_ids_are_never_lost_within_their_retention_time(steps: list[tuple[int, bool]]) -> None:
    """Compare with a reference model: a plain list of (time, put id)."""
    puts, now, twin = RecentPuts(keep_ms=100, most=1_000), 0, []
    puts.on_tick(0)
    for number, (later, is_put) in enumerate(steps):
        now += later
        puts.on_tick(now)
        if is_put:
            puts.remember([(put_id(number), dot_bytes(number))])
            twin.append((now, number))
        for when, known in twin:
            if now - when < 100:
                assert puts.get(put_id(known)) == dot_bytes(known)


def state(vector: dict[bytes, int], *dots: tuple[bytes, int]) -> bytes:
    """Return a state with this vector and one version per dot, whose put id is its counter."""
    versions = [Version(Dot(*dot), Kind.VALUE, 0, 0, put_id(dot[1]), b"") for dot in dots]
    return encode(State(clock(vector), tuple(versions)))


A, B = b"a" * 30, b"b" * 30


@pytest.mark.parametrize(
    ("before", "after", "gone"),
    [
        (state({A: 1}, (A, 1)), state({A: 2}, (A, 2)), [1]),
        (state({A: 1}, (A, 1)), state({A: 1, B: 2}, (B, 2)), [1]),
        (state({A: 1}, (A, 1)), None, [1]),
        # The key was deleted and then written again by another writer.
        (state({A: 1}, (A, 1)), state({B: 2}, (B, 2)), [1]),
        # The snapshot is newer than the log record.
        (state({A: 2}, (A, 2)), state({A: 1}, (A, 1)), []),
        (state({A: 1, B: 2}, (B, 2)), state({A: 1}, (A, 1)), []),
        (state({A: 3}, (A, 1), (A, 3)), state({A: 2}, (A, 1), (A, 2)), []),
    ],
    ids=["next", "another's", "forgotten", "born again", "newer", "newer of another's", "siblings"],
)
def test_log_replay_restores_the_ids_of_overwritten_puts_for_retry_detection(
    before: bytes, after: bytes | None, gone: list[int]
) -> None:
    puts = RecentPuts(keep_ms=100, most=10)
    puts.on_replayed(before, after)
    assert list(puts.all()) == [put_id(number) for number in gone]
