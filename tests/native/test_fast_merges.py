"""Tests that a node's fast path mints and merges states of any form exactly like the slow path."""

import random
from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from dynamo_ray.core.messages.messages import Code, Merge, Mint, Minted, Refused
from dynamo_ray.core.node.fast_path import FastPathHooks
from dynamo_ray.core.replica.hints import Hints
from dynamo_ray.core.replica.unpersisted import COMBINE_BYTES
from dynamo_ray.core.versions.clock import Clock, Dot, clock
from dynamo_ray.core.versions.deltas import is_delta
from dynamo_ray.core.versions.duplicate_puts import MARK, MAX_IDLE_MARKS
from dynamo_ray.core.versions.expiry import MAX_ENCODED_TTL, absolute_ttl
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.mint import CONCURRENT, stored_put_id
from dynamo_ray.core.versions.version import (
    Kind,
    State,
    Version,
    clock_of,
    decode,
    encode,
    encode_clock,
    is_canonical,
    siblings,
)
from dynamo_ray.native import module
from dynamo_ray.wire.frames import HEADER_BYTES, FrameReader
from tests.core.histories import ticket
from tests.native.node_paths import (
    INCARNATION,
    NODES,
    NOW_MS,
    RING,
    SETTINGS,
    WALL_MS,
    Served,
    frame_of,
    mint_of,
    of_one_route,
)

pytestmark = pytest.mark.skipif(module() is None, reason="the C library is not built")

KEYS, PARTITIONS = of_one_route(1)
PUT_IDS = [bytes([number]) * 16 for number in range(6)]
STORED_IDS = [stored_put_id(one, b"new", CONCURRENT, 0) for one in PUT_IDS]
# Two lives of each node. The tested node is NODES[1], so other writers sort on both sides of it.
WRITERS = [
    node + INCARNATION + key_epoch.to_bytes(8, "big")
    for node in NODES
    for key_epoch in (10**6, 10**7)
]
MARKS = [MARK + one + ending * 6 for one in STORED_IDS for ending in (b"\x00", b"\xff")]


def random_clock(rng: random.Random, near: Clock) -> Clock:
    """Return a clock that has mostly seen what `near` has, and a little more or less."""
    vector = {
        writer: max(1, counter + rng.choice((-1, 0, 0, 0, 0, 1)))
        for writer, counter in near.vector.items()
        if rng.random() < 0.9
    }
    for writer in rng.sample(WRITERS, rng.choice((0, 1, 1, 2))):
        vector[writer] = vector.get(writer, 0) + rng.choice((1, 2))
    beyond = [dot for dot in sorted(near.beyond) if rng.random() < 0.7]
    beyond += [Dot(rng.choice(WRITERS), rng.randint(1, 6)) for _ in range(rng.choice((0, 0, 1, 4)))]
    if rng.random() < 0.2:
        vector[rng.choice(MARKS)] = 5
    return clock(vector, beyond)


def random_ticket(rng: random.Random) -> bytes:
    return ticket(rng.getrandbits(48), rng.choice("aaab"))


def random_state(rng: random.Random, near: State) -> bytes:
    """Return a state that shares some events, versions and put ids with `near`."""
    seen = random_clock(rng, near.clock)
    dots = [Dot(one, n + 1) for one in WRITERS for n in range(seen.vector.get(one, 0))]
    dots += sorted(seen.beyond)
    versions = {one.dot: one for one in near.versions if one.dot in dots and rng.random() < 0.5}
    for dot in rng.sample(dots, min(len(dots), rng.choice((0, 1, 1, 1, 2, 5)))):
        kind, size = rng.choice(((Kind.VALUE, 3), (Kind.VALUE, 1200), (Kind.TOMBSTONE, 0)))
        put_id = rng.choice(STORED_IDS) if rng.random() < 0.3 else rng.randbytes(16)
        put_id = random_ticket(rng) if rng.random() < 0.4 else put_id
        versions[dot] = Version(dot, kind, 7, 0, put_id, bytes(size))
    return encode(State(seen, tuple(versions[dot] for dot in sorted(versions))))


