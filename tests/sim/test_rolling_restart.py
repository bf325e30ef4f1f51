"""Tests that a simulated rolling restart reaches every member, in turn, while clients work."""

import pytest

from dynamo_ray.sim.faults.nemesis import inject
from dynamo_ray.sim.faults.schedule import ROLLING_RESTART, Fault
from dynamo_ray.sim.plan import Plan, draw_mixed_plan
from dynamo_ray.sim.run import Run
from dynamo_ray.sim.virtual.world import World


@pytest.mark.extended
def test_each_rolling_restart_restarts_every_member_once_and_one_at_a_time():
    with Run(1, Plan(), ()) as run:
        run.begin()
        cluster, hosts = run.cluster, run.cluster.members.values()
        for runs in 2, 3:
            inject(cluster, Fault(ROLLING_RESTART, ""))
            assert not cluster.is_quiet()
            while not cluster.run(0.01, cluster.is_quiet):
                assert sum(not host.is_serving for host in hosts) <= 1 and run.world.now < 30
            run.world.run(1)
            assert {host.runs for host in hosts} == {runs}


def test_usual_seeds_have_rolling_restarts_with_and_without_the_shipped_settings():
    plans = [draw_mixed_plan(World(seed)) for seed in range(40)]
    assert {plan.is_shipped for plan in plans if plan.rolling_restart} == {False, True}
