"""Tests that the C rules for bulk Paxos rounds (native/exact/) behave like the Python rules."""

import gc
import sys
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from dynamo_ray.core.exact import bulk, content, removal
from dynamo_ray.core.exact.ballots import decode_register, make_ballot
from dynamo_ray.core.exact.bulk_rules import BULK_KINDS, MAX_BULK_IDS
from dynamo_ray.core.exact.metadata import PartitionMeta
from dynamo_ray.core.messages.exact import Operate
from dynamo_ray.core.messages.paxos import Accept
from dynamo_ray.native import module
from dynamo_ray.native.bulk_rules import CompiledBulkRules, CompiledGarbageRules
from tests.core.exact import world
from tests.native.bulk_cases import IDS, KEYS, NODE, Case, Generator, case_of, difference
from tests.native.bulk_mutants import MUTANTS, build_rules

pytestmark = pytest.mark.skipif(module() is None, reason="the C library is not built")
SEEDS = range(12_000)


def successes(case: Case) -> list[tuple[Any, bool]]:
    """Return (kind of write or "vote", whether the ballot is prepared) for each successful key."""
    if case.is_damaged:
        return []
    if isinstance(case.message, Accept):
        return [("vote", base is None) for base in case.message.bases if case.is_all_accepted]
    return [(case.message.kinds[one[0]], one[7] is None) for one in case.expected.answer]


@pytest.mark.extended
@pytest.mark.parametrize("count", [1400, pytest.param(len(SEEDS), marks=pytest.mark.extended)])
def test_c_and_python_agree_on_random_valid_and_damaged_input(count: int) -> None:
    for seed in SEEDS[:count]:
        assert difference(module(), case_of(seed)) is None, seed
    taken = Counter(one for seed in SEEDS[:count] for one in successes(case_of(seed)))
    for kind in ("vote", *BULK_KINDS):
        assert min(taken[kind, True], taken[kind, False]) > count // 1000, taken


def test_c_and_python_agree_on_a_long_history_of_one_key() -> None:
    generator, key, written = Generator(0), KEYS[0], 0
    state = generator.case(1).state._replace(prepared={}, in_rounds=(), in_bulk=(), wall_ms=0)
    meta = PartitionMeta(IDS, reserved=make_ballot(IDS, 1 << 20, NODE))
    case = Case(state, rows=[0], metadata={0: meta}, least_promised={0: b""}, voting={0: IDS})
    held = content.Content()
    for step in range(1000):
        passed_ms = generator.mostly(3, 1000, content.ID_RETENTION_MS)
        generator.wall_ms += passed_ms
        state = state._replace(
            conditional=make_ballot(b"", 2 * step, NODE),
            following=make_ballot(b"", 2 * step + 1, NODE),
            now_ms=state.now_ms + passed_ms,
        )
        *write, _ = generator.write(held)
        columns = [[one] for one in (key, 0, *write, generator.id(0))]
        settled_ms = generator.mostly(0, generator.wall_ms)
        case = replace(case, state=state, message=Operate(*columns, settled_ms))
        assert difference(module(), case) is None, step
        for _, place, prepared, *sent in case.expected.answer:
            case = replace(case, message=Accept(state.following, *([one] for one in sent[:5])))
            assert difference(module(), case) is None, step
            acceptor, _ = case.node(rules := CompiledBulkRules(module()))
            (_, _, (register,), _), _ = case.call(rules, acceptor, state)
            start = acceptor.timers.ttl_start(place)
            case = replace(case, maps=[{key: register}], timers={place: start} if start else {})
            state = state._replace(prepared=generator.one_of({}, {place: prepared}))
            held, written = content.decode_content(decode_register(register).content), written + 1
    assert written > 250


def test_batched_paxos_cannot_exceed_the_limit_on_operation_ids_remembered_per_key() -> None:
    assert MAX_BULK_IDS <= content.MAX_RECENT_IDS