def random_mint(rng: random.Random, held: bytes | None) -> Mint:
    seen = decode(held).clock if held else Clock()
    contexts = CONCURRENT, encode_clock(seen), encode_clock(random_clock(rng, seen))
    if rng.random() < 0.1:  # perhaps a retry
        return Mint(KEYS, PARTITIONS, [b"new"], [CONCURRENT], [rng.choice(PUT_IDS)], [0])
    value = rng.choice((None, b"", b"new", bytes(3000)))
    ttl_ms = rng.choice((0, 0, 1, 5000, absolute_ttl(WALL_MS + 9), MAX_ENCODED_TTL))
    put_id = rng.randbytes(16) + rng.choice((b"", random_ticket(rng), ticket(1)))
    return Mint(KEYS, PARTITIONS, [value], [rng.choice(contexts)], [put_id], [ttl_ms])


def ask_both(nodes: tuple[Served, ...], message: Any) -> list[Any]:
    """Send a request to nodes with and without the fast path. Return their common reply."""
    (reply,) = {node.ask(frame_of(1, message)) for node in nodes}
    assert all(node.records() == nodes[0].records() for node in nodes[1:])
    return FrameReader().feed(reply)[0]


def both() -> tuple[Served, Served]:
    return Served(NODES[1]), Served(NODES[1], with_fast_path=True, logs_first=True)


def state_of(vector: dict[bytes, int], put_id: bytes = STORED_IDS[0]) -> bytes:
    dot = Dot(max(vector), vector[max(vector)])
    return encode(
        State(Clock(vector, frozenset()), (Version(dot, Kind.VALUE, 7, 0, put_id, b"v"),))
    )


@pytest.mark.extended
def test_any_write_gives_same_bytes_with_and_without_fast_path() -> None:
    rng, taken, nodes, overtaken = random.Random(1), Counter[str](), both(), 0
    for _ in range(6000):
        held = random_state(rng, State()) if rng.random() < 0.95 else None
        remembered = {rng.choice(STORED_IDS): rng.choice(WRITERS) + (1).to_bytes(8, "big")}
        for node in nodes:
            node.maps[PARTITIONS[0]].clear()
            node.maps[PARTITIONS[0]].update({KEYS[0]: held} if held else {})
            node.replica.dots.ended.clear()
            node.replica.puts.on_tick(node.replica.puts._rotated_ms + 10**9)
            node.replica.puts.remember(remembered.items())
            node.replica._corrections.waiting.clear()
            node.log.clear()
        state = random_state(rng, decode(held) if held else State())
        message = rng.choice((random_mint(rng, held), Merge(KEYS, PARTITIONS, [state])))
        if isinstance(message, Merge) and rng.random() < 0.3:
            message = replace(message, has_ttl=True)
        before = nodes[1].taken
        reply = ask_both(nodes, message)
        overtaken += isinstance(message, Mint) and reply[3] == [CONCURRENT]
        assert nodes[0].replica._corrections.waiting == nodes[1].replica._corrections.waiting
        if nodes[1].taken > before:
            after = nodes[1].maps[PARTITIONS[0]][KEYS[0]]
            taken[type(message).__name__] += 1
            taken["tickets"] += isinstance(message, Mint) and len(message.put_ids[0]) > 16
            taken["siblings"] += siblings(after) > 1
            taken["gaps"] += bool(decode(after).clock.beyond)
            taken["deltas"] += any(is_delta(record[2][0]) for record in nodes[1].log)
    assert min(taken.values()) > 100 and overtaken > 30, taken


def test_batch_put_stays_on_the_fast_path_despite_outdated_contexts_and_siblings() -> None:
    keys, partitions = of_one_route(20)
    nodes, other = both(), (Served(), Served(with_fast_path=True))
    contexts = None
    for turn in range(4):  # every turn but the first has the same contexts, and one key twice
        mint = mint_of([*keys, keys[0]], [*partitions, partitions[0]], b"%d" % turn)
        mint = replace(mint, contexts=contexts or mint.contexts)
        mint = replace(mint, put_ids=[*mint.put_ids[:-1], bytes([turn]) * 16])
        deltas = ask_both(nodes, mint)[2]
        ask_both(other, Merge(mint.keys, mint.partitions, deltas))
        contexts = contexts or [clock_of(nodes[0].maps[at][key]) for key, at in rows_of(mint)]
    assert nodes[1].taken == other[1].taken == 4 and other[1].maps == nodes[1].maps
    assert [siblings(nodes[1].maps[partitions[i]][keys[i]]) for i in (0, 1)] == [6, 3]


def rows_of(mint: Mint) -> list[tuple[bytes, int]]:
    return list(zip(mint.keys, mint.partitions, strict=True))


