"""Tests of starting, finding, using and stopping clusters on Ray, without faults."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import dynamo_ray
from tests.client.contract import LIMITS, fresh
from tests.support.load import Load
from tests.support.loopback import run_for_real

pytestmark = pytest.mark.ray


def wait(condition: Callable[[], Any], timeout_s: float = 20.0) -> Any:
    deadline = time.monotonic() + timeout_s
    while not (found := condition()):
        assert time.monotonic() < deadline, f"condition not met within {timeout_s:g} s"
        time.sleep(0.1)
    return found


def healthy(cluster: dynamo_ray.Cluster) -> bool:
    status = cluster.status()
    return status.healthy and all(one["state"] == "up" for one in status.coordinators)


def pids(cluster: dynamo_ray.Cluster) -> dict[str, int]:
    """Return the pid of each member, by name."""
    import ray

    from dynamo_ray.actors import fleet

    found = {}
    for role in (fleet.NODE, fleet.COORDINATOR):
        for name in fleet.registry.member_names(cluster.name, role):
            found[name] = ray.get(
                fleet.registry.find(cluster.name, role, name).pid.remote(), timeout=20
            )
    return found


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def test_process_stays_connected_to_its_ray_cluster_when_it_stops_a_different_one(
    ray_here: str, tmp_path: Path
) -> None:
    import ray

    from dynamo_ray.actors.ray_cluster import local_ray

    local_ray.end({"temp_dir": str(tmp_path / "another"), "address": "127.0.0.1:1"})
    assert ray.is_initialized()


@pytest.fixture
def whole(cluster: dynamo_ray.Cluster) -> Iterator[dynamo_ray.Cluster]:
    """The shared cluster, checked to be healthy before and after the test."""
    wait(lambda: healthy(cluster))
    yield cluster
    wait(lambda: healthy(cluster))


def under_load(cluster: dynamo_ray.Cluster, act: Callable[[], Any]) -> Load:
    """Call `act` while a client reads and writes; verify the data and return the load's results."""

    async def scenario() -> Load:
        client = await dynamo_ray.connect_async(cluster.name)
        async with client:
            async with Load(client, name=fresh("load")) as load:
                await load.more(300)
                await asyncio.to_thread(act)
                await load.more(600)
            await load.check(client, siblings=True)
        return load

    found: Load = run_for_real(scenario(), 40)
    return found


def test_requested_snapshots_are_taken_under_load(whole: dynamo_ray.Cluster) -> None:
    taken: dict[str, dict[str, Any]] = {}
    load = under_load(whole, lambda: taken.update(whole.snapshot(30)))
    assert load.errors == []
    assert taken.keys() == {"n1", "n2", "n3", "n4", "n5"}
    assert all(one["records"] > 0 and one["bytes"] > 0 for one in taken.values())
    reported = {node.name: node.snapshot for node in whole.status().nodes}
    assert reported == taken
    assert whole.snapshot(30, nodes=["n2"])["n2"]["generation"] > taken["n2"]["generation"]
    with pytest.raises(dynamo_ray.BadRequestError, match="no node 'n9'; its nodes are n1"):
        whole.snapshot(nodes=["n9"])


def test_client_can_be_passed_to_ray_task(whole: dynamo_ray.Cluster) -> None:
    import ray

    key, client = fresh(), whole.connect(timeout_s=5)

    @ray.remote(num_cpus=0)
    def task(client: dynamo_ray.Client, key: str) -> bytes | None:
        client.put(key, b"from a task")
        by_name = dynamo_ray.connect("real")
        return by_name.get(key).value

    assert ray.get(task.remote(client, key), timeout=40) == b"from a task"
    assert client.get(key).value == b"from a task"
    client.close()


def test_client_error_is_raised_from_ray_task(whole: dynamo_ray.Cluster) -> None:
    import ray

    client = whole.connect()

    @ray.remote(num_cpus=0)
    def task(client: dynamo_ray.Client) -> None:
        client.put("key", bytes(LIMITS["value_bytes"] + 1))

    with pytest.raises(dynamo_ray.ValueTooLargeError) as caught:
        ray.get(task.remote(client), timeout=40)
    assert caught.value.limit == LIMITS["value_bytes"]
    client.close()


def test_running_cluster_is_found_and_not_started_twice(whole: dynamo_ray.Cluster) -> None:
    found = dynamo_ray.attach(whole.name)
    assert found.config == whole.config and found.token == whole.token
    with pytest.raises(dynamo_ray.ClusterExistsError, match="running already") as caught:
        dynamo_ray.start(whole.name, data_dir=whole.data_dir)
    assert isinstance(caught.value, ValueError)
    same = dynamo_ray.start(whole.name, data_dir=whole.data_dir, exist_ok=True)
    assert same.config == whole.config
    with pytest.raises(dynamo_ray.ClusterNotFoundError, match="nobody"):
        dynamo_ray.attach("nobody")
    for door in ({}, {"transport": "ray"}, {"coordination": "client"}):
        with pytest.raises(dynamo_ray.ClusterNotFoundError, match="nobody"):
            dynamo_ray.connect("nobody", **door)


