"""Tests of rolling restarts: which member is next, and which conditions block a restart."""

from dataclasses import replace
from typing import Any

import pytest

from dynamo_ray.core.membership.membership import COORDINATOR_ROLE, NODE_ROLE
from dynamo_ray.core.membership.rolling import (
    GONE,
    HealthWait,
    MemberState,
    blocking_problems,
    failures,
    frozen_among,
    in_order,
    restart_blockers,
    restart_order,
    risks,
    sole_blockers,
    with_other_tls,
)

UP: dict[str, Any] = {"state": "up", "hints": {}, "doubted": 0, "suspected": {}}


def node(name: str, runs: str, state: str = "up") -> MemberState:
    return MemberState(name, NODE_ROLE, state, runs, "2")


def coordinator(name: str, runs: str, state: str = "up") -> MemberState:
    return MemberState(name, COORDINATOR_ROLE, state, runs, "2")


def test_outdated_nodes_restart_before_outdated_coordinators() -> None:
    found = [coordinator("c1", "1"), node("n10", "1"), node("n2", "1"), node("n1", "2")]
    assert restart_order(found, "2") == ("n2", "n10", "c1")
    assert [one.name for one in in_order(found)] == ["n1", "n2", "n10", "c1"]
    assert restart_order(found[3:], "2") == ()


@pytest.mark.parametrize("state", ["ending", "leaving", GONE])
def test_rolling_restart_begins_with_a_member_whose_restart_was_interrupted(state: str) -> None:
    assert restart_order([node("n1", "1"), coordinator("c1", "2", state)], "2") == ("c1", "n1")


def test_healthy_cluster_allows_a_rolling_restart() -> None:
    assert not list(restart_blockers({"n1": UP, "c1": {"state": "up"}}, 0))


@pytest.mark.parametrize(
    ("told", "words"),
    [
        ({"state": "down"}, "n2 is down"),
        ({"state": "failed", "problem": "a disk"}, "n2 is failed (a disk)"),
        ({"suspected": {"n1": 3.0}}, "n2 cannot reach n1"),
        ({"runs": ""}, "n2 is too busy to report which release it runs"),
        ({"lacks": "memory"}, "n2 does not have enough free memory for new data"),
        ({"behind": 5}, "n2 has yet to compare 5 partitions for missed writes"),
        ({"skipped": ["n1"]}, "n2 reports missed writes to n1"),
        ({"exact": {"unhealed": 2}}, "n2 has yet to heal the exact keys of 2 partitions"),
        ({"checks_disk": True}, "n2 is still checking whether its disk is an old copy"),
        ({"doubted": 7}, "n2 has 7 doubted partitions that are not rebuilt yet"),
        ({"hints": {"n1": 2, "n3": 1}}, "n2 has not yet delivered 3 hints to other nodes"),
        ({"exact": {"without_votes": 4}}, "n2 does not vote on exact keys of 4 partitions yet"),
    ],
)
def test_problem_of_any_node_blocks_a_rolling_restart(told: dict[str, Any], words: str) -> None:
    assert list(restart_blockers({"n1": UP, "n2": {**UP, **told}}, 0)) == [words]


def test_down_node_is_listed_once_as_blocking_a_restart_even_if_peers_also_suspect_it() -> None:
    deaf = {**UP, "suspected": {"n2": 1.0}}
    assert list(restart_blockers({"n1": deaf, "n2": {"state": "down"}}, 0)) == ["n2 is down"]


def test_transfers_block_a_rolling_restart() -> None:
    assert list(restart_blockers({"n1": UP}, 3)) == [
        "3 partition copies are still being moved to other nodes"
    ]


def test_wait_for_health_times_out_only_without_a_new_low() -> None:
    wait = HealthWait(10, 0)
    found = [blocking_problems({"n1": {**UP, "behind": left}}, 0) for left in (9, 8, 7, 9, 7)]
    assert [wait.is_over(one, 9 * at) for at, one in enumerate(found)] == [False] * 4 + [True]


@pytest.mark.parametrize(
    ("is_stuck", "peer", "blocks"), [(True, "n1", False), (False, "n1", True), (True, "n3", True)]
)
def test_restart_does_not_wait_for_writes_that_a_node_full_of_dead_keys_refuses(
    is_stuck: bool, peer: str, blocks: bool
) -> None:
    full = {**UP, "lacks": "memory", "keys": 100, "live_keys": 10}
    other = {
        **UP,
        "behind": 1,
        "behind_with": [peer],
        "progress": {"behind": {"is_stuck": is_stuck}},
    }
    assert any(restart_blockers({"n1": full, "n2": other, "n3": UP}, 0)) == blocks


