"""Tests the step from the last release, which takes one stop, on a real cluster."""

import json
import os
import signal
import time

import pytest

from dynamo_ray.cluster.finding.ports import any_listening
from dynamo_ray.core.release import VERSION
from dynamo_ray.native import module
from dynamo_ray.wire.keys import client_token
from tests.system.upgrade.releases import BASELINE, NEW, OLD, Installed, build_c_library

pytestmark = [pytest.mark.ray, pytest.mark.timeout(600)]
REFUSED = 8  # docs/reference/cli.md
FILL = """
import dynamo_ray, pathlib
with dynamo_ray.connect("carts", timeout_s=30) as client:
    client.put_many({f"key {n}": b"%d" % n for n in range(2000)})
    for n in range(0, 2000, 20):
        client.delete(f"key {n}")
    client.exact.put_many({f"exact {n}": b"%d" % n for n in range(200)})
    client.exact.delete("exact 0")
    client.exact.add("counter", 41)
    client.put("session", b"alive", ttl_s=3600)
    client.shared_set("tags").update(["red", "green"])
    context = client.put("cart", b"milk").context
    client.put("cart", b"tea", context), client.put("cart", b"rice", context)
    pathlib.Path("context").write_bytes(client.get("cart").context)
"""
CHECK = """
import dynamo_ray, pathlib
with dynamo_ray.connect("carts", timeout_s=30, strict=True) as client:
    for n in range(2000):
        assert client.get(f"key {n}").value == (b"%d" % n if n % 20 else None), n
    for n in range(200):
        assert client.exact.get(f"exact {n}").value == (b"%d" % n if n else None), n
    assert client.exact.add("counter", 1) == 42
    assert client.get("session").value == b"alive"
    assert set(client.shared_set("tags")) == {"red", "green"}
    assert sorted(client.get("cart").values) == [b"rice", b"tea"]
    client.put("cart", b"both", pathlib.Path("context").read_bytes())
    assert client.get("cart").value == b"both"
"""
TRY_EACH_WAY = """
import dynamo_ray
for options in {}, {"coordination": "client"}, {"transport": "ray"}:
    try:
        with dynamo_ray.connect("carts", **options) as client:
            client.put("key 1", b"from another release")
    except (dynamo_ray.DynamoError, ValueError) as error:
        print("refused:", error)
"""


def files_of(folder):
    files = (one for one in folder.rglob("*") if one.is_file())
    return {one: (one.stat().st_mtime_ns, one.read_bytes()) for one in files}


def assert_clients_are_refused(installed, release):
    refusals = installed.python(release, TRY_EACH_WAY).split("refused:")[1:]
    assert len(refusals) == 3
    if release == OLD:  # in the other two ways, it first reads the cluster's config from Ray
        assert all("upgrade dynamo-ray" in refusals.pop() for _ in range(2))
    assert all(VERSION in one and "0.11" in one and "install" in one for one in refusals), refusals


def assert_restarted_node_touches_no_file(installed, node):
    os.kill(node["pid"], signal.SIGKILL)
    deadline = time.monotonic() + 120
    time.sleep(1)  # its watchdog syncs the log, and notes that
    before = files_of(installed.folder / "data" / node["name"])
    while "cannot work together" not in installed.dr("status", code=None, release=OLD):
        assert time.monotonic() < deadline, "the node has not refused to start"
    after = files_of(installed.folder / "data" / node["name"])
    assert [one.name for one in {*before, *after} if before.get(one) != after.get(one)] == []


@pytest.mark.parametrize("durability", ["written", pytest.param("memory", marks=pytest.mark.slow)])
def test_cluster_of_the_last_release_is_refused_stopped_and_started_without_loss(
    tmp_path, durability
):
    installed = Installed(tmp_path, BASELINE)
    if module():
        build_c_library(tmp_path / OLD)
    with installed.started("--nodes", "3", "--durability", durability):
        installed.python(OLD, FILL)
        nodes = installed.status()["nodes"]
        installed.install(NEW)
        for command in "upgrade --yes", "start carts --exist-ok", "node add --yes", "get cart":
            refusal = installed.dr(*command.split(), code=REFUSED)
            assert all(one in refusal for one in ("0.11", VERSION, "`dynamo-ray stop`")), refusal
        assert_clients_are_refused(installed, NEW)
        assert [one["pid"] for one in installed.status(OLD)["nodes"]] == [n["pid"] for n in nodes]
        if durability != "memory":
            assert_restarted_node_touches_no_file(installed, nodes[0])
        assert "does not respond" not in installed.dr("stop", "carts", "--yes")

        installed.dr("start", "carts")
        assert [one["version"] for one in installed.status()["nodes"]] == [VERSION] * 3
        assert not any(one["doubted"] for one in installed.status()["nodes"])
        assert_clients_are_refused(installed, OLD)
        installed.python(NEW, CHECK)
        installed.dr("verify")


@pytest.mark.slow
def test_colleague_stops_the_last_release_with_its_token_and_not_without(tmp_path, monkeypatch):
    installed = Installed(tmp_path, BASELINE)
    with installed.started("--nodes", "3"):
        profile = json.loads((tmp_path / "home/clusters/carts.json").read_text())
        installed.install(NEW)
        colleague = installed.environment(
            RAY_ADDRESS=profile["ray_address"],
            RAY_AUTH_MODE="token",
            RAY_AUTH_TOKEN_PATH=profile["ray"]["token_path"],
        ) | {"DYNAMO_RAY_HOME": str(tmp_path / "colleague")}
        with monkeypatch.context() as patch:
            patch.setattr(installed, "environment", lambda _: colleague)
            assert "did not start" in installed.dr("stop", "carts", "--yes", code=REFUSED)
            installed.dr("stop", "carts", "--yes", "--token", client_token(bytes(32)), code=7)
            assert "is stopped" in installed.dr("stop", "carts", "-y", "--token", profile["token"])
        assert not any_listening(profile["addresses"])
