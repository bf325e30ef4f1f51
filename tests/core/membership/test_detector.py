"""Tests of the failure detector: lost connections, adaptive timeouts and observer pauses."""

from itertools import accumulate
from random import Random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from dynamo_ray.core.membership.detector import (
    DEVIATIONS,
    MAX_TIMEOUT_FACTOR,
    PHI,
    PINGS_PER_BEAT,
    WINDOW,
    FailureDetector,
    _phi,
    beat_s,
    is_pinger,
)
from dynamo_ray.core.settings import Times

A, B = b"a", b"b"
TIMES = Times(heartbeat_s=0.1, suspect_s=0.6, tick_s=0.1)


def watching(*nodes: bytes, now: float = 0.0) -> FailureDetector:
    detector = FailureDetector(TIMES)
    detector.watch(nodes, now)
    detector.on_tick(now)
    return detector


def ticks(detector: FailureDetector, start: int, end: int, heard: bytes = b"") -> frozenset[bytes]:
    """Tick from `start` to `end` (in tenths of a second) and return the newly suspected nodes."""
    new: frozenset[bytes] = frozenset()
    for tenth in range(start, end):
        if heard:
            detector.on_heard(heard, tenth / 10)
        new |= detector.on_tick(tenth / 10)
    return new


def test_silent_node_is_suspected_after_the_suspect_timeout() -> None:
    detector = watching(A, B)
    assert ticks(detector, 1, 6, heard=A) == frozenset()
    assert ticks(detector, 6, 9, heard=A) == {B}
    assert detector.suspected == {B}
    assert detector.silence_of(B, 1.0).silence_s == 1.0
    assert detector.silence_of(b"stranger", 1.0).silence_s == 0.0


def test_suspected_node_must_send_two_heartbeats_to_be_considered_alive_again() -> None:
    detector = watching(A)
    ticks(detector, 1, 9)
    assert not detector.on_heard(A, 0.9)
    assert not detector.on_heard(A, 0.91), "this still counts as the same heartbeat"
    assert ticks(detector, 10, 12) == frozenset() and detector.suspected == {A}
    assert detector.on_heard(A, 1.2)
    assert not detector.on_heard(A, 1.3)
    assert detector.suspected == frozenset()


def test_node_with_rare_heartbeats_stays_suspected() -> None:
    detector = watching(A)
    assert ticks(detector, 1, 9) == {A}
    for second in range(1, 9):
        assert not detector.on_heard(A, float(second))
        assert ticks(detector, 10 * second, 10 * second + 10) == frozenset()
    assert detector.suspected == {A}


def test_node_with_closed_connection_is_suspected_until_next_message() -> None:
    detector = watching(A, B)
    assert detector.on_down(A, 0.01) == {A}
    assert detector.on_down(A, 0.02) == frozenset()
    assert ticks(detector, 1, 3, heard=B) == frozenset()
    assert detector.suspected == {A}
    assert detector.on_heard(A, 0.3)
    assert detector.suspected == frozenset()


def test_node_that_is_not_monitored_is_never_suspected() -> None:
    detector = watching(A)
    assert not detector.on_heard(b"x", 0.1)
    assert detector.on_down(b"x", 0.1) == frozenset()
    assert detector.suspected == frozenset()


def test_detector_forgets_a_removed_node_and_starts_a_fresh_timeout_for_a_new_node() -> None:
    detector = watching(A)
    detector.on_down(A, 0.1)
    detector.watch([B], 50.0)
    assert detector.suspected == frozenset()
    assert detector.on_tick(50.1) == frozenset()
    assert ticks(detector, 502, 520) == {B}


def test_observer_suspects_no_node_because_of_its_own_pause() -> None:
    detector = watching(A, B)
    assert detector.on_tick(5.0) == frozenset()
    assert ticks(detector, 51, 56) == frozenset()
    assert ticks(detector, 56, 60) == {A, B}


def test_after_its_own_pause_the_detector_suspects_only_nodes_whose_connection_closed() -> None:
    """After a pause, socket events are handled before the tick that detects the pause."""
    detector = watching(A, B)
    assert detector.on_down(A, 5.0) == {A}
    assert detector.on_tick(5.01) == frozenset()
    assert detector.suspected == {A}


def test_membership_update_just_after_a_local_pause_makes_the_detector_suspect_no_node() -> None:
    detector = watching(A, B)
    detector.watch([A, B], 5.0)
    assert detector.on_tick(5.01) == frozenset()
    assert detector.suspected == frozenset()


# Regression example: a pause of the observer must not clear the suspicion of an unheard node.
STALLED = [("heard", A)] * 2 + [("tick", A)] + [("heard", A)] * 2 + [("tick", A)] * 2
STALLED += [("heard", A)] * 3 + [("tick", A)]


