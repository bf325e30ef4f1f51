"""Tests of the Ray side of `--follow-machines`, with Ray replaced by fakes."""

import sys
import threading
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from dynamo_ray.actors import fleet
from dynamo_ray.actors.autoscaling import driver
from dynamo_ray.actors.autoscaling.driver import NodeChanger
from dynamo_ray.actors.autoscaling.records import read_journal, write_journal, write_setting
from dynamo_ray.actors.calls import briefing
from dynamo_ray.actors.fleet import ClusterInfo
from dynamo_ray.actors.keeper.loop import POLL_S, KeeperLoop
from dynamo_ray.actors.keeper.roster import Entry
from dynamo_ray.actors.ray_cluster import placement, presence
from dynamo_ray.admin.autoscaling_status import STALE, autoscaling_status
from dynamo_ray.cluster.node_changes import _pick_machine
from dynamo_ray.cluster.starting.preparing import check_start
from dynamo_ray.cluster.starting.start_arguments import StartArguments, plain_follow_machines
from dynamo_ray.core.autoscaling.autoscaler import Publish
from dynamo_ray.core.autoscaling.checks import Observation
from dynamo_ray.core.autoscaling.journal import Journal
from dynamo_ray.core.autoscaling.setting import AutoscalingSetting
from dynamo_ray.core.keeper.observation import KEEPER_ACTOR, Survey
from dynamo_ray.core.membership.machines import MACHINE, Disk, Machine
from dynamo_ray.core.membership.membership import MemberRecord, View
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.errors import BadRequestError
from tests.core.autoscaling.model import Model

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
        self.pop(key if isinstance(key, bytes) else key.encode(), None)

    def _internal_kv_list(self, prefix, namespace):
        return [key for key in self if key.startswith(prefix.encode())]


@pytest.fixture(autouse=True)
def store(monkeypatch):
    found = Store()
    monkeypatch.setitem(sys.modules, "ray.experimental.internal_kv", found)
    monkeypatch.setattr(driver, "is_upgrading", lambda _: False)
    return found


def pool_of(model: Model, count: int, calls: list[Any]) -> list[Any]:
    """Return loops that observe `model`, and append their polls and effects to `calls`."""

    class Loop(KeeperLoop):
        def __init__(self, name):
            super().__init__("carts", ID, name, threading.Event())
            self.on_serving(server, ClusterInfo(server.config, view, [], spread_dir="data"), False)
            self._changer = Changer(name, server, self._stopping)

        def _look(self, is_watching):
            self._entries, self._names = [Entry("carts", "node", "n1", "")], {KEEPER_ACTOR: ""}

        def _survey(self, info):
            return Survey({}, {}, {}, ())

        def _perform(self, action):
            pass

    class Changer(NodeChanger):
        def observe(self, info, autoscaler):
            calls.append("look")
            return Observation(model.placement, model.machines, (), model.statuses(), 300)

        def _perform(self, effect, seen):
            calls.append(effect)

    names = [f"c{i + 1}" for i in range(count)]
    view = View().with_records(MemberRecord(b"", 0, b"", "coordinator", c, "h", 1) for c in names)
    server: Any = SimpleNamespace(config=model.placement.config, view=view)
    server.ring, server.detector = model.placement.ring, SimpleNamespace(suspected=set())
    write_setting(ID, AutoscalingSetting(300.0))
    return [Loop(name) for name in names]


def test_journal_of_node_changes_can_be_overwritten_only_by_a_newer_version(store):
    for version in range(1, 20):
        assert write_journal(ID, Journal(version, "c1"))
    assert not write_journal(ID, Journal(19, "c2"))
    assert not write_journal(ID, Journal(3, "c2"))
    assert read_journal(ID) == Journal(19, "c1") and len(store) == 1


