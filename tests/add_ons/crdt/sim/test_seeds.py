"""Tests that shared sets, dicts and flags keep their rules in simulations with random faults."""

from dataclasses import replace

import pytest

from dynamo_ray.add_ons.crdt.sim.checks import check_shared
from dynamo_ray.add_ons.crdt.sim.history import SharedCounts
from dynamo_ray.sim.checkers.history import FAILED, OK
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.plan import Plan, _with_any_settings
from dynamo_ray.sim.run import Run, run_seed, run_shared_seed

pytestmark = pytest.mark.extended

MS = 1000
SMALL = Plan(clients=0, shared_clients=2, think_us=20 * MS, small_bytes=0)


@pytest.mark.timeout(0)
def test_random_fault_schedules_violate_no_crdt_invariant(seeds):
    results = [run_shared_seed(seed) for seed in range(max(10, len(seeds) // 4))]
    assert [result.report() for result in results if not result.ok] == []
    total = SharedCounts(*map(sum, zip(*(result.shared for result in results), strict=True)))
    assert all(total), f"the seeds should cover every case: {total!r}"
    assert total.changes / 3 < total.acknowledged < total.changes


@pytest.fixture
def any_settings(monkeypatch):
    """Draw plans without the shipped settings, stalls or splits in halves, as these seeds need."""
    monkeypatch.setattr("dynamo_ray.add_ons.crdt.sim.plan.draw_plan", _with_any_settings)


def test_node_may_apply_a_retried_put_again_after_losing_it_in_a_power_loss(any_settings):
    result = run_shared_seed(189, burst_share=0.0, slow_return=False)
    assert result.ok, result.report()


def test_last_copy_of_a_crdt_survives_losing_the_target_node_of_a_partition_transfer(any_settings):
    result = run_shared_seed(516, burst_share=0.0, late_links=0)
    assert result.ok, result.report()


def test_crdts_stay_correct_while_nodes_join_leave_and_are_replaced():
    plan = Plan(
        nodes=4,
        newcomers=2,
        clients=0,
        shared_clients=2,
        shared_kinds=("dict", "set", "flag"),
        operations=20,
        strict_share=0.0,
        siblings=4,
        small_bytes=0,
    )
    schedule = [
        Fault("join", "n1", at_us=50 * MS),
        Fault("split", "n3", at_us=100 * MS, for_us=400 * MS),
        Fault("replace", "n2", at_us=900 * MS),
        Fault("leave", "n1", at_us=1700 * MS),
    ]
    result = run_seed(1, plan, schedule)
    assert result.ok, result.report()
    assert len(result.faults) == len(schedule) and result.shared.acknowledged > 30


def test_crdt_simulation_is_deterministic():
    first, again = (run_seed(1, SMALL, shared_kinds=("dict",)) for _ in range(2))
    assert first.ok and first.digest == again.digest


def drop_puts(call):
    call.puts.clear()


def lose_acknowledgements(call):
    for put in call.puts:
        put.write.outcome = FAILED


def report_as_failed(call):
    call.outcome = FAILED


def show_another_item(call):
    call.result |= {-7}


@pytest.mark.parametrize(
    ("checker", "applies", "corrupt"),
    [
        ("reads_match_model", lambda call: call.is_read, show_another_item),
        ("additions_kept", lambda call: call.adds, drop_puts),
        ("removals_hold", lambda call: call.removes, drop_puts),
        ("removals_repeated", lambda call: call.puts, lose_acknowledgements),
        ("failures_invisible", lambda call: call.puts, report_as_failed),
    ],
)
def test_checker_notices_a_corrupted_history(checker, applies, corrupt):
    plan = replace(SMALL, small_bytes=None) if checker == "removals_repeated" else SMALL
    seed = 6 if checker == "removals_hold" else 1  # a history in which a removal matters
    with Run(seed, plan, ()) as run:
        run.begin()
        run.work()
        run.heal()
        assert run.result().ok
    for call in run.add_ons.shared.calls:
        if call.outcome == OK and applies(call):
            corrupt(call)
    assert dict(check_shared(run.history, run.add_ons.shared.calls, ()))[checker]
