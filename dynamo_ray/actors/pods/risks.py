"""Finds out whether a node's disk or machine can be taken away faster than its data is copied."""

import os
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

import ray

from dynamo_ray.actors.ray_cluster import placement, scheduling
from dynamo_ray.actors.ray_cluster.placement import TASK_S
from dynamo_ray.core.membership.machines import RAY_MARKET, is_spot
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.sites import UNKNOWN_ZONE
from dynamo_ray.errors import UnavailableError
from dynamo_ray.process.mounts import MOUNTS, mount_of
from dynamo_ray.profiles.pod import pods_here
from dynamo_ray.ray_adapter import ray_internals
from dynamo_ray.server.ray_worker import RAYLET, warnings_for_disk

EPHEMERAL = (
    "the data is on a disk that ends with its pod, so pods that end together can lose it; use a"
    " persistent volume, or replace one pod at a time, paced by `dynamo-ray ready`"
)
SPOT = (
    "the data is on a spot worker, and the cloud can take several of those at once, which loses"
    " data; use on-demand machines, or keep backups"
)
AUTOSCALED = (
    "the data is on a worker of Ray's autoscaler, which takes several at once if max_workers"
    " (maxReplicas) is lowered, and that loses data; to shrink, run `dynamo-ray node remove`, and"
    " wait until the idle worker has left"
)
UNKNOWN_MARKET = (
    "Ray does not say whether the machine is a spot worker, so it counts as on-demand; start Ray on"
    f" each worker with the label {RAY_MARKET}=spot or {RAY_MARKET}=on-demand"
)
UNKNOWN_CLAIM = (
    "a pod cannot see whether its volume outlives it; make sure that the data is on a"
    " `persistentVolumeClaim`, as the claim of an `ephemeral` volume is deleted with the pod"
)
RETRY_S, MAX_RETRY_S = 10.0, 3600.0
# An autoscaler sets one of these for its workers. KubeRay does so even without one.
AUTOSCALER_VARIABLES = ("RAY_NODE_TYPE_NAME", "RAY_OVERRIDE_RESOURCES")


def risks_of(folder: Path, labels: Mapping[str, str]) -> list[str]:
    """Return the warnings for a node in this process, whose data directory is `folder`."""
    found = {EPHEMERAL: is_ephemeral(folder), SPOT: is_spot(labels)}
    return [text for text, applies in found.items() if applies]


def unknown_risks(member: Member, folder: Path, labels: Mapping[str, str]) -> list[str]:
    """Return what the operator must set or check, because the platform does not tell."""
    has_market = is_spot(labels) or labels.get(RAY_MARKET, "").lower() == "on-demand"
    found = {
        UNKNOWN_MARKET: member.machine and not has_market,
        UNKNOWN_ZONE: member.machine and not member.zone,
        UNKNOWN_CLAIM: is_in_kubernetes() and not is_ephemeral(folder),
    }
    return [text for text, applies in found.items() if applies]


def is_in_kubernetes() -> bool:
    return bool(os.environ.get("KUBERNETES_SERVICE_HOST"))


def is_ephemeral(folder: Path) -> bool:
    """Return whether `folder` is in memory, in a container's own files, or in an emptyDir."""
    kind, source = mount_of(folder, MOUNTS)
    return kind in ("overlay", "tmpfs", "ramfs") or "kubernetes.io~empty-dir" in source


def disk_warnings_by_ray_node(folder: Path) -> dict[str, list[str]]:
    """Return the warnings for data in `folder`, by the id of each Ray node that answers."""
    with suppress(ray.exceptions.RayError):  # a missing warning must not prevent a start
        return dict(placement.do_on_each(own_disk_warnings, folder))
    return {}


def own_disk_warnings(folder: Path) -> tuple[str, list[str]]:
    ray_node = ray.get_runtime_context().get_node_id()
    return ray_node, warnings_for_disk(folder, os.environ.get(RAYLET, ""))


def head_disk_warnings(folder: Path) -> list[str]:
    """Return the warnings for data in `folder` on Ray's head."""
    nodes = ray_internals.nodes() if ray.is_initialized() else []
    heads = [one["NodeID"] for one in nodes if one["Alive"] and placement.HEAD in one["Resources"]]
    if not heads:
        return []
    for pod in pods_here():  # a task would first have to start a worker
        if pod.ray_node == heads[0]:
            return warnings_for_disk(folder, pod.raylet)
    return disk_warnings_by_ray_node(folder).get(heads[0], [])


def is_autoscaled(pause: Callable[[float], bool]) -> bool:
    """Return whether an autoscaler can end this machine. Asks until `pause` returns True."""
    if not any(map(os.environ.get, AUTOSCALER_VARIABLES)):
        return False
    pause_s = RETRY_S
    while (answer := has_autoscaler()) is None and not pause(pause_s):
        pause_s = min(2 * pause_s, MAX_RETRY_S)
    return bool(answer)


def has_autoscaler() -> bool | None:
    """Ask Ray's head whether an autoscaler can end machines. Return None without an answer."""

    # A nested function is pickled by value, so the head needs no particular release.
    def look() -> bool:
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):
                line = path.read_text(errors="replace")
                if not re.search(r"/autoscaler/\w+/monitor\.py\0", line):
                    continue
                if not (found := re.search(r"--autoscaling-config=([^\0]+)", line)):
                    return False
                # The provider `local` has a fixed list of machines, which keep their disks.
                return not re.search(r"\btype\W+local\b", Path(found[1]).expanduser().read_text())
        return "RAY_USAGE_STATS_KUBERAY_IN_USE" in os.environ  # it runs in another container

    try:
        call = scheduling.task(look, scheduling.ON_HEAD).remote()
    except UnavailableError:
        return None
    try:
        return bool(ray.get(call, timeout=TASK_S))
    except ray.exceptions.RayError, TimeoutError:
        ray.cancel(call, force=True)
        return None
