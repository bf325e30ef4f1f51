"""Tests of the defaults for several machines, and of machines that are named by their disks."""

import shutil
from collections import Counter
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgpack
import pytest

from dynamo_ray.actors import disk_names, fleet
from dynamo_ray.actors.calls import briefing
from dynamo_ray.actors.members import NodeActor
from dynamo_ray.cluster import directory
from dynamo_ray.cluster.changing import node_plans
from dynamo_ray.cluster.starting import launch, preparing
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.membership.machines import (
    Disk,
    Machine,
    RayNode,
    disks_to_name,
    machines_on_disks,
    one_machine_notice,
    partitions_for,
)
from dynamo_ray.core.membership.membership import (
    NODE_ROLE,
    MemberRecord,
    Slot,
    TransferRequest,
    View,
)
from dynamo_ray.core.membership.pool import default_pool
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.settings import SettingsError


def arguments(machines: int, nodes: int | None = None, **settings: Any) -> StartArguments:
    found = [Machine(f"m{i + 1}", "abc"[i % 3], "") for i in range(machines)]
    return StartArguments(settings, nodes, (), (), found)


def ray_node(address: str, name: str = "", host: str = "") -> RayNode:
    return RayNode(address, {}, address, address == "head", Disk(name, host or address))


@pytest.mark.parametrize(
    ("machines", "nodes", "partitions"),
    [(0, None, 256), (0, 64, 512), (3, None, 1024), (256, None, 2048), (100, 1000, 8192)],
)
def test_default_number_of_partitions_grows_with_the_cluster(
    machines: int, nodes: int | None, partitions: int
) -> None:
    assert arguments(machines, nodes).config("c").settings.partitions == partitions
    assert arguments(machines, nodes, partitions=400).config("c").settings.partitions == 400


def test_largest_default_partition_count_equals_the_max_partitions_constant_in_the_c_code() -> None:
    source = (Path(directory.__file__).parents[1] / "native/log/records.c").read_text()
    assert f"MAX_PARTITIONS = {partitions_for(10_000, 256, 10_000)} " in source


@pytest.mark.slow
def test_256_nodes_have_nearly_equal_shares() -> None:
    slots = arguments(256).config("c").ring().slots
    assert max(Counter(slots).values()) <= 1.1 * len(slots) / 256


def test_default_is_one_coordinator_per_node_only_in_a_multi_machine_cluster() -> None:
    nodes = arguments(100).config("c").members
    assert default_pool(nodes[1:]) == {f"c{i}": f"m{i}" for i in range(2, 101)}
    named = [replace(nodes[0], name="big"), replace(nodes[1], name="n0")]
    assert default_pool(named) == {"c-big": "m1", "c-n0": "m2"}
    local = arguments(0, 8).config("c").members
    assert default_pool(local) == {"c1": "", "c2": ""}
    assert len(default_pool(local, "cores")) == 4


def test_user_is_told_if_all_replicas_share_one_machine() -> None:
    assert "all 3 copies share one machine" in one_machine_notice(3, [""] * 5)
    assert one_machine_notice(1, [""]) == one_machine_notice(2, ["m1", "m2"]) == ""


@pytest.mark.parametrize(("nodes", "ending"), [(3, "in 'b' and in 'c'"), (4, "in 'c'"), (5, "")])
def test_plan_to_add_a_node_suggests_adding_nodes_to_the_smaller_zones_too(
    nodes: int, ending: str
) -> None:
    ring = arguments(nodes, partitions=16).config("c").ring()
    new = node_plans.new_member("new", "abc"[nodes % 3], machine="new")
    notice = node_plans.zone_notice(node_plans.add_planner(new)(ring, {}))
    assert notice.rpartition("add a node ")[2] == ending


def test_cached_plan_for_adding_a_node_is_reused_only_if_the_ring_is_unchanged() -> None:
    config, new = arguments(3, partitions=16).config("c"), Member(bytes(8), "n4", "a", 1.0, "m4")
    shown = node_plans.add_planner(new)(config.ring(), {})
    assert node_plans.add_planner(new)(placed(config, View()).ring, {}) is shown
    record = MemberRecord(bytes(16), 1, new.node, NODE_ROLE, "n4", "h", 1, "a", 1.0, "m4")
    joined, drained = (
        placed(config, View().with_records([replace(record, weight=weight)])).ring
        for weight in (1.0, 0.0)
    )
    assert node_plans.balance_planner(shown)(joined, {}).after is shown.after
    assert not node_plans.balance_planner(shown)(drained, {}).moves


def test_ray_head_holds_data_only_if_there_are_fewer_workers_than_replicas() -> None:
    nodes = [ray_node("head"), ray_node("a", "m1"), ray_node("b"), ray_node("c", host="b")]
    assert [one.id for one in disks_to_name(nodes, 2)] == ["b", "c"]
    assert [one.id for one in disks_to_name(nodes, 3)] == ["head", "b", "c"]


