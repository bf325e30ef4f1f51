"""The process that `dynamo-ray ready` starts, to wait until all clusters in Ray are healthy.

Joining Ray takes seconds and leaves a job in its tables, so this is not done for each probe.
"""

import os
import threading
import time
from contextlib import suppress
from dataclasses import replace

import ray

from dynamo_ray.actors import fleet
from dynamo_ray.actors.ray_cluster import attaching, local_ray
from dynamo_ray.core.autoscaling.readiness import readiness
from dynamo_ray.core.autoscaling.verdict import Readiness
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.errors import ClusterNotFoundError, DynamoError
from dynamo_ray.profiles.files import load_all
from dynamo_ray.profiles.pod import OTHER_VARIABLES, Pod, pod_of
from dynamo_ray.ray_adapter import ray_internals, ray_options

POLL_S, MAX_POLL_S = 0.5, 2.0
CONFIRMATIONS = 2  # the statuses of one round are not of one moment


def main(raylet: str, variables: str = "") -> None:
    """Save a verdict on the pod of `raylet` every few seconds, until its clusters are healthy.

    A pod without a node is checked for ever, because it may be the spare for the next lost one.
    `variables` is the checksum of the probe whose environment this process has.
    """
    if (pod := pod_of(raylet)) is None:
        return
    threading.Thread(target=_end_with, args=(pod,), daemon=True).start()
    began, healthy = time.monotonic(), 0
    while True:
        try:
            if not attaching.is_attached():
                _join(pod)
            verdict, nodes = _check(pod)
        except (DynamoError, ray.exceptions.RayError) as error:
            if not attaching.is_attached() and pod.request() not in (None, variables):
                os._exit(OTHER_VARIABLES)
            verdict, nodes = Readiness(False, str(error)), []
        healthy = 0 if verdict.problem else healthy + 1
        if not 0 < healthy < CONFIRMATIONS:
            pod.save(verdict, nodes)
        if healthy >= CONFIRMATIONS and nodes:
            os._exit(0)  # disconnecting from Ray would take time
        pause_s = min(MAX_POLL_S, POLL_S + (time.monotonic() - began) / 30)
        time.sleep(POLL_S if healthy == 1 else pause_s)


def _join(pod: Pod) -> None:
    """Connect to the pod's Ray. If `dynamo-ray start` launched it, a profile names its token."""
    address, instances = pod.ray_address, []
    with suppress(DynamoError, OSError, RuntimeError):  # a pod needs no profiles, and no home
        instances = [dict(one.ray) for one in load_all() if "token_path" in one.ray]
    for instance in instances:
        if pod.folder.resolve().is_relative_to(os.path.realpath(instance["temp_dir"])):
            local_ray.use(instance)
            address = instance.get("address", address)
    ray_internals.reread_token_settings()  # the token's file may have been corrected
    attaching.attach_ray(address, ray_options.QUIET)


def _end_with(pod: Pod) -> None:
    while pod_of(pod.raylet) == pod:
        time.sleep(MAX_POLL_S)
    os._exit(0)


def _check(pod: Pod) -> tuple[Readiness, list[int]]:
    """Return the worst verdict of any cluster, and the process ids of the pod's nodes."""
    verdicts, pids = [], list[int]()
    for cluster in fleet.registry.clusters():
        statuses = fleet.polling.describe(fleet.registry.members(cluster), fleet.timeouts.POLL_S)
        answering = [name for name, one in statuses.items() if "view" in one]
        if not answering:
            raise ClusterNotFoundError(f"no member of cluster {cluster!r} is up")
        view = fleet.polling.merged(View(), statuses.values())
        info = replace(fleet.lookup.locate(cluster, answering), view=view)
        homes = fleet.cluster_info.coordinator_homes(info)
        here = {name: one for name, one in statuses.items() if one.get("ray_node") == pod.ray_node}
        is_ready, problem = readiness(placed(info.config, view), statuses, here, homes)
        if problem:
            verdicts.append(Readiness(is_ready, f"cluster {cluster}: {problem}"))
        pids += [one["pid"] for one in here.values()]
    return min(verdicts, default=Readiness(True)), pids
