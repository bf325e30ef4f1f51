"""Tests that the usual seeds reach shared reads, group restarts and undelivered hints."""

import pytest

from dynamo_ray.client.transport.operations import GetOperations
from dynamo_ray.core.membership import rolling
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.tombstones import local_steps
from dynamo_ray.sim.plan import draw_mixed_plan
from dynamo_ray.sim.run import run_seed
from dynamo_ray.sim.virtual.world import World
from tests.core.exact.breaks import rewrite

# The plan's field that reaches each bug, the checker that must report it, and the bug.
BUGS = {
    "callers of a shared read get another key's values": (
        *("readers", "values_written"),
        *(GetOperations.send, "for key in requested", "for key in sorted(requested)"),
    ),
    "owners of one partition restart together": (
        *("group_restarts", "no_breach"),
        *(rolling._unrelated_nodes, "ids[name] in owners", "ids[name] == owners[0]"),
    ),
    "a stand-in with a copy confirms a removal": (
        *("undelivered_hints", "nothing_revived"),
        *(local_steps._holds, "return held is None", "return True"),
    ),
    "a backup reads no stand-in": (
        *("undelivered_hints", "values_kept"),
        *(Node.held_partitions, "range(self._ring.partitions)", "self.replica.owned"),
    ),
}


@pytest.mark.extended
@pytest.mark.timeout(0)
@pytest.mark.parametrize("bug", BUGS)
def test_usual_seeds_catch_a_planted_bug(bug, monkeypatch):
    field, checker, *change = BUGS[bug]
    rewrite(*change, monkeypatch)
    plans = {seed: draw_mixed_plan(World(seed)) for seed in range(40)}
    seeds = [seed for seed, plan in plans.items() if getattr(plan, field)]
    seeds.sort(key=lambda seed: plans[seed].nodes * plans[seed].operations)  # cheap ones first
    verdicts = (one for seed in seeds for one in run_seed(seed, ladder=False).verdicts)
    assert any(one.checker == checker and not one.ok for one in verdicts)
