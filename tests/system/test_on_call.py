"""The drill of an engineer on call, who has one forwarded port and must find two culprits."""

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest
import ray

import dynamo_ray
from dynamo_ray.actors.ray_cluster.local_ray import reachable
from tests.cli.conftest import dr as dr  # a fixture
from tests.support.forwarding import forwarded

pytestmark = [pytest.mark.ray, pytest.mark.extended]
JOB = """
import sys, time, ray, dynamo_ray
dynamo_ray.attach("on-call")  # joins Ray as a job of its own

@ray.remote(num_cpus=0)
class Worker:
    def __init__(self):
        self.client = dynamo_ray.connect("on-call", timeout_s=10)

    def fill(self):
        try:
            for at in range(10_000):
                keys = [f"frames:{{at}}:{{one}}" for one in range(40)]
                self.client.put_many(dict.fromkeys(keys, bytes(50_000)))
                time.sleep(0.02)
        except dynamo_ray.BatchError as error:
            return str(error)

    def hammer(self):
        while True:
            self.client.get("config:flags")

    def shop(self):
        for at in range(10**9):
            self.client.get(f"cart:{{at}}")
            time.sleep(0.02)

worker = Worker.remote()
ray.get(worker.__ray_ready__.remote())
work = worker.{method}.remote()
print("job", ray.get_runtime_context().get_job_id(), {result} flush=True)
sys.stdin.read()
"""


def started(stack, method):
    source = JOB.format(method=method, result="ray.get(work)," if method == "fill" else "")
    environment = os.environ | {"RAY_ADDRESS": reachable(ray.get_runtime_context().gcs_address)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    job = stack.enter_context(
        subprocess.Popen([sys.executable, "-c", source], env=environment, **pipes)
    )
    stack.callback(job.kill)
    return job


def test_commands_name_the_prefix_the_key_and_the_job(ray_here, tmp_path, monkeypatch, dr):
    with ExitStack() as stack:
        cluster = stack.enter_context(
            dynamo_ray.start("on-call", nodes=3, data_dir=tmp_path, node_memory="300MB")
        )
        with cluster.connect(timeout_s=10) as client:
            client.put_many({f"cart:{at}": b"{}" for at in range(2000)} | {"config:flags": b""})
        jobs = [started(stack, method) for method in ("fill", "hammer", "shop")]
        filler, hammerer, _ = (next(x for x in job.stdout if x.startswith("job ")) for job in jobs)
        assert "dynamo-ray usage" in filler
        coordinator = cluster.status().coordinators[0]["address"]
        monkeypatch.setenv("DYNAMO_RAY_TOKEN", cluster.read_only_token)
        with forwarded(monkeypatch, [coordinator]) as address:
            status, usage, activity = (
                dr(command, "--json", "--address", address).json
                for command in ("status", "usage", "activity")
            )
    assert "full" in {node["state"] for node in status["nodes"]}
    assert usage["prefixes"][0]["prefix"] == "frames:" and not usage["notes"]
    hottest = activity["keys"][0]
    assert (hottest["key"], hottest["client"]["job"]) == ("config:flags", hammerer.split()[1])
    assert hottest["client"]["actor"].startswith("Worker ") and len(activity["clients"]) == 2
