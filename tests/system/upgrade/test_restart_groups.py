"""Tests of rolling restarts in groups, with a fake Ray."""

import threading
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dynamo_ray.actors.fleet import ClusterInfo
from dynamo_ray.actors.upgrading import rolling_restart
from dynamo_ray.cluster.changing import reconfiguring, upgrading
from dynamo_ray.core.client.locality import Locality
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import COORDINATOR_ROLE, NODE_ROLE, MemberRecord, View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.rolling import GONE
from dynamo_ray.core.release import PROTOCOL, VERSION
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import UnavailableError
from tests.system.upgrade.test_restart_order import FakeCluster, install_fake

DETECT_S = 8.0


class LargeCluster(FakeCluster):
    """A fake cluster that records which members restart between two polls or pauses."""

    def __init__(self, nodes=50, zones="abc", machines=0, pool=None):
        super().__init__()
        members = tuple(
            Member(
                bytes([i] * 8), f"n{i + 1}", zones[i % len(zones)], 1, f"m{i % (machines or nodes)}"
            )
            for i in range(nodes)
        )
        records = [
            MemberRecord(
                bytes(14),
                0,
                one.node,
                role,
                role[0] + one.name[1:],
                "h",
                7,
                one.zone,
                1,
                one.machine,
            )
            for role, some in ((NODE_ROLE, members), (COORDINATOR_ROLE, members[:pool]))
            for one in some
        ]
        config = ClusterConfig(bytes(16), "carts", Settings(partitions=64), members)
        self.place = ClusterInfo(config, View().with_records(records), [b"s"])
        usual = self.found["n1"]
        self.found = {one.name: replace(usual, name=one.name, role=one.role) for one in records}
        self.pids = dict.fromkeys(self.found, 1)
        self.by_poll, self.by_pause = [], [set()]

    def observe(self, cluster):
        self.by_poll.append(set())
        seen = super().observe(cluster)
        for name in self.suspected:
            seen.described[name]["suspected"] = dict.fromkeys(self.found.keys() - {name}, 9.0)
        return seen

    def restart(self, seen, member, encrypt):
        self.by_poll[-1].add(member.name)
        self.by_pause[-1].add(member.name)
        self.pids[member.name] += 1
        self.suspected.pop(member.name, None)
        state = "failed" if member.name == self.broken else "up"
        self.set([member.name], state=state, runs=VERSION, level=PROTOCOL)

    def sleep(self, seconds):
        if seconds == DETECT_S:
            self.by_pause.append(set())

    def set(self, names, **fields):
        for name in names:
            self.found[name] = replace(self.found[name], **fields)

    def groups(self, prefix=""):
        return [one for one in self.by_poll if one and min(one).startswith(prefix)]

    def owners(self):
        ring = self.place.config.ring()
        names = {one.node: one.name for one in ring.members}
        return [{names[node] for node in owners} for owners in ring.route_owners]

    def upgraded(self):
        upgrading.execute("carts", 0)
        assert set(self.pids.values()) == {2}
        return self


@pytest.fixture
def large(monkeypatch):
    def install(**shape):
        fake = install_fake(monkeypatch, LargeCluster(**shape))
        clock = SimpleNamespace(sleep=fake.sleep, monotonic=time.monotonic)
        monkeypatch.setattr(upgrading, "time", clock)
        monkeypatch.setattr(upgrading, "DETECT_S", DETECT_S)
        monkeypatch.setattr(upgrading, "SETTLE_S", 0)
        monkeypatch.setattr(upgrading, "save_anywhere", lambda *_: "")
        return fake

    return install


@pytest.mark.parametrize("zones", ["a", "abc"])
def test_a_tenth_of_the_nodes_restart_together_and_share_no_partition(large, zones):
    fake = large(zones=zones).upgraded()
    assert max(map(len, fake.groups("n"))) == 5
    assert all(len(group & owners) < 2 for owners in fake.owners() for group in fake.groups())


def test_nodes_precede_coordinators_and_the_first_of_each_restarts_alone(large):
    fake = large().upgraded()
    assert fake.groups() == fake.groups("n") + fake.groups("c")
    assert (fake.groups("n")[0], fake.groups("c")[0]) == ({"n1"}, {"c1"})


