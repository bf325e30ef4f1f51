"""Tests of placement and machine failures, on the hosts of cluster.yaml emulated in namespaces.

Ray is started with the commands of cluster.yaml. The cluster is then operated through the command
line on the hosts, as the documentation describes.
"""

import json
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.elsewhere import found_elsewhere
from tests.system.machines.cable import Quality
from tests.system.machines.conftest import FILE, START, Machines
from tests.system.machines.hosts import ROOT, child
from tests.system.machines.running import (
    LASTS_S,
    all_connected,
    all_under_load,
    no_hints,
    p99s,
    profile,
    under_load,
    wait,
    watched,
)

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(700)]

GAP_S = 2.0
# How long a machine is cut off. `make cluster-test cut=600` makes it ten minutes.
CUT_S = float(os.environ.get("DYNAMO_RAY_CUT_S", "12"))
SLOW = {
    "50 ms more each way, 10 ms more or less": Quality(delay_s=0.05, jitter_s=0.01),
    "1 % lost": Quality(loss=0.01),
    "1 Mbit/s": Quality(bytes_a_s=125_000),
}
SLOW_MS = 1000.0
AROUND_S = 4.0
LATER_S = 30.0
CONNECTED_S = 2.0
# TCP backs off for seconds on a saturated link, and a member gives a stalled handshake 5 s.
AFTER_SATURATION_S = 5.0 + CONNECTED_S
MOVED_S = 300.0
EQUAL_S = 120.0
MANIFEST = list(yaml.safe_load_all((ROOT / "deploy/kuberay/kuberay.yaml").read_text("utf-8")))[-1][
    "spec"
]
POD_SPEC = MANIFEST["workerGroupSpecs"][0]["template"]["spec"]
POD, GRACE_S = POD_SPEC["containers"][0], POD_SPEC["terminationGracePeriodSeconds"]
ONE, TWO, THREE = FILE["provider"]["worker_ips"]
ELSEWHERE = "192.0.2.33"
LISTENS = "import socket; socket.create_connection(('{}', {}), 5)"


@pytest.fixture(scope="module")
def carts(machines: Machines) -> Machines:
    """The machines, with the cluster `carts` started from the head with default settings."""
    machines.store(START.removeprefix("dynamo-ray "))
    return machines


def is_whole(carts: Machines) -> bool:
    status = carts.status()
    return all(one["state"] == "up" for one in (*status["nodes"], *status["coordinators"]))


def pids_of(carts: Machines) -> dict[str, int]:
    """Return the pid of each member, by name."""
    status = carts.status()
    return {one["name"]: one["pid"] for one in (*status["nodes"], *status["coordinators"])}


@contextmanager
def a_spare(carts: Machines) -> Iterator[str]:
    """Add a fourth node as a possible stand-in for the duration of the block; yield its name."""
    before = set(carts.states())
    carts.store("node add -c carts --yes", timeout_s=MOVED_S)
    [added] = set(carts.states()) - before
    try:
        yield added
    finally:  # or one failure would fail the later tests too
        carts.store(f"node remove {added} -c carts --yes", timeout_s=MOVED_S)


def be_equal(carts: Machines) -> float:
    """Wait until all replicas are equal, and return the elapsed seconds."""
    found: dict[str, Any] = {}

    def are_equal() -> bool:
        found.update(json.loads(carts.head.run("dynamo-ray verify -c carts --json || true")))
        return bool(found["equal"])

    try:
        return wait(are_equal, EQUAL_S, "equal copies")
    except AssertionError:
        print(found, carts.status()["nodes"], carts.machines_in_ray())
        raise


# ---- placement


def test_each_machine_except_the_ray_head_runs_one_storage_node(carts: Machines) -> None:
    nodes = {node["name"]: node for node in carts.status()["nodes"]}
    hosts = [host.address for host in carts.storage.values()]
    assert [nodes[name]["address"].split(":")[0] for name in ("n1", "n2", "n3")] == hosts
    assert [nodes[name]["zone"] for name in ("n1", "n2", "n3")] == ["a", "b", "c"]
    for name, host in carts.hosts.items():
        there = host.run("ls /var/lib/dynamo_ray/carts || true").split()
        assert there == (["CLUSTER.json"] if name == "head" else [f"n{name[1:]}"])
        commands = host.run("cat /proc/[0-9]*/cmdline | tr '\\0' '\\n'")
        assert ("ray::NodeActor" in commands) is (name != "head")
        assert "ray::CoordinatorActor" not in commands or name != "head"


