"""Tests of mapping Ray nodes to machines when Ray still lists a dead node, with a fake Ray."""

import socket
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest

from dynamo_ray.actors.ray_cluster import placement
from dynamo_ray.actors.ray_cluster.placement import machines, pinned, preferred
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.settings import SettingsError

OLD, NEW, OTHER, HEAD = "0a" * 28, "0b" * 28, "0c" * 28, "0d" * 28


def node(ray_id: str, address: str, machine: str = "", alive: bool = True) -> dict[str, Any]:
    labels = {"ray.io/node-id": ray_id} | ({"dynamo-ray/machine": machine} if machine else {})
    place = {"NodeManagerAddress": address, "NodeManagerPort": 6380}
    return {"NodeID": ray_id, **place, "Labels": labels, "Alive": alive}


class FakeRay:
    """A fake `ray` module that records which of its nodes were queried and connected to.

    Nodes in `lost` are unreachable. Nodes in `silent` accept connections but never answer.
    """

    def __init__(self, silent: set[str], lost: set[str] | frozenset[str]) -> None:
        self.silent, self.lost = silent, lost
        self.dialled: list[str] = []
        self.known = [
            node(OLD, "192.0.2.1", "m1"),
            node(NEW, "192.0.2.9", "m1"),
            node(OTHER, "192.0.2.2", "m2"),
            node(HEAD, "192.0.2.10"),
        ]
        self.asked: list[str] = []

    def nodes(self) -> list[dict[str, Any]]:
        return self.known

    def answering(self, ids: list[str]) -> dict[str, int]:
        self.asked += ids
        return {one: 8 for one in ids if one not in self.silent}

    def connect(self, address: tuple[str, int], timeout_s: float) -> socket.socket:
        assert address[1] == 6380 and timeout_s < 5
        [one] = (node["NodeID"] for node in self.known if node["NodeManagerAddress"] == address[0])
        self.dialled.append(one)
        if one in self.lost:
            raise TimeoutError
        if one == HEAD:
            raise ConnectionRefusedError
        return socket.socket()


@pytest.fixture
def play(monkeypatch: pytest.MonkeyPatch) -> Any:
    def begin(silent: set[str], lost: frozenset[str] = frozenset()) -> FakeRay:
        fake = FakeRay(silent, lost)
        monkeypatch.setattr(placement, "ray", fake)
        monkeypatch.setattr("ray.nodes", lambda: fake.nodes())
        monkeypatch.setattr(placement, "_run_probes", fake.answering)
        monkeypatch.setattr(placement.socket, "create_connection", fake.connect)
        return fake

    monkeypatch.setattr(placement, "_probes", {})
    monkeypatch.setattr(placement, "_logged", set())
    return begin


def test_replaced_ray_node_is_excluded_from_placement(
    play: Any, caplog: pytest.LogCaptureFixture
) -> None:
    fake = play({OLD})
    found = machines()
    assert [(one.name, one.address) for one in found] == [("m1", "192.0.2.9"), ("m2", "192.0.2.2")]
    assert "machine m1: Ray still has a node at 192.0.2.1, which does not answer" in caplog.text
    assert pinned("m1")["label_selector"]["ray.io/node-id"] == f"!in({OLD})"
    somewhere = preferred(0, found)
    for where in (somewhere, *somewhere["fallback_strategy"]):
        assert where["label_selector"]["ray.io/node-id"] == f"!in({OLD})"
    assert sorted(fake.asked) == [OLD, NEW, OTHER], "probe once: a timeout takes 20 seconds"


def test_unreachable_machine_is_probed_only_once(
    play: Any, caplog: pytest.LogCaptureFixture
) -> None:
    fake = play(set(), lost={OTHER, OLD})
    for _ in range(3):  # a start lists the machines several times
        found = machines()
        assert [one.address for one in found] == ["192.0.2.9"]
        assert pinned("m1")["label_selector"]["ray.io/node-id"] == f"!in({OLD})"
    assert fake.asked == [NEW] and sorted(fake.dialled) == [OLD, NEW, OTHER]
    assert "machine m2 at 192.0.2.2 does not answer" in caplog.text


