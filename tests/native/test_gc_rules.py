"""Tests that the C rules and timers for collecting exact keys' garbage agree with Python's."""

import contextlib
import random
import struct
import tracemalloc
from functools import cache

import pytest

from dynamo_ray.core.exact import gc_rules
from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.exact.timers import Timers
from dynamo_ray.core.messages.paxos import Forget
from dynamo_ray.native import module
from dynamo_ray.native.bulk_rules import CompiledGarbageRules
from tests.native.bulk_mutants import GARBAGE_MUTANTS, build_rules
from tests.native.garbage_cases import (
    CONDITIONAL,
    NOW_MS,
    collected,
    drained,
    garbage_history,
    random_node,
    timer_history,
)
from tests.native.test_bulk_rules import leaked_by

pytestmark = pytest.mark.skipif(module() is None, reason="needs the C extension")


@pytest.mark.extended
def test_c_and_python_find_the_same_garbage_and_propose_the_same_tombstones(monkeypatch) -> None:
    in_python, examine = [], gc_rules._examine
    monkeypatch.setattr(gc_rules, "_examine", lambda *all_: in_python.append(1) or examine(*all_))
    expected = [garbage_history(None, seed) for seed in range(600)]
    examined = len(in_python)
    for seed, one in enumerate(expected):
        assert garbage_history(module(), seed) == one, seed
    assert sum(len(seen[0].keys) for seen, *_ in expected) > 100
    assert len(in_python) - examined < examined / 3, "the C code handles most keys"


@pytest.mark.parametrize("seed", range(10))
def test_c_timers_behave_like_python_timers_and_free_all_their_memory(seed) -> None:
    history = timer_history(module(), seed)
    assert history == timer_history(None, seed) and history[-1] == 0


def test_garbage_collection_timers_keep_their_deadlines_when_copied_from_python_to_c() -> None:
    for seed in range(50):
        (acceptor, timing), in_c = random_node(None, seed), module().Timers()
        gc_rules.GarbageRules().schedule(acceptor, {b"a": 0, b"c": 1}, timing)
        acceptor.timers.copy_to(in_c)
        assert drained(in_c) == drained(acceptor.timers)


@pytest.mark.extended
@pytest.mark.parametrize("is_in_c, most_bytes", [(True, 110), (False, 450)])
@pytest.mark.usefixtures("python_allocator")
def test_expiry_timers_estimate_their_memory_use_closely(is_in_c, most_bytes) -> None:
    timers, count = module().Timers() if is_in_c else Timers(), 20_000
    tracemalloc.start()
    for number in range(count):
        place = number % 8, b"%016d" % number
        timers.start_ttl(place, (number.to_bytes(16), 10**9 + number, False))
        timers.schedule(place, 10**9 + number, 10**9)
    allocated, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert 0.95 * allocated <= timers.memory <= min(1.3 * allocated, most_bytes * count)


@pytest.mark.extended
def test_garbage_collection_in_c_leaks_no_references() -> None:
    assert leaked_by(lambda: [garbage_history(module(), seed) for seed in range(300)]) < 20


@pytest.mark.extended
def test_comparison_with_python_catches_each_bug_injected_into_the_c_garbage_collection(tmp_path):
    library = build_rules(tmp_path, GARBAGE_MUTANTS)
    cases = [(timer_history, seed) for seed in range(8)]
    cases += [(garbage_history, seed) for seed in range(1500)]
    expected = cache(lambda history, seed: history(None, seed))

    def is_caught(index: int) -> bool:
        library.switch_to(index)
        return any(history(library, seed) != expected(history, seed) for history, seed in cases)

    assert not is_caught(-1), "without a mutant, there is no difference"
    assert [mutant for index, mutant in enumerate(GARBAGE_MUTANTS) if not is_caught(index)] == []


@pytest.mark.extended
def test_damaged_registers_and_arguments_do_not_crash_the_garbage_collection_in_c() -> None:
    rules, rng = CompiledGarbageRules(module()), random.Random(1)
    for seed in range(1500):
        acceptor, timing = random_node(module(), seed)
        stored = acceptor.registers.maps[0]
        damaged = bytearray(stored[b"a"])
        damaged[rng.randrange(min(200, len(damaged)))] = rng.randrange(256)
        stored[b"a"] = bytes(damaged[: rng.choice([None, rng.randrange(200)])])
        with contextlib.suppress(IndexError, struct.error):
            collected(module(), acceptor, timing)
    for keys in {None: 0}, {b"a": None}, {b"a": 2}, {b"a": -3}, {b"a": 2**70}, {0: b"a"}:
        assert rules.expire(acceptor, keys, CONDITIONAL, NOW_MS).keys == []
        with pytest.raises((TypeError, IndexError)):
            rules.schedule(acceptor, keys, timing)
    assert rules.forget(acceptor, Forget([META_KEY, b"b"], [0, 0], [b"", None])) == []
    with pytest.raises(ValueError):
        rules.forget(acceptor, Forget([b"b"], [0], []))
    for place, since in (None, bytes(16)), ((2**16, b"a"), bytes(16)), ((0, b"a"), b"short"):
        with pytest.raises((TypeError, ValueError)):
            acceptor.timers.start_ttl(place, (since, 0, False))
