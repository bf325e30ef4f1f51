"""Tests of the Ray side of following machines, with Ray replaced by fakes."""

from __future__ import annotations

import threading
from types import SimpleNamespace
from typing import Any

import pytest

from dynamo_ray.actors import following, following_store, presence
from dynamo_ray.actors.following import FollowingLoop
from dynamo_ray.actors.following_store import read_journal, write_journal, write_setting
from dynamo_ray.admin.following_status import STALE, following_status
from dynamo_ray.cluster.directory import StartArguments, check_start, plain_following
from dynamo_ray.core.membership.following_checks import Observation
from dynamo_ray.core.membership.following_journal import Journal
from dynamo_ray.core.membership.machines import MACHINE, Machine
from dynamo_ray.core.membership.membership import MemberRecord, View
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.errors import BadRequestError
from tests.core.test_following import Model

ID = bytes(16)


class Store(dict[bytes, Any]):
    def _internal_kv_get(self, key, namespace):
        return self.get(key if isinstance(key, bytes) else key.encode())

    def _internal_kv_put(self, key, value, namespace, overwrite=True):
        existed = key.encode() in self
        if overwrite or not existed:
            self[key.encode()] = value
        return existed

    def _internal_kv_del(self, key, namespace):
        del self[key]

    def _internal_kv_list(self, prefix, namespace):
        return [key for key in self if key.startswith(prefix.encode())]


@pytest.fixture(autouse=True)
def store(monkeypatch):
    found = Store()
    monkeypatch.setattr(following_store, "internal_kv", found)
    monkeypatch.setattr(following, "is_upgrading", lambda _: False)
    return found


def pool_of(model: Model, count: int, calls: list[Any]) -> list[Any]:
    """Return loops that observe `model`, and append their looks and effects to `calls`."""

    class Loop(FollowingLoop):
        def _observe(self):
            calls.append("look")
            return Observation(model.placement, model.machines, (), model.statuses(), 300)

        def _perform(self, effect, seen):
            calls.append(effect)

    names = [f"c{i + 1}" for i in range(count)]
    view = View().with_records(MemberRecord(b"", 0, b"", "coordinator", c, "h", 1) for c in names)
    server: Any = SimpleNamespace(charter=model.placement.charter, view=view)
    write_setting(ID, 300.0)
    return [Loop(name, server, threading.Event()) for name in names]


def test_each_version_of_the_journal_is_written_once(store):
    for version in range(1, 20):
        assert write_journal(ID, Journal(version, "c1"))
    assert not write_journal(ID, Journal(19, "c2"))
    assert not write_journal(ID, Journal(3, "c2"))
    assert read_journal(ID) == Journal(19, "c1") and len(store) == 1


def test_one_of_256_coordinators_looks_at_the_machines_and_none_if_following_is_off():
    calls: list[Any] = []
    pool = pool_of(Model(), 256, calls)
    for setting in (300.0, 0.0):
        write_setting(ID, setting)
        for loop in pool:
            loop.run_round()
        assert calls == ["look"]
        assert following_status([loop.status() for loop in pool]).replace_after_s == setting


def test_leader_that_was_overtaken_while_it_looked_does_nothing():
    model, calls = Model(), list[Any]()
    model.add("m5")
    [loop] = pool_of(model, 1, calls)
    observe = loop._observe
    loop._observe = lambda: write_journal(ID, Journal(2, "c2")) and observe()
    loop.run_round()
    assert calls == ["look"]


def test_status_and_log_report_a_failure_once_and_status_a_stuck_loop(monkeypatch, caplog):
    def refuse(*_):
        raise BadRequestError("its release is too old")

    model = Model()
    model.add("m5")
    [loop] = pool_of(model, 1, [])
    loop._perform = refuse
    for _ in range(4):
        assert not loop.run_round()
    assert "its release is too old" in following_status([loop.status()]).waiting
    assert caplog.messages.count("its release is too old") == 1
    monkeypatch.setattr(following, "time", SimpleNamespace(monotonic=lambda: 1e12))
    assert following_status([loop.status()]).waiting == [STALE]


def test_new_node_waits_for_an_upgrade(monkeypatch):
    model, calls = Model(), list[Any]()
    model.add("m5")
    [loop] = pool_of(model, 1, calls)
    monkeypatch.setattr(following, "is_upgrading", lambda _: True)
    assert not loop.run_round() and not loop.run_round() and calls == ["look", "look"]
    assert "n5 starts once the upgrade has finished" in following_status([loop.status()]).waiting
    monkeypatch.setattr(following, "is_upgrading", lambda _: False)
    assert loop.run_round() and calls[-1].member.name == "n5"


def test_machine_is_gone_only_if_it_is_dead_or_the_head_cannot_reach_it(monkeypatch):
    # m1 answers probes, m2 is draining, only the head reaches m3, m4 is silent, and m5 is dead.
    members = Model(5).placement.ring.members
    nodes = [
        {"NodeID": m.name, "Alive": m.name != "n5", "Labels": {MACHINE: m.machine}} for m in members
    ]
    found = [Machine("m1", "z0", "", ray_nodes=("n1",))]
    monkeypatch.setattr(presence, "ray", SimpleNamespace(nodes=lambda: nodes))
    monkeypatch.setattr(presence, "state", SimpleNamespace(get_draining_nodes=lambda: {"n2": 0}))
    monkeypatch.setattr(presence, "fleet", SimpleNamespace(machines=lambda _: found))
    monkeypatch.setattr(presence, "probe_from_head", lambda _, ids: {i: i == "n3" for i in ids})
    info: Any = SimpleNamespace(spread_dir="")
    machines, draining = presence.Presence().look(info, members, lambda name: name > "m2")
    assert sorted(machines) == ["m1", "m2", "m3"] and draining == {"m2"}


def test_setting_is_validated(tmp_path):
    assert [*map(plain_following, (None, True, False, 60))] == [None, 300, 0, 60]
    for wrong in (1, -60, float("nan"), float("inf")):
        with pytest.raises(SettingsError):
            plain_following(wrong)
    with pytest.raises(SettingsError, match="one machine cannot follow"):
        check_start(tmp_path, "c", StartArguments({}, None, (), (), follow_machines=300.0))
