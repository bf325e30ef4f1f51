"""Tests how the nodes' answers to the steps of `node snapshot` become its result."""

import pytest

from dynamo_ray.core.node.erasure_steps import Step, _left_in, erase
from dynamo_ray.core.versions.clock import Clock, Dot
from dynamo_ray.core.versions.duplicate_puts import MARK
from dynamo_ray.core.versions.version import Kind, State, Version, encode
from dynamo_ray.native import new_map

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
    assert asked == [Step.HANDOFF, Step.REPAIR, Step.EXPIRY, Step.FILES]


@pytest.mark.parametrize("step", [Step.HANDOFF, Step.REPAIR, Step.EXPIRY])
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


@pytest.mark.parametrize("new_table", [dict, new_map])
def test_hidden_duplicate_beside_a_tombstone_is_found(new_table):
    put, one, other = b"p" * 16, b"a" * 30, b"b" * 30
    tombstone = Version(Dot(one, 2), Kind.TOMBSTONE, 2000, 0, b"q" * 16, b"")
    duplicate = Version(Dot(other, 1), Kind.VALUE, 1000, 0, put, b"deleted")
    clock, table = Clock({MARK + put + b"\xff" * 6: 1000, one: 2, other: 1}), new_table()
    table[b"user:7"] = encode(State(clock, (tombstone, duplicate)))
    assert "'user:7'; delete it again" in _left_in(table, 3000)
    table[b"user:7"] = encode(State(clock, (tombstone,)))
    assert _left_in(table, 3000) == ""
