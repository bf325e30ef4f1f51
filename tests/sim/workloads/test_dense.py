"""Tests that writes survive many short faults, and that such runs notice when they do not."""

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from dynamo_ray.core.lateness import MAX_KEYS
from dynamo_ray.errors import OperationTimeoutError
from dynamo_ray.sim.black_box.calls import OK
from dynamo_ray.sim.faults.aimed import KINDS
from dynamo_ray.sim.workloads.dense import DenseRun, dense_plan, run_dense

pytestmark = [pytest.mark.extended, pytest.mark.timeout(0)]

WAYS_TO_SERVE = {
    "Python": dict(native=False, inline_serving=False, embedded=0),
    "C": dict(native=True, inline_serving=False, embedded=0),
    "C inline": dict(native=True, inline_serving=True, embedded=0),
    "coordination in clients": dict(native=True, inline_serving=True, embedded=2),
}


@pytest.mark.parametrize(("seed", "way"), list(enumerate(WAYS_TO_SERVE)))
def test_promises_hold_through_short_faults(seed: int, way: str) -> None:
    with DenseRun(seed, replace(dense_plan(seed), **WAYS_TO_SERVE[way])) as run:
        run.begin()
        run.work()
        run.heal()
        result, mints = run.result(), run.cluster.mints
    assert result.ok, result.report()
    assert ", 100 faults, " in result.report()

    # The run is worth little unless its faults hit calls, and the checkers see each mint.
    assert {fault.kind for _, fault in run.nemesis.injected} == set(KINDS)
    assert result.resends["mint hedge"] > 10
    assert run.plan.embedded or result.resends["late coordinator"] > 3
    batches = Counter((put.client, put.began) for put in run.calls().puts)
    assert max(batches.values()) > MAX_KEYS
    acknowledged = {put_id for put_id, put in mints.puts.items() if put.outcome == OK}
    assert len(acknowledged) >= result.acknowledged > 0.9 * result.writes
    assert acknowledged <= {mint.put for mint in mints.seen} <= mints.puts.keys()


def test_same_seed_gives_the_same_run() -> None:
    assert run_dense(5, fault_count=10) == run_dense(5, fault_count=10)


def caught_by(checker: str, **changes: Any) -> bool:
    """Return whether `checker` objects to one of the first few seeds."""
    results = (run_dense(seed, **changes) for seed in range(6))
    return any(one.checker == checker and not one.ok for x in results for one in x.verdicts)


def test_mint_of_a_failed_put_is_found_if_errors_deny_it(monkeypatch) -> None:
    def denying(error, required, received, maybe_applied, *texts):
        original(error, required, received, False, *texts)

    original = OperationTimeoutError.__init__
    monkeypatch.setattr(OperationTimeoutError, "__init__", denying)
    assert caught_by("no_failed_mints", timeout_ms=50, fault_count=30)
