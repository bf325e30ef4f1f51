"""Tests of the choice of the next storage pod to replace."""

from itertools import product

import pytest

from dynamo_ray.core.membership.pod_updates import Pod, next_to_replace

WHOLE = {"state": "up", "weight": 1.0, "owned": 16}
FULL = WHOLE | {"state": "full", "lacks": "memory"}
# Each state of a pod has its node's status, whether Kubernetes calls it ready, and whether it ends.
STATES = {
    "whole": (WHOLE, True, False),
    "without a coordinator": (WHOLE, False, False),
    "ending": (WHOLE, True, True),
    "dead": ({"state": "down"}, False, False),
    "silent": ({"state": "down"}, True, False),
    "replaying": ({"state": "recovering"}, False, False),
    "catching up": (WHOLE | {"behind": 3}, True, False),
    "with a new disk": (WHOLE | {"doubted": 16}, True, False),
    "without partitions": (WHOLE | {"owned": 0}, True, False),
    "full": (FULL, True, False),
}


def chosen(nodes, updated=(), moving=0, **idle_s):
    """Return the ordinal of the pod to replace, or None. `nodes` has states or statuses."""
    rows = [STATES[one] if isinstance(one, str) else (one, True, False) for one in nodes]
    pods = [Pod(str(at), "uid", at in updated, *row[1:]) for at, row in enumerate(rows)]
    statuses = {f"n{at}": row[0] | {"machine": str(at)} for at, row in enumerate(rows)}
    pod, obstacle = next_to_replace(pods, statuses, moving, idle_s)
    assert bool(obstacle) == (pod is None and len(updated) < len(nodes))
    return pod and int(pod.name)


def test_no_pod_that_runs_is_taken_unless_all_others_are_whole_or_as_full():
    for states, updated in product(product(STATES, repeat=3), [(), (2,), (1, 2), (0, 1, 2)]):
        if (at := chosen(states, updated)) is None:
            continue
        assert at not in updated and "ending" not in states
        others = {*states[:at], *states[at + 1 :]}
        assert states[at] == "dead" or others <= {"whole", "full" if states[at] == "full" else ""}


@pytest.mark.parametrize("state", sorted(STATES.keys() - {"ending"}))
def test_outdated_pod_that_is_the_only_problem_is_replaced(state):
    assert chosen(["whole", state, "whole"]) == (2 if state == "whole" else 1)


def test_full_pods_get_their_memory_one_by_one():
    assert chosen(["full", "full", "full"]) == 2
    assert chosen(["full", "full", "catching up"], updated=[2]) is None
    assert chosen(["full", "full", "whole"], updated=[2]) == 1
    hints = WHOLE | {"hints": {"n0": 5}, "skipped": ["n1"]}
    assert chosen(["full", "full", hints], updated=[2]) == 1


def test_full_pods_are_not_held_up_by_their_hints_for_each_other():
    nodes = [FULL | {"hints": {f"n{(at + 1) % 3}": 1}} for at in range(3)]
    assert chosen(nodes) == 2


def test_pod_whose_node_has_long_served_nobody_is_replaced_while_others_are_down():
    witness = WHOLE | {"suspected": {"n1": 60, "n2": 60}}
    nodes = [witness, "silent", "silent"]
    assert chosen(nodes, n1=59, n2=59) is None
    assert chosen(nodes, n1=60, n2=59) == 1
    assert chosen(["whole", "silent", "silent"], n1=60, n2=60) is None, "only the head is cut off"
    assert chosen([witness, "silent", "dead"], updated=[2], n1=60) is None, "a bad image"
    alone = {"state": "recovering"}
    assert chosen([alone], n0=60) == 0 and chosen([alone, "replaying"], n0=60) is None


def test_dead_pods_are_replaced_also_if_nothing_else_runs():
    assert chosen(["dead", "dead", "dead"], updated=[2]) == 1
    pods = [Pod("0", "a", is_updated=False, is_ready=False), Pod("1", "b", is_updated=False)]
    assert next_to_replace(pods, {}, 0, {}) == (pods[0], "")
    assert next_to_replace(pods[1:], {}, 0, {}) == (None, "no member answers")


@pytest.mark.parametrize(
    "only_here",
    [{"hints": {"n0": 1}}, {"lost_files": "its log is gone"}, {"handover": {"left": 1}}],
)
def test_pod_stays_while_it_has_what_no_other_has(only_here):
    assert chosen(["whole", "whole", WHOLE | only_here], updated=[0, 1]) is None


def test_no_pod_goes_while_partitions_move():
    assert chosen(["whole"] * 3, moving=1) is None
