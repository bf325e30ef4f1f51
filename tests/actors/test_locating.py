"""Tests of locating a cluster by querying its actors, with a fake Ray."""

import os
from types import SimpleNamespace
from typing import Any

import pytest

from dynamo_ray.actors import fleet
from dynamo_ray.actors.ray_cluster import address_lookup, attaching
from dynamo_ray.core.cluster_state import InRay
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import ClusterNotFoundError
from tests.support.sealing import KEY, use_key

MEMBERS = {fleet.COORDINATOR: ["c1", "c2"], fleet.NODE: ["n1", "n2", "n3"]}


class Actors:
    """A fake Ray with one cluster's actors; those named in `hang` never answer."""

    def __init__(self, hang: set[str]) -> None:
        members = tuple(Member(os.urandom(8), name) for name in MEMBERS[fleet.NODE])
        config = ClusterConfig(os.urandom(16), "carts", Settings(), members)
        spec = fleet.ClusterInfo(config, View(), [bytes(32)]).member_spec()
        self.introduction = fleet.cluster_info.sealed(spec, KEY)
        self.hang, self.asked = hang, list[str]()
        self.exceptions = SimpleNamespace(RayError=OSError)
        self.now = 0.0  # the virtual time, which only waiting moves

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    def find(self, cluster: str, role: str, name: str) -> Any:
        def remote() -> str:
            self.asked.append(name)
            return name

        return SimpleNamespace(introduce=SimpleNamespace(remote=remote))

    def wait(self, asked: list[str], timeout: float) -> tuple[list[str], list[str]]:
        done = [name for name in asked if name not in self.hang][:1]
        if not done:
            self.sleep(timeout)
        return done, [name for name in asked if name not in done]

    def get(self, name: str) -> dict[str, Any]:
        return self.introduction


@pytest.fixture
def actors(monkeypatch: pytest.MonkeyPatch) -> Actors:
    fake = Actors(set())
    use_key(monkeypatch)
    monkeypatch.setattr(fleet.lookup, "ray", fake)
    monkeypatch.setattr(fleet.lookup, "result_of", fake.get)
    monkeypatch.setattr(fleet.lookup, "time", fake)
    monkeypatch.setattr(address_lookup, "attach_to_ray_of", lambda *_: None)
    monkeypatch.setattr(fleet.registry, "find", fake.find)
    monkeypatch.setattr(fleet.registry, "member_names", lambda cluster, role: MEMBERS[role])
    monkeypatch.setattr(fleet.registry, "clusters", lambda: ["carts"])
    monkeypatch.setattr(attaching, "is_attached", lambda: True)
    monkeypatch.setattr(attaching, "ray_address", lambda: "192.0.2.1:6379")
    monkeypatch.setattr(fleet.timeouts, "CALL_S", 0.5)
    monkeypatch.setattr(fleet.timeouts, "HEDGE_S", 0.01)
    return fake


def test_cluster_lookup_asks_one_member_at_a_time_until_one_answers(actors: Actors) -> None:
    assert fleet.lookup.locate("carts").config.name == "carts"
    assert len(actors.asked) == 1
    for _ in range(64):
        fleet.lookup.locate("carts")
    assert {*actors.asked} == {"c1", "c2"}, "lookups are spread over the coordinators"
    actors.hang, actors.asked = {"c1", "c2"}, []
    assert fleet.lookup.locate("carts").config.name == "carts"
    assert [name[0] for name in actors.asked] == ["c", "c", "n"]


def test_lookup_time_is_limited_if_all_members_hang(actors: Actors, monkeypatch) -> None:
    actors.hang = {name for names in MEMBERS.values() for name in names}
    monkeypatch.setattr(fleet.lookup, "presence", lambda _: InRay.WAITING)
    monkeypatch.setattr(fleet.lookup, "why_down", lambda _: {"n1": "pip failed"})
    with pytest.raises(ClusterNotFoundError, match=r"no member answers yet .n1: pip failed.; wait"):
        address_lookup.locate("carts")
    assert len(actors.asked) == 5
    assert 0.4 < actors.now < 5 * 0.5
