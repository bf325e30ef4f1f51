"""Tests that a node's fast path takes only simple requests and matches the slow path exactly."""

import random
import tracemalloc
from array import array
from dataclasses import replace
from zlib import crc32

import pytest

from dynamo_ray.core.messages.effects import SendReply
from dynamo_ray.core.messages.messages import Fetch, Merge, Minted
from dynamo_ray.core.node.fast_path import FastPathHooks
from dynamo_ray.core.replica.fast_path import FastResults
from dynamo_ray.core.settings import Limits
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.native import module, new_map
from dynamo_ray.native.node_path import compiled_node
from dynamo_ray.wire.frames import HEADER_BYTES, FrameReader
from tests.core.histories import ticket
from tests.native.node_paths import (
    NODES,
    NOW_MS,
    RING,
    SETTINGS,
    WALL_MS,
    Served,
    compiled,
    frame_of,
    history,
    mint_of,
    of_one_route,
)

LONG_BYTES = 1 << 14  # native/bytes.h


def rows_of(done: FastResults) -> list[tuple[int, bytes, bytes | None]]:
    """Return the partition, key and new state of each row that the fast path changed."""
    changes = done[-1]
    if changes is None:
        return []
    return list(zip(changes.partitions, changes.keys, changes.after, strict=True))


@pytest.mark.extended
@compiled
def test_node_gives_same_bytes_with_and_without_fast_path() -> None:
    taken = requests = logged_first = 0
    for seed in range(30):
        plain = Served()
        fast, ahead = Served(with_fast_path=True), Served(with_fast_path=True, logs_first=True)
        for one in (plain, fast, ahead) if seed % 6 == 0 else ():
            one.node.background.source.closed = frozenset(range(seed % 4, 16, 4))
        for frame in history(seed, Served(NODES[1]), plain, 200):
            assert plain.ask(frame) == fast.ask(frame) == ahead.ask(frame), seed
            assert plain.records() == fast.records() == ahead.records(), seed
            for one in (plain, fast, ahead):
                one.log.clear()  # so that each record is compared only once
            requests += 1
        taken += fast.taken
        logged_first += ahead.logged_first
    assert 0.3 * requests < taken < 0.9 * requests, "one of the two paths was rarely used"
    assert logged_first > 250, "too few records were logged ahead of the state machine"


@compiled
def test_only_partitions_in_transfer_fall_back_to_python() -> None:
    """A moving partition refuses writes, but other partitions must stay on the fast path."""
    node, (keys, (partition, other)) = (
        Served(with_fast_path=True),
        of_one_route_and_two_partitions(),
    )
    node.node.background.source.closed = frozenset({partition})
    for at, is_taken in ((partition, False), (other, True)):
        key, before = keys[at == other], node.taken
        (answer,) = FrameReader().feed(node.ask(frame_of(1, mint_of([key], [at], b"v"))))
        assert (answer[1] == Minted.KIND, node.taken > before) == (is_taken, is_taken)
    node.node.background.source.closed = frozenset()
    node.ask(frame_of(1, mint_of(keys[:1], [partition], b"v")))
    assert node.taken == 2 and keys[0] in node.maps[partition]