def test_a_directory_of_another_cluster_is_refused(whole: dynamo_ray.Cluster) -> None:
    with pytest.raises(dynamo_ray.DataDirectoryError, match="belongs to cluster 'real'"):
        dynamo_ray.start("other", data_dir=whole.data_dir)
    from dynamo_ray.actors import fleet

    assert "other" not in fleet.registry.clusters()


def test_invalid_settings_are_refused(ray_here: Any, tmp_path: Path) -> None:
    wrong: list[dict[str, Any]] = [
        {"n": 4, "nodes": 3},
        {"r": 4},
        {"w": 0},
        {"durability": "perhaps"},
        {"partitions": 0},
        {"limits": {"value_byte": 1}},
        {"limits": {"value_bytes": 0}},
        {"times": {"timeout_s": -1}},
        {"nodes": 3, "weights": [1, 1]},
    ]
    for options in wrong:
        with pytest.raises(dynamo_ray.SettingsError) as caught:
            dynamo_ray.start("never", data_dir=tmp_path / "never", **options)
        assert isinstance(caught.value, ValueError)
    for name in ("", "a/b", "..", "x" * 64):
        with pytest.raises(dynamo_ray.BadRequestError):
            dynamo_ray.start(name, data_dir=tmp_path / "never")
    with pytest.raises(dynamo_ray.BadRequestError, match="coordinators, not 0"):
        dynamo_ray.start("never", data_dir=tmp_path / "never", coordinators=0)
    assert not (tmp_path / "never").exists()


def test_node_that_is_repeatedly_killed_at_startup_backs_off_before_restarting(
    cluster: dynamo_ray.Cluster,
) -> None:
    """A node that is repeatedly killed at startup, as by the OOM killer, delays its next start."""
    import ray

    from dynamo_ray.actors import fleet

    ended: set[int] = set()

    def described() -> dict[str, Any]:
        try:
            node = fleet.registry.find(cluster.name, fleet.NODE, "n5")
            return dict(ray.get(node.describe.remote(), timeout=20))
        except ray.exceptions.RayError, dynamo_ray.ClusterNotFoundError:
            return {"state": "none", "pid": 0}

    def is_pausing() -> bool:
        reported = described()
        if "in a row soon after its start (it was killed" in reported.get("problem", ""):
            return True
        if reported["pid"] and reported["pid"] not in ended:
            ended.add(reported["pid"])
            os.kill(reported["pid"], signal.SIGKILL)
        return False

    wait(is_pausing, 60)
    assert 3 <= len(ended) <= 5, "expected a pause after 3 to 5 kills"
    wait(lambda: healthy(cluster), 60)
    assert described()["pid"] not in ended


def test_a_whole_cluster_stops_and_starts_again(cluster: dynamo_ray.Cluster) -> None:
    """A stop ends all processes. A restart keeps the data and forgets stale coordinators."""
    from dynamo_ray.actors import fleet

    key, place = fresh(), fleet.lookup.locate(cluster.name)
    larger = [replace(record, name="c9") for record in place.view.coordinators()[:1]]
    node = fleet.registry.find(cluster.name, fleet.NODE, "n1")
    fleet.announcing.send_view([node], place.view.with_records(larger))
    with cluster.connect() as client:
        done = client.put(key, b"kept", w=3)
    before = pids(cluster)
    cluster.stop()
    wait(lambda: not any(map(is_running, before.values())))
    with pytest.raises(dynamo_ray.ClusterNotFoundError):
        dynamo_ray.attach(cluster.name)
    with pytest.raises(dynamo_ray.ClusterNotFoundError):
        cluster.connect()
    again = dynamo_ray.start(cluster.name, data_dir=cluster.data_dir, node_memory="3GB")
    cluster.addresses = again.addresses
    assert {node.memory["bound"] for node in again.status().nodes} == {3 * 10**9}
    assert dynamo_ray.attach(cluster.name).node_memory == "3GB"
    assert again.config == cluster.config and again.token == cluster.token
    with again.connect() as client:
        client.put(key, b"and changed", done.context)
        assert client.get(key, r=3, strict=True).values == (b"and changed",)
    assert not set(before.values()) & set(pids(again).values())
    assert [one["name"] for one in again.status().coordinators] == ["c1", "c2"]
    wait(lambda: healthy(again))


def test_logs_of_a_local_ray_are_kept_if_members_fail_to_start(
    ray_here, tmp_path, monkeypatch, caplog
):
    def fail(*_):
        raise dynamo_ray.UnavailableError(1, 0, "n1 has died")

    (logs := tmp_path / "dr1/session_latest/logs").mkdir(parents=True)
    (logs / "worker.err").write_text("why")
    own = {"temp_dir": str(tmp_path / "dr1")}
    monkeypatch.setattr("dynamo_ray.profiles.files.access_to", lambda *_: own)
    monkeypatch.setattr("dynamo_ray.cluster.starting.launch.start_members", fail)
    with pytest.raises(dynamo_ray.UnavailableError):
        dynamo_ray.start("failing", nodes=1, data_dir=tmp_path / "data")
    (logs / "worker.err").unlink()
    assert Path(caplog.messages[-1].partition("kept in ")[2], "worker.err").read_text() == "why"