@pytest.mark.extended
@example(STALLED)
@given(st.lists(st.tuples(st.sampled_from(["heard", "down", "tick"]), st.sampled_from([A, B]))))
def test_new_suspects_are_reported_once(events: list[tuple[str, bytes]]) -> None:
    detector, reported, now = watching(A, B), set[bytes](), 0.0
    for name, node in events:
        now += 0.1
        if name == "heard":
            if detector.on_heard(node, now):
                assert node in reported
                reported.discard(node)
        else:
            new = detector.on_down(node, now) if name == "down" else detector.on_tick(now)
            assert not new & reported
            reported |= new
        assert detector.suspected == reported


# Adaptive timeouts.


class FixedSilence:
    """A baseline detector that suspects a node after a fixed timeout of `suspect_s`."""

    def __init__(self) -> None:
        self._heard = 0.0
        self.suspected: frozenset[bytes] = frozenset()

    def on_heard(self, node: bytes, at: float) -> None:
        self._heard = at
        self.suspected = frozenset()

    def on_tick(self, now: float) -> frozenset[bytes]:
        new = frozenset({A}) if now - self._heard > TIMES.suspect_s else frozenset()
        new -= self.suspected
        self.suspected |= new
        return new


def suspicions(detector: FailureDetector | FixedSilence, arrivals: list[float]) -> list[float]:
    """Feed heartbeats at the `arrivals` times, and return the times of new suspicions."""
    at, tick = [], 0
    for arrival in [*arrivals, arrivals[-1] + 5]:
        while tick * TIMES.tick_s < arrival:
            if detector.on_tick(tick * TIMES.tick_s):
                at.append(tick * TIMES.tick_s)
            tick += 1
        if arrival != arrivals[-1] + 5:
            detector.on_heard(A, arrival)
    return at


def arrivals_of(intervals: list[float]) -> list[float]:
    return list(accumulate(intervals))


def calm(rng: Random, count: int) -> list[float]:
    return [0.1 + rng.random() * 0.01 for _ in range(count)]


def jittery(rng: Random, count: int) -> list[float]:
    """Return heartbeat intervals of 100 ms plus a random delay that averages 300 ms."""
    return [0.1 + rng.expovariate(1 / 0.3) for _ in range(count)]


def stalling(rng: Random, count: int) -> list[float]:
    """Return regular heartbeat intervals with an occasional stall of about a second."""
    return [0.1 if rng.random() > 0.02 else 0.7 + rng.random() * 0.5 for _ in range(count)]


@pytest.mark.parametrize("trace", [jittery, stalling])
@pytest.mark.parametrize("seed", range(10))
def test_detector_rarely_suspects_nodes_with_irregular_heartbeats(trace, seed: int) -> None:  # type: ignore[no-untyped-def]
    arrivals = arrivals_of(trace(Random(seed), 2000))
    fixed = suspicions(FixedSilence(), arrivals)[:-1]
    accrual = suspicions(watching(A), arrivals)[:-1]
    print(
        f"{trace.__name__} {seed}: {len(accrual)} false suspicions, {len(fixed)} with a fixed time"
    )
    assert len(fixed) > 20
    assert len(accrual) * 5 < len(fixed)


@pytest.mark.parametrize("seed", range(10))
def test_detector_is_as_fast_as_fixed_timeout_on_regular_heartbeats(seed: int) -> None:
    arrivals = arrivals_of(calm(Random(seed), 500))
    (fixed,), (accrual,) = (suspicions(d, arrivals) for d in (FixedSilence(), watching(A)))
    assert accrual <= fixed + TIMES.tick_s


def test_ordinary_traffic_does_not_shorten_the_learned_timeout() -> None:
    detector = watching(A)
    ticks(detector, 1, 10)
    detector.on_heard(A, 0.0)
    detector.on_heard(A, 1.0)
    ticks(detector, 10, 11)
    for millisecond in range(1000, 3000):
        detector.on_heard(A, millisecond / 1000)
        if millisecond % 100 == 0:
            detector.on_tick(millisecond / 1000)
    silence = detector.silence_of(A, 3.0)
    assert silence.silence_s < 0.01 and silence.suspect_s > 1.0
    assert ticks(detector, 30, 40) == frozenset()
    assert ticks(detector, 40, 54) == {A}


def test_failure_detector_raises_its_timeout_after_a_late_heartbeat_but_not_after_an_outage() -> (
    None
):
    detector = watching(A)
    ticks(detector, 1, 100, heard=A)
    ticks(detector, 100, 130)
    detector.on_heard(A, 13.0)
    assert detector.silence_of(A, 13.0).suspect_s == pytest.approx(TIMES.suspect_s)
    ticks(detector, 130, 140)
    detector.on_heard(A, 14.0)
    assert detector.silence_of(A, 14.0).suspect_s > 1.0