@pytest.mark.parametrize("shape", [{"nodes": 19}, {"machines": 19}, {"machines": 1}])
def test_small_cluster_restarts_one_by_one_and_pauses_between_coordinators(large, shape):
    fake = large(zones="a", **shape).upgraded()
    assert fake.groups() == [{name} for name in fake.found]
    assert len(fake.by_pause) == len(fake.groups("c"))


def test_small_pool_of_a_large_cluster_restarts_one_by_one(large):
    fake = large(zones="a", pool=3).upgraded()
    assert fake.groups("c") == [{"c1"}, {"c2"}, {"c3"}] and len(fake.by_pause) == 3


@pytest.mark.parametrize(("zones", "most"), [("a", 3), ("ab", 5), ("abc", 5), ("a" * 24 + "b", 5)])
def test_every_client_keeps_a_connection_and_a_coordinator_in_its_zone(large, zones, most):
    fake = large(zones=zones).upgraded()
    groups, view = fake.groups("c"), fake.place.view
    assert max(map(len, groups)) == most
    for group in groups:
        unlucky = Locality(b"")  # it prefers just those that stop
        unlucky._rank = lambda name, group=group: name not in group
        unlucky.on_view(view)
        near, far, _ = unlucky.choose(0)
        assert {*near, *far} - group
        assert {one.zone for one in view.coordinators() if one.name not in group} == {*zones}


def test_clients_get_time_after_each_group_or_without_zones_after_a_tenth(large):
    zoned = large(nodes=60).upgraded()
    assert len(zoned.by_pause) == len(zoned.groups("c"))
    assert max(map(len, large(nodes=60, zones="a").upgraded().by_pause[1:])) == 6


def test_members_that_an_interruption_left_stopped_restart_first_and_alone(large):
    fake = large()
    fake.set(["n4", "n7"], state="ending")
    fake.set(["n10"], state=GONE)
    assert fake.upgraded().groups()[0] == {"n4", "n7", "n10"}


def test_change_of_settings_resumes_an_interrupted_group(large):
    fake = large()
    fake.set(fake.found, runs=VERSION, level=PROTOCOL)
    fake.set(["n4", "n7"], state="ending")
    seen = replace(fake.observe("carts"), configs=dict.fromkeys(fake.found, fake.place.config))
    plan, _ = reconfiguring._plan(seen, {"limits.hint_bytes": 2**31}, force=False)
    assert plan.members[:2] == ("n4", "n7")


def test_upgrade_stops_at_a_group_with_a_member_that_does_not_come_back(large):
    second = large().upgraded().groups()[1]
    fake = large()
    fake.broken = max(second, key=lambda name: int(name[1:]))
    with pytest.raises(TimeoutError, match=f"{fake.broken} did not come back"):
        fake.upgraded()
    assert fake.groups() == [{"n1"}, second]


def test_group_stops_together_and_an_error_at_one_member_holds_up_no_other(large, monkeypatch):
    second = large().upgraded().groups()[1]
    fake, together = large(), threading.Barrier(len(second), timeout=20)

    def restart(seen, member, encrypt):
        if member.name in second:
            together.wait()
        if member.name == "n2":
            raise ConnectionError
        fake.restart(seen, member, encrypt)

    monkeypatch.setattr(rolling_restart, "restart", restart)
    with pytest.raises(ConnectionError):
        fake.upgraded()
    assert fake.groups() == [{"n1"}, second - {"n2"}]


def test_broken_group_can_be_restarted_again(large):
    fake = large()
    fake.set(["n4"], state="failed")
    fake.suspected = {"n7": 9.0, "n10": 9.0}
    assert fake.upgraded().groups()[0] == {"n4", "n7", "n10"}


def test_unreachable_nodes_that_share_a_partition_are_not_restarted(large):
    fake = large()
    fake.suspected = dict.fromkeys(fake.owners()[0], 9.0)
    with pytest.raises(UnavailableError, match="no member may be stopped now"):
        fake.upgraded()
    assert not fake.groups()