def test_ray_nodes_that_share_a_data_disk_count_as_one_machine(tmp_path: Path) -> None:
    nodes = [RayNode(one, {}, one, False, disk_names.inspect(tmp_path, one)) for one in "ab"]
    [machine], problems = machines_on_disks(nodes)
    assert machine.ray_nodes == ("a", "b") and not problems


def test_neither_of_two_machines_may_host_nodes_if_one_disk_is_a_clone_of_the_other(
    tmp_path: Path,
) -> None:
    disk_names.inspect(tmp_path / "a", give_name="a")
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    nodes = [RayNode(x, {}, x, False, disk_names.inspect(tmp_path / x, x)) for x in "abc"]
    [machine], [problem] = machines_on_disks(nodes)
    assert machine.address == "c" and "the machines at a, b are not used" in problem


def test_unusable_disk_is_reported(tmp_path: Path) -> None:
    (tmp_path / disk_names.NAME_FILE).write_text("a,b)")
    assert "holds no valid name" in disk_names.inspect(tmp_path).problem
    assert "cannot be used" in disk_names.inspect(tmp_path / disk_names.NAME_FILE).problem


@pytest.mark.extended
@pytest.mark.parametrize("is_named", [False, True])
def test_node_does_not_open_an_empty_or_foreign_disk(tmp_path: Path, is_named: bool) -> None:
    disk_names.inspect(tmp_path, "other" * is_named)
    config = arguments(3, partitions=16).config("c")
    info = fleet.ClusterInfo(config, View(), [bytes(32)], spread_dir=str(tmp_path))
    spec = info.member_spec() | {"first_start": False}
    actor = NodeActor(
        spec, fleet.cluster_info.row_of(config.members[0]), str(tmp_path / "n1"), "127.0.0.1"
    )
    try:
        assert "on the disk named 'm1'" in actor.describe(30)["problem"]
    finally:
        actor.stop()
    assert not (tmp_path / "n1").exists()


def test_spread_is_remembered_and_changes_only_a_cluster_on_one_machine(
    tmp_path: Path,
) -> None:
    spread = replace(arguments(3), spread=True)
    disk_names.inspect(tmp_path / "a", give_name="a")  # `start` may run on a storage machine
    preparing.create_or_read(tmp_path / "a", "c", spread)
    assert preparing.create_or_read(tmp_path / "a", "c", arguments(3)).spread
    preparing.create_or_read(tmp_path / "b", "c", arguments(0))
    assert preparing.to_spread(tmp_path / "b", "c", spread)
    assert not preparing.to_spread(tmp_path / "b", "c", arguments(3))
    assert not preparing.to_spread(tmp_path / "a", "c", spread)
    with pytest.raises(SettingsError, match="--spread found 2"):
        replace(arguments(2), spread=True).config("c")


def test_brief_node_status_omits_membership_entries_that_the_requester_already_has() -> None:
    ids = [i.to_bytes(8) for i in range(256)]
    records = [MemberRecord(one * 2, 1, one, NODE_ROLE, one.hex(), "h", 1) for one in ids]
    known = View(slots={i: Slot(1, ids[i % 256]) for i in range(6144)}).with_records(records)
    news = View({}, {7: Slot(2, ids[0])}, {9: TransferRequest(1, b"s", ids[1])}, {ids[2]: b""})
    newer = fleet.polling.merged(known, [{"view": news.to_rows()}])
    status = {"state": "up", "heard": dict.fromkeys(ids), "view": newer.to_rows()}
    actor = SimpleNamespace(describe=lambda: status)
    assert briefing.brief(actor, briefing.digests(newer.to_rows())).keys() == {"state", "time"}
    answer = briefing.brief(actor, briefing.digests(known.to_rows()))
    assert fleet.polling.merged(known, [answer]) == newer != known
    assert len(msgpack.packb(answer)) < len(msgpack.packb(status)) / 20


@pytest.mark.parametrize("spread", [True, False])
@pytest.mark.parametrize("up", [0, 1])
def test_no_cluster_is_created_while_labelled_machines_are_silent(
    spread, up, tmp_path, monkeypatch
):
    monkeypatch.setattr(launch.attaching, "attach_ray", lambda _: None)
    monkeypatch.setattr(launch.placement, "labelled", lambda: {"m1", "m2", "m3"})
    monkeypatch.setattr(launch.placement, "machines", lambda: arguments(up).machines)
    given = StartArguments({}, None, (), (), spread=spread)
    with pytest.raises(SettingsError, match=r"check the load of .*m2, m3,"):
        launch.with_machines(given, tmp_path, None)
