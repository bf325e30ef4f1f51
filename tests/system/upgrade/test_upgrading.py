"""Tests upgrading a real cluster from earlier releases to this one without a failed request."""

import json
import os
import signal
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import dynamo_ray
from dynamo_ray import NodeStatus
from dynamo_ray.cluster.connecting.by_address import status
from dynamo_ray.core.membership.levels import LATEST
from dynamo_ray.core.release import VERSION
from dynamo_ray.native import module
from tests.system.upgrade.releases import (
    BASELINE,
    COMMITS,
    NEW,
    OLD,
    Installed,
    Working,
    build_c_library,
)

pytestmark = [pytest.mark.ray, pytest.mark.timeout(300)]


@pytest.fixture
def installed(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Installed]:
    """A running cluster of release 0.1.0, or of the release that is given as a parameter."""
    with started(Installed(tmp_path, COMMITS[getattr(request, "param", "0.1.0")])) as found:
        yield found


@contextmanager
def started(found: Installed, nodes: int = 4) -> Iterator[Installed]:
    folder = str(found.folder / "data")
    found.dr("start", "carts", "--nodes", str(nodes), "--partitions", "16", "--data-dir", folder)
    try:
        yield found
    finally:
        found.install(NEW)
        found.dr("stop", "carts", "--yes")


@pytest.mark.slow
def test_a_cluster_of_the_first_release_is_upgraded_while_it_serves(installed: Installed) -> None:
    """One node is upgraded and rolled back first, and then the whole cluster is upgraded."""
    with ExitStack() as stack:
        clients = [Working(installed, release, release) for release in (OLD, NEW)]
        for client in clients:
            stack.callback(client.kill)
        for release, version in ((NEW, VERSION), (OLD, "")):
            installed.install(release)
            restarted = started_again(installed, "n1", version)
        assert not restarted.doubted and not restarted.recovery["notes"]
        installed.install(NEW)
        output = installed.dr("upgrade", "--yes")
        results = [client.end() for client in clients]
    assert [one["failed"] for one in results] == [[], []]
    assert all(one["requests"] > 500 for one in results)
    known = seen(installed)
    assert [one.version for one in known.nodes] == [VERSION] * 4, output
    assert [one["version"] for one in known.coordinators] == [VERSION] * 2, output
    assert all(set(json.loads(path.read_text())) >= {"level"} for path in identities(installed))
    addresses = [one["address"] for one in known.coordinators]
    with dynamo_ray.connect(address=addresses, token=installed.place()[1]) as client:
        for one in results:
            for key, number in one["last"].items():
                assert b"%d" % number in client.get(key).values
        client.exact.put("begins now", b"1")
    installed.dr("verify")
    assert "already" in installed.dr("upgrade")


