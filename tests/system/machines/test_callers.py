"""Tests that a cluster starts and changes through `ray://`, and from a Serve replica's group."""

import shutil
import tempfile
from pathlib import Path

import pytest

from tests.system.machines.hosts import missing, switched

pytestmark = [pytest.mark.ray, pytest.mark.slow, pytest.mark.timeout(900)]
CHANGES = """
import socket, subprocess, dynamo_ray, ray

def changes():
    options = dict(nodes=2, w=1, r=1, partitions=4, data_dir="/var/lib/carts")
    with dynamo_ray.start("carts", **options) as cluster, cluster.connect() as db:
        db.put("cart", b"milk", w=2)
        cluster.remove_node(cluster.add_node())
        cluster.scale_coordinators(3)
        cluster.restart(["n1"])
        cluster.change_settings(limits={"repair_bytes": 2**20})
        cluster.rotate_secret()
        assert cluster.status().encrypted
        cluster.upgrade(encrypt="off")
        cluster.set_redis_port(6380)
        cluster.snapshot()
        cluster.restore(cluster.backup("/tmp/backups"))
    if socket.gethostname() == "desk":
        subprocess.run(["ray", "start", "--address=192.0.2.1:6379"], check=True)
    with dynamo_ray.start("carts", **options) as cluster, cluster.connect() as db:
        value = db.get("cart").value
    dynamo_ray.delete_cluster("carts")
    return value
"""
# Ray's proxy sometimes crashes the server that it forks for a client (ray-project/ray#63202).
CLIENT = """
for tries_left in reversed(range(5)):
    try:
        ray.init("ray://192.0.2.1:10001", runtime_env={"working_dir": "."})
        break
    except ConnectionAbortedError:
        assert tries_left
print(changes())
"""
REPLICA = """
import asyncio
from ray import serve

@serve.deployment(placement_group_bundles=[{"CPU": 1}])
async def replica():
    return await asyncio.to_thread(changes)

print(serve.run(replica.bind()).remote().result())
"""


@pytest.mark.parametrize(
    ("caller", "program"),
    [("head", CLIENT), ("desk", CLIENT), ("head", REPLICA)],
    ids=["ray://", "remote", "Serve"],
)
def test_cluster_starts_and_changes(caller, program):
    if lacks := missing():
        pytest.skip(f"this test needs {'; '.join(lacks)}")
    folder = Path(tempfile.mkdtemp(prefix="dr", dir="/tmp"))
    with switched(folder, {"head": "192.0.2.1", "desk": "192.0.2.2"}) as hosts:
        for host in hosts.values():
            host.run("mkdir ~/.ray /tmp/job; echo 0123456789abcdef >~/.ray/auth_token")
        hosts["head"].run("ray start --head --num-cpus=1 --include-dashboard=false")
        (hosts[caller].folder / "tmp/job/main.py").write_text(CHANGES + program)
        assert "b'milk'" in hosts[caller].run("cd /tmp/job; python main.py", 600)
        assert not [*folder.glob("*/lib/carts/*")]
    shutil.rmtree(folder, ignore_errors=True)
