"""Tests of predicting and counting stale reads."""

from math import inf
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.coordination.fallback_to_python import FastPathRequest, SentCall
from dynamo_ray.core.coordination.staleness import (
    QUANTILES,
    Lag,
    Observation,
    Probe,
    lags,
    misses,
    share_above,
    stale_reads,
)
from dynamo_ray.core.messages.messages import ClientGet, Fetch, Fetched
from dynamo_ray.core.versions.clock import Clock
from dynamo_ray.core.versions.version import Dot, Kind, State, Version, encode
from tests.core.coordination.coordinators import GET, OWNERS, WALL, ask, coordinator, reply

NODES = ("a", "b", "c", "d")
TIMES = st.lists(st.floats(0.01, 500.0), min_size=1, max_size=5)
LAGS = st.lists(st.tuples(st.floats(-100.0, 500.0), st.booleans()), max_size=30).map(lags)
KNOWN = st.fixed_dictionaries(dict.fromkeys(NODES, st.builds(Lag, TIMES.map(sorted), LAGS)))
TOOK = st.tuples(*[st.floats(0.01, 500.0)] * 6)


def probe(nodes: tuple[str, ...], took: tuple[float, ...]) -> Probe:
    first, one, other, _ = nodes
    fetches = dict(zip((first, one, other), took[3:], strict=True))
    return Probe(first, took[0], {one: took[1], other: took[2]}, fetches)


PROBES = st.lists(st.builds(probe, st.permutations(NODES), TOOK), min_size=1, max_size=9)


@pytest.mark.extended
@given(PROBES, KNOWN)
def test_predicted_staleness_falls_with_larger_quorums_and_with_time_since_the_write(
    probes: list[Probe], known: dict[str, Lag]
) -> None:
    """The predicted staleness is also zero whenever R + W > N."""
    found = misses(probes, known)
    assert len(found) == 9
    for (w, r), ages in found.items():
        assert len(ages) == len(probes)
        if w + r > 3:
            assert share_above(ages, 0.0) == 0.0
        shares = [share_above(ages, age) for age in (-1e9, 0.0, 1.0, 10.0, 100.0, 1e9)]
        assert shares == sorted(shares, reverse=True) and shares[-1] == 0.0
        for more in ((w + 1, r), (w, r + 1)):
            if more in found:
                assert all(late >= soon for late, soon in zip(ages, found[more], strict=True))


def test_stale_reads_are_predicted_for_r_1_if_the_fastest_replica_gets_writes_late() -> None:
    """One owner gets its copies 100 ms late but answers reads fastest, so R = 1 reads from it."""
    never = lags([(1.0, False)])
    late = lags([(float(sent), sent < 100) for sent in range(0, 200, 2)])
    assert never == [-inf] * QUANTILES and late == [99.0] * QUANTILES
    known = {"b": Lag([2.0], never), "c": Lag([102.0], late)}
    one = Probe("a", 2.0, {"b": 2.0, "c": 102.0}, {"a": 2.0, "b": 2.0, "c": 1.0})
    found = misses([one], known)
    assert found[1, 1] == [99.0]
    assert found[2, 1] == [97.0]  # W = 2 is acknowledged 2 ms later
    assert all(age < 0 for age in (*found[1, 2], *found[3, 1]))


def test_replication_lag_is_estimated_from_the_fraction_of_stale_reads_at_each_delay() -> None:
    """Ten reads are sampled at each delay. A miss rate that rises again is averaged out."""
    missed = {10.0: 10, 20.0: 4, 30.0: 6, 40.0: 0}
    samples = [(at, turn < count) for at, count in missed.items() for turn in range(10)]
    found = lags(samples)
    assert found == sorted(found)
    shares = [share_above(found, at) for at in (5.0, 20.0, 30.0, 40.0)]
    assert shares == [1.0, 0.5, 0.5, 0.0]


def test_stale_reads_are_counted_by_quorum_size_and_time_since_the_write() -> None:
    observations = [
        Observation((1.0, 2.0, 50.0), 1.5, (True, False, False)),  # 0.5 ms after W=1, before W=2
        Observation((1.0, 2.0, 50.0), 9.0, (True, True, False)),
        Observation((1.0, 2.0, 50.0), 9.0, (False, True, False)),
    ]
    assert stale_reads(observations, (1, 1), 0.0, 1.0) == (1, 1)
    assert stale_reads(observations, (1, 1), 1.0, 10.0) == (1, 2)
    assert stale_reads(observations, (1, 2), 0.0, 10.0) == (1, 3)
    assert stale_reads(observations, (2, 1), 0.0, 10.0) == (1, 2)
    assert stale_reads(observations, (3, 1), 0.0, 10.0) == (0, 0)


def minted_at(wall_ms: int) -> bytes:
    writer = b"w" * 30
    version = Version(Dot(writer, 1), Kind.VALUE, wall_ms, 0, b"p" * 16, b"v")
    return encode(State(Clock({writer: 1}), (version,)))


def test_stale_get_is_counted_by_the_age_of_the_write_that_it_missed() -> None:
    at = coordinator()
    first, second, third = ask(at, GET, now=0.0)
    reply(at, first, Fetched([None]), 0.010)
    reply(at, second, Fetched([None]), 0.010)
    assert at.missed.to_dict() == {"reads": 1, "missed_by_age_ms": {}}
    reply(at, third, Fetched([minted_at(WALL - 7)]), 0.100)  # the get began at WALL
    assert at.missed.to_dict() == {"reads": 1, "missed_by_age_ms": {"10": 1}}


def test_write_after_the_start_of_a_get_does_not_count_as_missed() -> None:
    at = coordinator()
    first, second, third = ask(at, GET, now=0.0)
    for call in (first, second):
        reply(at, call, Fetched([None]), 0.010)
    reply(at, third, Fetched([minted_at(WALL + 50)]), 0.100)
    assert at.missed.to_dict()["missed_by_age_ms"] == {}


def test_get_served_in_c_counts_as_one_stale_read_if_only_the_slowest_replica_had_the_write() -> (
    None
):
    """The fast path answered from the two fastest owners, which lacked the third one's version."""
    at, message = coordinator(), ClientGet([b"k"])
    begun = FastPathRequest("client", message, message.KIND, "client", 1.0, 0.0, WALL, 1024)
    at.on_begun(begun)
    assert at.on_answered(begun, 0, 1, 0.02) == []
    newest = minted_at(WALL - 5)
    replies = {OWNERS[0]: (0.09, newest), OWNERS[1]: (0.01, None), OWNERS[2]: (0.02, None)}
    calls: dict[Any, SentCall] = {
        (node, Fetch.KIND, b"k"): SentCall(7, came_at, Fetched([state]))
        for node, (came_at, state) in replies.items()
    }
    at.on_fallback(begun, True)
    out, awaited = at.take_over(begun, True, calls, 0.1, WALL + 100)
    assert awaited == out == []
    at.on_tick(0.2, WALL + 200)
    assert [one.node for one in at.on_tick(0.3, WALL + 300)] == list(OWNERS), "a delayed repair"
    assert at.missed.to_dict() == {"reads": 1, "missed_by_age_ms": {"5": 1}}
