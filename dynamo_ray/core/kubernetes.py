"""Decides how a store on Kubernetes follows the values of its Helm chart (deploy/chart).

Before Helm changes any pod, a hook checks the new values with `refusal`, and records them. A loop
in the head's pod then brings the store to those values, one `next_step` at a time. The hook waits
until the pods that Helm will delete have no nodes, and until no member is being restarted
(`awaited`). cluster/kubernetes/ does the I/O for both.

The same loop replaces outdated storage pods (membership/pod_updates.py). New settings restart
the members in turn, so that step waits until all pods are new, and the hook waits for its mark in
the ConfigMap.
"""

from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from dynamo_ray.core.release import Release
from dynamo_ray.core.settings import MIB

JOIN_S = 60.0


class Values(NamedTuple):
    """The chart's values for the store.

    digest   identifies all values, also those of the pods
    disks    identifies the sizes and classes of the disks
    memory   that of a storage pod, such as 8Gi
    release  the name of the Helm release, which for a dependency is not that of the store
    """

    replicas: int
    n: int
    r: int
    w: int
    durability: str
    node_memory: str
    encrypt: str
    redis_port: str
    digest: str = ""
    disks: str = ""
    memory: str = ""
    release: str = ""

    def pods(self, name: str) -> list[str]:
        """Return the names of the storage pods, which are also their machines' names in Ray."""
        return [f"{name}-{ordinal}" for ordinal in range(self.replicas)]


class Image(NamedTuple):
    """The software in a container, and the Ray token that it was given.

    level       the protocol of its dynamo_ray
    ray_token   a short checksum of Ray's token, or "" if it has none
    user        the id of its user, who owns the files on the disks, or 0 if that is unknown
    """

    ray: str
    python: str
    version: str
    level: int
    ray_token: str = ""
    user: int = 0

    @property
    def release(self) -> Release:
        return Release(self.version, self.level)


class Pods(NamedTuple):
    """The StatefulSet of the storage pods, as it is before Helm changes it."""

    replicas: int
    disks: str = ""


class Report(NamedTuple):
    """The last report of the head's pod. It stays in Kubernetes after `helm uninstall`.

    image     that of the head's pod
    pods      the pods that have a node; empty until the store has been created
    level     the highest protocol that all nodes have had, which their data may need
    digest    that of the values which the head had read when it counted `pods`
    problem   why the store does not match its values yet, or ""
    used_mib  the memory that the fullest node uses, rounded down
    done      the digest of the values that the store and its pods match, or ""
    """

    image: Image
    pods: Sequence[str] = ()
    n: int = 0
    w: int = 0
    level: int = 0
    digest: str = ""
    problem: str = ""
    used_mib: int = 0
    done: str = ""


def refusal(
    name: str, values: Values, image: Image, report: Report | None, pods: Pods | None
) -> str:
    """Return why Helm must not apply `values` with this `image`, or "" if it may.

    `pods` is None for an install, which may find the disks and the `report` of an earlier one.
    """
    if not max(values.r, values.w) <= values.n <= values.replicas:
        return (
            f"r={values.r}, w={values.w}, n={values.n} and replicas={values.replicas} do not fit"
            " together; choose r and w up to n, and n up to replicas"
        )
    release = values.release or name
    reinstall = f"run `helm uninstall {release} --wait`, which keeps all data, and install again"
    if report is None or not report.pods:
        # Nothing tells which pods hold data. Nor could an upgrade mend a first install: it waits
        # for each new pod, and none is ready until all have joined.
        why = f"the head's pod has reported no store; see its log, or {reinstall}"
        return "" if pods is None else why
    if pods is not None and image[:2] != report.image[:2]:
        return (
            f"the image has Ray {image.ray} and Python {image.python}, which cannot join pods with"
            f" Ray {report.image.ray} and Python {report.image.python}; {reinstall}"
        )
    if pods is not None and not image.release.works_with(report.image.release):
        return (
            f"the image has dynamo-ray {image.version}, which cannot join pods with"
            f" {report.image.version}; {reinstall}, and give all client programs the new release"
        )
    if pods is not None and image.ray_token != report.image.ray_token:
        return f"the Secret with Ray's token is gone or has changed; put it back, or {reinstall}"
    if pods is not None and pods.disks != values.disks:
        return "the size and class of a disk cannot change; keep them, and expand the volume claims"
    afresh = f", or delete the ConfigMap {name}-state if the disks are gone" * (pods is None)
    if (values.n, values.w) != (report.n, report.w):
        return (
            f"the store has n={report.n} and w={report.w}, which cannot change; keep these values,"
            f" or restore a backup into a new release{afresh}"
        )
    if image.user and report.image.user not in (0, image.user):
        return (
            f"the store's files belong to user {report.image.user}, but the pods would run as"
            f" {image.user}; set podSecurityContext.runAsUser={report.image.user}, or restore a"
            f" backup into a new release{afresh}"
        )
    if image.level < report.level:
        return (
            f"the store's data needs protocol {report.level}, but dynamo-ray {image.version}"
            f" in the image has only {image.level}; use a newer image{afresh}"
        )
    if pods is None and (left_out := surplus(name, values, report.pods)):
        return (
            f"the disks of {', '.join(left_out)} hold data, but replicas={values.replicas} leaves"
            f" them out; install with the earlier number and lower it afterwards{afresh}"
        )
    return ""


