"""Tests of a cluster under load while a platform replaces, drains and scales its pods."""

import shutil
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest

from tests.system.machines.hosts import missing, switched
from tests.system.machines.running import wait
from tests.system.pods.autoscaler import autoscaled, group
from tests.system.pods.platform import START, WAIT_S, Platform

pytestmark = [pytest.mark.ray, pytest.mark.slow, pytest.mark.timeout(1800)]
LABELS = [f"dynamo-ray/machine=m{i}" for i in (1, 2, 3)]
HALF_A_MOVE = """
import ray
from dynamo_ray.actors import fleet
ray.init("auto")
ray.get(fleet.registry.find("carts", fleet.COORDINATOR, "c1").leave.remote(1))
"""
# Keeps two workers busy until the cluster has the given node, which idle ones would not wait for.
JOB = """
import os, ray, sys, time
ray.init("auto")
task = ray.remote(num_cpus=0)(lambda: time.sleep(20))
while True:
    ray.get([task.options(resources={name: 1}).remote() for name in ("spot", "burst")])
    if os.system(f"dynamo-ray status -c carts | grep ^{sys.argv[1]}.*up") == 0:
        break
"""


@pytest.fixture
def platform():
    if lacks := missing():
        pytest.skip(f"this test needs {'; '.join(lacks)}")
    folder = Path(tempfile.mkdtemp(prefix="dr", dir="/tmp"))
    with switched(folder, {"desk": "192.0.2.2"}) as hosts:
        yield (platform := Platform(folder, hosts))
        with suppress(AssertionError):
            platform.store("status -c carts 2>&1 || true")
    for pod in platform.pods:
        pod.process.wait(20)
    shutil.rmtree(folder, ignore_errors=True)


def assert_unnoticed(result):
    assert result["turns"] and result["lost"] == result["wrong"] == result["failed"] == []


def addresses(pods):
    return sorted(pod.address for pod in pods)


@pytest.mark.parametrize(
    ("labels", "keys"),
    [
        pytest.param([""] * 3, 2000, id="spread"),
        pytest.param([""] * 3, 1_000_000, id="million"),
        pytest.param(LABELS, 20_000, id="labels"),
    ],
)
def test_every_pod_is_replaced_twice_by_one_with_an_empty_disk(platform, labels, keys):
    platform.new_head().start().joined()
    # Without labels, the first pod is drained to a spare. The second ends too soon for that, and
    # the others end before their successors begin.
    drains = [1 if labels[0] else 10 * WAIT_S, 1, 1]
    pods = [platform.worker(*x, empty_dir=True).ready() for x in zip(labels, drains, strict=True)]
    said = platform.store(START if labels[0] else f"{START} --spread")
    assert "n1, n2, n3: the data is on a disk that ends with its pod" in said
    with platform.load(keys) as result:
        for turn, label in enumerate(labels * 2):
            if turn > 1 or label:
                pods.pop(0).delete()
                pods.append(platform.worker(label, empty_dir=True))
            else:
                pods.append(platform.worker(empty_dir=True).ready())
                pods.pop(0).delete()
                if turn:
                    wait(lambda: pods[-1].probe()[1] == "9", 30, "the spare to notice the loss")
            pods[-1].ready()
        platform.shows("HEALTHY", "ends with its pod")
        assert platform.used() == addresses(pods)
    assert_unnoticed(result)


def test_every_pod_without_a_label_returns_with_its_disk_at_a_new_address(platform):
    """Pods with labels are tested on a real Kubernetes, in tests/system/kubernetes."""

    # Kubernetes gives the head's Service an address that moves to each new pod of the head.
    def new_head(old=None):
        storage = {"RAY_gcs_storage": "rocksdb", "RAY_gcs_storage_path": "/var/lib/dynamo_ray/gcs"}
        head = platform.new_head(disk_of=old, **storage)
        head.host.run("ip addr add 192.0.2.3/24 dev eth0")
        platform.ray = "192.0.2.3:6379"
        head.start().joined()

    new_head()
    pods = [pod.ready() for pod in [platform.worker() for _ in range(3)]]
    assert "ends with its pod" not in platform.store(f"{START} --spread")
    with platform.load(20_000) as result:
        for _ in range(2):
            for at in range(3):
                pods[at].delete()
                pods[at] = platform.worker(disk_of=pods[at]).ready()
            platform.head.delete()
            new_head(platform.head)
        platform.store("backup create /tmp/backups -c carts")
    assert_unnoticed(result)

    for pod in pods:
        pod.terminate()
    for pod in pods:
        pod.ended()
    # The slowest kind of cold start: each pod begins only when the one before it is ready.
    pods = [platform.worker(disk_of=pod).ready() for pod in pods]
    assert platform.used() == addresses(pods)
    assert [one["name"] for one in platform.status()["nodes"]] == ["n1", "n2", "n3"]
    assert "x7." in platform.store("get x7 --exact -c carts")

    # Without the head's disk, Ray is new as well.
    token = platform.store("token -c carts")
    for pod in (*pods, platform.head):
        pod.delete()
    new_head()
    for pod in [platform.worker(disk_of=pod) for pod in pods]:
        pod.ready()
    assert "restored from the nodes' disks" in platform.store(START)
    assert platform.store("token -c carts") == token
    assert "x7." in platform.store("get x7 --exact -c carts")
    assert platform.status()["following"]["max_machines"] == 3


