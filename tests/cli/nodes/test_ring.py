"""Tests of `ring`, and of `ring plan`, which previews a node change."""

import pytest

from tests.cli.conftest import Command
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended


def test_ring_plan_gives_new_node_its_share(dr: Command, carts: Threaded) -> None:
    before = dr("ring", "--json").json["epoch"]
    shown = dr("ring", "plan", "--add", "n6:b", "--json").json
    by_name = {one["name"]: one for one in shown["nodes"]}
    assert shown["moves"] == by_name["n6"]["gets"] == by_name["n6"]["after"] == 256 * 3 // 6
    assert sum(one["gives"] for one in shown["nodes"]) == shown["moves"]
    assert shown["unsafe_partitions"] == []
    text = dr("ring", "plan", "--add", "n6:b").out.decode()
    assert "128 of 768 copies move (16.7%)" in text and text.splitlines()[-2].startswith("n6")
    assert dr("ring", "--json").json["epoch"] == before


def test_ring_plan_moves_all_replicas_to_replacement_node(dr: Command, carts: Threaded) -> None:
    shown = dr("ring", "plan", "--replace", "n2:n9", "--json").json
    by_name = {one["name"]: one for one in shown["nodes"]}
    assert by_name["n9"]["gets"] == by_name["n2"]["gives"] == by_name["n2"]["before"]
    assert by_name["n2"]["after"] == 0


def test_ring_plan_with_too_few_live_replicas_exits_8(dr: Command, fragile: Threaded) -> None:
    for name in ("n2", "n3"):
        fragile.run(fragile.cluster.kill_node(name))
    done = dr("ring", "plan", "--replace", "n2:n9", "--json")
    assert done.code == 8 and "fewer than 2 living copies" in done.err
    assert done.json["unsafe_partitions"]


@pytest.mark.parametrize(
    "transfer_request, sentence",
    [
        (("--remove", "n9"), "no node 'n9'"),
        (("--add", "n1"), "'n1' already exists"),
        (("--add", "n6:z:heavy"), "--add n6:z:heavy"),
        (("--replace", "n2"), "OLD:NEW"),
        (("--replace", "n9:n10"), "OLD is one of n1"),
        (("--remove", "n1", "--remove", "n2", "--remove", "n3"), "3 copies need 3 nodes"),
    ],
)
def test_invalid_ring_plan_exits_2(
    dr: Command, carts: Threaded, transfer_request: tuple[str, ...], sentence: str
) -> None:
    done = dr("ring", "plan", *transfer_request)
    assert done.code == 2 and sentence in done.err


def test_ring_plan_warns_if_a_zone_is_left_without_a_node(dr: Command, carts: Threaded) -> None:
    nodes = dr("ring", "plan", "--json").json["nodes"]
    leaving = [word for one in nodes if one["zone"] == "b" for word in ("--remove", one["name"])]
    assert "instead of" not in dr("ring", "plan", *leaving[:2]).err
    assert "zones, so one failed zone" in " ".join(dr("ring", "plan", *leaving).err.split())


def test_ring_shows_partitions_distributed_over_nodes(dr: Command, carts: Threaded) -> None:
    found = dr("ring", "--json").json
    assert len(found["owners"]) == found["partitions"] == 256
    assert sum(node["slots"] for node in found["nodes"]) == 256 * 3
    assert sum(node["first"] for node in found["nodes"]) == 256
    assert len(dr("ring").out.splitlines()) == 1 + 5
    assert len(dr("ring", "--all").out.splitlines()) == 1 + 5 + 256