def test_logs_command_shows_the_log_of_a_crashed_process_on_another_machine(
    carts: Machines,
) -> None:
    pid = pids_of(carts)["n2"]
    carts.hosts["m2"].run(f"kill -ABRT {pid}")
    wait(lambda: is_whole(carts) and pids_of(carts)["n2"] != pid, EQUAL_S, "the restart of n2")
    *_, crashed, running = json.loads(carts.store("logs n2 -c carts --json"))["processes"]
    assert crashed["pid"] == pid != running["pid"] and "SIGABRT" in crashed["text"]


def test_coordinators_are_on_different_machines(carts: Machines) -> None:
    assert carts.addresses_of_pool() == [ONE, TWO, THREE]


def test_nodes_listen_only_on_address_of_their_machine(carts: Machines) -> None:
    for node in carts.status()["nodes"]:
        address, port = node["address"].split(":")
        host = next(one for one in carts.hosts.values() if one.address == address)
        host.run(f'python -c "{LISTENS.format(address, port)}"')
        assert "refused" in host.refused(f'python -c "{LISTENS.format("127.0.0.1", port)}"')


def test_replicas_of_key_are_in_all_zones(carts: Machines) -> None:
    with a_spare(carts):
        zones = {node["name"]: node["zone"] for node in carts.status()["nodes"]}
        for number in range(8):
            result = json.loads(carts.store(f"where -c carts key-{number} --json"))
            assert sorted(zones[name] for name in result["owners"]) == ["a", "b", "c"]


def test_start_with_more_replicas_than_machines_is_refused(carts: Machines) -> None:
    output = carts.head.refused(f"RAY_ADDRESS={carts.ray} dynamo-ray start more --n 4 --w 3")
    assert "but only 3 machines of the Ray cluster have the label" in " ".join(output.split())


def test_two_nodes_on_one_machine_never_hold_replicas_of_the_same_key(carts: Machines) -> None:
    """With four nodes on three machines, each key's replicas are still on three machines."""
    with a_spare(carts) as added:
        nodes = {node["name"]: node for node in carts.status()["nodes"]}
        assert nodes[added]["address"].startswith(f"{ONE}:") and nodes[added]["zone"] == "a"
        assert {"n1", added} <= set(carts.hosts["m1"].run("ls /var/lib/dynamo_ray/carts").split())
        for key in range(8):
            owners = set(json.loads(carts.store(f"where -c carts key{key} --json"))["owners"])
            assert owners > {"n2", "n3"} and len(owners) == 3
    assert set(carts.states()) == {"n1", "n2", "n3"}


# ---- faults


def test_cluster_survives_machine_crash_and_restart(carts: Machines) -> None:
    """No request fails when a machine's raylet, node and coordinator are all killed."""
    host = carts.hosts["m2"]
    result = under_load(carts, host.crash)
    assert result["failed"] == [] and result["lost"] == [] and result["gap_s"] < GAP_S, result
    assert carts.states() == {"n1": "up", "n2": "down", "n3": "up"}
    either = [ONE, ONE, THREE], [ONE, THREE, THREE]  # Ray may pick either remaining machine
    wait(lambda: carts.addresses_of_pool() in either, 60, "a coordinator's new machine")
    carts.start_worker("m2")
    wait(lambda: is_whole(carts), 120, "a whole cluster")
    n2 = next(one for one in carts.status()["nodes"] if one["name"] == "n2")
    assert n2["address"].startswith(f"{host.address}:"), "n2 must restart on its own machine"
    assert n2["recovery"]["records"] > 0, "n2 must have recovered its data"
    wait(lambda: carts.addresses_of_pool() == [ONE, TWO, THREE], MOVED_S, "the return of c2")


@pytest.mark.timeout(900 + 2 * CUT_S)
@pytest.mark.parametrize("name", ["m3", "head"])
def test_cluster_survives_temporary_network_cut_of_machine(carts: Machines, name: str) -> None:
    """Ray restarts no member, and the cluster is healthy again soon after the network is."""
    profile(carts, "m1")
    with a_spare(carts) as spare, watched(carts, "m1") as watch:
        pids, took = pids_of(carts), {}

        def cut() -> None:
            carts.hosts[name].unplug()
            time.sleep(CUT_S)
            carts.hosts[name].plug()
            healed = time.monotonic()
            took.update(healed=healed, equal_s=round(be_equal(carts), 1))

        result = under_load(carts, cut, "m1", lasts_s=CUT_S + AROUND_S)
        time.sleep(min(CUT_S, LATER_S))  # give Ray time to restart members, if it is going to
        assert pids_of(carts) == pids and is_whole(carts)
    healed = took.pop("healed")
    took["connected_s"] = watch.first(healed, all_connected)
    took["home_s"] = watch.first(healed, no_hints)
    print(name, took, watch.suspicions(healed - CUT_S))
    assert result["failed"] == [] and result["lost"] == [] and result["gap_s"] < GAP_S, result
    assert took["connected_s"] is not None and took["connected_s"] < CONNECTED_S
    assert took["home_s"] is not None, f"{spare} still holds hints"