def siblings_of(*values: bytes, first: int = 0) -> Mint:
    ids = [(first + number).to_bytes(16, "big") for number in range(len(values))]
    count = len(values)
    return Mint(KEYS * count, PARTITIONS * count, values, [CONCURRENT] * count, ids, [0] * count)


@pytest.mark.parametrize("size", [1, SETTINGS.limits.value_bytes], ids=["count", "size"])
def test_limits_on_siblings_hold_on_the_fast_path(size: int) -> None:
    nodes, limits = both(), SETTINGS.limits
    most = min(limits.siblings, limits.sibling_bytes // size - 1)
    for number in range(most):
        assert ask_both(nodes, siblings_of(bytes(size), first=number))[4] == []
        for node in nodes:
            node.log.clear()
    assert ask_both(nodes, siblings_of(bytes(size), first=most))[4] == [Code.TOO_MANY_SIBLINGS]
    assert nodes[1].taken == most


def test_siblings_added_to_a_large_value_are_logged_alike_in_c_and_python() -> None:
    nodes = both()
    assert ask_both(nodes, siblings_of(bytes(COMBINE_BYTES // 32)))[1] == Minted.KIND
    ask_both(nodes, siblings_of(*[b"v"] * 32, first=1))
    ask_both(nodes, siblings_of(*[b"v"] * 33, first=33))
    assert [len(record[1]) for record in nodes[1].log] == [1, 32, 32] and nodes[1].taken == 2


@pytest.mark.extended
def test_hinted_copies_give_same_bytes_with_and_without_fast_path() -> None:
    """A key may get hints for several owners, and changes without a hint in between."""
    keys, partitions = of_one_route(6)
    rng, minter, taken = random.Random(2), Served(), Counter[int]()
    for _ in range(30):
        nodes = (*both(), Served(NODES[1], with_fast_path=True))
        for turn in range(30):
            rows = rng.choices(range(len(keys)), k=rng.choice((1, 1, 4)))
            mint = mint_of(
                [keys[i] for i in rows], [partitions[i] for i in rows], bytes(turn), minter
            )
            mint = replace(mint, put_ids=[rng.randbytes(16) for _ in rows])
            deltas = FrameReader().feed(minter.ask(frame_of(1, mint)))[0][2]
            for _ in range(rng.choice((1, 1, 2))):
                hint_for = rng.choice((b"", NODES[0], NODES[0], NODES[2]))
                before = nodes[1].taken
                ask_both(nodes, Merge(mint.keys, mint.partitions, deltas, hint_for))
                owners = len(nodes[1].replica.hints.of(mint.keys[0])) // 8
                taken[owners] += nodes[1].taken - before
    assert taken[1] > 100 and taken[2] > 100, taken


def hinted_copies(count: int, owner: bytes = NODES[0]) -> Merge:
    (keys, partitions), minter = of_one_route(count), Served()
    reply = minter.ask(frame_of(1, mint_of(keys, partitions, owner)))
    return Merge(keys, partitions, FrameReader().feed(reply)[0][2], owner)


def test_limit_on_hints_holds_within_one_batch_of_the_fast_path() -> None:
    node, copies = Served(NODES[1], with_fast_path=True), hinted_copies(4)
    node.replica.hints = Hints(4 * len(copies.states[0]))  # a quarter is kept for quorums
    rows = zip(copies.keys, copies.partitions, copies.states, strict=True)
    frames = [frame_of(1, Merge([key], [at], [state], NODES[0])) for key, at, state in rows]
    node.fast_path.begin(RING, NOW_MS, WALL_MS)
    assert node.fast_path.take_frames(b"".join(frames)) == len(b"".join(frames[:3]))
    node._perform(FastPathHooks(node.node).on_batch((None, 0), node.fast_path.end()))
    assert FrameReader().feed(node.ask(frames[3]))[-1][1:3] == [Refused.KIND, Code.HINTS_FULL]


@pytest.mark.parametrize("fault", ["failed append", "invalid last row"])
def test_hints_added_in_c_are_rolled_back_if_their_batch_fails(fault: str) -> None:
    """Roll back a batch in which only one key already had a hint, for another owner."""
    node, earlier = Served(NODES[1], with_fast_path=True), Served(NODES[1])
    ask_both((earlier, node), hinted_copies(1, NODES[2]))
    copies = hinted_copies(3)
    newer = state_of({WRITERS[0]: 1})
    last = b"invalid" if fault == "invalid last row" else copies.states[2]
    node.fast_path.begin(RING, NOW_MS, WALL_MS)
    payload = frame_of(1, replace(copies, states=[newer, copies.states[1], last]))[HEADER_BYTES:]
    assert node.fast_path.take(payload) == (fault == "failed append")
    FastPathHooks(node.node).on_batch((None, 0), node.fast_path.end())
    node.node.on_append_failed()
    assert node.maps == earlier.maps
    for hints in (node.replica.hints, earlier.replica.hints):
        assert hints.of_key == {copies.keys[0]: NODES[2]} and hints.owners() == [NODES[2]]
    assert node.replica.hints.room == earlier.replica.hints.room


@pytest.mark.extended
def test_fast_path_takes_only_canonical_states_and_contexts() -> None:
    rng, node, outcomes = random.Random(3), Served(with_fast_path=True), Counter[bool]()
    for number in range(6000):
        state = random_state(rng, State())
        damaged = bytearray(rng.choice((state, clock_of(state))))
        for _ in range(rng.choice((0, 1, 1, 2))):
            damaged[rng.randrange(min(len(damaged), 250))] = rng.choice((0, 1, 2, 3, 255))
        state = bytes(damaged[: rng.choice((None, None, None, rng.randrange(len(damaged))))])
        mint = replace(mint_of(KEYS, PARTITIONS, b"%d" % number), contexts=[state])
        for message in (Merge(KEYS, PARTITIONS, [state]), mint):
            node.maps[PARTITIONS[0]].clear()
            node.fast_path.begin(RING, NOW_MS, WALL_MS)
            is_taken = node.fast_path.take(frame_of(1, message)[HEADER_BYTES:])
            node.fast_path.end()
            is_valid = is_canonical(state) and (message != mint or not siblings(state))
            assert is_valid or not is_taken
            outcomes[is_taken] += 1
    assert min(outcomes.values()) > 2000, outcomes


def test_key_written_at_several_nodes_in_turn_stays_on_the_fast_path() -> None:
    nodes = [Served(node, with_fast_path=True) for node in NODES]
    for turn, minter in enumerate(nodes * 2):
        minter.ask(frame_of(1, mint_of(KEYS, PARTITIONS, b"%d" % turn, minter)))
        state = minter.maps[PARTITIONS[0]][KEYS[0]]
        for node in nodes:
            if node is not minter:
                node.ask(frame_of(1, Merge(KEYS, PARTITIONS, [state])))
            assert node.maps[PARTITIONS[0]][KEYS[0]] == state
    assert len(decode(state).clock.vector) == 3
    assert [node.taken for node in nodes] == [6] * 3


def test_c_and_python_prune_the_same_vector_clock_entries_for_retried_puts() -> None:
    marks = {MARK + bytes([number]) * 16 + bytes(6): 5 for number in range(MAX_IDLE_MARKS + 1)}
    plain, fast = Served(), Served(with_fast_path=True)
    for node in (plain, fast):
        node.maps[PARTITIONS[0]][KEYS[0]] = state_of(marks | {WRITERS[0]: 1})
        node.ask(frame_of(1, mint_of(KEYS, PARTITIONS, b"new", node)))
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


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(40))
def test_both_paths_drop_the_same_idle_markers(seed):
    rng = random.Random(seed)
    marks = [
        MARK + bytes([number]) * 16 + bytes([4 * (number % 8 > 0)]) * 6 for number in range(80)
    ]

    def marked_state(writer):
        # The first marker is of the put that the state holds, and so is not idle.
        chosen = [marks[0], *rng.sample(marks, rng.randint(55, 70))]
        vector = {one: rng.randint(1, 30) for one in chosen} | {writer: 1}
        dated = [Dot(rng.choice(chosen), 1 << 62)] if seed % 8 == 0 else []
        version = Version(Dot(writer, 1), Kind.VALUE, 2, 0, bytes(16), b"v")
        return encode(State(clock(vector, [Dot(writer, 7), *dated]), (version,)))

    held, other = marked_state(WRITERS[0]), marked_state(WRITERS[-1])
    node = Served(NODES[1], with_fast_path=True)
    node.maps[PARTITIONS[0]][KEYS[0]] = held
    node.ask(frame_of(1, Merge(KEYS, PARTITIONS, [other])))
    assert node.maps[PARTITIONS[0]][KEYS[0]] == merge(held, other)
    assert len(decode(merge(held, other)).clock.vector) == 2 + 1 + MAX_IDLE_MARKS
    assert node.taken == (seed % 8 > 0)
