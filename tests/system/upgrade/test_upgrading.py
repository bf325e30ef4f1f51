"""Tests the rolling upgrade of a real cluster, between builds of this checkout."""

import json
import os
import signal
import socket
import time
from contextlib import ExitStack

import pytest

from dynamo_ray.core.release import PROTOCOL, VERSION
from tests.system.upgrade.releases import NEW, OLD, Installed, Working, later_version, sources

pytestmark = [pytest.mark.ray, pytest.mark.timeout(600)]
NEXT = later_version(1)


@pytest.fixture
def installed(tmp_path):
    """A running cluster of this release, with the next one at hand."""
    with Installed(tmp_path, new=1).started("--nodes", "3") as found:
        yield found


def working(stack, installed, script):
    """Start a client of each release."""
    clients = []
    for release in OLD, NEW:
        clients.append(Working(installed, release, release, script))
        stack.callback(clients[-1].kill)
    return clients


def versions(installed):
    status = installed.status()
    return [one["version"] for one in (*status["nodes"], *status["coordinators"])]


def test_upgrade_under_load_fails_no_request_and_loses_and_revives_nothing(installed):
    """Clients of both builds check every read of live, deleted and expired keys (sessions.py).

    With three nodes there is no stand-in, so every quorum needs both of the other nodes.
    """
    sources(2, installed.folder / "skipping")
    installed.install("skipping")
    refusal = installed.dr("upgrade", "--yes", code=None)
    installed.install(OLD)
    assert VERSION in refusal and later_version(2) in refusal and "dynamo-ray stop" in refusal
    assert versions(installed) == [VERSION] * 5
    with ExitStack() as stack:
        clients = working(stack, installed, "sessions.py")
        installed.install(NEW)
        output = installed.dr("upgrade", "--yes", "--json")
        for result in [client.end() for client in clients]:
            assert result["added_meanwhile"] > 100
            assert set(result["ordinary"]) == set(result["exact"]) == {"live", "expired", "deleted"}
    members = json.loads(output[output.index("{") :])["members"]
    assert {(one["runs"], one["level"], one["installed_level"]) for one in members} == {
        (VERSION, PROTOCOL, PROTOCOL + 1)
    }
    assert versions(installed) == [NEXT] * 5
    assert "already" in installed.dr("upgrade")
    installed.dr("verify")


@pytest.mark.slow
def test_a_node_is_rolled_back_and_then_two_upgrades_follow_each_other(installed):
    """The members' arguments in Ray stay those of the first release."""
    with ExitStack() as stack:
        clients = working(stack, installed, "working.py")
        for release, version in (NEW, NEXT), (OLD, VERSION):
            installed.install(release)
            restarted = started_again(installed, "n1")
            assert restarted["version"] == version and not restarted["doubted"]
        installed.install(NEW)
        output = installed.dr("upgrade", "--yes")
        assert [client.end()["failed"] for client in clients] == [[], []]
    assert "no request failed" in output and "requests failed" not in output
    sources(2, installed.folder / "third")
    installed.install("third")
    installed.dr("upgrade", "--yes")
    assert versions(installed) == [later_version(2)] * 5
    installed.dr("verify")


@pytest.mark.slow
def test_first_seen_and_the_redis_port_serve_during_an_upgrade(installed, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    monkeypatch.setenv("REDIS_PORT", port)
    installed.dr("redis", "--port", port, "--yes")
    with ExitStack() as stack:
        clients = working(stack, installed, "using_add_ons.py")
        installed.install(NEW)
        installed.dr("upgrade", "--yes")
        assert versions(installed) == [NEXT] * 5
        assert all(client.end()["rounds"] > 50 for client in clients)


def started_again(installed, name):
    """Kill a node, and return its status once it has restarted with the installed release."""

    def node():
        return next(one for one in installed.status()["nodes"] if one["name"] == name)

    os.kill(pid := node()["pid"], signal.SIGKILL)
    deadline = time.monotonic() + 90
    while (now := node())["state"] != "up" or now["pid"] == pid:
        assert time.monotonic() < deadline, f"{name} did not come back"
    return now
