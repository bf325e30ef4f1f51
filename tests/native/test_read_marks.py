"""Tests that both paths of a coordinator mark the same puts in a get's answer (effect-once)."""

import asyncio

import pytest

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.messages import ClientGet
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.versions.clock import clock as compact
from dynamo_ray.core.versions.duplicate_puts import Seen, mark_of, puts_seen, with_mark
from dynamo_ray.core.versions.version import State, Version, decode, decode_strict, encode
from tests.core.histories import dot
from tests.native.coordinator_paths import RING, Cluster, compiled
from tests.native.coordinator_paths import clock as clock  # a fixture
from tests.native.node_paths import SETTINGS, WALL_MS

pytestmark = [compiled, pytest.mark.extended]
KEY = b"job"
NOW_MS = WALL_MS // 2 * 2
YOUNG_MS = NOW_MS - int(1000 * SETTINGS.times.remember_s)


def siblings(*dates_ms):
    """Return a state with one version for each date, an extra dot, and another put's marker."""
    dots = [dot("ab"[at % 2], 3 + at) for at in range(len(dates_ms))]
    versions = [
        Version(one, 0, date_ms, 0, bytes([200 - 50 * at % 200]) * 15 + b"%d" % at, b"v")
        for at, (one, date_ms) in enumerate(zip(dots, dates_ms, strict=True))
    ]
    state = encode(State(compact({}, dots), tuple(sorted(versions))))
    return with_mark(state, mark_of(bytes(16), b"\x80" * 16)), [one.put_id for one in versions]


@pytest.mark.parametrize("with_fast_path", [False, True], ids=["python", "c"])
@pytest.mark.parametrize(
    "r, holders, dates_ms, marked",
    [
        (2, 3, [NOW_MS], []),
        (3, 3, [NOW_MS], []),
        (2, 1, [NOW_MS], [0]),
        (2, 1, [NOW_MS + 1], []),
        (2, 1, [2, 3, NOW_MS], [0, 2]),
        (2, 1, [NOW_MS] * 6, range(6)),
        (3, 2, [NOW_MS], [0]),
        (2, 2, [NOW_MS], []),
        (1, 3, [YOUNG_MS - 2, YOUNG_MS, NOW_MS + 1], [1]),
    ],
)
def test_get_marks_the_puts_that_most_owners_may_lack(
    clock, with_fast_path, r, holders, dates_ms, marked
):
    clock.wall_ms = NOW_MS
    state, put_ids = siblings(*dates_ms)
    answer, has_left = asyncio.run(get(clock, with_fast_path, r, holders, state))
    assert decode_strict(answer).versions == decode(state).versions
    assert puts_seen(Seen.READ, decode(answer).clock) == {put_ids[at] for at in marked}
    assert not has_left or len(marked) > 4 or r == 3


@pytest.mark.parametrize("with_fast_path", [False, True], ids=["python", "c"])
@pytest.mark.parametrize("kind", Seen)
def test_get_marks_a_resent_put_even_if_all_owners_have_it(clock, with_fast_path, kind):
    state, (put_id,) = siblings(NOW_MS + 1)
    state = with_mark(state, mark_of(bytes(16), put_id, kind))
    answer, has_left = asyncio.run(get(clock, with_fast_path, 2, 3, state))
    marked = puts_seen(Seen.READ, decode_strict(answer).clock)
    assert marked == (set() if kind is Seen.WITH_CONTEXT else {put_id}) and not has_left


@pytest.mark.parametrize("with_fast_path", [False, True], ids=["python", "c"])
@pytest.mark.parametrize("is_resent", [False, True])
def test_marker_of_a_resent_put_has_an_odd_date(clock, with_fast_path, is_resent):
    state, (put_id,) = siblings(NOW_MS)
    state = with_mark(state, mark_of(bytes(16), put_id)) if is_resent else state
    answer, _ = asyncio.run(get(clock, with_fast_path, 2, 1, state))
    assert max(decode(answer).clock.vector.values()) == NOW_MS + is_resent


async def get(clock, with_fast_path, r, holders, state):
    """Return the answer to a get of `state`, and whether the C code has left it to Python."""
    cluster, partition = Cluster(clock, with_fast_path), partition_of(KEY, RING.partitions)
    for node in sorted(RING.owners(partition))[:holders]:  # they answer in this order
        cluster.nodes[node].node.replica.maps[partition][KEY] = state
    cluster.ask(1, ClientGet([KEY], RequestOptions(r, False)))
    while not cluster.answers:
        cluster.pass_on([0], "")
    assert cluster.begun == with_fast_path
    return cluster.answers[0][1].states[0], cluster.left
