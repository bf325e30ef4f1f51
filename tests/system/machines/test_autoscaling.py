"""Tests that a cluster follows real Ray nodes, with the settings of cluster.yaml."""

import json
import os
import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.machines.conftest import FILE, HEAD, START, Machines, hosts_of
from tests.system.machines.hosts import missing, switched
from tests.system.machines.running import wait

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(1500)]
SETTING = os.environ.get("DYNAMO_RAY_FOLLOW", "20")  # "on" tests the default time
KEYS = 500
SMALL = "--object-store-memory=100000000"
CLIENT = """
import dynamo_ray
with dynamo_ray.connect("carts", timeout_s=10) as db:
    for i in range({keys}):
        {line}
"""
RAY_NODE = """
import ray
from dynamo_ray.ray_adapter.ray_internals import print_messages_to_stderr
print_messages_to_stderr()
ray.init("auto", log_to_driver=False)
print([n["NodeID"] for n in ray.nodes() if n["Alive"] and n["NodeManagerHostname"] == "{}"][0])
"""


def join(carts: Machines, name: str, has_labels: bool) -> None:
    command = FILE["worker_start_ray_commands"][-1].partition("--labels")[0]
    labels = f"--labels=dynamo-ray/machine={name}" * has_labels
    carts.hosts[name].run(
        f"export RAY_HEAD_IP={carts.head.address}; {command} {labels} {SMALL} --num-cpus=0"
    )


def for_each_key(carts: Machines, line: str) -> None:
    carts.head.run(f"python -c '{CLIENT.format(keys=KEYS, line=line)}'")


def expect(carts: Machines, *names: str) -> None:
    """Wait until just these hosts have a node and a coordinator, and every key has three copies."""
    wanted = sorted(carts.hosts[name].address for name in names)
    reports: list[object] = []

    def is_reached() -> bool:
        status = carts.status()
        nodes, following = status["nodes"], status["following"]
        if following not in reports[-1:]:
            reports.append(following)
            print(following["leader"], following["done"][-1:], following["waiting"], flush=True)
        for members in (nodes, status["coordinators"]):
            if sorted(one["address"].split(":")[0] for one in members) != wanted:
                return False
        is_complete = all(one["owned"] and not one["doubted"] for one in nodes)
        has_copies = sum(one["keys"] for one in nodes) == 3 * KEYS
        return is_complete and has_copies and not following["waiting"]

    print(f"{names} after {wait(is_reached, 600, str(names), each_s=5):.0f} s", flush=True)
    for_each_key(carts, 'assert db.get(str(i), r=3).value == db.exact.get(str(i)).value == b"v"')


@pytest.fixture
def carts(folder: Path, has_labels: bool) -> Iterator[Machines]:
    if lacks := missing():
        pytest.skip(f"this test needs {'; '.join(lacks)}")
    token = secrets.token_hex(32)
    with switched(folder / f"f{has_labels:d}", hosts_of() | {"m4": "192.0.2.24"}) as hosts:
        for host in hosts.values():
            host.run("mkdir -m 700 ~/.ray; mkdir /var/lib/dynamo_ray")
            (host.folder / "home/.ray/auth_token").write_text(token)
        command = FILE["head_start_ray_commands"][-1].partition("--autoscaling-config")[0]
        hosts[HEAD].run(f"{command} {SMALL} --disable-usage-stats --include-dashboard=false")
        yield Machines(hosts)


@pytest.mark.parametrize("has_labels", [True, False], ids=["labels", "spread"])
def test_nodes_adapt_as_ray_machines_join_go_silent_return_and_drain(
    carts: Machines, has_labels: bool
) -> None:
    for name in ("m1", "m2", "m3"):
        join(carts, name, has_labels)
    start, option = START.removeprefix("dynamo-ray "), f"--follow-machines {SETTING}"
    carts.store(f"{start} --partitions 64 {option if has_labels else '--spread'}", timeout_s=400)
    if not has_labels:
        carts.store(f"start carts {option}")
    stored = carts.head.folder / "lib/dynamo_ray/carts/CLUSTER.json"
    assert json.loads(stored.read_text())["follow_machines"]
    for_each_key(carts, 'db.put(str(i), b"v", w=3); db.exact.put(str(i), b"v")')

    join(carts, "m4", has_labels)
    expect(carts, "m1", "m2", "m3", "m4")

    # No machine is spare. One run loses the leader's machine, and the other run another one.
    status = carts.status()
    leader = next(c for c in status["coordinators"] if c["name"] == status["following"]["leader"])
    lost = next(m for m in carts.storage.values() if (m.address in leader["address"]) != has_labels)
    others = [name for name in carts.storage if name != lost.name]
    lost.unplug()
    if has_labels:
        wait(lambda: "gone" in str(carts.status()["following"]), 300, "the loss to be noticed")
        assert lost.name in carts.machines_in_ray()  # noticed without waiting for Ray
    expect(carts, *others)
    assert "replaced n" in carts.store("status || true")
    logs = "cat /tmp/ray/session_latest/logs/worker-*.err"
    assert any("replaced n" in carts.hosts[name].run(logs) for name in others)

    lost.crash()
    lost.plug()
    join(carts, lost.name, has_labels)
    expect(carts, *carts.storage)

    ray_node = carts.head.run(f"python -c '{RAY_NODE.format(others[0])}'").split()[-1]
    carts.head.run(
        f"ray drain-node --address {carts.ray} --node-id {ray_node} --reason-message notice"
        " --reason DRAIN_NODE_REASON_PREEMPTION --deadline-remaining-seconds 600"
    )
    expect(carts, lost.name, *others[1:])
    print(carts.store("status 2>&1 || true"))

    carts.store("start carts --follow-machines off")
    wait(lambda: not carts.status()["following"]["replace_after_s"], 60, "following to be off")
    assert "follow_machines" not in json.loads(stored.read_text())
