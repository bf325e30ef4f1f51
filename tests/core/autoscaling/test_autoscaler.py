"""Tests of the decisions that follow Ray's machines, on a model without data."""

import pytest

from dynamo_ray.core.autoscaling.autoscaler import (
    LEADER_TIMEOUT_S,
    REPLACE_AFTER_S,
    Autoscaler,
    AutoscalerEffect,
    Publish,
    SetWeight,
    StartNode,
    removal_by_operator,
)
from dynamo_ray.core.membership.crowding import crowding
from dynamo_ray.core.membership.ring import Member
from tests.core.autoscaling.model import ROUND_S, Model


def test_lost_machine_is_replaced_after_the_set_time_and_gets_a_new_node_if_it_returns():
    model = Model()
    del model.machines["m4"]
    model.run(REPLACE_AFTER_S)
    assert model.nodes == "n1 n2 n3 n4" and "300 s to come back" in model.waiting
    model.run(600 - REPLACE_AFTER_S - LEADER_TIMEOUT_S)
    assert model.nodes == "n1 n2 n3" == " ".join(model.actors)
    assert not model.autoscaler.journal.has_work and not model.waiting
    model.add("m4")
    model.run()
    assert model.nodes == "n1 n2 n3 n6"


@pytest.mark.parametrize("chosen", ["n6", "n50"])
def test_new_node_on_a_returning_machine_never_reuses_an_earlier_node_name(chosen):
    model = Model()
    model.add("m5")
    model.perform(StartNode(Member(b"operator", chosen, "z0", 1.0, "m5")))
    names = set()
    for _ in range(3):
        model.add("m6")
        model.run()
        names |= {name for name, one in model.actors.items() if one.machine == "m6"}
        del model.machines["m6"]
        model.run(600)
    assert len(names) == 3 and chosen not in names


def test_outage_of_the_ray_head_does_not_count_as_downtime_of_a_machine():
    model = Model()
    del model.machines["m4"]
    model.run(20)
    model.now += 3600
    model.run(REPLACE_AFTER_S)
    assert model.nodes == "n1 n2 n3 n4"


@pytest.mark.parametrize(
    ("report", "reason"),
    [
        ({"exact": {"without_votes": 1}}, "could block exact keys"),
        ({"doubted": 1}, "lack data (n1)"),
        ({"owned": 1}, "lack data (n1)"),
        ({"suspected": {"n4": 299}}, "have not missed it for 300 s (n1)"),
        ({"version": "other"}, "different releases"),
    ],
)
def test_lost_node_is_not_replaced_while_a_surviving_node_reports_a_problem(report, reason):
    model = Model()
    del model.machines["m4"]
    model.reports["n1"] = report
    model.run()
    assert model.nodes == "n1 n2 n3 n4" and reason in model.waiting
    model.reports.clear()
    model.run(200)
    assert model.nodes == "n1 n2 n3"


@pytest.mark.parametrize("report", [{"doubted": 1}, {"exact": {"without_votes": 1}}])
def test_dead_nodes_are_replaced_one_at_a_time(report):
    model = Model(9, partitions=3, w=3)
    for slot in (0, 3):
        model.lose_owner(slot)
        model.add(f"new{slot}")
    model.run(REPLACE_AFTER_S + ROUND_S)
    model.reports["n10"] = report
    model.run()
    assert len(model.placement.view.removals) == 1 and "another node is being" in model.waiting
    model.reports.clear()
    model.run()
    assert len(model.placement.view.removals) == 2


def test_no_node_is_replaced_automatically_if_the_down_machines_could_form_a_write_quorum():
    model = Model(9, partitions=3)
    model.lose_owner(0)
    model.lose_owner(3)
    model.run()
    assert not model.placement.view.removals and "only copies" in model.waiting


def test_nodes_are_not_replaced_automatically_while_their_whole_zone_is_down():
    model = Model(8, zones=4, w=3)
    del model.machines["m4"], model.machines["m8"]
    model.add("m9")
    model.run()
    assert not model.placement.view.removals and "all of zone z0" in model.waiting


def test_new_lead_coordinator_postpones_a_node_replacement_while_a_live_replica_lacks_data():
    model = Model(3)
    del model.machines["m3"]
    model.add("m4")
    model.run(REPLACE_AFTER_S)
    [unsent] = model.decide()
    journal, model.autoscaler = model.autoscaler.journal, Autoscaler("c2")
    model.autoscaler.on_journal(journal, model.now)
    assert not model.autoscaler.may_take_over(model.now + LEADER_TIMEOUT_S, ["c1", "c2"])
    assert model.autoscaler.may_take_over(model.now, ["c2"])
    model.reports["n1"] = {"doubted": 1}
    assert model.decide() == []
    model.reports.clear()
    assert model.decide() == [unsent]