@pytest.mark.extended
def test_c_code_matches_python_or_falls_back_to_python_on_truncated_paxos_state() -> None:
    for case in filter(successes, (Generator(seed).case(1) for seed in range(60))):
        for size in range(250):
            maps = [{key: data[:size] for key, data in one.items()} for one in case.maps]
            assert difference(module(), replace(case, maps=maps, is_damaged=True)) is None


def leaked_by(action: Any) -> int:
    """Return by how much a repeated `action` changes the counts of objects and references."""
    counts = []
    for _ in range(2):  # the first run fills caches
        action()
        gc.collect()
        counts.append([sys.getallocatedblocks(), *map(sys.getrefcount, (True, False, b"", IDS))])
    return max(abs(after - before) for before, after in zip(*counts, strict=True))


@pytest.mark.extended
def test_c_paxos_code_leaks_no_references() -> None:
    def run_new_cases() -> None:
        for seed in range(1500):
            case_of.__wrapped__(seed).run(CompiledBulkRules(module()))

    assert leaked_by(run_new_cases) < 20


@pytest.mark.extended
@pytest.mark.usefixtures("python_allocator")
def test_failed_allocation_raises_memory_error_and_leaks_nothing() -> None:
    memory, rules = pytest.importorskip("_testcapi"), CompiledBulkRules(module())

    def answer_of(case: Case, failing: int) -> Any:
        acceptor, state = case.node(rules)
        with suppress(MemoryError):
            memory.set_nomemory(failing, failing + 1)
            try:
                return case.call(rules, acceptor, state)
            finally:
                memory.remove_mem_hooks()

    def fail_each_allocation() -> None:
        for case in filter(successes, (Generator(seed).case(2) for seed in range(100))):
            answers = [answer_of(case, failing) for failing in range(80)]
            assert None in answers
            assert answers[-1] is not None
            assert all(one in (None, case.expected.answer) for one in answers)

    assert leaked_by(fail_each_allocation) < 20


@pytest.mark.extended
def test_simulations_with_faults_run_identically_with_paxos_in_c_and_in_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(seed: int) -> tuple[Any, ...]:
        simulation = world.World(seed, (3, 3, 3, 5, 2, 1)[seed % 6], tells=True)
        assert not simulation.run(), seed
        return simulation.event_log, [node.disk for node in simulation.nodes]

    # The simulator shortens this time, which is a constant in C, so the rules are compiled again.
    monkeypatch.setattr(content, "ID_RETENTION_MS", world.ID_RETENTION_MS)
    monkeypatch.setattr(world.World, "has_bulk_rounds", lambda self: True)
    library = Mock(wraps=build_rules(tmp_path))
    seeds = [*range(24), 74, 86, 116]  # the last ones expire values in bulk rounds
    expected = list(map(run, seeds))
    monkeypatch.setattr(bulk, "BulkRules", lambda: CompiledBulkRules(library))
    monkeypatch.setattr(removal, "GarbageRules", lambda: CompiledGarbageRules(library))
    monkeypatch.setattr("dynamo_ray.core.exact.acceptor.Timers", library.Timers)
    for seed, in_python in zip(seeds, expected, strict=True):
        assert run(seed) == in_python, seed
    assert library.accept_all.call_count > 200
    assert library.propose_tombstones.called and library.all_removable.called


@pytest.mark.extended
def test_comparison_with_python_catches_each_bug_injected_into_the_c_paxos_code(
    tmp_path: Path,
) -> None:
    library = build_rules(tmp_path, MUTANTS)

    def is_caught(index: int) -> bool:
        library.switch_to(index)
        return any(difference(library, case_of(seed)) for seed in SEEDS)

    assert not is_caught(-1), "without a mutant, there is no difference"
    assert [mutant for index, mutant in enumerate(MUTANTS) if not is_caught(index)] == []


def teardown_module() -> None:
    case_of.cache_clear()
