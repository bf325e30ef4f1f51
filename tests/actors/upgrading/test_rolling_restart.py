"""Tests of restarting one member with the installed release while the others serve."""

import sys
import time
from dataclasses import replace
from typing import Any

import pytest

import dynamo_ray
from dynamo_ray.actors import fleet
from dynamo_ray.actors.upgrading import rolling_restart
from dynamo_ray.core.release import PROTOCOL, VERSION
from tests.actors.test_redis_port import until

pytestmark = pytest.mark.ray


@pytest.mark.parametrize("name", ["n2", "c1"])
def test_member_keeps_its_address_in_a_rolling_restart(
    cluster: dynamo_ray.Cluster, name: str
) -> None:
    seen = rolling_restart.observe(cluster.name)
    assert {(one.runs, one.level) for one in seen.members} == {(VERSION, PROTOCOL)}
    assert seen.on_roster == {one.name for one in seen.members}
    found = {(one.installed, one.installed_level) for one in rolling_restart.with_installed(seen)}
    assert found == {(VERSION, PROTOCOL)}
    member = next(one for one in seen.members if one.name == name)
    before, address = (seen.described[name][what] for what in ("pid", "address"))
    rolling_restart.restart(seen, member, member.encrypt)
    deadline = time.monotonic() + 120
    while (info := rolling_restart.describe(cluster.name, member)).get("runs") != VERSION or (
        info["pid"] == before
    ):
        assert time.monotonic() < deadline
        time.sleep(0.1)
    assert (info["state"], info["address"]) == ("up", address)


def test_coordinator_that_a_killed_restart_has_removed_returns_unless_the_pool_shrinks(
    cluster: dynamo_ray.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt_restart_of_c2() -> None:
        seen = replace(rolling_restart.observe(cluster.name), on_roster=frozenset())
        with monkeypatch.context() as patch, pytest.raises(SystemExit):
            patch.setattr(fleet.creating, "recreate", lambda *_: sys.exit())
            rolling_restart.restart(seen, seen.member("c2"), "")
        assert fleet.registry.member_names(cluster.name, fleet.COORDINATOR) == ["c1"]

    interrupt_restart_of_c2()
    assert cluster.upgrade().turns == ("c2",)
    assert fleet.registry.member_names(cluster.name, fleet.COORDINATOR) == ["c1", "c2"]
    interrupt_restart_of_c2()
    cluster.scale_coordinators(1)
    assert cluster.upgrade(dry_run=True).turns == ()
    cluster.scale_coordinators(2)


@pytest.mark.slow
def test_only_coordinator_returns_and_its_substitute_ends_after_a_killed_restart(
    cluster: dynamo_ray.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.scale_coordinators(1)
    rolling_restart.start_substitute(rolling_restart.observe(cluster.name), "")
    seen = replace(rolling_restart.observe(cluster.name), on_roster=frozenset())
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(fleet.creating, "recreate", lambda *_: sys.exit())
        rolling_restart.restart(seen, seen.member("c1"), "")
    assert fleet.registry.member_names(cluster.name, fleet.COORDINATOR) == ["c0"]
    assert cluster.upgrade().turns == ("c1",)
    assert fleet.registry.member_names(cluster.name, fleet.COORDINATOR) == ["c1"]
    cluster.scale_coordinators(2)


def test_version_query_waits_for_slow_member(
    cluster: dynamo_ray.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A slow member's release is still determined, so that it is not mistaken for an old one."""
    answers_s, running = 2.0, rolling_restart.release_check.running

    def busy(actor: Any, label: str) -> dict[str, Any]:
        import time

        time.sleep(2 * answers_s)
        return running(actor, label)

    monkeypatch.setattr(rolling_restart.release_check, "running", busy)
    monkeypatch.setattr(rolling_restart, "ANSWER_S", answers_s)
    monkeypatch.setattr(rolling_restart, "BUSY_S", 120.0)
    seen = rolling_restart.observe(cluster.name)
    assert {one.runs for one in seen.members if one.state == "up"} == {VERSION}
    assert seen.on_roster == {one.name for one in seen.members if one.state == "up"}


def test_poll_has_the_whole_status_except_what_grows_with_the_cluster(
    cluster: dynamo_ray.Cluster,
) -> None:
    def omitted() -> set[str]:
        seen = rolling_restart.observe(cluster.name)
        whole = fleet.polling.describe(fleet.registry.members(cluster.name), 30)["n1"]
        return whole.keys() - seen.described["n1"].keys()

    until(lambda: omitted() == {"view", "heard", "connected"})