@pytest.mark.timeout(900)
def test_slow_link_of_machine_causes_no_failures(carts: Machines) -> None:
    """A slow link fails no request, and the cluster recovers.

    The affected machine runs a storage node and a coordinator.
    """
    with a_spare(carts):
        for name, quality in SLOW.items():
            be_slow(carts, name, quality)


def be_slow(carts: Machines, name: str, quality: Quality) -> None:
    """Degrade m2's link for a while, under enough load to saturate it, and check the recovery."""
    times = []

    def slow() -> None:
        times.append(time.monotonic())
        with carts.hosts["m2"].slow(quality):
            time.sleep(LASTS_S)
            times.append(time.monotonic())

    with watched(carts) as watch:
        result = under_load(carts, slow, lasts_s=LASTS_S + 2 * AROUND_S, workers=4, size=2000)
        be_equal(carts)
    started, ended = times
    suspicions = watch.suspicions(started)
    whole_s = watch.first(ended, lambda last: all_connected(last) and no_hints(last))
    slow_ms, after_ms = p99s(result["took"], started, ended), p99s(result["took"], ended + 1.0)
    print(name, {"slow": slow_ms, "after": after_ms, "whole_s": whole_s}, suspicions)
    assert result["failed"] == [] and result["lost"] == [] and result["gap_s"] < GAP_S, result
    assert max(slow_ms) < SLOW_MS and max(after_ms) < SLOW_MS / 2
    # Writers do not wait for a narrow link, so their copies can crowd out its heartbeats.
    behind = {"n2", "c2"} if quality.bytes_a_s else set()
    for _, who, whom, lasted in suspicions:
        assert lasted < GAP_S or (who in behind) != (whom in behind), suspicions
    within_s = AFTER_SATURATION_S if quality.bytes_a_s else CONNECTED_S
    assert whole_s is not None and whole_s < within_s


def test_majority_side_of_network_partition_keeps_working(carts: Machines) -> None:
    """In a split, the side with two of three nodes reaches W, and the other side does not.

    The head, which runs the GCS, is on the minority side.
    """
    away = [carts.hosts["m2"], carts.hosts["m3"]]
    wait(lambda: carts.addresses_of_pool() == [ONE, TWO, THREE], 120, "a coordinator on each side")
    profile(carts, "m2")

    def split() -> None:
        for host in away:
            host.split_off()
        time.sleep(LASTS_S / 2)
        for host in away:
            host.rejoin()

    lesser, greater = all_under_load(carts, split, "head", "m2")
    assert greater["failed"] == [] and greater["gap_s"] < GAP_S, greater
    assert lesser["puts"] and lesser["failed"], lesser
    assert all(re.match("Unavailable|OperationTimeout", one) for one in lesser["failed"]), lesser
    assert greater["lost"] == lesser["lost"] == []
    assert wait(lambda: is_whole(carts), 60, "a whole cluster") < 30


def test_cluster_survives_crash_and_restart_of_ray_head(carts: Machines) -> None:
    """The GCS is stored on disk, so after a head crash no node restarts and lookups still work."""
    profile(carts, "m1")
    pids = {node["name"]: node["pid"] for node in carts.status()["nodes"]}

    def crash() -> None:
        carts.head.crash()
        carts.start_head()

    result = under_load(carts, crash, host="m1")
    assert result["failed"] == [] and result["lost"] == [] and result["gap_s"] < GAP_S, result
    assert is_whole(carts)
    assert {node["name"]: node["pid"] for node in carts.status()["nodes"]} == pids
    carts.store("node snapshot n1 -c carts")  # this command finds the cluster through Ray


