"""Tests of the plan by which a cluster on one machine spreads to several."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.ring import Member, Ring, claim, reclaim
from dynamo_ray.core.membership.spreading import choose_machines, plan_nodes
from dynamo_ray.core.settings import SettingsError


def machines(names: str) -> list[Machine]:
    return [Machine(name, "", "") for name in names]


def ring_on(homes: str, zones: Sequence[str] = ("",), copies: int = 3) -> Ring:
    """Return a ring with a node on each of `homes`. The first machine is `h`."""
    nodes = [
        Member(bytes([i] * 8), f"n{i}", zones[i % len(zones)], 1, home)
        for i, home in enumerate(homes, 1)
    ]
    return claim(nodes, 16, copies)


@pytest.mark.parametrize(
    ("homes", "found", "most", "chosen"),
    [
        ("hhh", "hab", None, "abh"),
        ("hhh", "habc", None, "abc"),
        ("hhh", "habcd", None, "abcd"),
        ("hhh", "habcd", 3, "abc"),
        ("hhhd", "habcd", 3, "abd"),
    ],
)
def test_head_is_used_only_if_needed_and_machines_with_a_node_stay(
    homes: str, found: str, most: int | None, chosen: str
) -> None:
    result = choose_machines(ring_on(homes), "h", machines(found), {"h"}, most)
    assert sorted(result) == machines(chosen)


@pytest.mark.parametrize(("copies", "found"), [(3, "ha"), (1, "h")])
def test_too_few_machines_are_refused(copies: int, found: str) -> None:
    with pytest.raises(SettingsError, match=f"but found {len(found)}"):
        choose_machines(ring_on("hhh", copies=copies), "h", machines(found), {"h"}, None)


@pytest.mark.parametrize("zones", [[""], "xyz"])
@pytest.mark.parametrize(("to", "each"), [("hab", 1), ("hab", 2), ("abcd", 1)])
def test_copies_end_on_different_machines_even_if_each_step_is_planned_anew(
    zones: Sequence[str], to: str, each: int
) -> None:
    ring = ring_on("hhhhh", zones)
    for step in range(6, 26):
        add, remove = plan_nodes(ring, "h", machines(to), str(each))
        nodes = [*ring.members]
        if add:
            nodes.append(Member(bytes([step] * 8), f"n{step}", machine=add[0].name))
        elif remove:
            nodes.remove(remove[0])
            nodes += [replace(remove[0], weight=0)] * bool(remove[0].weight)
        ring = reclaim(ring, nodes)
    homes = {one.node: one.machine for one in ring.members}
    assert sorted(homes.values()) == sorted(to * each)
    assert all(len({homes[node] for node in ring.owners(at)}) == 3 for at in range(16))
