"""Runs clusters in a container whose memory and processor time the kernel limits."""

from pathlib import Path

import pytest

from tests.system.containers.container import Container, Limits

pytestmark = pytest.mark.slow

MIB = 1280
FIRST_PROGRAM = """
import dynamo_ray, ray
with dynamo_ray.start("carts", nodes=3):
    dynamo_ray.connect("carts", timeout_s=10).put("key", b"value")
    print("CPUs:", ray.cluster_resources()["CPU"])
"""
FILL = """
import contextlib, itertools, dynamo_ray
client = dynamo_ray.connect("carts", timeout_s=10)
with contextlib.suppress(dynamo_ray.BatchError, dynamo_ray.ClusterFullError):
    for at in itertools.count(0, 240):
        client.put_many({f"{n}": bytes(4000) for n in range(at, at + 240)})
print(at)
"""
# The new values belong to another size class, and every twelfth old one keeps its slab in use.
SHRINK = """
import sys, dynamo_ray
client = dynamo_ray.connect("carts", timeout_s=10)
for at in range(0, int(sys.argv[1]), 240):
    client.put_many({f"{n}": bytes(3700) for n in range(at, at + 240) if n % 12})
"""


def test_first_program_uses_only_the_containers_core(tmp_path: Path) -> None:
    with Limits(2048, cores=1) as limits, Container(tmp_path / "tmp", limits=limits) as container:
        assert "CPUs: 1.0" in container.run("python", "-c", FIRST_PROGRAM)
        assert not limits.kills


def test_full_node_refuses_data_and_restarts_without_a_kill(tmp_path: Path) -> None:
    with Limits(MIB, cores=1) as limits, Container(tmp_path / "tmp", limits=limits) as container:
        container.dr("start carts --nodes 1 --coordinators 1 --partitions 32 --node-memory 8GB")
        keys = container.run("python", "-c", FILL).split()[-1]
        full = container.node_status()
        assert full["lacks"] == "memory" and full["memory"]["bound"] == (MIB << 20) // 2
        assert any("node_memory is 8GB" in text for text in full["advice"])
        container.dr("node snapshot")
        container.run("python", "-c", SHRINK, keys)
        served = container.node_status()
        container.dr("stop carts --yes")
        container.dr("start carts --coordinators 1")
        loaded = container.node_status()
        assert not limits.kills
        assert (loaded["keys"], loaded["bytes"]) == (served["keys"], served["bytes"])
