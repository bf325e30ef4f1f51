"""Tests that the simulator notices a part that sleeps through its work."""

import pytest

from dynamo_ray.core.anti_entropy.schedule import RepairSchedule
from dynamo_ray.core.pace import NO_TICK
from tests.sim.test_hedging import started

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("is_broken", [False, True])
def test_part_that_asks_for_no_tick_although_it_has_work_is_reported(monkeypatch, is_broken):
    if is_broken:
        monkeypatch.setattr(RepairSchedule, "wake_ms", NO_TICK)
    with started(all_ticks=True) as run:
        run.world.run(4)  # the first comparisons are due after two seconds
        assert {one.rule for one in run.cluster.history.violations} == (
            {"ticks"} if is_broken else set()
        )