def test_adaptive_suspect_timeout_ignores_gaps_caused_by_reconnects_or_local_pauses() -> None:
    detector = watching(A)
    ticks(detector, 1, 20, heard=A)
    detector.on_down(A, 2.0)
    ticks(detector, 20, 30)
    detector.on_heard(A, 3.0)
    ticks(detector, 30, 40, heard=A)
    detector.on_heard(A, 5.0)  # arrives before the tick that detects the pause
    detector.on_tick(5.0)
    detector.on_heard(A, 5.1)
    assert detector.silence_of(A, 5.1).suspect_s == pytest.approx(TIMES.suspect_s)


@given(st.lists(st.floats(0.0, 4.0), max_size=80), st.floats(0.0, 4.0))
def test_suspect_timeout_stays_within_bounds_and_agrees_with_phi(
    intervals: list[float], silence_s: float
) -> None:
    detector, now = watching(A), 0.0
    for interval in intervals:
        before = now
        now += interval
        tick = before
        while tick < now:
            detector.on_tick(tick)
            tick += 0.1
        detector.on_heard(A, now)
    silence = detector.silence_of(A, now + silence_s)
    learnt = detector._histories[A].intervals
    assert silence.silence_s == pytest.approx(silence_s)
    assert (
        TIMES.suspect_s - 1e-9 <= silence.suspect_s <= MAX_TIMEOUT_FACTOR * TIMES.suspect_s + 1e-9
    )
    assert (
        silence.suspect_s
        >= min(max(learnt, default=0.0), MAX_TIMEOUT_FACTOR * TIMES.suspect_s) - 1e-9
    )
    if silence.suspect_s < MAX_TIMEOUT_FACTOR * TIMES.suspect_s:
        assert (silence.phi > PHI + 1e-3) <= (silence_s >= silence.suspect_s - 1e-3)
        assert (silence.phi < PHI - 1e-3) <= (silence_s <= silence.suspect_s + 1e-3)
    assert len(learnt) <= WINDOW


def test_phi_is_the_tail_of_the_normal_distribution() -> None:
    """Compare with the values of Akka's detector for a mean of 1 s and a deviation of 0.1 s."""
    for deviations, phi in ((-10, 0.0), (0, 0.3), (2, 1.6), (4, 4.7), (6, 10.8), (7, 15.3)):
        assert _phi(deviations) == pytest.approx(phi, abs=0.1)
    assert _phi(DEVIATIONS) == pytest.approx(PHI, abs=1e-4)
    assert _phi(-1e6) == 0.0 and _phi(1e6) > PHI


# Large clusters.


def test_heartbeat_rate_of_a_member_is_capped_in_large_clusters() -> None:
    assert [beat_s(TIMES, nodes) for nodes in (0, 4, PINGS_PER_BEAT)] == [0.1, 0.1, 0.1]
    for nodes in range(PINGS_PER_BEAT, 51):
        assert nodes / beat_s(TIMES, nodes) <= PINGS_PER_BEAT / TIMES.heartbeat_s * 1.001
    slow = Times(heartbeat_s=0.3, suspect_s=0.6)
    assert (beat_s(TIMES, 1000), beat_s(slow, 1000)) == (pytest.approx(0.5), 0.3)


@pytest.mark.parametrize("count", [4, 30, 200])
@pytest.mark.parametrize("times", [TIMES, Times(heartbeat_s=0.3, suspect_s=0.6)])
def test_only_the_node_that_stops_answering_is_suspected(count: int, times: Times) -> None:
    nodes, detector = [bytes([node]) for node in range(count)], FailureDetector(times)
    detector.watch(nodes, 0.0)
    heard = [1.5 * detector.beat_s] * count  # worst case of wire/tick_alignment.py
    for tick in range(1, 200):
        now = tick * times.tick_s
        for at, node in enumerate(nodes):
            while heard[at] <= now and (node != nodes[0] or now < 10):
                detector.on_heard(node, heard[at])
                heard[at] += detector.beat_s
        assert detector.on_tick(now) <= {nodes[0]}
        if now < 10:
            assert not detector.suspected
    assert detector.suspected == {nodes[0]}
    assert detector.silence_of(nodes[0], now).suspect_s <= MAX_TIMEOUT_FACTOR * times.suspect_s


def test_heartbeats_of_each_pair_are_sent_by_exactly_one_member() -> None:
    rng = Random(1)
    nodes = [rng.randbytes(8) for _ in range(40)]
    for node in nodes:
        others = [other for other in nodes if other != node]
        assert all(is_pinger(node, other) != is_pinger(other, node) for other in others)
        assert 10 <= sum(is_pinger(node, other) for other in others) <= 30