def test_only_the_lead_coordinator_polls_ray_for_machines_and_only_if_autoscaling_is_on():
    calls: list[Any] = []
    pool = pool_of(Model(), 256, calls)
    for setting in (300.0, 0.0):
        write_setting(ID, AutoscalingSetting(setting))
        for loop in pool:
            loop.run_round()
        assert calls == ["look"]
        assert autoscaling_status([loop.status() for loop in pool]).replace_after_s == setting


def test_coordinator_adds_no_node_if_it_loses_leadership_while_listing_rays_machines():
    model, calls = Model(), list[Any]()
    model.add("m5")
    [loop] = pool_of(model, 1, calls)
    observe = loop._changer.observe
    loop._changer.observe = lambda *args: write_journal(ID, Journal(2, "c2")) and observe(*args)
    loop.run_round()
    assert calls == ["look"]


def test_failing_automatic_node_change_is_logged_once_and_shown_in_the_status(monkeypatch, caplog):
    def refuse(*_):
        raise BadRequestError("its release is too old")

    model = Model()
    model.add("m5")
    [loop] = pool_of(model, 1, [])
    loop._changer._perform = refuse
    for _ in range(4):
        loop.run_round()
    assert "its release is too old" in autoscaling_status([loop.status()]).waiting
    assert caplog.messages.count("its release is too old") == 1
    monkeypatch.setattr(driver, "time", SimpleNamespace(monotonic=lambda: 1e12))
    assert autoscaling_status([loop.status()]).waiting == [STALE]


def test_new_node_is_not_started_during_an_upgrade(monkeypatch):
    model, calls = Model(), list[Any]()
    model.add("m5")
    [loop] = pool_of(model, 1, calls)
    monkeypatch.setattr(driver, "is_upgrading", lambda _: True)
    loop.run_round()
    loop.run_round()
    assert calls == ["look", "look"]
    assert "n5 starts once the upgrade has finished" in autoscaling_status([loop.status()]).waiting
    monkeypatch.setattr(driver, "is_upgrading", lambda _: False)
    loop.run_round()
    assert calls[-1].member.name == "n5"


def test_machine_counts_as_lost_only_if_it_is_dead_or_unreachable_even_from_the_ray_head(
    monkeypatch,
):
    # m1 answers probes, m2 is draining, only the head reaches m3, m4 is silent, and m5 is dead.
    members = Model(5).placement.ring.members
    nodes = [
        {"NodeID": m.name, "Alive": m.name != "n5", "Labels": {MACHINE: m.machine}} for m in members
    ]
    found = [Machine("m1", "z0", "", ray_nodes=("n1",))]
    monkeypatch.setattr("ray.nodes", lambda: nodes)
    monkeypatch.setattr(presence, "draining_nodes", lambda: {"n2"})
    monkeypatch.setattr(fleet.cluster_info, "known_machines", lambda _: found)
    monkeypatch.setattr(presence, "probe_from_head", lambda _, ids: {i: i == "n3" for i in ids})
    info: Any = SimpleNamespace(spread_dir="")
    machines, draining, _ = presence.Presence().look(info, members, lambda name: name > "m2")
    assert sorted(machines) == ["m1", "m2", "m3"] and draining == {"m2"}


