"""Tests of the command that `status` prints for lost nodes, and of its risk."""

import pytest

from dynamo_ray.core.autoscaling.checks import Observation, only_copy
from dynamo_ray.core.membership.absence import absence_of
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.drained import Phase
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, View
from dynamo_ray.core.membership.protocols import FIRST_REVISION
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.settings import Settings

NAMES = "a1", "a2", "b1", "c1"
MEMBERS = tuple(Member(name.encode() * 4, name, name[0], machine=name) for name in NAMES)
DRAINED = [
    MemberRecord(b"", FIRST_REVISION + phase, bytes([phase]) * 8, NODE_ROLE, name, "", 1, "", 0)
    for name, phase in (("closed", Phase.CLOSED), ("empty", Phase.EMPTY))
]
CONFIG = ClusterConfig(bytes(16), "x", Settings(partitions=4), MEMBERS)
PLACEMENT = placed(CONFIG, View().with_records(DRAINED))


@pytest.mark.parametrize(
    ("down", "steps", "risk"),
    [
        ("a1 empty", ["replace a1 -c x"], "fewer than 2 copies"),
        ("closed", ["remove closed -c x --force"], "fewer than 2 copies"),
        ("a1 a2", ["replace a1 -c x", "replace a2 -c x"], "but no strict ones"),
        ("a1 b1", ["replace a1 -c x --force", "replace b1 -c x --force"], "of exact keys"),
        ("a1 b1 c1", [f"replace {x}1 -c x --force" for x in "abc"], "no owner up"),
    ],
)
def test_command_is_forced_only_where_it_must_be(down: str, steps: list[str], risk: str) -> None:
    absent = absence_of(PLACEMENT, down.split())
    assert absent.command.split(" && ") == [f"dynamo-ray node {step}" for step in steps]
    assert absent.risk.endswith(risk)


@pytest.mark.parametrize(("up", "objects"), [("closed", False), ("empty", True)])
def test_empty_node_holds_up_no_automatic_replacement(up: str, objects: bool) -> None:
    seen = Observation(PLACEMENT, {}, (), {one: {"state": "up"} for one in (*NAMES[1:], up)}, 1)
    assert bool(only_copy(seen, MEMBERS[0])) == objects
