"""Tests that a cluster keeps its number of machines, and replaces those that were shut down."""

import pytest

from dynamo_ray.core.autoscaling.autoscaler import StartNode
from dynamo_ray.core.autoscaling.setting import AutoscalingSetting
from dynamo_ray.core.membership.ring import Member
from tests.core.autoscaling.model import ROUND_S, Model

SOON_S = 3 * ROUND_S


def keeping(count=3, **shape):
    model = Model(count, **shape)
    model.limit = count
    model.run(ROUND_S)
    return model


def test_passing_workers_get_nodes_only_up_to_the_limit_and_spot_workers_none():
    model = keeping()
    model.add("a", is_spot=True)
    model.add("x")
    model.add("y")
    for model.limit, used in ((3, ""), (4, " x"), (3, " x"), (0, " x y")):
        model.run(100)
        assert model.used == f"m1 m2 m3{used}" and not model.autoscaler.journal.has_work


@pytest.mark.parametrize("limit", [0, 3])
@pytest.mark.parametrize("is_new_first", [False, True])
def test_machines_that_are_shut_down_in_turn_are_each_replaced_at_once(limit, is_new_first):
    model = keeping()
    model.limit = limit
    for old in range(1, 7):
        model.add(f"m{old + 3}")
        model.run(SOON_S * is_new_first)
        model.shut_down(f"m{old}")
        model.run(SOON_S)
        assert f"m{old}" not in model.used
        model.run(100)
    assert model.used == "m7 m8 m9" and "shut down (SIGTERM)" in str(model.autoscaler.journal.done)


@pytest.mark.parametrize("reported_after_s", [None, 60, -60])
def test_machine_that_is_cut_off_gets_its_whole_time_whatever_ray_says(reported_after_s):
    model = keeping()
    model.add("m4")
    del model.machines["m3"]
    model.silent_since["m3"] = began = model.now
    model.run(60)
    if reported_after_s:
        model.shut_at["m3"] = began + reported_after_s
    model.run(230)
    assert model.used == "m1 m2 m3" and "is gone" in model.waiting
    model.run(100)
    assert model.used == "m1 m2 m4"


def test_without_a_spare_a_reboot_gets_its_time_and_the_cluster_later_regains_its_size():
    model = keeping(4)
    model.add("spot", is_spot=True)
    model.shut_down("m4")
    model.run(290)
    assert "m4" in model.used and "no machine is spare" in model.waiting
    assert "--spot" in model.waiting
    model.run()
    assert model.used == "m1 m2 m3"
    model.add("m5")
    model.add("m6")
    model.run()
    assert model.used == "m1 m2 m3 m5"


@pytest.mark.parametrize("zone", ["z0", "other"])
def test_spare_leaves_again_if_the_disk_turns_up(zone):
    model = keeping()
    model.add("m4", zone)
    model.shut_down("m3")
    model.run(ROUND_S)
    assert "m4" in model.used
    model.add("m3")
    model.reports["n4"] = {"hints": {"n3": 1}}
    model.run(100)
    assert "m4" in model.used and not model.statuses()["n4"]["owned"]
    model.reports.clear()
    model.run(100)
    assert model.nodes == "n1 n2 n3" and not model.autoscaler.journal.has_work


@pytest.mark.parametrize("comes_back", [False, True])
def test_drain_that_is_cut_short_ends_with_the_same_number_of_machines(comes_back):
    model = keeping()
    model.add("m4")
    model.draining, model.moves = {"m3"}, False
    model.run(600)
    assert model.placement.under_way
    model.shut_down("m3")
    if comes_back:
        model.add("m3")
    model.run(SOON_S)
    assert ("m3" in model.used) == comes_back
    model.moves = True
    model.run(100)
    assert model.used == f"m1 m2 m{4 - comes_back}" and not model.autoscaler.journal.has_work


def test_spare_that_took_partitions_of_a_drain_is_emptied_if_the_lost_machine_returns():
    model = keeping(4)
    model.add("m5")
    model.add("m6")
    model.draining = {"m2"}
    model.shut_down("m3")
    model.run(ROUND_S)
    model.add("m3")
    model.run(200)
    assert len(model.used.split()) == 4 and not model.autoscaler.journal.has_work