class SpreadRay:
    """A simulated cluster that has lost n4's machine. Tasks hang where a disk is None."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        model = self.model = Model()
        self.nodes: list[dict[str, Any]] = []
        self.disks: dict[str, str | None] = {}
        model.machines.clear()
        for name, one in [*model.actors.items()]:
            disk, record = f"host-{name}-0123abcd", model.placement.view.nodes()[one.node]
            model.actors[name] = replace(one, machine=disk)
            record = replace(record, machine=disk, host=name, revision=record.revision + 1)
            model.learn(View().with_records([record]))
            if name != "n4":
                model.add(disk)
                self.join(name, f"host-{name}", disk)
        monkeypatch.setattr("ray.nodes", lambda: self.nodes)
        fakes = {
            "ray": SimpleNamespace(cancel=lambda *_, **__: None),
            "draining_nodes": set,
            "time": SimpleNamespace(monotonic=lambda: model.now, time=lambda: model.now),
            "_disks": {},
            "_found": {},
            "_is_reachable": lambda _: True,
            "_on_ray_node": lambda *_: SimpleNamespace(remote=lambda _, give_name: give_name),
            "replies": self._replies,
            "actor_id": str,
            "actor_record": lambda _: presence.ray_internals.ActorRecord(),
            "probe_from_head": lambda _, ids: dict.fromkeys(ids, True),
        }
        for module in (
            placement,
            presence,
            driver,
            sys.modules[KeeperLoop.__module__],
            presence.ray_internals,
        ):
            for name in fakes.keys() & vars(module).keys():
                monkeypatch.setattr(module, name, fakes[name])
        monkeypatch.setattr(presence.ray_internals, "shutdowns", dict)
        info = ClusterInfo(model.placement.config, View(), [], spread_dir="data")
        monkeypatch.setattr(fleet.lookup, "locate", lambda _: info)
        monkeypatch.setattr(fleet.registry, "find", lambda *_: None)
        monkeypatch.setattr(fleet.registry, "members", lambda *_: model.actors)
        monkeypatch.setattr(fleet.registry, "member_names", lambda *_: [*model.actors])
        monkeypatch.setattr(fleet.polling, "brief", lambda *_: model.statuses())
        monkeypatch.setattr(fleet.polling, "merged", lambda view, _: view)
        [self.loop] = pool_of(model, 1, [])
        self.loop._server.detector = SimpleNamespace(suspected={model.actors["n4"].node})
        self.loop._changer.observe = lambda *args: NodeChanger.observe(self.loop._changer, *args)
        self.loop._changer._perform = lambda effect, _: model.perform(effect)

    def join(self, address: str, host: str, disk: str | None) -> None:
        names = {"NodeID": address, "NodeManagerAddress": address, "NodeManagerHostname": host}
        self.nodes.append({**names, "Alive": True, "Labels": {}, "Resources": {}})
        self.disks[address] = disk

    def _replies(self, calls: dict[str, str], timeout_s: float) -> dict[str, Disk]:
        self.model.now += timeout_s * any(self.disks[one] is None for one in calls)
        for one in filter(calls.get, calls):
            self.disks[one] = calls[one]
            self.model.add(calls[one])
        return {one: Disk(name, one) for one in calls if (name := self.disks[one]) is not None}

    def run(self) -> None:
        until = self.model.now + 500
        while self.model.now < until:
            self.model.now += POLL_S
            self.loop._server.placement = self.model.placement
            self.loop.run_round()


@pytest.mark.parametrize(("address", "host"), [("n4", "other"), ("other", "host-n4.example")])
def test_host_with_an_unmounted_disk_gets_no_new_node_and_is_not_replaced(
    monkeypatch, address, host
):
    ray = SpreadRay(monkeypatch)
    ray.join(address, host, "")
    ray.run()
    assert ray.disks[address] == "" and ray.model.nodes == "n1 n2 n3 n4"
    assert "mount the disk" in read_journal(ID).waiting[0]
    monkeypatch.setattr(presence, "probe_from_head", lambda _, ids: dict.fromkeys(ids, False))
    ray.run()
    assert "n4" not in ray.model.nodes


def test_host_whose_data_disk_is_missing_gets_a_new_node_only_to_replace_the_node_it_lost(
    monkeypatch,
):
    ray = SpreadRay(monkeypatch)
    ray.join("n4", "host-n4", "")
    replaced = None, ray.model.actors["n1"], ray.model.actors["n4"]
    homes = [_pick_machine(ray.model.placement, one) for one in replaced]
    assert [one and one.address == "n4" for one in homes] == [False, False, True]
    assert ray.disks["n4"] == ""  # a dry run goes no further


@pytest.mark.parametrize(("address", "is_used"), [("other", True), ("n4", False)])
def test_host_with_a_duplicate_hostname_gets_a_storage_node_only_if_its_address_is_new(
    monkeypatch, address, is_used
):
    ray = SpreadRay(monkeypatch)
    ray.join(address, "host-n1", "")
    ray.run()
    assert bool(ray.disks[address]) == is_used == ("n4" not in ray.model.nodes)
    assert is_used != ("a machine gets no node" in " ".join(read_journal(ID).waiting))


@pytest.mark.parametrize(("pause_s", "is_learned"), [(1, True), (driver.PUBLISH_S, False)])
def test_node_ignores_a_stale_membership_update_from_a_leader_that_was_paused(
    monkeypatch, pause_s, is_learned
):
    model, learned = Model(), list[Any]()
    node = SimpleNamespace(describe=lambda: {"state": "up"}, learn=learned.append)
    node.__ray_call__ = SimpleNamespace(remote=lambda act, *args: act(node, *args))
    monkeypatch.setattr(briefing, "time", SimpleNamespace(time=lambda: model.now))
    monkeypatch.setattr(fleet.registry, "find", lambda *_: node)
    for module in fleet.announcing, fleet.polling:
        monkeypatch.setattr(module, "replies", lambda calls, _: calls)
    seen = Observation(model.placement, {}, (), fleet.polling.brief({"n1": node}, View(), 1), 300)
    model.now += pause_s
    NodeChanger._perform(pool_of(model, 1, [])[0]._changer, Publish(View()), seen)
    assert bool(learned) == is_learned


def test_new_host_with_an_empty_disk_gets_a_new_storage_node(monkeypatch):
    ray = SpreadRay(monkeypatch)
    ray.join("other", "other", "")
    ray.run()
    assert ray.model.nodes == "n1 n2 n3 n5" and ray.model.actors["n5"].machine == ray.disks["other"]


@pytest.mark.parametrize("disk", ["host-n4-0123abcd", None], ids=["new leader", "slow machine"])
def test_spare_host_is_written_to_only_once_a_machine_is_in_doubt(monkeypatch, disk):
    ray = SpreadRay(monkeypatch)
    ray.join("n4", "host-n4", disk)
    ray.join("other", "other", "")
    seen, members = presence.Presence(), ray.model.placement.ring.members
    info = replace(fleet.lookup.locate("carts"), view=ray.model.placement.view)
    seen.look(info, members, lambda _: False, limit=4)
    assert ray.disks["other"] == ""
    machines, _, _ = seen.look(info, members, lambda name: "n4" in name, limit=4)
    assert ray.disks["other"] in machines


def test_wait_for_a_lost_machine_starts_again_after_following_was_off(monkeypatch):
    ray = SpreadRay(monkeypatch)
    for after_s in (600.0, 0.0, 600.0):  # for 500 s each
        write_setting(ID, AutoscalingSetting(after_s))
        ray.run()
    assert "n4" in ray.model.nodes
    ray.run()
    assert "n4" not in ray.model.nodes


def test_unresponsive_ray_worker_does_not_delay_the_replacement_of_a_lost_node(monkeypatch):
    ray = SpreadRay(monkeypatch)
    ray.join("other", "other", None)
    ray.run()
    assert "n4" not in ray.model.nodes
    ray.disks["other"] = "slow"  # callers that can wait longer still try it
    assert "slow" in [one.name for one in placement.named_disks("data")]


def test_autoscaling_setting_is_refused_if_out_of_range_or_on_a_single_machine_cluster(
    tmp_path,
):
    assert [*map(plain_follow_machines, (None, True, False, 60))] == [None, 300, 0, 60]
    for wrong in (1, -60, float("nan"), float("inf")):
        with pytest.raises(SettingsError):
            plain_follow_machines(wrong)
    with pytest.raises(SettingsError, match="one machine cannot follow"):
        check_start(tmp_path, "c", StartArguments({}, None, (), (), follow_machines=300.0))
