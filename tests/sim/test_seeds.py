"""Tests that every rule holds in simulations with random faults, over many seeds."""

import inspect
import json
import re
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from dynamo_ray.core.coordination import concurrency_limit, fairness
from dynamo_ray.core.messages.effects import Persist
from dynamo_ray.core.replica import key_index
from dynamo_ray.core.versions.deltas import is_delta
from dynamo_ray.core.versions.version import siblings
from dynamo_ray.native import module
from dynamo_ray.sim import soak as soaking
from dynamo_ray.sim.checkers.ordinary_keys import Verdict
from dynamo_ray.sim.checkers.witness import Witness
from dynamo_ray.sim.faults.schedule import Fault, draw_schedule
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import Run, run_seed
from dynamo_ray.sim.runs import WORKLOADS
from dynamo_ray.sim.soak import soak
from dynamo_ray.sim.workloads.clients import Worker

pytestmark = pytest.mark.extended


@pytest.mark.timeout(0)
def test_random_simulations_violate_no_invariant(seeds: range) -> None:
    """Every seed passes, is deterministic under any hash seed, and acknowledges most writes.

    These checks share one test because they use the same runs, which are the slowest of the suite.
    """
    soaked = soak(seeds, jobs=2, workloads=["mixed"])
    assert not soaked.failed, soaked.report()
    assert not soaked.deaths, soaked.report()
    assert soaked.differed == [], soaked.report()
    assert soaked.repeated >= soaked.seeds // 25
    assert soaked.acknowledged > soaked.writes / 2
    assert soaked.acknowledged < soaked.writes, "the faults should make some writes fail"


def test_same_seed_gives_same_run_and_other_seed_differs() -> None:
    first, again, other = run_seed(3), run_seed(3), run_seed(4)
    assert (first.digest, first.events) == (again.digest, again.events)
    assert first.digest != other.digest


@pytest.mark.skipif(module() is None, reason="the fast path is not built")
def test_a_run_is_the_same_with_the_fast_path_and_without_it() -> None:
    """Only the clients' results are compared, because the fast path batches its replies."""
    plan = Plan(clients=1, operations=20, keys=3, styles=("set", "cart", "mixed"))
    for seed in range(4):
        seen = []
        for native, inline_serving in ((True, True), (True, False), (False, False)):
            with Run(seed, replace(plan, native=native, inline_serving=inline_serving), ()) as run:
                run.begin()
                run.work()
                run.heal()
                assert run.result().ok
                history = run.history
                writes = [(one.value, one.outcome) for one in history.writes]
                seen.append((writes, [one.write for one in history.mints]))
                used = [
                    one.inline_server.chunks
                    for one in run.world.processes
                    if one.inline_server is not None
                ]
                assert any(used) == inline_serving
        assert seen[0] == seen[1] == seen[2]


@pytest.mark.skipif(module() is None, reason="the fast path is not built")
@pytest.mark.parametrize("inline_serving", [False, True])
def test_simulation_checkers_see_the_log_records_written_by_the_c_code(
    monkeypatch: pytest.MonkeyPatch, inline_serving: bool
) -> None:
    seen, submit = Counter[str](), Witness.on_submit

    def on_submit(witness: Witness, batch: Sequence[Persist]) -> Any:
        for record in batch:
            if type(record.keys).__name__ == "Column":  # the C code made it
                seen["hints"] += any(record.hints)
                seen["deltas"] += any(map(is_delta, record.states))
                seen["siblings"] += any(siblings(one) > 1 for one in record.states)
        return submit(witness, batch)

    monkeypatch.setattr(Witness, "on_submit", on_submit)
    plan = Plan(nodes=5, clients=4, operations=40, keys=3, styles=("mixed",) * 3, native=True)
    schedule = [Fault("crash", "n2", 100_000, 3_000_000)]
    for seed in range(2):
        result = run_seed(seed, replace(plan, inline_serving=inline_serving), schedule)
        assert result.ok, result.report()
    assert min(seen.values()) > 2, seen