@pytest.mark.extended
@compiled
def test_fast_path_gives_the_same_results_for_frames_received_together_or_one_by_one() -> None:
    """The fast path consumes a chunk up to the first non-simple, damaged or incomplete frame."""
    rng, all_taken = random.Random(3), 0
    for seed in range(30):
        one_by_one, at_once = Served(with_fast_path=True), Served(with_fast_path=True)
        frames = list(history(seed, Served(NODES[1]), one_by_one, 60))
        frames = [frame for frame in frames if len(frame) < LONG_BYTES]
        while frames:
            some, frames = frames[: (count := rng.choice((1, 2, 9)))], frames[count:]
            if rng.random() < 0.2:
                bad = bytearray(some[-1])
                bad[rng.randrange(len(bad))] ^= 1 << rng.randrange(8)
                some[-1] = bytes(bad)
            elif rng.random() < 0.2:
                some[-1] = some[-1][: rng.randrange(len(some[-1]))]
            expected = 0
            for served in (one_by_one, at_once):
                served.fast_path.begin(RING, NOW_MS, WALL_MS)
            for frame in some:
                is_whole = len(frame) > HEADER_BYTES and crc32(frame[HEADER_BYTES:]) == (
                    int.from_bytes(frame[8:HEADER_BYTES], "big")
                )
                is_frame = frame.startswith(frames_prefix(len(frame) - HEADER_BYTES))
                if not (is_whole and is_frame and one_by_one.fast_path.take(frame[HEADER_BYTES:])):
                    break
                expected += len(frame)
            assert at_once.fast_path.take_frames(b"".join(some)) == expected
            all_taken += expected
            done, same = one_by_one.fast_path.end(), at_once.fast_path.end()
            assert (*done[:4], rows_of(done)) == (*same[:4], rows_of(same))
            for served in (one_by_one, at_once):
                served._perform(FastPathHooks(served.node).on_batch((None, 0), done))
        assert one_by_one.records() == at_once.records()
    assert all_taken > 10_000


@compiled
def test_fast_path_checksums_match_zlib_at_any_length() -> None:
    node, (_, partitions) = Served(with_fast_path=True), of_one_route(1)
    node.fast_path.begin(RING, NOW_MS, WALL_MS)
    for size in range(1, 700):
        frame = frame_of(2 * size + 1, Fetch([bytes([size % 251]) * size], partitions))
        assert node.fast_path.take_frames(frame) == len(frame)
    answers, requests, *_ = node.fast_path.end()
    assert len(FrameReader().feed(answers)) == len(requests) == 699
    keys, partitions = of_one_route(20)
    for size in range(1, 700, 7):  # answers of all lengths
        node.ask(frame_of(1, mint_of(keys, partitions, bytes([size % 251]) * size, node)))
        (reply,) = FrameReader().feed(
            node.ask(frame_of(3, Fetch(keys[: size % 20 or 1], partitions[: size % 20 or 1])))
        )
        assert reply[2][0].endswith(bytes([size % 251]) * size)


def frames_prefix(length: int) -> bytes:
    """Return the first 8 header bytes of a frame whose payload has the given length."""
    return b"DR\x01\x00" + max(0, length).to_bytes(4, "big")


@pytest.mark.extended
@compiled
def test_fast_path_changes_nothing_for_a_damaged_payload_it_rejects() -> None:
    """A corrupted payload is either rejected without effect or handled as on the slow path."""
    rng = random.Random(7)
    for seed in range(10):
        held, plain, fast = Served(), Served(), Served(with_fast_path=True)
        for frame in history(seed, Served(NODES[1]), held, 100):
            payload = bytearray(frame[HEADER_BYTES:])
            for _ in range(30):
                bad = payload[: rng.randint(0, len(payload))]
                if bad and rng.random() < 0.8:
                    bad = bytearray(payload)
                    for _ in range(rng.choice((1, 1, 2, 8))):
                        bad[rng.randrange(min(len(bad), 60))] = rng.randrange(256)
                invalid = frames_prefix(len(bad)) + crc32(bad).to_bytes(4, "big") + bad
                before = [dict(of) for of in fast.maps]
                if not fast._take(invalid):
                    assert fast.maps == before
                    continue
                assert plain.ask(invalid) == b"".join(fast._out)
                assert plain.records() == fast.records()
                # The payload was a valid request and may have stored an invalid state, so reset.
                plain, fast = Served(), Served(with_fast_path=True)
            held.ask(frame)
            assert plain.ask(frame) == fast.ask(frame)


def of_one_route_and_two_partitions() -> tuple[list[bytes], tuple[int, int]]:
    """Return two keys with the same owners but different partitions, and those partitions."""
    keys, partitions = of_one_route(20)
    second = next(i for i, at in enumerate(partitions) if at != partitions[0])
    return [keys[0], keys[second]], (partitions[0], partitions[second])


