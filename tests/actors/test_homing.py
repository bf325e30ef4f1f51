"""Tests of which members are brought back to their machines, and by whom, with a fake Ray."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from dynamo_ray.actors import fleet, homing, placement, pool, pool_setting
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.membership import MemberRecord, View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.settings import Settings
from dynamo_ray.ray_compat import ray_internals

NODES = tuple(Member(bytes([i]) * 8, f"n{i}", "", 1.0, f"m{i}") for i in (1, 2, 3))
CONFIG = ClusterConfig(bytes(16), "carts", Settings(partitions=4), NODES)


class Fake:
    """A fake cluster on three machines. At first, a Ray node's id is its machine's name."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.on = {f"{role}{i}": f"m{i}" for role in "nc" for i in (1, 2, 3)}
        self.disks = {one.machine: one.machine for one in NODES}
        self.alive, self.silent = {*self.disks}, set[str]()
        self.is_automatic, self.is_upgrading = True, False
        self.states = {}
        patch.setattr(fleet, "state_of", lambda _, role, name: self.states.get(name, "up"))
        patch.setattr(fleet, "locate", self.locate)
        patch.setattr(fleet, "find", lambda cluster, role, name: name)
        patch.setattr(
            fleet, "member_names", lambda _, role: [n for n in self.on if n[0] == role[0]]
        )
        patch.setattr(fleet, "answering", lambda _, role, names: {*names} - self.silent)
        patch.setattr(fleet, "brief", lambda actors, *_: {one: {"state": "up"} for one in actors})
        patch.setattr(placement, "named_disks", self.named_disks)
        patch.setattr(placement, "alive_ids", lambda: self.alive)
        patch.setattr(ray_internals, "ray_nodes_of", lambda name: {self.on[name]})
        patch.setattr(pool_setting, "is_automatic", lambda _: self.is_automatic)
        patch.setattr(homing, "is_upgrading", lambda _: self.is_upgrading)

    def locate(self, cluster: str) -> fleet.ClusterInfo:
        records = []
        for name, machine in self.on.items():
            role = fleet.NODE if name[0] == "n" else fleet.COORDINATOR
            record = MemberRecord(bytes(16), 1, bytes([int(name[1])]) * 8, role, name, "h", 1)
            records.append(replace(record, machine=machine))
        return fleet.ClusterInfo(CONFIG, View().with_records(records), [b""], spread_dir="/data")

    def named_disks(self, folder: str) -> list[Machine]:
        return [Machine(name, "", "", ray_nodes=(at,)) for name, at in self.disks.items()]

    def due(self) -> list[tuple[str, str]]:
        """Return (coordinator, the member that it would restart) for all repairs."""
        up = [name for name in self.on if name[0] == "c" and name not in self.silent]
        return [(me, one.member) for me in up for one in homing.needed("carts", me)]


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> Fake:
    return Fake(monkeypatch)


def test_coordinator_moves_back_to_its_original_machine_once_the_node_there_answers(
    fake: Fake,
) -> None:
    assert fake.due() == []
    fake.on |= {"c1": "m2", "c3": "m2"}
    fake.silent = {"n1", "n3"}
    assert fake.due() == []
    fake.silent = set()
    assert fake.due() == [("c1", "c3")]
    fake.on["c3"] = "m3"
    assert fake.due() == [("c2", "c1")]
    fake.is_upgrading = True
    assert fake.due() == []
    fake.is_upgrading = fake.is_automatic = False
    assert fake.due() == []


def test_node_is_recreated_only_if_unresponsive_and_its_disk_is_on_another_ray_node(
    fake: Fake,
) -> None:
    fake.disks["m1"] = "new"
    assert fake.due() == [], "the node answers, so the other disk is a copy"
    fake.silent = {"n1", "c1"}
    assert fake.due() == [("c2", "n1"), ("c2", "c1")]
    assert homing.needed("carts", "c2")[0].after_s > placement.REPROBE_S
    fake.alive.remove("m1")
    assert homing.needed("carts", "c2")[0].after_s < homing.POLL_S
    del fake.disks["m1"]
    assert fake.due() == []


def test_coordinator_pool_is_resized_to_one_per_node_unless_the_pool_size_is_fixed(
    fake: Fake, monkeypatch: pytest.MonkeyPatch
) -> None:
    changes: list[Any] = []
    monkeypatch.setattr(pool, "scale", lambda _, plan, host: changes.append(plan))
    fake.on["c4"] = fake.on["c0"] = fake.on.pop("c3")
    fake.is_automatic = False
    pool.reconcile("carts")
    assert changes == [] and fake.due() == []
    fake.is_automatic = True
    [repair] = homing.needed("carts", "c0")
    repair.run()
    assert [(one.starts, one.ends) for one in changes] == [(("c3",), ("c4",))]


def test_coordinator_on_a_machine_that_stores_no_data_is_moved_only_if_the_spread_option_is_on(
    fake: Fake, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.on["c3"] = ""
    assert fake.due() == [("c1", "c3")], "with spread, it runs on a Ray node without data"
    monkeypatch.setattr(fleet, "locate", lambda name: replace(fake.locate(name), spread_dir=""))
    assert fake.due() == []


@pytest.mark.parametrize("spread_dir", ["/data", ""], ids=["spread", "labels"])
def test_new_address_that_only_its_node_knows_is_sent_to_all_members(fake, monkeypatch, spread_dir):
    info, sent = replace(fake.locate("carts"), spread_dir=spread_dir), []
    monkeypatch.setattr(fleet, "locate", lambda _: info)
    monkeypatch.setattr(fleet, "publish", lambda _, view: sent.append(view))
    homing.needed("carts", "c1")
    assert sent == []
    moved = MemberRecord(bytes(16), 2, NODES[1].node, fleet.NODE, "n2", "new", 1)
    statuses = {"n2": {"view": View().with_records([moved]).to_rows()}}
    monkeypatch.setattr(fleet, "brief", lambda actors, *_: {n: statuses.get(n, {}) for n in actors})
    homing.needed("carts", "c1")
    assert [view.nodes()[NODES[1].node].host for view in sent] == ["new"]


@pytest.mark.parametrize("state", ["leaving", "failed"])
def test_next_coordinator_takes_over_from_one_that_has_stopped(fake, state):
    fake.on["c3"] = "m2"
    assert homing.needed("carts", "c2") == []
    fake.states["c1"] = state
    assert [one.member for one in homing.needed("carts", "c2")] == ["c3"]
