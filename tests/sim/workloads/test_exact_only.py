"""Short simulated runs of exact keys on the C path, and tests that they expose broken rules."""

import gc
from random import Random

import pytest

from dynamo_ray import native
from dynamo_ray.native import node_path
from dynamo_ray.native.bulk_rules import CompiledBulkRules
from dynamo_ray.sim.plan import CHANGES, DISK_FAULTS, FAULTS, Plan
from dynamo_ray.sim.soak import soak
from dynamo_ray.sim.virtual.world import World
from dynamo_ray.sim.workloads.exact_only import run_exact
from dynamo_ray.sim.workloads.exact_plan import draw_exact_faults, draw_exact_plan
from tests.core.exact.breaks import BREAKS, BULK_BREAKS
from tests.native.bulk_mutants import Mutant, build_rules, mutated
from tests.support.assertions import disable_core_assertions

pytestmark = pytest.mark.extended
needs_c = pytest.mark.skipif(native.module() is None, reason="the fast path is not built")


@needs_c
@pytest.mark.timeout(0)
def test_paxos_in_the_c_extension_stays_linearizable_under_random_faults(seeds: range) -> None:
    soaked = soak(seeds, workloads=["exact"])
    counts = soaked.exact
    assert soaked.ok, soaked.report()
    assert counts.operations / 2 < counts.done < counts.operations
    assert counts.compiled_rounds > 5 * len(seeds)
    assert counts.undecided <= len(seeds) // 1000


def test_random_simulations_cover_each_expected_fault() -> None:
    rng = Random(0)
    plans = [draw_exact_plan(rng) for _ in range(1000)]
    kinds = {fault.kind for plan in plans for fault in draw_exact_faults(plan, rng)}
    others = "power", "crowded", "rolling restart"
    assert kinds == {*FAULTS, *DISK_FAULTS, *CHANGES, *others} - {"point"}


@pytest.mark.parametrize("threshold", [0, Plan().busy_operations], ids=["busy", "idle"])
def test_nodes_expire_values_and_remove_tombstones_during_a_run(threshold: int) -> None:
    runs = [run_exact(seed, busy_operations=threshold, exact_ttl_share=0.7) for seed in range(5)]
    assert any(run.exact.expired and run.exact.removed for run in runs)


def test_simulation_without_ttls_removes_no_keys_within_the_default_tombstone_retention() -> None:
    counts = run_exact(1, exact_ttl_share=0, tombstone_ms=Plan().tombstone_ms, skew_ms=0).exact
    assert counts.done and not counts.expired and not counts.removed


def test_finished_simulations_are_freed_from_memory() -> None:
    seeds = range(7_000_000, 7_000_005)  # no other test uses these
    for seed in seeds:
        run_exact(seed)
    while gc.collect():
        pass
    assert not [one for one in gc.get_objects() if type(one) is World and one.seed in seeds]


def is_not_linearizable(seed: int) -> bool:
    return any(text.startswith("linearizable") for text in run_exact(seed, ladder=False).wrong)


@pytest.mark.parametrize(
    "rule",
    [
        "a round needs a majority",
        "a key stores the ids of its recent writes",
        "the GC watermark keeps the version of a removed key",
    ],
)
def test_random_simulations_detect_each_injected_paxos_bug(rule: str, monkeypatch) -> None:
    (BREAKS | BULK_BREAKS)[rule](monkeypatch)
    seed = next(filter(is_not_linearizable, range(300)))
    assert "t (ms)" in run_exact(seed).report()


@needs_c
@pytest.mark.usefixtures("python_allocator")
def test_random_simulations_detect_a_missing_ballot_check_in_c_code(tmp_path, monkeypatch) -> None:
    def with_any_timers(file: str, mutants: list[Mutant]) -> str:
        # Nodes keep the real library's timers, which have the same layout but another type.
        text = mutated(file, mutants)
        return text.replace("&TimersType", "&PyBaseObject_Type") if file == "acceptor.c" else text

    monkeypatch.setattr("tests.native.bulk_mutants.mutated", with_any_timers)
    rules = build_rules(
        tmp_path, [("vote.c", "compare_ballots(latest_ballot(own), base) > 0", "0")]
    )
    disable_core_assertions(monkeypatch)
    monkeypatch.setattr(node_path, "CompiledBulkRules", lambda _: CompiledBulkRules(rules))
    assert run_exact(0).ok
    rules.switch_to(0)
    assert any(map(is_not_linearizable, range(300)))


@needs_c
@pytest.mark.parametrize(
    "seed", [11622, 20068, 26326], ids=["skewed clocks", "failed fsync in a thread", "downgrade"]
)
def test_cluster_recovers_from_rare_combinations_of_faults(seed: int) -> None:
    result = run_exact(seed, ladder=False)
    assert result.ok, result.report()