def test_nodes_at_new_addresses_find_each_other_without_a_restart_of_a_coordinator(platform):
    platform.new_head().start().joined()
    pods = [pod.ready() for pod in [platform.worker(label) for label in LABELS]]
    # Coordinators of a fixed number do not move to the machines that return later.
    platform.store(f"{START} --coordinators 2")
    platform.store("put cart milk -c carts")
    for pod in pods:
        pod.terminate()
    for pod in pods:
        pod.ended()
    pods = [platform.worker(LABELS[at], disk_of=pod).ready() for at, pod in enumerate(pods)]
    assert platform.used() == addresses(pods)
    assert "milk" in platform.store("get cart -c carts")


def test_first_coordinator_returns_if_its_move_is_interrupted(platform):
    platform.new_head().start().joined()
    for pod in [platform.worker(label) for label in LABELS]:
        pod.ready()
    platform.store(START)
    platform.head.host.run(f"python -c '{HALF_A_MOVE}'")
    assert "c1  up" not in platform.store("status -c carts || true")
    platform.shows("c1  up", "HEALTHY")


def test_autoscaler_grows_for_a_job_and_shrinks_back(platform):
    fixed = group("m1", 1) | group("m2", 1) | group("m3", 1)
    with autoscaled(platform, fixed | group("spot", market="spot") | group("burst")) as pods:
        wait(lambda: len(pods) == 3, WAIT_S, "the first workers")
        first = [pod.joined() for pod in pods.values()]
        assert "max_workers" in platform.store(f"{START} --spread")
        with platform.load(2000) as result:
            for most in (3, 4):
                platform.head.host.run(f"python -c '{JOB}' n{most}", WAIT_S)
                wait(lambda most=most: len(pods) == most, WAIT_S, "the idle workers to leave")
                platform.shows("HEALTHY", "max_workers")
                assert platform.used() == addresses(pods.values())
                platform.store("start carts --max-machines 5")
            assert "spot worker" not in str(platform.status())
            platform.store("node remove n4 -c carts --yes")
            wait(lambda: list(pods.values()) == first, WAIT_S, "the emptied worker to leave")
    assert_unnoticed(result)


def test_autoscaler_is_asked_for_one_machine_that_is_no_spot_worker_when_one_is_drained(platform):
    fixed = group("m1", 1) | group("m2", 1) | group("m3", 1)
    others = group("spot", market="spot") | group("m4") | group("m5")
    with autoscaled(platform, fixed | others) as pods:
        wait(lambda: len(pods) == 3, WAIT_S, "the first workers")
        first = [pod.joined() for pod in pods.values()]
        platform.store(f"{START} --spread")
        with platform.load(2000) as result:
            notice = "--reason DRAIN_NODE_REASON_PREEMPTION --reason-message test"
            platform.head.host.run(f"ray drain-node --node-id {next(iter(pods))} {notice}")
            wait(lambda: len(platform.pods) > 4, WAIT_S, "another worker")
            platform.shows("as it is empty", "HEALTHY")
            assert platform.used() == addresses([*first[1:], platform.pods[4]])
    assert_unnoticed(result)


def test_drain_that_is_too_short_is_finished_from_the_other_owners(platform):
    platform.new_head().start().joined()
    pods = [pod.joined() for pod in [platform.worker(drain_s=s) for s in (600, 1, 1)]]
    platform.store(f"{START} --spread --set limits.transfer_bytes=1024")
    with platform.load(400_000) as result:
        pods.append(platform.worker().ready())
        pods[0].terminate()
        platform.shows("Ray drains the machine of n1, which ends in")

        def moved():
            return sum(one["owned"] for one in platform.status()["nodes"][3:])

        wait(moved, WAIT_S, "a transfer in spite of its limit")
        pods[0].stop_raylet()  # as Ray does at the deadline, which must not depend on our speed
        pods.pop(0).delete()
        platform.store("settings -c carts limits.transfer_bytes=100MiB --yes")
        platform.shows("replaced n1 with", "was shut down")
        pods[-1].ready()
        wait(lambda: platform.used() == addresses(pods), WAIT_S, "three nodes", each_s=3)
    assert_unnoticed(result)


def test_two_machines_that_end_together_are_named_and_the_advised_commands_restore_service(
    platform,
):
    platform.new_head().start().joined()
    pods = [pod.joined() for pod in [platform.worker() for _ in range(3)]]
    platform.store(f"{START} --spread")
    with platform.load(2000) as result:
        platform.shows("HEALTHY")
        for pod in pods[:2]:
            pod.terminate()
        for pod in pods[:2]:
            pod.ended()
        new = [pod.joined() for pod in [platform.worker(), platform.worker()]]
        commands = [f"node replace {name} --force" for name in ("n1", "n2")]
        platform.shows("DEGRADED", "2 machines were shut down", *commands)
        assert "network" not in str(platform.status()["following"])
        assert new[0].probe()[1] == "9"
        for command in commands:
            platform.store(f"{command} -c carts --yes")
        platform.shows("DEGRADED", "repair accept-loss")
        platform.store("repair accept-loss -c carts --yes")
        new[0].ready()
        assert platform.used() == addresses([pods[2], *new])
    # Only writes of the last moment may have missed the third machine.
    assert not [key for key in result["lost"] if key[0] in "kx"] and result["failed"]
