"""Tests of reading machines from Ray node labels, and of placing storage nodes on them."""

import pytest

from dynamo_ray.core.membership.machines import (
    CORES,
    Machine,
    assign_machines,
    interleave_zones,
    least_loaded,
    local_node_count,
    machines_from,
    partitions_for,
)
from dynamo_ray.core.settings import SettingsError


def labels(machine: str, zone: str = "", **more: str) -> dict[str, str]:
    found = {"dynamo-ray/machine": machine, "ray.io/node-id": "7a" * 28}
    return found | ({"dynamo-ray/zone": zone} if zone else {}) | more


def test_ray_node_without_a_machine_label_is_not_used() -> None:
    head, other = {"ray.io/node-id": "00" * 28}, {"dynamo-ray/zone": "a"}
    found = machines_from([(head, "192.0.2.1"), (labels("m1", "a"), "192.0.2.2"), (other, "")])
    assert found == [Machine("m1", "a", "192.0.2.2")]
    assert machines_from([(head, "192.0.2.1")]) == []


def test_zone_and_address_labels_override_the_values_from_ray() -> None:
    rays = {"ray.io/availability-zone": "z9"}
    assert machines_from([({**labels("m1"), **rays}, "192.0.2.2")])[0].zone == "z9"
    assert machines_from([({**labels("m1", "a"), **rays}, "192.0.2.2")])[0].zone == "a"
    second = {**labels("m1"), "dynamo-ray/address": "198.51.100.7"}
    assert machines_from([(second, "192.0.2.2")])[0].address == "198.51.100.7"


def test_different_machines_with_the_same_name_are_refused() -> None:
    twice = [(labels("m1", "a"), "192.0.2.2")] * 2
    assert len(machines_from(twice)) == 1
    for other in ((labels("m1", "a"), "192.0.2.3"), (labels("m1", "b"), "192.0.2.2")):
        with pytest.raises(SettingsError, match="give each machine a name of its own"):
            machines_from([*twice, other])


def test_machines_are_ordered_by_alternating_zones() -> None:
    many = [
        Machine(f"{zone}{i}", zone, "")
        for zone, count in zip("abc", (3, 1, 2), strict=True)
        for i in range(count)
    ]
    assert [one.name for one in interleave_zones(many)] == ["a0", "b0", "c0", "a1", "c1", "a2"]
    assert interleave_zones(reversed(many)) == interleave_zones(many)


def test_each_machine_has_one_node_unless_more_are_asked_for() -> None:
    three = [Machine(name, "", "") for name in "abc"]
    assert assign_machines(three, None, 3) == three
    assert assign_machines(three, 5, 3) == [*three, *three[:2]]
    assert assign_machines(three, 2, 2) == three[:2]


def test_machine_gets_a_fixed_number_of_nodes_or_one_per_core() -> None:
    a, b, c = (Machine(name, "", "", cores) for name, cores in (("a", 1), ("b", 4), ("c", 2)))
    assert assign_machines([a, b, c], None, 3, 2) == [a, b, c, a, b, c]
    assert assign_machines([a, b, c], None, 3, CORES) == [a, b, c, b, c, b, b]
    with pytest.raises(SettingsError, match=r"n=3 copies .* but only 2 machines"):
        assign_machines([a, b], None, 3, 16)


def test_single_machine_has_one_node_per_core_but_at_least_n() -> None:
    assert [local_node_count(cores, 3, CORES) for cores in (1, 2, 3, 32)] == [3, 3, 3, 32]
    assert local_node_count(32, 3, 4) == 4


def test_number_of_partitions_grows_with_the_number_of_nodes() -> None:
    assert [partitions_for(nodes, 256) for nodes in (3, 32, 33, 512)] == [256, 256, 512, 4096]


def test_new_node_goes_to_the_machine_with_the_fewest_nodes() -> None:
    three = [Machine(name, "", "") for name in "abc"]
    assert least_loaded(three, []) == three[0]
    assert least_loaded(three, ["a", "c", "a"]) == three[1]
    assert least_loaded(three, ["a", "b", "c", "gone"]) == three[0]


def test_new_node_goes_to_the_machine_with_the_most_free_cores() -> None:
    small, large = Machine("a", "", "", 2), Machine("b", "", "", 8)
    used = ["a"] * 2 + ["b"] * 6
    assert least_loaded([small, large], used) == small
    assert least_loaded([small, large], used, by_cores=True) == large