@compiled
def test_fast_path_declines_requests_once_its_reply_buffer_is_full() -> None:
    """Replies are limited to the batch size, or one chunk of requests could produce gigabytes."""
    node, most = Served(with_fast_path=True), SETTINGS.limits.batch_bytes
    keys, partitions = of_one_route(5)
    node.ask(frame_of(1, mint_of(keys, partitions, bytes(most // 200))))
    one, all_of_them = Fetch(keys[:1], partitions[:1]), Fetch(keys * 50, partitions * 50)
    node.fast_path.begin(RING, NOW_MS, WALL_MS)
    assert not node.fast_path.take(frame_of(3, all_of_them)[HEADER_BYTES:])
    taken = [node.fast_path.take(frame_of(call, one)[HEADER_BYTES:]) for call in range(5, 1005, 2)]
    assert taken == [True] * 198 + [False] * 302
    answers, requests, *_ = node.fast_path.end()
    assert len(FrameReader().feed(answers)) == len(requests) == 198


@compiled
def test_fast_path_declines_a_fetch_whose_reply_would_exceed_the_frame_limit() -> None:
    """The coordinator would close the connection. The slow path refuses the fetch instead."""
    limits = Limits(value_bytes=1 << 15, sibling_bytes=1 << 16, frame_bytes=1 << 17)
    node = Served(with_fast_path=True)
    keys, partitions = of_one_route(5)
    node.ask(frame_of(1, mint_of(keys, partitions, bytes(30_000))))
    fast_path = compiled_node(node.node, replace(SETTINGS, limits=limits))
    fast_path.begin(RING, NOW_MS, WALL_MS)
    assert not fast_path.take(frame_of(3, Fetch(keys, partitions))[HEADER_BYTES:])
    assert fast_path.take(frame_of(5, Fetch(keys[:1], partitions[:1]))[HEADER_BYTES:])


@compiled
def test_read_reply_is_flagged_incomplete_if_the_partition_is_unowned_or_may_lack_data() -> None:
    node, (keys, partitions) = Served(with_fast_path=True), of_one_route(1)
    for doubted in (
        frozenset[int](),
        frozenset(partitions),
        frozenset[int](),
        set(partitions),
        set[int](),
    ):
        node.replica.doubted = doubted  # type: ignore[assignment]
        (reply,) = FrameReader().feed(node.ask(frame_of(1, Fetch(keys, partitions))))
        assert reply[3] is not bool(doubted)
    node.replica.owned = frozenset()
    (reply,) = FrameReader().feed(node.ask(frame_of(1, Fetch(keys, partitions))))
    assert reply[3] is False and node.taken == 6


@compiled
def test_fast_path_skips_messages_that_expect_no_answer() -> None:
    node, (keys, partitions) = Served(with_fast_path=True), of_one_route(1)
    node.fast_path.begin(RING, NOW_MS, WALL_MS)
    for call, is_taken in ((0, False), (2, False), (3, True)):
        assert (
            node.fast_path.take(frame_of(call, Fetch(keys, partitions))[HEADER_BYTES:]) == is_taken
        )
    node.fast_path.end()


@compiled
def test_put_falls_back_to_python_if_the_key_needs_a_new_vector_clock_entry() -> None:
    node, (keys, partitions) = Served(with_fast_path=True), of_one_route(1)
    node.ask(frame_of(1, mint_of(keys, partitions, b"before")))
    for is_over in (True, False):
        (node.replica.dots.ended.add if is_over else node.replica.dots.ended.discard)(keys[0])
        node.fast_path.begin(RING, NOW_MS, WALL_MS)
        taken = node.fast_path.take(
            frame_of(3, mint_of(keys, partitions, b"after", node))[HEADER_BYTES:]
        )
        node.fast_path.end()
        assert taken is not is_over


@compiled
def test_fast_path_declines_a_request_with_the_wrong_ring_epoch_for_any_key() -> None:
    node, other = Served(with_fast_path=True), 1
    while RING.epoch_of(other) == RING.epoch_of(0):
        other += 1
    node.fast_path.begin(RING, NOW_MS, WALL_MS)
    for partitions, is_known in (([0, 0], True), ([0, other], False), ([0, 10**6], False)):
        frame = frame_of(1, Fetch([b"one", b"two"], partitions))
        assert node.fast_path.take(frame[HEADER_BYTES:]) is is_known
    node.fast_path.end()


@compiled
def test_reply_is_delayed_until_the_values_in_it_are_logged() -> None:
    """A read of another key does not wait. If the append fails, all waiting calls are refused."""
    node, (keys, partitions) = Served(with_fast_path=True), of_one_route(2)
    mint = mint_of(keys[:1], partitions[:1], b"value")
    new, other = (Fetch(keys[at : at + 1], partitions[at : at + 1]) for at in (0, 1))
    node.fast_path.begin(RING, NOW_MS, WALL_MS)
    for call, message in ((1, mint), (3, new), (5, other)):
        assert node.fast_path.take(frame_of(call, message)[HEADER_BYTES:])
    _, answer = FastPathHooks(node.node).on_batch(None, node.fast_path.end())
    assert [call for call, *_ in FrameReader().feed(answer.message.frames)] == [5]
    refused = [out.message for out in node.node.on_append_failed() if isinstance(out, SendReply)]
    assert sorted(call for one in refused for call in one.calls) == [1, 3]


@pytest.mark.extended
@compiled
@pytest.mark.usefixtures("python_allocator")
def test_data_in_memory_matches_the_log_if_an_allocation_fails() -> None:
    """Each allocation fails in turn. Unfinished requests are undone and get no partial answer."""
    memory = pytest.importorskip("_testcapi")
    every, where = of_one_route(15)
    keys, partitions = every[:12], where[:12]
    other = Served(NODES[1])
    other.ask(frame_of(1, mint_of(every[12:], where[12:], b"of another node")))
    states = [other.maps[at][key] for key, at in zip(every[12:], where[12:], strict=True)]
    failed: list[bool] = []
    for failing in range(1000):
        node = Served(with_fast_path=True)
        node.ask(frame_of(1, mint_of(keys[:4], partitions[:4], b"before")))
        known = Merge(keys[:1], partitions[:1], [node.maps[partitions[0]][keys[0]]])
        mints = [mint_of(keys, partitions, value, node) for value in (b"one", b"two", b"two")]
        mints = [
            replace(
                one,
                put_ids=[
                    id_ + ticket(12 * min(turn, 1) + at) for at, id_ in enumerate(one.put_ids)
                ],
            )
            for turn, one in enumerate(mints)
        ]
        sibling = replace(mint_of(keys, partitions, b"sibling"), contexts=[CONCURRENT] * 12)
        copied = Merge(every[12:], where[12:], states, hint_for=NODES[2])
        messages = (
            copied,
            *mints,
            sibling,
            Fetch(keys, partitions),
            Fetch(keys, partitions, 0, True),
            known,
        )
        payloads = [frame_of(3, message)[HEADER_BYTES:] for message in messages]
        logged, done = [dict(of) for of in node.maps], None
        node.fast_path.begin(RING, NOW_MS, WALL_MS)
        memory.set_nomemory(failing, failing + 1)
        has_failed = False
        try:
            for payload in payloads:
                node.fast_path.take(payload)
        except MemoryError:
            has_failed = True
        try:
            done = node.fast_path.end()
        except MemoryError:
            has_failed = True
        memory.remove_mem_hooks()
        if done is not None and (
            done[0] or done[2]
        ):  # otherwise nothing is logged, as in server/node/fast_path.py
            for at, key, after in rows_of(done):
                logged[at][key] = after
            FrameReader().feed(done[0] + done[2])
        assert node.maps == logged, failing
        hinted = {key for key, at in zip(every[12:], where[12:], strict=True) if key in logged[at]}
        assert node.replica.hints.of_key.keys() == hinted, failing
        failed.append(has_failed)
        if failing > 10 and not any(failed[-10:]):
            break
    assert sum(failed) > 50 and not any(failed[-10:]), "the loop ended before the last allocation"


@compiled
def test_sequence_types_returned_by_the_c_extension_behave_like_lists() -> None:
    node, (keys, partitions) = Served(with_fast_path=True), of_one_route(3)
    node.fast_path.begin(RING, NOW_MS, WALL_MS)
    node.fast_path.take(frame_of(1, mint_of(keys, partitions, b"value"))[HEADER_BYTES:])
    changes = node.fast_path.end()[-1]
    assert changes is not None and len(changes) == 3  # type: ignore[arg-type]
    for column, same in ((changes.keys, keys), (changes.partitions, partitions)):
        assert len(column) == 3 and repr(column) == repr(same) and same[1] in column
        assert (column[0], column[-1], column[1:], [*column]) == (same[0], same[-1], same[1:], same)
        assert column == same and same == column and column != same[1:] and column == column[:]
        with pytest.raises(IndexError):
            column[3]
    assert changes.keys == changes.keys != changes.partitions


@compiled
def test_compiled_node_raises_errors_for_invalid_arguments() -> None:
    compiled = module().Node
    with pytest.raises(TypeError, match="tables"):
        compiled([new_map(), {}], FastResults, 0, 0, 0, 0)
    node = compiled([new_map(), new_map()], FastResults, 0, 0, 0, 0)
    for early in (node.end, lambda: node.take(b"")):
        with pytest.raises(RuntimeError, match="begin"):
            early()
    one, few = array("Q", [0, 0]), (b"",)
    rest = (set(), new_map(), new_map(), frozenset(), frozenset())
    with pytest.raises(ValueError, match="one epoch per partition"):
        node.begin(b"", one, *rest, few, {}, 0, 0, 0, 0, True, 0, {})
    with pytest.raises(ValueError, match="one epoch per partition"):
        node.begin(b"short", one, *rest, few * 2, {}, 0, 0, 0, 0, True, 0, {})
    with pytest.raises(ValueError, match="128 bits"):
        node.begin(b"", array("Q", [0]), *rest, (bytes(8),) * 2, {}, 0, 0, 0, 0, True, 0, {})


@compiled
@pytest.mark.usefixtures("python_allocator")
def test_rolled_back_fast_path_request_leaks_no_memory() -> None:
    """The request is undone at its second key, which needs a new writer id."""
    node = Served(with_fast_path=True)
    keys, partitions = of_one_route(2)
    node.ask(frame_of(1, mint_of(keys, partitions, b"before")))
    node.replica.dots.ended.add(keys[1])
    payloads = [
        frame_of(5, mint_of(keys, partitions, bytes(1000 + i), node))[HEADER_BYTES:]
        for i in range(300)
    ]
    before = [dict(of) for of in node.maps]
    tracemalloc.start()
    for payload in payloads:
        node.fast_path.begin(RING, NOW_MS, WALL_MS)
        assert not node.fast_path.take(payload)
        node.fast_path.end()
    own = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, __file__)])
    taken = sum(trace.size for trace in own.traces)
    tracemalloc.stop()
    assert node.maps == before and taken < 100_000


@compiled
def test_fast_path_declines_a_replication_message_whose_keys_all_have_empty_data() -> None:
    node, (keys, partitions) = Served(with_fast_path=True), of_one_route(2)
    node.fast_path.begin(RING, NOW_MS, WALL_MS)
    assert not node.fast_path.take(frame_of(1, Merge(keys, partitions, [b""] * 2))[HEADER_BYTES:])


@compiled
def test_fast_path_declines_partitions_stored_in_a_python_dict() -> None:
    node, (keys, partitions) = Served(with_fast_path=True), of_one_route(1)
    for of, is_taken in ((new_map(), True), ({}, False)):
        node.maps[partitions[0]] = of
        node.fast_path.begin(RING, NOW_MS, WALL_MS)
        assert node.fast_path.take(frame_of(1, Fetch(keys, partitions))[HEADER_BYTES:]) is is_taken
        node.fast_path.end()
    with pytest.raises(TypeError, match="tables"):
        module().replay(b"", 0, 0, 0, 0, 0, 0, 1, node.maps, {}, {}, None)
