"""Tests that runs have the default settings, and that their faults excuse no more than due."""

import pytest

from dynamo_ray.core.membership.detector import FailureDetector
from dynamo_ray.core.settings import Times
from dynamo_ray.sim.black_box.calls import SECOND, Put
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.plan import Plan, draw_plan, with_shipped_settings
from dynamo_ray.sim.run import Run
from dynamo_ray.sim.virtual.world import World


def test_half_of_the_seeds_have_the_default_quorums_and_timings_with_stand_ins():
    plans = [draw_plan(World(seed)) for seed in range(40)]
    shipped = [one for one in plans if one.settings().times == Times()]
    assert len(shipped) == 20
    assert all((one.n, one.r, one.w) == (3, 2, 2) and one.nodes > 3 for one in shipped)
    stalled = {one.durability for one in shipped if "stall" in one.episodes}
    assert stalled == {"memory", "written", "synced"}


def faulty_machines(kind, other, *moments_s):
    """Fault n1 from 0.5 s to 1.5 s. Return for each moment whether none, one or more are faulty."""
    fault = Fault(kind, "n1", SECOND // 2, SECOND, other)
    with Run(1, with_shipped_settings(Plan(sync_us=500)), [fault]) as run:
        run.begin()
        run.world.run(max(moments_s))
        limits, times = run.cluster.limits, [int(at * SECOND) for at in moments_s]
    puts = [Put("app", b"k", at, at, strict=False, value=None) for at in times]
    return [0 if limits.is_faultless(x) else 1 if limits.must_be_available(x) else 2 for x in puts]


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["crash", "pause", "split", "stall", "full", "wipe"])
def test_fault_of_one_machine_excuses_nothing_before_it_or_long_after(kind):
    assert faulty_machines(kind, "", 0.45, 0.6, 1.55, 3) == [0, 1, 1, 0]


@pytest.mark.extended
def test_split_in_halves_is_a_fault_of_several_machines():
    assert faulty_machines("split", "n2 c1", 1, 3) == [2, 0]


@pytest.mark.extended
def test_node_that_stays_suspected_is_an_excuse_for_five_seconds(monkeypatch):
    monkeypatch.setattr(FailureDetector, "_has_recovered", lambda *_: False)
    assert faulty_machines("pause", "", 6, 7) == [1, 0]
