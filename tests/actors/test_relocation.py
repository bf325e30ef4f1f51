"""Tests of moving members when their machine reappears as a new Ray node, with a fake Ray."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any
from unittest.mock import Mock

import pytest

from dynamo_ray.actors import relocation
from dynamo_ray.actors.fleet import COORDINATOR, NODE, ClusterInfo
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.settings import Settings

LOST, THERE = "0a" * 28, "0b" * 28
MEMBERS = tuple(Member(bytes([i] * 8), f"n{i}", "", 1, f"m{i}") for i in (1, 2, 3))


@dataclass
class FakeRay:
    """A fake Ray with the actors of two clusters. `where` maps actor names to Ray node ids."""

    where: dict[str, str]
    states: dict[str, str] = field(default_factory=dict)  # of the members that are not "up"
    ended: list[str] = field(default_factory=list)
    begun: list[tuple[str, dict[str, Any], tuple[Any, ...]]] = field(default_factory=list)

    def actors(self) -> dict[str, dict[str, Any]]:
        known = {"": THERE, "somebody's": LOST, **self.where}
        state = {"carts/node/n2": "DEAD"}
        return {
            name: {"Name": name, "Address": {"NodeID": at}, "State": state.get(name, "ALIVE")}
            for name, at in known.items()
        }

    def names(self, cluster: str, role: str) -> list[str]:
        prefix = f"{cluster}/{role}/"
        return sorted(name.removeprefix(prefix) for name in self.where if name.startswith(prefix))

    def answering(self, cluster, role, names):
        return {name for name in names if self.states.get(name) != "down"}

    def survey(self, cluster: str) -> tuple[ClusterInfo, dict[str, dict[str, Any]]]:
        place = ClusterInfo(
            ClusterConfig(bytes(16), cluster, Settings(), MEMBERS), View(), [b"s"], "2GB"
        )
        return place, {"n1": {"data_dir": "/data/carts/n1"}, "n3": {"state": "down"}}

    def kill(self, name: str, *, no_restart: bool) -> None:
        assert no_restart
        if self.where.pop(name, None):
            self.ended.append(name)

    def create(self, cluster: str, role: str, name: str, where: dict[str, Any], *args: Any) -> None:
        self.begun.append((f"{cluster}/{role}/{name}", where, args))


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> FakeRay:
    ray = FakeRay(
        {
            "carts/node/n1": THERE,
            "carts/node/n3": LOST,
            "carts/coordinator/c1": LOST,
            "carts/coordinator/c2": THERE,
            "carts/coordinator/c3": THERE,
            "cups/node/n1": LOST,
        }
    )
    monkeypatch.setattr("ray._private.state.actors", ray.actors)
    monkeypatch.setattr(relocation.fleet, "ray", ray)
    monkeypatch.setattr(relocation.fleet, "member_names", ray.names)
    monkeypatch.setattr(relocation.fleet, "answering", ray.answering)
    monkeypatch.setattr(relocation.fleet, "state_of", lambda *name: ray.states.get(name[2], "up"))
    monkeypatch.setattr(relocation.fleet, "survey", ray.survey)
    monkeypatch.setattr(relocation.fleet, "find", lambda *name: "/".join(name))
    monkeypatch.setattr(relocation.fleet, "create", ray.create)
    monkeypatch.setattr(relocation.fleet.pool_setting, "is_automatic", lambda cluster_id: True)
    monkeypatch.setattr(relocation.fleet.placement, "machines", lambda: [])
    monkeypatch.setattr(relocation.fleet.placement, "pinned", lambda machine: {"on": machine})
    return ray


def test_members_of_replaced_machine_restart_on_new_machine(fake: FakeRay) -> None:
    relocation.relocate("carts", "c2", [LOST])
    assert fake.ended == ["carts/node/n3", "carts/coordinator/c1"]
    (node, where, (founding, row, folder, host)), (coordinator, _, (_, name, _)) = fake.begun
    assert (node, where, folder, host) == ("carts/node/n3", {"on": "m3"}, "/data/carts/n3", "")
    assert row[:2] == [MEMBERS[2].node, "n3"] and founding["node_memory"] == "2GB"
    assert not founding["first_start"], "an empty disk must count as lost data"
    assert (coordinator, name) == ("carts/coordinator/c1", "c1")


@pytest.mark.parametrize(("me", "lost"), [("c3", [LOST]), ("c1", [LOST]), ("c2", [])])
def test_only_the_first_surviving_coordinator_by_name_relocates_a_lost_machines_actors(
    fake: FakeRay, me: str, lost: list[str]
) -> None:
    relocation.relocate("carts", me, lost)
    assert (fake.ended, fake.begun) == ([], [])


@pytest.mark.parametrize("state", ["down", "failed", "leaving"])
def test_next_coordinator_relocates_if_the_first_does_not_run(fake, state):
    fake.states["c2"] = state
    relocation.relocate("carts", "c2", [LOST])
    assert fake.ended == []
    relocation.relocate("carts", "c3", [LOST])
    assert [name for name, *_ in fake.begun] == ["carts/node/n3", "carts/coordinator/c1"]


def test_coordinator_that_has_left_relocates_if_no_other_runs(fake):
    fake.states = {"c2": "leaving", "c3": "down"}
    relocation.relocate("carts", "c1", [LOST])
    assert fake.ended == [], "c1 would kill itself"
    relocation.relocate("carts", "c2", [LOST])
    assert [name for name, *_ in fake.begun] == ["carts/node/n3", "carts/coordinator/c1"]


def test_member_that_another_coordinator_has_just_relocated_is_left_running(fake, monkeypatch):
    def survey(cluster):
        fake.where["carts/node/n3"] = THERE
        return fake.survey(cluster)

    monkeypatch.setattr(relocation.fleet, "survey", survey)
    relocation.relocate("carts", "c2", [LOST])
    assert fake.ended == ["carts/coordinator/c1"]


def test_actors_are_relocated_only_after_their_machine_has_been_unresponsive_for_a_while(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The machine is checked again before members move, and Ray errors do not stop the checks."""
    clock, followed = [0.0], []
    looks = iter([[LOST], [], [LOST], RuntimeError("no GCS"), *[[LOST]] * 6])

    def look() -> list[str]:
        found = next(looks, None)
        if found is None:
            raise KeyboardInterrupt
        if isinstance(found, Exception):
            raise found
        return found

    monkeypatch.setattr(relocation.time, "monotonic", lambda: clock[0])
    monkeypatch.setattr(relocation.time, "sleep", lambda s: clock.__setitem__(0, clock[0] + s))
    monkeypatch.setattr(relocation.placement, "replaced", look)
    monkeypatch.setattr(relocation, "relocate", lambda *about: followed.append((clock[0], *about)))
    with pytest.raises(KeyboardInterrupt):
        relocation.monitor_machines("carts", "c1")
    assert followed[0] == (45 + relocation.SILENT_S, "carts", "c1", [LOST], set())


