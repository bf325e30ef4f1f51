"""Tests of when a pod is ready."""

import pytest

from dynamo_ray.core.autoscaling.autoscaler import SetWeight
from dynamo_ray.core.autoscaling.readiness import keeps_pod_ready, readiness
from dynamo_ray.core.membership.membership import MemberRecord, View
from tests.core.autoscaling.model import Model

UP = {"state": "up"}


def verdict(model, *here, **homes):
    return readiness(model.placement, model.statuses() | dict.fromkeys(homes, UP), here, homes)


@pytest.mark.parametrize("here", [(), ("n1",), ("n2",)])
@pytest.mark.parametrize(
    "report",
    [
        {"doubted": 1},
        {"behind": 1},
        {"exact": {"without_votes": 1}},
        {"owned": 0},
        {"drain": {"left_s": None}},
        {"state": "recovering"},
    ],
)
def test_new_pod_waits_for_the_data_and_votes_of_every_node(here, report):
    model = Model(3)
    assert verdict(model, *here) == (True, "")
    model.reports = {"n1": {"had_data": True, **report}, "n2": {"had_data": True}}
    assert not verdict(model, *here).is_ready and "n1" in verdict(model, *here).problem


def test_new_pod_waits_until_a_temporary_node_has_handed_its_data_on():
    model = Model()
    model.now = 1
    model.perform(SetWeight("n4", 0))
    assert not verdict(model).is_ready


def test_only_a_pod_that_brought_its_data_does_not_wait_for_absent_pods():
    model = Model(3)
    del model.machines["m3"]
    model.reports["n1"] = {"had_data": True, "doubted": 16, "checks_disk": True}
    assert verdict(model, "n1").is_ready and verdict(model, "n1").problem
    assert not any(verdict(model, *here).is_ready for here in ([], ["n2"], ["n3"], ["n1", "n2"]))
    model.reports["n1"] |= {"drain": {"left_s": 1}}
    assert not verdict(model, "n1").is_ready


def test_no_pod_waits_for_a_node_that_an_operator_has_drained():
    model = Model()
    model.now = 1
    model.perform(SetWeight("n4", 0))
    model.run(50)
    del model.machines["m4"]
    assert verdict(model) == (True, "")


@pytest.mark.parametrize("machine", ["m1", "m2"])
def test_new_pod_waits_while_all_coordinators_could_go_with_one_pod(machine):
    model = Model(3)
    for name, at in (("c1", "m1"), ("c2", machine)):
        record = MemberRecord(b"1", 0, b"", "coordinator", name, "h", 1, machine=at)
        model.learn(View().with_records([record]))
    assert verdict(model, c1="m1", c2="m2").is_ready == (machine == "m2")


def test_node_takes_its_pods_readiness_back_only_for_its_own_problems():
    up = {"state": "up"}
    assert keeps_pod_ready(up | {"suspected": {"n2": 9}, "hints": {"n2": 5}, "behind": 3})
    assert not keeps_pod_ready(up | {"doubted": 1})
    assert not keeps_pod_ready(up | {"exact": {"without_votes": 1}})


@pytest.mark.parametrize(("needed_s", "is_warned"), [(None, False), (10, False), (90, True)])
def test_drain_shows_its_time_left_and_whether_that_is_too_short(needed_s, is_warned):
    model = Model()
    model.reports["n1"] = {"drain": {"left_s": 20}, "progress": {"transfers": {"left_s": needed_s}}}
    text = verdict(model).problem
    assert "ends in 20 s" in text and ("takes about 90 s" in text) == is_warned
