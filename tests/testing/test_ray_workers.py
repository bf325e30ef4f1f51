"""A test's tasks and actors reach only its cluster, also in a Ray that hosts a real one."""

import os
import subprocess
import sys

import pytest

import dynamo_ray
from dynamo_ray.testing import InProcessCluster

pytestmark = pytest.mark.ray
KEY = "counted by a test's task"
DRIVER = """
import sys, dynamo_ray, ray
ray.init(sys.argv[1])
task = ray.remote(num_cpus=0)(lambda key: dynamo_ray.connect("real", timeout_s=30).exact.add(key))
ray.get(task.remote(sys.argv[2]), timeout=120)
"""


def test_tasks_and_actors_in_a_running_ray_are_isolated(real_cluster, monkeypatch):
    import ray

    monkeypatch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")  # this Ray is only on loopback

    def count():
        with dynamo_ray.connect("real", timeout_s=30) as client:
            return client.exact.add(KEY), os.environ.get("COLOR")

    class Counter:
        def count(self):
            return count(), ray.get(task.remote())

    red = {"runtime_env": {"env_vars": {"COLOR": "red"}}}
    task, actor = ray.remote(num_cpus=0)(count), ray.remote(num_cpus=0, **red)(Counter)
    address = ray.get_runtime_context().gcs_address
    with InProcessCluster():
        assert ray.get(task.remote(), timeout=120) == (1, None)
        assert ray.get(task.options(**red).remote(), timeout=120) == (2, "red")
        counter = actor.remote()
        assert ray.get(counter.count.remote(), timeout=120) == ((3, "red"), (4, "red"))
        subprocess.run([sys.executable, "-c", DRIVER, address, KEY], check=True, timeout=200)
        assert count() == (6, None)
    with pytest.raises(dynamo_ray.ClusterNotFoundError, match="hides"):
        ray.get(counter.count.remote(), timeout=120)
    ray.kill(counter)

    assert ray.get(task.remote(), timeout=120) == (1, None)  # the real store's first write
    with real_cluster.connect(timeout_s=30) as real:
        assert real.exact.get(KEY).value == b"1"
        real.exact.delete(KEY)
