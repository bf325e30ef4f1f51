"""Tests that the promises hold in long runs, and that such runs notice when they do not."""

import pytest

from dynamo_ray.core.tombstones.backed_up import BackedUp
from dynamo_ray.sim.workloads.long import LongRun, long_plan, run_long

pytestmark = [pytest.mark.extended, pytest.mark.timeout(0)]


@pytest.mark.parametrize(
    "kinds",
    [("clock", "freeze", "sleep"), ("oust", "late", "old disk"), ("replace", "join", "crash")],
    ids=", ".join,
)
def test_promises_hold_through_long_faults(kinds) -> None:
    result = run_long(1, 50, kinds)
    assert result.ok, result.report()
    assert result.acknowledged > result.writes / 2 > 50


def restoring(seed):
    """Return the result of a run with backups and restores, and how many keys the nodes removed."""
    with LongRun(seed, long_plan(seed)[0], 40, ["restore"]) as run:
        run.begin()
        run.work()
        run.heal()
        return run.result(), sum(node.replica.removed for node in run.cluster.nodes)


def test_restore_revives_deleted_keys_only_if_nodes_forget_the_backup(monkeypatch, first_seed):
    def revives(seed):
        failed = {one.checker for one in restoring(seed)[0].verdicts if not one.ok}
        return bool(failed & {"puts_overwrite", "contexts_replace"})

    with monkeypatch.context() as patch:
        patch.setattr(BackedUp, "on_page", lambda *_: None)
        seed = first_seed(revives)
    result, removed = restoring(seed)
    assert result.ok, result.report()
    assert removed > 0
