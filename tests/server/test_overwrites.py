"""Tests that a node's fast path overwrites keys with several writers exactly like the slow path."""

from __future__ import annotations

import random
from typing import Any

import pytest

from dynamo_ray.core.messages.messages import Merge, Mint
from dynamo_ray.core.versions.clock import Clock, Dot
from dynamo_ray.core.versions.mint import stored_put_id
from dynamo_ray.core.versions.repeats import MARK, MAX_IDLE_MARKS
from dynamo_ray.core.versions.version import Kind, State, Version, decode, encode
from dynamo_ray.native import module
from dynamo_ray.wire.frames import HEADER_BYTES
from tests.server.test_node_fast_path import (
    INCARNATION,
    NODES,
    NOW_MS,
    RING,
    WALL_MS,
    Served,
    frame_of,
    mint_of,
    of_one_route,
)

pytestmark = pytest.mark.skipif(module() is None, reason="the C library is not built")

KEYS, PARTITIONS = of_one_route(1)
PUT_IDS = [bytes([number]) * 16 for number in range(6)]
STORED_IDS = [stored_put_id(one, b"new", None, 0) for one in PUT_IDS]
# Two lives of each node. The tested node is NODES[1], so other writers sort on both sides of it.
WRITERS = [
    node + INCARNATION + life.to_bytes(8, "big") for node in NODES for life in (10**6, 10**7)
]
MARKS = [MARK + one + ending * 6 for one in STORED_IDS for ending in (b"\x00", b"\xff")]


def random_state(rng: random.Random, vector: dict[bytes, int]) -> bytes:
    """Return a state whose clock is mostly later than `vector`, and mostly has one version."""
    vector = {
        writer: max(1, counter + rng.choice((-1, 0, 0, 0, 0, 1)))
        for writer, counter in vector.items()
        if rng.random() < 0.95
    }
    for writer in rng.sample(WRITERS, rng.choice((1, 1, 2))):
        vector[writer] = vector.get(writer, 0) + rng.choice((1, 2))
    dots = {Dot(writer, max(1, vector[writer] - rng.choice((0, 0, 0, 1, 2))))}
    beyond = {Dot(writer, 20)} if rng.random() < 0.05 else set()
    if rng.random() < 0.05:
        dots.add(Dot(max(vector), 1))
    if rng.random() < 0.3:
        vector[rng.choice(MARKS)] = 5
    kind, payload = rng.choice(((Kind.VALUE, b"old"), (Kind.TOMBSTONE, b"")))
    versions = [Version(dot, kind, 7, 0, rng.choice(STORED_IDS), payload) for dot in sorted(dots)]
    return encode(State(Clock(vector, frozenset(beyond)), tuple(versions)))


def state_of(vector: dict[bytes, int], put_id: bytes = STORED_IDS[0]) -> bytes:
    dot = Dot(max(vector), vector[max(vector)])
    return encode(
        State(Clock(vector, frozenset()), (Version(dot, Kind.VALUE, 7, 0, put_id, b"v"),))
    )


def test_overwrites_give_same_bytes_with_and_without_fast_path() -> None:
    rng, taken = random.Random(1), {Mint: 0, Merge: 0}
    plain, fast = Served(NODES[1]), Served(NODES[1], with_fast_path=True)
    for _ in range(3000):
        held = random_state(rng, {})
        remembered = {rng.choice(STORED_IDS): rng.choice(WRITERS) + (1).to_bytes(8, "big")}
        for node in (plain, fast):
            node.maps[PARTITIONS[0]][KEYS[0]] = held
            node.replica.lives.ended.clear()
            node.replica.puts.forget((one, b"") for one in STORED_IDS)
            node.replica.puts.remember(remembered.items())
            node.log.clear()
        message: Any = Merge(KEYS, PARTITIONS, [random_state(rng, dict(decode(held).clock.vector))])
        if rng.random() < 0.3:
            message = Mint(KEYS, PARTITIONS, [b"new"], [None], [rng.choice(PUT_IDS)], [0])
        before = fast.taken
        assert plain.ask(frame_of(1, message)) == fast.ask(frame_of(1, message))
        assert plain.records() == fast.records()
        taken[type(message)] += fast.taken - before
    assert min(taken.values()) > 400, "the fast path was rarely used"


def test_key_stays_on_fast_path_when_owners_take_turns_to_mint() -> None:
    nodes = [Served(node, with_fast_path=True) for node in NODES]
    for turn, minter in enumerate(nodes * 2):
        minter.ask(frame_of(1, mint_of(KEYS, PARTITIONS, b"%d" % turn)))
        state = minter.maps[PARTITIONS[0]][KEYS[0]]
        for node in nodes:
            if node is not minter:
                node.ask(frame_of(1, Merge(KEYS, PARTITIONS, [state])))
            assert node.maps[PARTITIONS[0]][KEYS[0]] == state
    assert len(decode(state).clock.vector) == 3
    assert [node.taken for node in nodes] == [6] * 3


def test_excess_marks_are_dropped_as_on_slow_path() -> None:
    marks = {MARK + bytes([number]) * 16 + bytes(6): 5 for number in range(MAX_IDLE_MARKS + 1)}
    plain, fast = Served(), Served(with_fast_path=True)
    for node in (plain, fast):
        node.maps[PARTITIONS[0]][KEYS[0]] = state_of(marks | {WRITERS[0]: 1})
        node.ask(frame_of(1, mint_of(KEYS, PARTITIONS, b"new")))
    assert plain.records() == fast.records()


def test_fast_path_skips_states_that_are_not_canonical() -> None:
    good = state_of({WRITERS[2]: 2, WRITERS[3]: 2, WRITERS[4]: 2}, STORED_IDS[1])
    first, second, version = slice(13, 51), slice(51, 89), 127
    malformed = [
        good[:13] + good[second] + good[first] + good[89:],  # unsorted writers
        good[:43] + bytes(8) + good[51:],  # a writer without events
        good[:version] + b"\xff" + good[version + 1 :],  # an unknown writer
        good[: version + 11] + b"\x03" + good[version + 12 :],  # a dot outside the clock
        good[:12] + b"\x02" + good[13:],  # a missing version
        good + b"!",
        good[: version + 10],
    ]
    for state in (*malformed, good):
        node = Served(with_fast_path=True)
        node.maps[PARTITIONS[0]][KEYS[0]] = state_of({WRITERS[4]: 1})
        node.fast_path.begin(RING, NOW_MS, WALL_MS)
        payload = frame_of(1, Merge(KEYS, PARTITIONS, [state]))[HEADER_BYTES:]
        assert node.fast_path.take(payload) == (state is good)
        node.fast_path.end()
