"""Tests that a node's resident memory follows its data."""

import json
import platform
import random
import subprocess
import sys
import time
from pathlib import Path

import pytest

from dynamo_ray.core.exact.ballots import encode_register
from dynamo_ray.core.exact.content import Content
from dynamo_ray.core.node.memory import MemoryUsage
from dynamo_ray.core.settings import MIB, Settings
from dynamo_ray.native import module
from dynamo_ray.server import allocator
from dynamo_ray.server.host import resident
from dynamo_ray.server.node import reclaiming
from tests.core.histories import state
from tests.core.node.test_census import one
from tests.support.loopback import Loopback, run_for_real

LOADED = 60 * MIB


async def growth(folder: Path, kind: str, size: int) -> list[int]:
    """Return a node's resident growth: loaded, with a tenth left, and loaded with other sizes."""
    allocator.keep_large_buffers()
    async with Loopback(folder, 1, 1, Settings(n=1, r=1, w=1, partitions=16)) as cluster:
        server, rng, sizes = cluster.nodes["n1"], random.Random(1), []
        maps = server.node.exact.registers.maps if kind == "exact" else server.node.replica.maps
        empty = resident()

        def load(size: int, total: int) -> range:
            stored = state(one(size=size), *[one("b")] * (kind == "siblings"))
            if kind == "exact":
                stored = encode_register(b"p", b"a", Content(bytes(size), 1).to_bytes())
            for number in (numbers := range(total // (size + 100))):
                maps[number % 16][b"%d:%d" % (size, number)] = bytes(memoryview(stored))
            sizes.append(resident() - empty)
            return numbers

        numbers = load(size, LOADED)
        server.housekeeping.check_usage(now_s := time.monotonic())
        for number in numbers:
            if rng.random() < 0.9:
                del maps[number % 16][b"%d:%d" % (size, number)]
        for tick in range(100):
            server.housekeeping.on_tick(now_s + tick)
        sizes.append(resident() - empty)
        load(1000, LOADED * 9 // 10)
    return sizes


@pytest.mark.extended
@pytest.mark.skipif(
    module() is None or platform.libc_ver()[0] != "glibc", reason="needs the C library and glibc"
)
@pytest.mark.parametrize(
    "case", ["plain 200", "plain 3000", "plain 50000", "siblings 200", "exact 200"]
)
def test_memory_returns_to_the_system_if_a_random_tenth_of_the_keys_stays(tmp_path, case) -> None:
    # In a new process, whose heaps hold no free memory of earlier tests.
    command = [sys.executable, "-m", "tests.server.node.test_reclaiming", tmp_path, *case.split()]
    loaded, left, again = json.loads(
        subprocess.check_output(command, cwd=Path(__file__).parents[3])
    )
    assert loaded > 0.7 * LOADED and left < 0.25 * loaded and again < 1.2 * LOADED


def test_heap_is_trimmed_when_data_shrinks_but_rarely_for_buffers(monkeypatch) -> None:
    trims, trimmer = [], reclaiming.HeapTrimmer()
    monkeypatch.setattr(allocator, "trim", lambda: trims.append(now_s))
    monkeypatch.setattr(reclaiming, "TRIM_PAUSE_FACTOR", 0)
    samples = (100, 50, 60), (200, 90, 100), (201, 50, 100), (202, 50, 60), (203, 50, 80)
    for now_s, data, taken in (*samples, (270, 50, 80), (271, 50, 80), (900, 50, 80)):
        trimmer.on_sample(now_s, data * MIB, taken * MIB)
    assert trims == [201, 270]


def test_memory_that_went_back_to_the_system_does_not_hide_later_growth() -> None:
    memory, used = MemoryUsage(), []
    for estimate, taken in (100, 100), (900, 950), (200, 950), (200, 250), (200, 1000):
        memory.on_sample(estimate, taken, 1000)
        used.append(memory.used)
    assert used == [100, 950, 250, 250, 1000]


def test_passing_buffers_do_not_make_reusable_memory_count_as_used() -> None:
    memory = MemoryUsage()
    for estimate, taken in (100, 100), (900, 950), *[(200, 1000), (200, 950)] * 20:
        memory.on_sample(estimate, taken, 1000)
    assert memory.used == 250


if __name__ == "__main__":
    print(run_for_real(growth(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]))))