def decided_but_unsent() -> tuple[Model, AutoscalerEffect]:
    model = Model(3)
    del model.machines["m3"]
    model.add("m4")
    model.run(REPLACE_AFTER_S)
    [unsent] = model.decide()
    return model, unsent


def test_node_that_returns_during_its_replacement_is_drained_before_it_is_removed():
    model, unsent = decided_but_unsent()
    model.add("m3")
    model.moves, model.reports["n3"] = False, {"hints": {"n1": 1}}
    model.run()
    assert not model.placement.view.removals and "n3 is back" in model.waiting
    model.moves = True
    model.run()
    assert not model.placement.view.removals and model.statuses()["n4"]["owned"] == 16
    model.reports.clear()
    model.run()
    assert model.nodes == "n1 n2 n4 n5" and not model.autoscaler.journal.has_work
    assert isinstance(unsent, Publish) and unsent.view.removals == model.placement.view.removals


def test_node_replacement_waits_while_peers_still_hear_the_old_node_or_its_machine_is_back():
    model, _ = decided_but_unsent()
    model.reports["n1"] = {"suspected": {}}
    assert model.decide() == [] and "have not missed it" in model.waiting
    model.add("m3")
    model.reports = {name: {"suspected": {"n3": 1e9}} for name in ("n1", "n2")}
    model.reports["n3"] = {"state": "down"}
    assert model.decide() == [] and "machine m3 is back" in model.waiting


def test_full_disk_holds_back_only_the_transfers_of_its_own_node():
    model = Model(3)
    model.reports["n1"] = {"state": "read-only"}
    model.add("m4")
    model.run()
    assert [one["owned"] for one in model.statuses().values()] == [16, 12, 12, 8]
    assert "not up (n1)" in model.waiting
    model.reports.clear()
    model.add("m5")
    model.run()
    before = model.statuses()
    model.draining, model.reports["n1"] = {"m4"}, {"state": "read-only"}
    model.run()
    assert model.statuses()["n1"]["owned"] == before["n1"]["owned"]
    assert "n4" not in model.nodes


