"""Tests of `sim run` and `sim soak`."""

from types import SimpleNamespace

import pytest

from dynamo_ray.sim import soak as soaking
from tests.cli.conftest import Command


@pytest.mark.slow
@pytest.mark.extended
def test_simulation_of_same_seed_has_same_digest(dr_in_a_process: Command) -> None:
    first = dr_in_a_process("sim", "run", "--seed", "3", "--json")
    second = dr_in_a_process("sim", "run", "--seed", "3")
    assert first.code == second.code == 0
    assert first.json["ok"] and first.json["digest"] in second.out.decode()


@pytest.mark.slow
def test_soak_reports_number_of_seeds(dr_in_a_process: Command) -> None:
    done = dr_in_a_process("sim", "soak", "--seeds", "1", "--first", "41", "--jobs", "2", "--json")
    assert done.code == 0
    assert (done.json["seeds"], done.json["failed"], done.json["ok"]) == (1, [], True)


def test_soak_with_failed_seed_exits_1_and_names_it(
    dr: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = soaking.Soak(seeds=2, failed=[soaking.FailedSeed(7, "seed 7: FAILED, repeat it")])
    monkeypatch.setattr(soaking, "soak", lambda *given, **options: found)
    done = dr("sim", "soak", "--seeds", "2")
    assert done.code == 1 and b"seed 7: FAILED, repeat it" in done.out
    assert dr("sim", "soak", "--seeds", "2", "--json").json["failed"] == [7]


def test_soak_runs_only_the_named_workload(dr: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    def soak(*given: object, workloads: list[str], **options: object) -> soaking.Soak:
        return soaking.Soak(seeds=1, faults=100 * len(workloads))

    monkeypatch.setattr(soaking, "soak", soak)
    assert b" 100 faults" in dr("sim", "soak", "--workload", "dense").out
    assert dr("sim", "soak", "--json").json["faults"] > 100
    assert dr("sim", "soak", "--workload", "other").code == 2


def test_failed_simulation_run_exits_1(dr: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    from dynamo_ray.sim import runs

    failed = SimpleNamespace(ok=False, report=lambda: "seed 5: FAILED")
    monkeypatch.setattr(runs, "run_workload", lambda workload, seed: failed)
    done = dr("sim", "run", "--seed", "5")
    assert (done.code, done.out) == (1, b"seed 5: FAILED\n")


def test_simulation_run_without_seed_exits_2(dr: Command) -> None:
    assert dr("sim", "run").code == 2
    assert dr("sim", "run", "--seed", "1", "--workload", "other").code == 2
