"""Tests of the allocator of blocks and timers, and of its defragmentation."""

import random
import subprocess
import sys
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest

from dynamo_ray.core.exact.timers import Timers
from dynamo_ray.native import module
from dynamo_ray.server.node import reclaiming
from dynamo_ray.server.node.reclaiming import Defragmenter
from tests.core.histories import state
from tests.core.node.test_census import one

pytestmark = pytest.mark.skipif(module() is None, reason="the C library is not in use")
LIBRARY: Any = module()
SLAB = 128 * 1024


@pytest.fixture(autouse=True)
def slabs(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(reclaiming, "_slack", lambda used: 0)
    monkeypatch.setattr(reclaiming, "SLACK_BYTES", 0)
    before = LIBRARY.use_slabs(True)
    yield
    LIBRARY.use_slabs(before)


def freed_by_defragmenting(holder: Any) -> int:
    before, defragmenter = LIBRARY.slab_usage()[1], Defragmenter(LIBRARY, lambda: [{}, holder])
    for _ in range(100):
        defragmenter.on_tick(0.0)
    return before - LIBRARY.slab_usage()[1]


def test_states_of_every_size_class_are_read_back() -> None:
    noise = random.Random(1).randbytes(17_000)
    sizes = [*range(1100), *range(1100, 16_300, 29), *range(16_300, 16_400)]
    states = {b"%05d" % size: noise[:size] for size in sizes}
    table = LIBRARY.Table(states)
    assert dict(table.copy().items()) == states
    assert table.content < table.memory < 1.03 * table.content


def test_table_keeps_its_keys_and_their_order_while_it_changes_between_slices(monkeypatch) -> None:
    monkeypatch.setattr(reclaiming, "COST_PER_TICK", 2000)
    rng, table, twin = random.Random(1), LIBRARY.Table(), dict[bytes, bytes]()
    states = [state(one(size=size)) for size in (300, 2000, 5000, 20_000)]
    states.append(state(one("a", size=900), one("b")))
    defragmenter = Defragmenter(LIBRARY, lambda: [table])
    for step in range(600):
        for key in [b"%d" % rng.randrange(3000) for _ in range(60)]:
            if step // 100 % 2:
                assert table.pop(key, None) == twin.pop(key, None)
            else:
                table[key] = twin[key] = rng.choice(states)
        table.arrange(100)
        defragmenter.on_tick(step)
    assert list(table.items()) == list(twin.items())
    assert table.ranged([table], b"", b"", 9999, False)[0] == sorted(twin)


def test_moved_timers_stay_scheduled(monkeypatch) -> None:
    monkeypatch.setattr(reclaiming, "COST_PER_TICK", 2000)
    ours, twin = LIBRARY.Timers(), Timers()
    places = [(number % 7, b"%0700d" % number) for number in range(5000)]
    for timers in (ours, twin):
        for number, place in enumerate(places):
            timers.start_ttl(place, (bytes(16), number, False))
            if number % 3:
                timers.schedule(place, 10 * number, 0)
        for place in random.Random(1).sample(places, 4500):
            timers.stop_ttl(place)
            timers.unschedule(place)
    assert freed_by_defragmenting(ours) > 20 * SLAB
    assert list(map(ours.ttl_start, places)) == list(map(twin.ttl_start, places))
    for now_ms in range(0, 60_000, 5000):
        assert ours.pop_due(now_ms, 9999) == twin.pop_due(now_ms, 9999)


def test_new_gaps_are_closed_without_a_pause_and_lasting_ones_are_left_alone(monkeypatch) -> None:
    monkeypatch.setattr(reclaiming, "_slack", lambda used: 8 * SLAB)
    monkeypatch.setattr(reclaiming, "COST_PER_TICK", 2000)
    table, unlisted = (LIBRARY.Table({b"%d" % n: bytes(4000) for n in range(6000)}) for _ in "ab")
    holders = Mock(return_value=[table])
    defragmenter = Defragmenter(LIBRARY, holders)

    def thin_out(table: Any, numbers: range) -> None:
        for number in numbers:
            if number % 12:
                del table[b"%d" % number]

    def ticks() -> int:
        """Run ticks at one instant, and return the bytes in gaps."""
        for _ in range(200):
            defragmenter.on_tick(0.0)
        return LIBRARY.slab_usage()[1]

    before = ticks()
    for start in range(0, 6000, 2000):
        thin_out(table, range(start, start + 1000))
        assert not defragmenter.is_idle
        defragmenter.on_tick(0.0)
        thin_out(table, range(start + 1000, start + 2000))  # between two slices
        assert ticks() < before + 8 * SLAB
    thin_out(unlisted, range(6000))
    holders.reset_mock()
    assert ticks() > 100 * SLAB and holders.call_count == 1 and defragmenter.is_idle


def test_slice_ends_when_its_budget_is_spent() -> None:
    table = LIBRARY.Table({b"%d" % number: b"" for number in range(100)})
    LIBRARY.drain_slabs(False)
    assert [table.defragment(at, 60) for at in (0, 60, 500)] == [(60, 0), (None, 20), (None, 60)]


def test_table_shrinks_although_it_was_compacted_while_its_keys_left() -> None:
    table = LIBRARY.Table({b"%d" % number: b"" for number in range(6144)})  # its index is full
    for key in list(table)[2200:]:
        del table[key]
    table[b"new"] = b""
    for key in list(table)[600:]:
        del table[key]
    assert table.__sizeof__() - table.memory < 80 * len(table)


@pytest.mark.extended
@pytest.mark.skipif(sys.platform != "linux" or getattr(LIBRARY, "ASSERTIONS", 0), reason="no limit")
def test_table_works_without_slabs_if_addresses_are_limited() -> None:
    program = """
import resource
from dynamo_ray.native import module
resource.setrlimit(resource.RLIMIT_AS, (1 << 36, 1 << 36))
table = module().Table({b"k": b"v"})
assert module().slab_usage() == (0, 0, 0) and table.pop(b"k") == b"v"
"""
    subprocess.run([sys.executable, "-c", program], check=True)
