"""Runs Ray's autoscaler in the head's pod, and starts and deletes the pods that it orders."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

HEAD_ID = "f" * 51 + "0" * 5  # what Ray's fake provider calls the head


def group(name, at_least=0, market="on-demand"):
    sizes = {"min_workers": at_least, "max_workers": 1, "resources": {"CPU": 0, name: 1}}
    return {name: {"node_config": {}, "labels": {"ray.io/market-type": market}, **sizes}}


def config(groups, address):
    flags = "use_node_id_as_ip", "disable_node_updaters", "disable_launch_config_check"
    provider = {"type": "external", "module": "tests.system.pods.provider.Provider"}
    steps = "initialization setup head_setup worker_setup head_start_ray worker_start_ray"
    head = {"resources": {"CPU": 0}, "node_config": {}, "max_workers": 0}
    return {
        "cluster_name": "pods",
        "provider": {**provider, "gcs_address": address, **dict.fromkeys(flags, True)},
        "available_node_types": {"ray.head.default": head, **groups},
        "head_node_type": "ray.head.default",
        "max_workers": len(groups),
        "idle_timeout_minutes": 0.2,
        "upscaling_speed": 10,
        "cluster_synced_files": [],
        **{name: {} for name in ("auth", "docker", "file_mounts")},
        **{f"{step}_commands": [] for step in steps.split()},
    }


def identity(name):
    return {"RAY_CLOUD_INSTANCE_ID": name, "RAY_OVERRIDE_NODE_ID_FOR_TESTING": name}


@contextmanager
def autoscaled(platform, groups):
    """Yield a dict that has the running worker pods."""
    env = {"RAY_FAKE_CLUSTER": 1, "RAY_enable_autoscaler_v2": 1, **identity(HEAD_ID)}
    head = platform.new_head("--autoscaling-config=/tmp/config.yaml", **env)
    (head.host.folder / "tmp/config.yaml").write_text(json.dumps(config(groups, platform.ray)))
    (orders := head.host.folder / "tmp/orders").mkdir()
    head.start().joined()
    pods, stopping = {}, threading.Event()

    def serve():
        while not stopping.wait(0.5):
            wanted = {path.name for path in orders.iterdir()}
            for name in wanted - pods.keys():
                kind, resources, labels = json.loads((orders / name).read_text())
                env = {"RAY_NODE_TYPE_NAME": kind, "RAY_OVERRIDE_RESOURCES": json.dumps(resources)}
                text = ",".join(map("=".join, labels.items()))
                pods[name] = platform.worker(text, **env, **identity(name))
            for name in pods.keys() - wanted:
                pods.pop(name).delete()

    with ThreadPoolExecutor(1) as thread:
        serving = thread.submit(serve)
        try:
            yield pods
        finally:
            stopping.set()
        serving.result()
