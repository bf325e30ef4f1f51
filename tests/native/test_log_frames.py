"""Tests that the C code encodes log frames exactly like the Python code."""

import random
from pathlib import Path

from dynamo_ray.core.node.fast_path import FastPathHooks
from dynamo_ray.core.versions.deltas import DELTA, STATE
from dynamo_ray.native import module
from dynamo_ray.storage.codec import Columns
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.frames import StoreId
from dynamo_ray.storage.log import PACKED_BYTES_MAX, Log
from dynamo_ray.wire.frames import HEADER_BYTES
from tests.native.node_paths import (
    NODES,
    NOW_MS,
    RING,
    WALL_MS,
    Served,
    compiled,
    frame_of,
    mint_of,
    of_one_route,
    python_frame,
)


@compiled
def test_compiled_log_frames_equal_those_of_python() -> None:
    rng = random.Random(5)
    for _ in range(500):
        rows = rng.choice((1, 1, 2, 7, 8, 9, 50, 200))
        partitions = [rng.randrange(rng.choice((4, 256, 10_000))) for _ in range(rows)]
        keys = [rng.randbytes(rng.randint(1, 40)) for _ in range(rows)]
        forms = [STATE, STATE, DELTA] if rows < 9 else [STATE]
        states = [
            rng.choice(forms) + rng.randbytes(rng.choice((0, 96, 100, 333))) for _ in range(rows)
        ]
        dropped = rng.choice((0, 0, 0.3, 1))
        states[0] *= rng.random() < 0.9  # an empty state must not turn into a dropped key
        kept = [None if rng.random() < dropped else state for state in states]
        share = rng.choice((0, 0.5, 1))
        hints = [rng.randbytes(rng.choice((8, 16))) * (rng.random() < share) for _ in range(rows)]
        columns = Columns(partitions, keys, kept, rng.choice((hints, hints, ())))
        place = rng.randrange(2**32), rng.randrange(2**40), 72, rng.randrange(2**50)
        assert module().record_frame(*columns, *place, 1 << 20) == python_frame(columns, place)
    for hints in ([b"12345678"] * 2, [None]):
        assert module().record_frame([1], [b"key"], [b"state"], hints, 0, 0, 0, 0, 10**6) is None
    for invalid in (
        ([70_000], [b"key"], [b"state"]),
        ([1], [b"key", b"more"], [b"state"]),
        ([1], [None], [b"state"]),
        ([1], [b"key"], [bytearray(5)]),
        ([1], [b"key"], [bytes(10**6)]),
        ([], [], []),
    ):
        assert module().record_frame(*invalid, (), 0, 0, 0, 0, 10**6) is None


@compiled
def test_batch_too_large_for_the_c_encoder_is_logged_by_python(tmp_path: Path) -> None:
    node, (keys, partitions) = Served(with_fast_path=True), of_one_route(2)
    node.fast_path.begin(RING, NOW_MS, WALL_MS)
    mint = mint_of(keys, partitions, bytes(PACKED_BYTES_MAX // 2))
    assert node.fast_path.take(frame_of(1, mint)[HEADER_BYTES:])
    disk, owner = RealDisk(tmp_path), StoreId(bytes(16), NODES[0])
    log = Log(disk, owner, 0, 0, segments=[], on_segment=lambda number: None)
    assert log.append(FastPathHooks(node.node).log_record(node.fast_path.end())) == 1
    assert log.held > PACKED_BYTES_MAX