def test_nodes_sort_ahead_of_coordinators_for_relocation() -> None:
    assert NODE > COORDINATOR


def test_actors_of_a_lost_machine_are_not_moved_while_the_path_of_their_data_is_unknown(
    fake: FakeRay, monkeypatch: pytest.MonkeyPatch
) -> None:
    place, _ = fake.survey("carts")
    monkeypatch.setattr(relocation.fleet, "survey", lambda _: (place, {"n1": {"state": "down"}}))
    relocation.relocate("carts", "c2", [LOST])
    assert (fake.ended, fake.begun) == ([], [])


@pytest.mark.parametrize("is_back", [False, True])
def test_member_whose_recreation_failed_is_recreated_at_the_next_poll_unless_it_is_back(
    fake: FakeRay, monkeypatch: pytest.MonkeyPatch, is_back: bool
) -> None:
    del fake.where["carts/coordinator/c1"]

    def fail(*given: Any) -> None:
        monkeypatch.setattr(relocation.fleet, "create", fake.create)
        if is_back:  # as after `dynamo-ray start`
            fake.where["carts/node/n3"] = THERE
        raise RuntimeError("no GCS")

    looks = Mock(side_effect=[[LOST], [], [], KeyboardInterrupt])  # Ray forgets the lost machine
    monkeypatch.setattr(relocation.fleet, "create", fail)
    monkeypatch.setattr(relocation.placement, "replaced", looks)
    monkeypatch.setattr(relocation, "POLL_S", 0)
    monkeypatch.setattr(relocation, "SILENT_S", 0)
    with pytest.raises(KeyboardInterrupt):
        relocation.monitor_machines("carts", "c2")
    assert fake.ended == ["carts/node/n3"]
    assert [name for name, *_ in fake.begun] == ([] if is_back else ["carts/node/n3"])


def test_member_that_cannot_be_recreated_does_not_hold_up_the_others(
    fake: FakeRay, monkeypatch: pytest.MonkeyPatch
) -> None:
    def create(cluster: str, role: str, name: str, *more: Any) -> None:
        if name == "n3":
            raise RuntimeError("no room")
        fake.create(cluster, role, name, *more)

    monkeypatch.setattr(relocation.fleet, "create", create)
    relocation.relocate("carts", "c2", [LOST], killed := set())
    assert [name for name, *_ in fake.begun] == ["carts/coordinator/c1"]
    assert killed == {("node", "n3")}


def test_retry_recreates_a_coordinator_unless_it_has_left_the_pool(
    fake: FakeRay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relocation, "find_leave_record", lambda name, view: name == "c9")
    relocation.relocate("carts", "c2", [], killed := {("coordinator", "c8"), ("coordinator", "c9")})
    assert ([name for name, *_ in fake.begun], killed) == (["carts/coordinator/c8"], set())
