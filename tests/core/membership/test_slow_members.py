"""Tests which members are named as slow, and with which cause."""

from typing import Any

import pytest

from dynamo_ray.core.membership.slow_members import slow_members

NODES, COORDINATORS = ("n1", "n2", "n3", "n4", "n5"), ("c1", "c2", "c3")
Reports = dict[str, dict[str, Any]]


def causes(changes: Reports) -> dict[str, str]:
    nodes = {name: {"stall_ms": 1.0, "fsync_ms": 2.0} | changes.get(name, {}) for name in NODES}
    pool = {name: {"stall_ms": 1.0, "slow_s": {}} | changes.get(name, {}) for name in COORDINATORS}
    return {one.member: one.cause for one in slow_members(nodes, pool)}


def each(names: tuple[str, ...], **report: Any) -> Reports:
    return dict.fromkeys(names, report)


AVOIDED = each(("c1", "c2"), slow_s={"n2": 5.0})
IDLE = each(NODES, fsync_ms=None)
NAMED: dict[str, tuple[Reports, dict[str, str]]] = {
    "a disk": ({"n2": {"fsync_ms": 750}}, {"n2": "disk"}),
    "a disk before the rest": (
        {"n2": {"fsync_ms": 750, "stall_ms": 750}} | AVOIDED,
        {"n2": "disk"},
    ),
    "a stuck disk among idle ones": (IDLE | {"n2": {"fsync_ms": 9000}}, {"n2": "disk"}),
    "stalls before late answers": ({"n2": {"stall_ms": 35}} | AVOIDED, {"n2": "stalls"}),
    "a machine": (each(("n2", "c2"), stall_ms=35), {"n2": "stalls", "c2": "stalls"}),
    "late answers": (AVOIDED, {"n2": "late"}),
}
NOBODY: dict[str, Reports] = {
    "short delays": {"n2": {"stall_ms": 15, "fsync_ms": 50}},
    "an overloaded machine": each(NODES + COORDINATORS, stall_ms=30) | {"n2": {"stall_ms": 80}},
    "fsyncs that wait for a processor": (
        each(NODES + COORDINATORS, stall_ms=200) | {"n2": {"stall_ms": 200, "fsync_ms": 90}}
    ),
    "overloaded coordinators": each(COORDINATORS, stall_ms=50),
    "slow disks": each(NODES, fsync_ms=300) | {"n2": {"fsync_ms": 750}},
    "slow disks, most of them idle": IDLE | each(("n1", "n2"), fsync_ms=750),
    "the only disk in use": IDLE | {"n2": {"fsync_ms": 750}},
    "all others have just started": (
        each(NODES + COORDINATORS, stall_ms=None) | {"n2": {"stall_ms": 90}}
    ),
    "avoided briefly": each(COORDINATORS, slow_s={"n2": 4.0}),
    "avoided by one coordinator": {"c1": {"slow_s": {"n2": 60.0}}},
    "most nodes avoided": each(COORDINATORS, slow_s=dict.fromkeys(NODES[:3], 60.0)),
    "avoided, and not answering": each(COORDINATORS, slow_s={"n9": 60.0}),
}


@pytest.mark.parametrize("case", NAMED)
def test_slow_member_is_named_with_its_cause(case: str) -> None:
    changes, expected = NAMED[case]
    assert causes(changes) == expected


@pytest.mark.parametrize("case", NOBODY)
def test_nobody_is_named_unless_it_stands_out(case: str) -> None:
    assert causes(NOBODY[case]) == {}


def test_members_without_figures_are_left_out() -> None:
    nodes: Reports = {"n1": {}, "n2": {}, "n3": {"stall_ms": 80.0}, "n4": {"stall_ms": 1.0}}
    pool: Reports = {"c1": {}, "c2": {"slow_s": {"n1": 9.0}}}
    assert [one[:2] for one in slow_members(nodes, pool)] == [("n1", "late"), ("n3", "stalls")]


def test_only_a_node_is_told_that_its_disk_is_not_the_cause() -> None:
    calm, stalling = {"stall_ms": 0.5}, {"stall_ms": 80.0}
    node, coordinator = slow_members({"n1": calm, "n2": calm, "n3": stalling}, {"c1": stalling})
    assert "not because of its disk: it keeps pausing for 80 ms (others: 0.5 ms)" in node.text
    assert "disk" not in coordinator.text