def test_unreachable_machine_is_listed_again_once_it_answers_a_probe(
    play: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake = play(set(), lost={OLD, OTHER})
    assert [one.name for one in machines()] == ["m1"]
    fake.lost = {OLD}
    monkeypatch.setattr(placement, "REPROBE_S", 0.0)
    assert [one.name for one in machines()] == ["m1", "m2"]


def test_machines_are_probed_through_ray_if_none_can_be_reached_directly(play: Any) -> None:
    """If this process can reach no machine directly, all are checked through Ray instead."""
    fake = play({OLD}, lost={OLD, NEW, OTHER})
    assert [one.name for one in machines()] == ["m1", "m2"]
    assert sorted(fake.asked) == [OLD, NEW, OTHER]


def test_ray_cluster_with_a_node_on_loopback_is_treated_as_a_single_machine(play: Any) -> None:
    """Ray gives a second local node the machine's external address; it is not a second machine."""
    ray = play(set())
    ray.known = [node(OLD, "127.0.0.1"), node(NEW, "192.0.2.9")]
    assert machines() == []
    ray.known = [node(OLD, "192.0.2.1"), node(NEW, "192.0.2.9")]
    with pytest.raises(SettingsError, match="2 machines"):
        machines()


def test_two_live_machines_with_same_name_are_refused(play: Any) -> None:
    play(set())
    with pytest.raises(SettingsError, match="give each machine a name of its own"):
        machines()


def test_storage_nodes_stay_pinned_to_their_machine_while_it_is_unresponsive(play: Any) -> None:
    """Nodes stay pinned to an unresponsive machine, because no other machine has their disk."""
    fake = play({OLD})
    del fake.known[1]
    assert [one.name for one in machines()] == ["m2"]
    assert pinned("m1")["label_selector"] == {"dynamo-ray/machine": "in(m1)"}


def test_actor_stays_pinned_to_its_machine_even_if_no_ray_node_on_that_machine_responds(
    play: Any,
) -> None:
    play({OLD, NEW})
    assert [one.name for one in machines()] == ["m2"]
    assert pinned("m1")["label_selector"] == {"dynamo-ray/machine": "in(m1)"}


def test_actor_requests_a_resource_but_none_that_tasks_use(play: Any) -> None:
    """An actor that requests no resources may never start while a machine is powered off."""
    play(set())
    for where in (pinned("m2"), preferred(0, [Machine("m2", "", "")])):
        options = placement.scheduling.member("name", where)
        assert [*options["resources"]] == ["node:__internal_implicit_resource_dynamo_ray"]
        assert options["num_cpus"] == 0 and "memory" not in options
    assert preferred(0, []) == {}


def test_ray_node_marked_dead_is_not_probed(play: Any) -> None:
    fake = play(set())
    fake.known[0]["Alive"] = False
    assert [one.address for one in machines()] == ["192.0.2.9", "192.0.2.2"]
    assert OLD not in fake.asked


def test_keeper_leaves_a_machine_without_nodes_idle_for_longer_than_an_autoscaler_waits(
    play, monkeypatch
):
    ray, probed_at = play(set()), {NEW: [], OTHER: []}
    del ray.known[0]
    monkeypatch.setattr(placement, "_used", set())
    monkeypatch.setattr(placement, "_first_probes", {})
    monkeypatch.setattr(placement, "time", SimpleNamespace(monotonic=lambda: now))
    placement.note_used({"m1"})
    for now in range(0, 7200, 5):
        assert [one.name for one in machines()] == ["m1", "m2"]
        while ray.asked:
            probed_at[ray.asked.pop()].append(now)
    gaps = {one: [b - a for a, b in pairwise(at)] for one, at in probed_at.items()}
    assert max(gaps[NEW]) <= 65 and 300 < gaps[OTHER][4] <= max(gaps[OTHER]) <= 905
    placement.note_used({"m1", "m2"})
    machines()
    assert OTHER in ray.asked
