"""Tests how the nodes' answers to the steps of `node snapshot` become its result."""

import pytest

from dynamo_ray.core.node.erasure_steps import Step, erase

WRITTEN = {"records": 1}


def results_of(answers):
    asked = []

    def ask(step):
        asked.append(step)
        usual = WRITTEN if step is Step.FILES else {}
        return {name: answers.get((step, name), usual) for name in ("n1", "n2")}

    return erase(ask), asked


def test_all_nodes_finish_each_step_in_order():
    results, asked = results_of({})
    assert results == {"n1": WRITTEN, "n2": WRITTEN}
    assert asked == [Step.HANDOFF, Step.REPAIR, Step.SHARED, Step.REPAIR, Step.EXPIRY, Step.FILES]


@pytest.mark.parametrize("step", [Step.HANDOFF, Step.REPAIR, Step.SHARED, Step.EXPIRY])
@pytest.mark.parametrize(
    ("answer", "problem"),
    [({"problem": "late"}, "late"), ({"absent": ["n2"]}, "it cannot reach n2")],
)
def test_unfinished_step_is_a_problem_although_the_snapshot_is_written(step, answer, problem):
    results, _ = results_of({(step, "n1"): answer})
    assert results == {"n1": {**WRITTEN, "problem": problem}, "n2": WRITTEN}


def test_node_that_is_down_is_reported_once_and_awaited_once():
    down = {(step, "n2"): {"problem": "down"} for step in Step}
    results, asked = results_of({**down, (Step.HANDOFF, "n1"): {"absent": ["n2"]}})
    assert results == {"n1": WRITTEN, "n2": {"problem": "down"}}
    assert asked == [Step.HANDOFF, Step.FILES]


@pytest.mark.parametrize(("by_n2", "times"), [([0], 1), ([0, 1], 3)])
def test_partition_that_no_node_has_searched_is_asked_for_again(by_n2, times):
    left = {(Step.SHARED, "n1"): {"unsearched": [1]}, (Step.SHARED, "n2"): {"unsearched": by_n2}}
    results, asked = results_of(left)
    assert asked.count(Step.SHARED) == times
    assert ("keep moving" in results["n1"].get("problem", "")) == (times > 1)