def test_leader_with_an_old_view_forgets_no_spare():
    model = keeping()
    old = model.placement
    model.add("m4")
    model.shut_down("m3")
    model.run(ROUND_S)
    model.add("m3")
    model.reports["n4"] = {"hints": {"n3": 1}}
    model.run(ROUND_S)
    current, model.placement = model.placement, old
    model.decide()
    model.placement, model.reports = current, {}
    model.run(100)
    assert model.used == "m1 m2 m3"


def test_spare_is_taken_from_the_lost_zone_and_preferably_from_the_same_worker_group():
    model = keeping(zones=3)
    model.add("a", "z1")
    model.shut_down("m3")
    model.run()
    assert model.used == "m1 m2 m3" and "zone z0" in model.waiting
    model.add("gpu", "z0", group="gpu")
    model.add("m4", "z0")
    model.run(SOON_S)
    assert model.used == "m1 m2 m4"


def test_another_spare_is_tried_if_no_node_starts_on_the_first():
    model = keeping()
    model.add("m4")
    model.add("m5")
    model.broken = {"m4"}
    model.shut_down("m3")
    model.run(200)
    assert model.used == "m1 m2 m5" and not model.autoscaler.journal.has_work


def test_broken_machines_are_tried_only_once_and_keep_no_good_one_out():
    model = keeping()
    model.broken = {*"abc"}
    for name in "abc":
        model.add(name)
    model.shut_down("m3")
    model.run(2000)
    assert not model.placement.view.removals
    model.add("m4")
    model.run(100)
    assert model.used == "m1 m2 m4" and not model.autoscaler.journal.has_work


def test_another_spare_is_tried_if_the_disk_of_the_first_is_full():
    model = keeping()
    model.add("m4")
    model.add("m5")
    model.reports["n4"] = {"state": "read-only"}
    model.shut_down("m3")
    model.run(100)
    assert model.statuses()["n5"]["owned"] == 16
    assert model.used == "m1 m2 m5"


def test_limit_does_not_keep_out_the_only_machine_of_a_zone():
    model = keeping(4, zones=3)
    model.limit = 3
    model.add("m5", "z0")
    model.shut_down("m3")
    model.run(100)
    assert model.used == "m1 m2 m4 m5"


def test_spare_machine_gets_as_many_nodes_as_the_one_that_it_replaces():
    model = Model(3)
    model.limit = 3
    model.perform(StartNode(Member(b"operator", "n9", "z0", 1.0, "m3")))
    model.run(100)
    model.add("m4")
    model.shut_down("m3")
    model.run(100)
    assert model.used == "m1 m2 m4 m4"


@pytest.mark.parametrize("count", [3, 5])
def test_two_machines_that_are_shut_down_together_wait_for_an_operator_who_is_told_why(count):
    model = keeping(count)
    model.add("x")
    model.shut_down("m1")
    model.shut_down("m2")
    for seconds in (SOON_S, 600):
        model.run(seconds)
        assert "x" not in model.used and not model.placement.view.removals
        assert "2 machines were shut down" in model.waiting and "network" not in model.waiting
        assert "node replace n2 --force" in model.waiting


@pytest.mark.parametrize(
    ("starts", "after_s", "limit"),
    [
        ([(None, None, True)], 300, 3),
        ([(60, None, None)], 60, 0),
        ([(0, None, None)], 0, 0),
        ([(None, 5, None)], 300, 5),
        ([(None, 5, None), (60, None, None)], 60, 5),
    ],
)
def test_explicit_options_replace_the_default_size(starts, after_s, limit):
    setting = AutoscalingSetting(kept_machines=3)
    for options in starts:
        setting = setting.with_options(*options)
    assert (setting.replace_after_s, setting.limit) == (after_s, limit)


def test_commands_change_the_default_size_but_no_chosen_limit():
    changes = (5, 6), (5, 4), (3, 4)
    assert [AutoscalingSetting(kept_machines=5).resized(*one).limit for one in changes] == [6, 4, 5]
    assert AutoscalingSetting(300, max_machines=5).resized(5, 4).limit == 5