def test_drain_starts_moving_partitions_while_unrelated_transfers_are_still_running():
    model = Model(6)
    model.moves = False
    model.add("m7")
    model.run()
    earlier, model.draining = model.placement.under_way, {"m1"}
    model.run()
    moves, busy = model.placement.under_way, {slot // 3 for slot in earlier}
    free = {at for at in model.placement.ring.slots_of(b"\1" * 8) if at // 3 not in busy}
    assert free and free <= moves.keys()
    assert {at: one for at, one in moves.items() if at // 3 in busy} == earlier
    model.moves = True
    model.run()
    assert "n1" not in model.nodes and not model.autoscaler.journal.has_work


def test_autoscaler_makes_no_membership_changes_while_it_reaches_only_a_minority_of_nodes():
    model = Model()
    model.reports = {name: {"state": "down"} for name in ("n2", "n3")}
    del model.machines["m4"]
    model.add("m5")
    model.run(100)
    assert model.autoscaler.journal.version == 1 and "n5" not in model.nodes


@pytest.mark.parametrize("report", [{"hints": {"n1": 1}}, {"strays": 1}, {"owned": 1}])
def test_drained_node_is_not_removed_while_it_holds_data(report):
    model = Model()
    model.draining, model.reports["n4"] = {"m4"}, report
    model.run()
    assert "n4" in model.nodes
    model.reports.clear()
    model.run()
    assert model.nodes == "n1 n2 n3"


def test_drain_is_postponed_until_enough_other_machines_can_hold_all_replicas():
    model = Model(3)
    model.draining = {"m3"}
    model.run()
    assert model.actors["n3"].weight == 1 and "start another machine" in model.waiting
    model.add("m4")
    model.run()
    assert model.nodes == "n1 n2 n4"


def test_machine_that_returns_from_a_drain_gets_its_weight_back():
    model = Model()
    model.draining, model.moves = {"m4"}, False
    model.run()
    model.draining, model.moves = set(), True
    model.run()
    assert len(model.placement.owned(model.actors["n4"].node)) == 12


def test_machine_that_is_lost_during_its_drain_is_replaced():
    model = Model()
    model.draining, model.moves = {"m4"}, False
    model.run()
    model.draining = set()
    del model.machines["m4"]
    model.run()
    assert any(model.placement.view.removals.values())
    model.moves = True
    model.run()
    assert model.nodes == "n1 n2 n3"


def test_nodes_drained_or_removed_by_an_operator_are_not_restored_automatically():
    model = Model()
    model.run(ROUND_S)
    model.perform(SetWeight("n4", 0.0))
    model.add("m5")
    model.run()
    del model.machines["m4"]
    model.add("m6")
    model.reports["n6"] = {"state": "down"}  # keeps the leader looking
    model.run()
    assert "n4" in model.nodes and model.actors["n4"].weight == 0
    model.add("m4")
    model.learn(removal_by_operator(model.actors.pop("n4")))
    model.autoscaler = Autoscaler("c1")  # Ray has restarted, and lost the journal
    model.run()
    assert model.nodes == "n1 n2 n3 n5 n6"


def test_new_machine_gets_one_node_per_core_in_a_cluster_configured_for_a_node_per_core():
    model = Model(3, each="cores")
    model.add("m4", cores=2)
    model.run()
    assert model.nodes == "n1 n2 n3 n4 n5"


def test_pending_new_node_is_abandoned_if_its_machine_disappears():
    model = Model(3)
    model.add("m4")
    assert model.decide() == model.decide() != []
    del model.machines["m4"]
    model.run()
    assert not model.autoscaler.journal.has_work and model.nodes == "n1 n2 n3"


def test_dead_node_is_replaced_on_an_already_used_machine_only_if_that_machine_has_enough_memory():
    model = Model()
    del model.machines["m4"]
    model.reports = {name: {"memory": {"used": 6, "bound": 10}} for name in model.actors}
    model.run()
    assert model.nodes == "n1 n2 n3 n4" and "memory" in model.waiting
    model.reports["n2"]["memory"]["used"] = 4
    model.run(ROUND_S)
    assert model.actors["temp5"].machine == "m2"


@pytest.mark.parametrize("zones", [1, 3])
@pytest.mark.parametrize("is_decided", [False, True])
def test_machine_is_drained_while_the_replacement_of_another_node_is_postponed(is_decided, zones):
    model = Model(6, zones)
    del model.machines["m6"]
    model.add("m7")
    model.run(REPLACE_AFTER_S)
    assert not is_decided or model.decide()
    lost = model.actors["n6"].node
    before = model.placement.owned(lost)
    model.reports = {name: {"suspected": {}} for name in model.actors}
    drained = next(m for m in model.actors.values() if before & model.placement.owned(m.node))
    model.draining = {drained.machine}
    model.run()
    assert "have not missed it" in model.waiting
    assert not model.placement.owned(drained.node) and model.placement.owned(lost) == before
    assert not any(crowding(model.placement.ring))
    assert not (is_decided and before & model.placement.owned(model.actors["n7"].node))
    model.reports.clear()
    model.run()
    assert (
        len(model.actors) == 5 and not {"n6", drained.name} & {*model.actors} and not model.waiting
    )


def test_draining_a_node_postpones_moving_the_partitions_that_lack_a_write_quorum():
    model = Model(5, w=3)
    drained, lost = (model.placement.owned(model.actors[one].node) for one in ("n1", "n5"))
    del model.machines["m5"]
    model.draining = {"m1"}
    model.run(100)
    assert model.placement.owned(b"\1" * 8) == drained & lost != drained
    assert "fewer than W live copies" in model.waiting


@pytest.mark.parametrize("working", ["m1", "m2", "m3"])
def test_rebuild_of_a_lost_nodes_data_is_retried_on_another_machine_if_it_fails_to_start(working):
    model = Model()
    del model.machines["m4"]
    model.broken = model.machines.keys() - {working}
    model.run(700)
    assert model.nodes == "n1 n2 n3" and not model.autoscaler.journal.has_work


def test_autoscaler_tries_at_most_three_existing_machines_to_rebuild_a_lost_nodes_data():
    model = Model(8)
    del model.machines["m8"]
    model.broken = {*model.machines}
    model.run(1000)
    assert len(model.autoscaler.journal.starting) == 3
    assert "no temporary node has started" in model.waiting
    model.add("m9")
    model.run()
    assert "n8" not in model.nodes and not model.autoscaler.journal.has_work


@pytest.mark.parametrize("rounds", range(1, 5))
def test_node_added_only_to_rebuild_lost_data_is_removed_even_if_the_autoscaler_restarts(
    rounds,
):
    model = Model()
    del model.machines["m4"]
    model.run(REPLACE_AFTER_S + rounds * ROUND_S)
    model.autoscaler = Autoscaler("c1")
    model.run()
    assert model.nodes == "n1 n2 n3"


def test_restarted_coordinator_finishes_a_pending_join_and_reports_a_node_left_half_drained():
    model = Model()
    model.add("m5")
    model.draining = {"m4"}
    model.run(ROUND_S)
    model.autoscaler, model.draining = Autoscaler("c1"), set()
    model.run()
    assert model.statuses()["n5"]["owned"] and "node drain n4 --weight 1" in model.waiting