def lack_of_room(limit: int, earlier: int, report: Report | None) -> str:
    """Return why the nodes' memory must not fall from `earlier` bytes to `limit`, or ""."""
    if report is None or limit >= earlier or limit > report.used_mib * MIB:
        return ""
    return (
        f"a node uses {report.used_mib:,} MiB, but would get only {limit // MIB:,} MiB and refuse"
        " new data; keep storage.memory and storage.nodeMemory, or first add replicas or delete"
        " keys"
    )


def unasked_changes(defaulted: Mapping[str, object], kept: Mapping[str, object]) -> str:
    """Return why Helm must not use the `defaulted` values in place of those `kept`, or "".

    The chart keeps the values that an upgrade leaves out, unless it is rendered without a
    connection to Kubernetes, as by `helm template`. It then has only their defaults.
    """
    changed = [path for path, value in defaulted.items() if kept.get(path, value) != value]
    if not changed:
        return ""
    earlier = ", ".join(f"{path}={kept[path]!r}" for path in changed)
    return (
        f"the store has {earlier}, which would fall back to the defaults, because the chart was"
        " rendered without a connection to Kubernetes; set each of these values"
    )


def awaited(name: str, values: Values, pods: Pods, report: Report | None, is_applying: bool) -> str:
    """Return what Helm must wait for before it changes the pods, or "" if it may go on."""
    if is_applying:
        return "the members have restarted with their new settings"
    if report is None or not report.pods:
        return "the head's pod reports the store"
    if left := surplus(name, values, report.pods):
        return f"{', '.join(left)} hold no data"
    # Under the earlier values, the head may be giving a node to a pod that has none yet.
    if values.replicas < pods.replicas and report.digest != values.digest:
        return "the head's pod has read the new values"
    return ""


def surplus(name: str, values: Values, pods: Sequence[str]) -> list[str]:
    """Return those of `pods` that Kubernetes deletes under `values`."""
    return sorted({*pods} - {*values.pods(name)})


def may_be_absent(with_data: int, waited_s: float) -> int:
    """Return how many storage pods may be missing when a head with an empty disk starts the store.

    `start` then looks for the cluster on the pods' disks. If it saw none of them, it would create a
    new one. But one pod may never come, if it was lost together with the head's host.
    `with_data` counts the pods that had a node in the last report.
    """
    return int(with_data > 2 and waited_s >= JOIN_S)


class Seen(NamedTuple):
    """The state of the running store, as the head's pod sees it.

    pods_by_node    the pod of each node
    drained         the nodes of weight 0, as after an interrupted removal
    is_moving       whether a node has yet to get partitions, as after an interrupted addition
    is_full         whether a node has reached the limit of its memory
    is_updated      whether all storage pods were made from the current values
    is_ready        whether they are all ready
    has_memory      whether the nodes have been given the current limit of their memory
    lacks_room      why that limit would stop writes, or ""
    is_applied      whether the other settings of the current values and image have been applied
    is_applying     whether the head's pod has ended in the step that applies them
    has_failed      whether that step has failed
    """

    pods_by_node: Mapping[str, str]
    is_healthy: bool = True
    drained: Sequence[str] = ()
    is_moving: bool = False
    is_full: bool = False
    is_updated: bool = True
    is_ready: bool = True
    has_memory: bool = True
    lacks_room: str = ""
    is_applied: bool = True
    is_applying: bool = False
    has_failed: bool = False


class Step(Enum):
    REPLACE_POD = auto()
    START = auto()
    SET_MEMORY = auto()
    ADD_NODE = auto()
    REFILL_NODE = auto()
    REMOVE_NODE = auto()
    FINISH_MOVES = auto()
    APPLY_SETTINGS = auto()
    WAIT = auto()
    DONE = auto()


def next_step(name: str, values: Values, seen: Seen | None) -> tuple[Step, list[str]]:
    """Return what to do next, and with which nodes or pods. `seen` is None if no member answers."""
    if seen is None:
        return Step.START, []
    # A share of the new pods' memory may be too little for the old pods. But a full node needs
    # its higher limit at once.
    if not seen.has_memory and not seen.lacks_room and (seen.is_updated or seen.is_full):
        return Step.SET_MEMORY, []
    if seen.is_applying:
        return Step.APPLY_SETTINGS, []
    pods = [*seen.pods_by_node.values()]
    leaving = surplus(name, values, pods)
    # Nodes are added and refilled first, so that a removal always leaves enough for N copies.
    if missing := [pod for pod in values.pods(name) if pod not in pods]:
        return Step.ADD_NODE, missing
    if staying := [node for node in seen.drained if seen.pods_by_node[node] not in leaving]:
        return Step.REFILL_NODE, staying[:1]
    if leaving:
        nodes = [node for node, pod in seen.pods_by_node.items() if pod in leaving]
        return Step.REMOVE_NODE, sorted(nodes)[-1:]
    if seen.is_moving:
        return Step.FINISH_MOVES, []
    if seen.is_applied:
        return (Step.DONE if seen.has_memory else Step.WAIT), []
    # New settings restart the members in turn. While pods are being replaced too, two owners of a
    # key could be down at once. A failed attempt may have left a member stopped, which only the
    # next one starts, so that one does not wait for health.
    is_safe = seen.is_updated and (seen.has_failed or (seen.is_ready and seen.is_healthy))
    return (Step.APPLY_SETTINGS if is_safe else Step.WAIT), []
