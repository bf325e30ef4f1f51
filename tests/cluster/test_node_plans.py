"""Tests of planning node changes: names, weights, zones, and node states that forbid a change."""

from dataclasses import replace
from decimal import Decimal

import pytest

from dynamo_ray.cluster.changing.node_plans import (
    check_zone,
    member_of,
    name_for,
    new_member,
    replace_planner,
    weight_planner,
)
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import Placement, placed
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import BadRequestError, UnavailableError, WrongTypeError

MEMBERS = tuple(Member(bytes([i]) * 8, f"n{i}", "z", 2.0) for i in range(1, 6))
PLACEMENT = placed(ClusterConfig(b"c" * 16, "carts", Settings(partitions=16), MEMBERS), View())
UP = {member.name: "up" for member in MEMBERS}
RING = PLACEMENT.ring


def without(name: str) -> Placement:
    return PLACEMENT.learn(View(removals={member_of(RING, name).node: b""}))


def test_new_node_gets_next_free_name_or_given_one() -> None:
    assert name_for(None, PLACEMENT, ["n1", "n5"]) == "n6"
    assert name_for("cellar", PLACEMENT, ["n1"]) == "cellar"


def test_name_of_a_removed_node_is_not_reused_while_its_directory_exists() -> None:
    assert name_for(None, PLACEMENT, ["n12", "n", "nx", "lost+found"]) == "n13"
    assert name_for(None, without("n5"), []) == "n6"
    with pytest.raises(BadRequestError, match="'n6' exists already"):
        name_for("n6", PLACEMENT, ["n5", "n6"])


def test_name_of_a_removed_initial_node_can_be_reused_once_its_directory_is_gone() -> None:
    with pytest.raises(BadRequestError, match="'n5' exists already"):
        name_for("n5", without("n5"), ["n5"])
    assert name_for("n5", without("n5"), []) == "n5"


@pytest.mark.parametrize("name", ["", "..", "a/b", "a:b"])
def test_invalid_node_name_is_refused(name: str) -> None:
    with pytest.raises(BadRequestError, match="cannot be a name"):
        name_for(name, PLACEMENT, [])


@pytest.mark.parametrize("name", ["c0", "c1", "c12"])
def test_node_cannot_get_the_name_of_a_coordinator(name: str) -> None:
    """Rolling restarts know members by name, and would skip one of the two."""
    with pytest.raises(BadRequestError, match="reserved for coordinators"):
        name_for(name, PLACEMENT, [])


@pytest.mark.parametrize("weight", [-1.0, float("nan"), float("inf")])
def test_invalid_weight_is_refused(weight: float) -> None:
    with pytest.raises(BadRequestError, match="a weight must be"):
        new_member("n6", weight=weight)
    with pytest.raises(BadRequestError, match="a weight must be"):
        weight_planner("n1", weight)(RING, UP)


def test_weight_or_zone_of_wrong_type_is_refused() -> None:
    for wrong in ("2", None):
        with pytest.raises(WrongTypeError, match=r"weight is .*; give a number"):
            new_member("n6", weight=wrong)
        with pytest.raises(WrongTypeError, match=r"weight is .*; give a number"):
            weight_planner("n1", wrong)
    with pytest.raises(WrongTypeError, match="zone must be a string, not 5"):
        check_zone(RING, 5)  # type: ignore[arg-type]
    assert new_member("n6", weight=Decimal("0.5")).weight == 0.5


def test_spaces_around_a_zone_name_do_not_create_a_second_zone() -> None:
    """Stray spaces must not create a second zone, over which replicas would then be spread."""
    assert {check_zone(RING, typed) for typed in ("z", "z\n", " z")} == {"z"}
    assert (check_zone(RING, "eu west\r\n"), check_zone(RING, "")) == ("eu west", "")
    # A cluster created by an earlier release, which kept the space.
    old = replace(RING, members=tuple(replace(member, zone=" z") for member in RING.members))
    assert {check_zone(old, typed) for typed in ("z", " z", "z\n")} == {" z"}
    with pytest.raises(BadRequestError, match="cannot be a zone's name"):
        check_zone(RING, "a\nb")


@pytest.mark.parametrize("state", ["down", "silent", "read-only", "recovering", "failed"])
def test_drain_of_node_that_is_not_up_is_refused(state: str) -> None:
    with pytest.raises(UnavailableError, match=f"'n2' is {state}"):
        weight_planner("n2", 0)(RING, {**UP, "n2": state})


@pytest.mark.parametrize("state", ["starting", "recovering"])
@pytest.mark.parametrize(
    "planner", [weight_planner("n2", 0), replace_planner("n2", new_member("n6"))]
)
def test_change_of_a_node_that_is_coming_up_advises_to_wait(planner, state: str) -> None:
    with pytest.raises((BadRequestError, UnavailableError), match="wait until it is up") as raised:
        planner(RING, {**UP, "n2": state})
    assert "dynamo-ray node" not in str(raised.value)


def test_drain_of_suspected_node_is_allowed() -> None:
    assert weight_planner("n2", 0)(RING, {**UP, "n2": "suspected by 1"}).moves


@pytest.mark.parametrize("state", ["up", "suspected by 2", "starting", "recovering"])
def test_live_or_recovering_node_is_replaced_only_by_force(state: str) -> None:
    states = {**UP, "n2": state}
    with pytest.raises(BadRequestError, match=f"'n2' is {state}"):
        replace_planner("n2", new_member("n6"))(RING, states)
    assert replace_planner("n2", new_member("n6"), forced=True)(RING, states).moves


@pytest.mark.parametrize("state", ["down", "silent", "read-only", "failed"])
def test_replacement_takes_weight_and_partitions_of_old_node(state: str) -> None:
    change = replace_planner("n2", new_member("n6", "y"))(RING, {**UP, "n2": state})
    new = member_of(change.after, "n6")
    assert (new.weight, new.zone) == (2.0, "y")
    old = member_of(RING, "n2").node
    assert change.after.slots == tuple(new.node if s == old else s for s in RING.slots)
