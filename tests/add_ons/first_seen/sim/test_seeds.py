"""Tests that `first_seen` grants each key once in simulations with random faults."""

import pytest

from dynamo_ray.add_ons.first_seen.logic import log
from dynamo_ray.add_ons.first_seen.sim.checks import Batch, check_first_seen
from dynamo_ray.add_ons.first_seen.sim.clients import DAMAGED
from dynamo_ray.client.exact.api import AsyncExactKeys
from dynamo_ray.errors import BadRequestError
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import run_first_seen_seed, run_seed


@pytest.mark.extended
@pytest.mark.timeout(0)
def test_each_key_is_reported_as_new_once_under_random_faults(seeds):
    results = [run_first_seen_seed(seed) for seed in range(max(4, len(seeds) // 20))]
    assert [result.report() for result in results if not result.ok] == []


@pytest.mark.extended
def test_simulator_detects_a_coordinator_that_ignores_a_conflicting_log_append(monkeypatch):
    on_appended = log.SeenLog.on_appended
    monkeypatch.setattr(log.SeenLog, "on_appended", lambda self, _: on_appended(self, True))
    plan = Plan(clients=0, first_seen_clients=3, embedded=3, operations=4)
    assert not run_seed(1, plan, ladder=False).ok


@pytest.mark.parametrize(
    ("first", "second", "wrong"),
    [
        ([[True], [True]], [[False]], []),
        ([[True]], [[True]], ["granted_at_most_once"]),
        ([[False]], [[False]], ["granted_in_time"]),
        ([[False]], [[True]], ["granted_in_time"]),
        ([[True], [False]], [[False]], ["repetitions_agree"]),
    ],
)
@pytest.mark.parametrize("damaged", [False, True])
def test_history_checkers_flag_wrong_results_of_two_first_seen_calls_on_one_key(
    first, second, wrong, damaged
):
    batches = [Batch("a", [7], 1, 2, first), Batch("b", [7], 3, 4, second)]
    assert [one.checker for one in check_first_seen(batches, [], damaged) if not one.ok] == wrong


def test_history_checker_allows_a_failed_deduplication_call_only_if_data_was_damaged():
    batches = [Batch("a", [7], 1), Batch("b", [7], 3, 4, [[False]])]
    assert all(one.ok for one in check_first_seen(batches, [], True))
    assert not all(one.ok for one in check_first_seen(batches, [], False))


@pytest.mark.extended
def test_simulator_fails_a_run_in_which_deduplication_reports_intact_data_as_corrupt(monkeypatch):
    async def refuse(*_, **__):
        raise BadRequestError(DAMAGED.text)

    monkeypatch.setattr(AsyncExactKeys, "first_seen", refuse)
    result = run_seed(1, Plan(clients=0, first_seen_clients=2, operations=2), ladder=False)
    assert "no_false_damage" in [one.checker for one in result.verdicts if not one.ok]