def test_gracefully_stopped_members_recover_complete_logs() -> None:
    plan = Plan(clients=3, operations=30, append_us=2000, faults=frozenset({"stop"}), native=True)
    for seed in range(4):
        schedule = draw_schedule(replace(plan, fault_count=6), Random(seed))
        result = run_seed(seed, plan, schedule)
        assert result.ok, result.report()


def test_run_seed_injects_only_the_given_kinds_of_faults() -> None:
    result = run_seed(15, faults=["stop", "power"])
    assert result.ok and result.wrong == []
    kinds = set(re.findall(r"kind='(\w+)'", " ".join(result.faults)))
    assert kinds and kinds <= {"stop", "power"}


def test_exception_in_a_simulated_client_fails_the_run(monkeypatch) -> None:
    async def broken(self, reads):
        raise RuntimeError("broken client")

    plan = Plan(clients=1, operations=9, context_share=1.0)
    with monkeypatch.context() as patched:
        patched.setattr(Worker, "get", broken)
        result = run_seed(1, plan, (), ladder=False)
    assert any("RuntimeError: broken client" in text for text in result.wrong), result.wrong


def test_exception_in_the_simulator_fails_only_the_seed_that_raised_it(monkeypatch, capsys) -> None:
    def run(workload, seed):
        if seed == 7:
            raise KeyError("broken engine")
        return run_seed(seed)

    monkeypatch.setattr(soaking, "run_workload", run)
    monkeypatch.setattr(sys, "argv", ["", "7:9:1", "mixed"])
    soaking.work()
    found = soaking.Soak()
    for line in capsys.readouterr().out.splitlines():
        found.take(json.loads(line))
    assert found.seeds == 2 and [seed for seed, _ in found.failed] == [7]
    assert "KeyError: 'broken engine'" in found.report()


def test_soak_runs_every_workload_and_names_the_one_that_fails(monkeypatch, capsys) -> None:
    passed = run_seed(1, Plan(clients=1, operations=1), ())
    failed = replace(passed, verdicts=(Verdict("rule", ("broken",)),))
    names = {"mixed", "shared", "waits", "first_seen", "following", "exact", "long", "dense"}
    assert names == set(inspect.signature(soak).parameters["workloads"].default)
    for workload in WORKLOADS:
        monkeypatch.setitem(WORKLOADS, workload, lambda seed: passed)
    monkeypatch.setitem(WORKLOADS, "waits", lambda seed: failed)
    monkeypatch.setattr(sys, "argv", ["", "1", *WORKLOADS])
    soaking.work()
    row = json.loads(capsys.readouterr().out)
    assert row["events"] == len(WORKLOADS) * passed.events
    assert row["report"].endswith("sim run --seed 1 --workload waits")


def test_run_renders_a_sequence_diagram() -> None:
    schedule = (Fault("crash", "n1", at_us=1000),)
    with Run(1, Plan(clients=1, operations=3), schedule, trace=True) as run:
        run.begin()
        run.work()
        run.heal()
        picture = run.result(ladder=True).ladder.splitlines()
    assert picture[0].split() == ["t", "(ms)", "client1", "c1", "c2", "n1", "n2", "n3"]
    assert any("** crash n1 **" in line for line in picture)
    assert any("ClientPut" in line for line in picture)


def test_invariants_hold_while_requests_queue_at_coordinators(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Coordinators are limited to one key in flight, so nearly every request queues."""
    monkeypatch.setattr(concurrency_limit, "TARGET_QUEUED", concurrency_limit.KEY_COST)
    monkeypatch.setattr(concurrency_limit, "SOLO_FACTOR", 1)
    monkeypatch.setattr(fairness, "LIGHT_BYTES", 0)
    results = [run_seed(seed) for seed in range(6)]
    assert [result.report() for result in results if not result.ok] == []


def test_invariants_hold_while_nodes_sort_keys_for_listings_in_small_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Nodes sort one partition at a time, so prefix queries overlap with more writes."""
    monkeypatch.setattr(key_index, "KEYS_PER_SLICE", 1)
    results = [run_seed(seed, prefix_clients=3) for seed in range(6)]
    assert [result.report() for result in results if not result.ok] == []