def test_pod_closes_its_log_on_sigterm(carts: Machines) -> None:
    """A node in a KubeRay-style pod closes its log when the pod's process 1 gets SIGTERM."""
    host = carts.hosts["m2"]
    host.crash()
    settings = " ".join(f"{one['name']}={one['value']}" for one in POD["env"])
    labels = "dynamo-ray/machine=m2,dynamo-ray/zone=b"
    ray = f"ulimit -n 65536; ray start --address={carts.ray} --labels={labels} --block"
    apart = "unshare --pid --fork --kill-child --mount-proc /bin/bash -lc --"
    with subprocess.Popen(host.command(f"{settings} exec {apart} '{ray}'")) as pod:
        try:
            wait(lambda: is_whole(carts), 120, "a whole cluster")
            carts.store("put -c carts last yes")
            os.kill(first_in(pod.pid), signal.SIGTERM)
            took = wait(lambda: pod.poll() is not None, GRACE_S, "the end of the pod", 0.05)
        finally:
            pod.kill()
    found = found_elsewhere(host.folder / "lib/dynamo_ray/carts/n2")
    print({"ended_s": round(took, 1), "records": found.records})
    assert found.complete and found.records > 0
    carts.start_worker("m2")
    wait(lambda: is_whole(carts), 120, "a whole cluster")


def first_in(pid: int) -> int:
    """Return the pid of process 1 in the innermost PID namespace below `pid`."""
    while inner := child(pid):
        pid = inner
        status = Path(f"/proc/{pid}/status").read_text()
        [numbers] = re.findall(r"^NSpid:(.*)$", status, re.MULTILINE)
        if len(numbers.split()) > 2 and numbers.split()[-1] == "1":
            return pid
    raise AssertionError("no nested PID namespace was found")


def test_cluster_restarts_while_one_machine_is_powered_off(carts: Machines) -> None:
    """The cluster stops and starts while Ray still considers a powered-off machine alive."""
    carts.store("put -c carts kept yes")
    carts.hosts["m3"].power_off()
    carts.store("stop carts --yes")
    started = time.monotonic()
    output = carts.store(f"{START} 2>&1".removeprefix("dynamo-ray "), timeout_s=MOVED_S)
    took = time.monotonic() - started
    carts.store("stop carts --yes")
    started = time.monotonic()
    carts.store(START.removeprefix("dynamo-ray "), timeout_s=MOVED_S)
    print({"start_s": round(took, 1), "again_s": round(time.monotonic() - started, 1)})
    assert "carts is up" in output and "machine m3 at 192.0.2.13 does not answer" in output
    assert "n3 will start when its machine m3 joins Ray" in output
    assert carts.store("get -c carts kept") == "yes"
    assert carts.states() == {"n1": "up", "n2": "up", "n3": "down"}
    carts.hosts["m3"].power_on()
    carts.start_worker("m3")
    print({"whole_s": wait(lambda: is_whole(carts), 180, "a whole cluster")})


def test_node_restarts_with_its_data_after_its_machine_changes_address(carts: Machines) -> None:
    """A node moves when its machine returns with its disk at a new address, as in Kubernetes."""
    carts.store("put -c carts moved yes")
    host = carts.hosts["m3"]
    host.power_off()
    host.address = ELSEWHERE
    host.power_on()
    carts.start_worker("m3")
    wait(lambda: carts.machines_in_ray().count("m3") == 2, 30, "a second m3 in Ray")
    print({"moved_s": wait(lambda: is_whole(carts), MOVED_S, "n3 at its new address")})
    n3 = next(one for one in carts.status()["nodes"] if one["name"] == "n3")
    assert n3["address"].startswith(f"{ELSEWHERE}:") and n3["recovery"]["records"] > 0
    carts.store("stop carts --yes")
    output = carts.store(f"{START} 2>&1".removeprefix("dynamo-ray "), timeout_s=MOVED_S)
    assert "carts is up" in output, output
    if carts.machines_in_ray().count("m3") == 2:  # Ray may have dropped the old one by now
        assert f"machine m3: Ray still has a node at {THREE}" in " ".join(output.split()), output
    n3 = next(one for one in carts.status()["nodes"] if one["name"] == "n3")
    assert n3["state"] == "up" and n3["address"].startswith(f"{ELSEWHERE}:")
    assert n3["recovery"]["records"] > 0, "n3 must have recovered its data"
    assert carts.store("get -c carts moved") == "yes"


def test_node_of_a_lost_zone_is_replaced_only_by_force(carts: Machines) -> None:
    carts.store("put -c carts replaced yes")
    carts.hosts["m3"].power_off()
    wait(lambda: carts.states()["n3"] == "down", 30, "n3 down")
    refusal = carts.store("node replace n3 -c carts --yes 2>&1 || true", timeout_s=MOVED_S)
    assert "would put two copies of a key in one zone" in " ".join(refusal.split()), refusal
    assert "n3" in carts.states()
    carts.store("node replace n3 -c carts --yes --force", timeout_s=MOVED_S)
    assert list(carts.states().values()) == ["up"] * 3
    assert carts.store("get -c carts replaced") == "yes"