DEAF = {**UP, "suspected": {"n1": 9.0}, "hints": {"n1": 4}}
FAILED = {"state": "failed", "problem": "a certificate"}


@pytest.mark.parametrize(
    ("described", "moving", "to_start_again"),
    [
        ({"n1": FAILED, "n2": UP}, 0, "n1"),
        ({"n1": UP, "n2": DEAF, "n3": DEAF}, 0, "n1"),
        ({"n1": {"state": "down"}, "n2": UP}, 0, ""),  # Ray restarts it automatically
        ({"n1": {"state": "recovering"}, "n2": DEAF}, 0, ""),
        ({"n1": FAILED, "n2": {**UP, "behind": 1, "behind_with": ["n1"]}}, 0, "n1"),
        ({"n1": FAILED, "n2": {**UP, "behind": 1, "behind_with": ["n1", "n3"]}}, 0, ""),
        ({"n1": FAILED, "n2": UP}, 3, ""),
        ({"n1": FAILED, "n2": {"state": "down"}, "n3": UP}, 0, ""),
        ({"n1": FAILED, "n2": {**UP, "doubted": 1}}, 0, ""),
        ({"n1": FAILED, "n2": {**UP, "hints": {"n3": 1}}}, 0, ""),
        ({"n1": {**UP, "hints": {"n3": 1}}, "n2": DEAF, "n3": UP}, 0, ""),
        ({"n1": UP, "n2": UP}, 0, ""),
    ],
)
def test_unhealthy_node_is_not_blocked_from_restarting_by_its_own_problem(
    described: dict[str, Any], moving: int, to_start_again: str
) -> None:
    assert "".join(sole_blockers(described, moving, ["n1"])) == to_start_again
    assert sole_blockers(described, moving, ["n2"]) == ()


def test_rolling_restart_finds_the_nodes_that_use_other_tls_settings() -> None:
    found = [replace(node(f"n{i}", runs), encrypt="/tls" * (i > 2)) for i, runs in RUNS.items()]
    assert with_other_tls(found, "/tls") == {"n1", "n2"}
    assert with_other_tls(found, "") == {"n3", "n4", "n5"}


RUNS = {1: "0.1.0", 2: "0.3.12", 3: "0.4.0", 4: "0.10.0.dev1", 5: ""}


def counting(pid: int, **ends: int) -> dict[str, Any]:
    rows = [["get", outcome, count] for outcome, count in ends.items()]
    return {"pid": pid, "metrics": {"dynamo_operations_total": rows}}


def test_count_of_failed_operations_ignores_coordinators_that_restarted() -> None:
    before = {"c1": counting(1, ok=9, failed=3), "c2": counting(2, ok=9), "n1": {"pid": 3}}
    after = {"c1": counting(1, ok=99, failed=4, unknown=2), "c2": counting(9, failed=7)}
    assert failures(before, after) == 3
    assert failures(before, {"c1": {"pid": 1}}) is None
    assert failures({}, after) is None


def test_rolling_restart_warns_if_stopping_one_node_leaves_too_few_for_a_quorum() -> None:
    assert not list(risks(nodes=4, n=3, r=2, w=2))
    assert len(list(risks(nodes=3, n=3, r=2, w=3))) == 1
    assert len(list(risks(nodes=1, n=1, r=1, w=1))) == 2


def test_wait_for_health_sees_progress_after_the_work_has_grown() -> None:
    wait = HealthWait(10, 0)
    found = [blocking_problems({"n1": {**UP, "behind": left}}, 0) for left in (2, 256, 200, 150)]
    assert not any(wait.is_over(one, 9 * at) for at, one in enumerate(found))


def test_member_is_frozen_only_if_neither_ray_nor_the_other_members_hear_it():
    members = [node("n1", "", "down"), node("n2", "", "down"), coordinator("c1", "", "down")]
    statuses = {one.name: {"state": "down"} for one in members}
    assert frozen_among(members, statuses) == ["c1"]
    statuses["n3"] = {"state": "up", "suspected": {"n1": 12.0, "n2": 2.0}}
    assert frozen_among([*members, node("n3", "1")], statuses) == ["n1", "c1"]