@pytest.mark.timeout(600)
@pytest.mark.skipif(sys.platform != "linux" or not module(), reason="needs Linux and the C library")
@pytest.mark.parametrize(
    "commit", [BASELINE, pytest.param(COMMITS["0.9.0"], marks=pytest.mark.slow)]
)
def test_upgrade_from_the_baseline_under_load_loses_and_revives_nothing(
    tmp_path: Path, commit: str
) -> None:
    """Clients of both builds check every read of live, deleted and expired keys (sessions.py)."""
    installed = Installed(tmp_path, commit)
    build_c_library(tmp_path / OLD)
    with started(installed), ExitStack() as stack:
        assert members_running(installed, OLD) == 6
        clients = []
        for release in (OLD, NEW):
            clients.append(Working(installed, release, release, "sessions.py"))
            stack.callback(clients[-1].kill)
        installed.install(NEW)
        installed.dr("upgrade", "--all", "--yes")  # the builds may share their version and level
        assert members_running(installed, NEW) == 6
        for result in [client.end() for client in clients]:
            print(result)
            assert result["added_meanwhile"] > 100
            assert set(result["ordinary"]) == set(result["exact"]) == {"live", "expired", "deleted"}
        assert "already" in installed.dr("upgrade")
        installed.dr("verify")


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.skipif(sys.platform != "linux" or not module(), reason="needs Linux and the C library")
def test_first_seen_and_the_redis_port_serve_during_an_upgrade(tmp_path, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    monkeypatch.setenv("REDIS_PORT", port)
    with started(Installed(tmp_path, BASELINE)) as installed, ExitStack() as stack:
        installed.dr("redis", "--port", port, "--yes")
        clients = [Working(installed, one, one, "using_add_ons.py") for one in (OLD, NEW)]
        for client in clients:
            stack.callback(client.kill)
        installed.install(NEW)
        installed.dr("upgrade", "--all", "--yes")
        assert members_running(installed, NEW) == 6
        assert all(client.end()["rounds"] > 50 for client in clients)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("installed", "level"), [("0.6.0, level 5", 5), ("0.6.0, level 8", 8)], indirect=["installed"]
)
def test_builds_with_the_same_version_number_are_told_apart_and_upgraded(
    installed: Installed, level: int
) -> None:
    with ExitStack() as stack:
        clients = [Working(installed, release, release) for release in (OLD, NEW)]
        for client in clients:
            stack.callback(client.kill)
        installed.install(NEW)
        output = installed.dr("upgrade", "--yes", "--json")
        results = [client.end() for client in clients]
    assert [one["failed"] for one in results] == [[], []]
    members = json.loads(output[output.index("{") :])["members"]
    found = {(one["runs"], one["level"], one["installed_level"]) for one in members}
    assert found == {("0.6.0", level, LATEST)}
    assert "already" in installed.dr("upgrade")
    addresses = [one["address"] for one in seen(installed).coordinators]
    with dynamo_ray.connect(address=addresses, token=installed.place()[1]) as client:
        client.exact.put("key", b"value")
        client.exact.renew("key", ttl_s=60)  # needs level 8
    installed.dr("verify")


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_no_request_fails_while_three_nodes_are_upgraded(tmp_path: Path) -> None:
    """Without a stand-in, every quorum needs both of the other nodes."""
    installed = Installed(tmp_path, COMMITS["0.6.0, level 5"])
    build_c_library(tmp_path / OLD)
    with started(installed, nodes=3), ExitStack() as stack:
        clients = []
        for release, script in (OLD, "working.py"), (NEW, "working.py"), (NEW, "sessions.py"):
            clients.append(Working(installed, release, release, script))
            stack.callback(clients[-1].kill)
        installed.install(NEW)
        output = installed.dr("upgrade", "--yes")
        print(output)
        old, new, checked = [client.end() for client in clients]
    assert old["failed"] == new["failed"] == [] and checked["added_meanwhile"] > 100
    assert "no request failed" in output and "requests failed" not in output


@pytest.mark.slow
@pytest.mark.parametrize("installed", ["0.7.0.dev0"], indirect=True)
def test_cluster_running_the_old_module_layout_can_be_managed_and_upgraded(
    installed: Installed,
) -> None:
    before = {one.pid for one in seen(installed).nodes}
    with ExitStack() as stack:
        clients = [Working(installed, release, release) for release in (OLD, NEW)]
        for client in clients:
            stack.callback(client.kill)
        installed.install(NEW)
        installed.dr("settings")  # these two run functions of this release in the old members
        installed.dr("ring", "commit", "--yes")
        installed.dr("upgrade", "--all", "--yes")
        assert before.isdisjoint(one.pid for one in seen(installed).nodes)
        installed.install(OLD)  # the first step of a rollback
        assert not started_again(installed, "n1", "0.7.0.dev0").doubted
        results = [client.end() for client in clients]
    assert [one["failed"] for one in results] == [[], []]
    installed.dr("upgrade", "--all", "--dry-run")


def started_again(installed: Installed, name: str, version: str) -> NodeStatus:
    """Kill a node, and return its status once it has restarted with the installed release."""
    before = next(one for one in seen(installed).nodes if one.name == name)
    os.kill(before.pid, signal.SIGKILL)
    deadline = time.monotonic() + 90
    while time.monotonic() < deadline:
        for one in seen(installed).nodes:
            if one.name == name and one.state == "up" and one.pid != before.pid:
                assert one.version == version
                return one
        time.sleep(0.3)
    raise TimeoutError(f"{name} did not come back")


def members_running(installed: Installed, release: str) -> int:
    """Count the members that have loaded a release's C library, which tells any builds apart."""
    native = (installed.folder / release / "dynamo_ray/native").resolve()
    known = seen(installed)
    pids = [one.pid for one in known.nodes] + [one["pid"] for one in known.coordinators]
    assert all(one.fast_path for one in known.nodes)
    return sum(f"{native}/_compiled" in Path(f"/proc/{pid}/maps").read_text() for pid in pids)


def seen(installed: Installed) -> dynamo_ray.Status:
    """Return the cluster's status, whichever releases the members run."""
    return status(*installed.place())


def identities(installed: Installed) -> list[Path]:
    found = sorted(installed.folder.glob("data/*/IDENTITY"))
    assert len(found) == 4
    return found
