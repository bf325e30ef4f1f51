"""Reads the StatefulSet of the storage pods, and those pods."""

from typing import NamedTuple

from dynamo_ray.cluster.kubernetes.api import Api, Object
from dynamo_ray.core.membership.pod_updates import Pod

DIGEST, DISKS = "dynamo-ray/values", "dynamo-ray/disks"  # its annotations


class StorageSet(NamedTuple):
    """The StatefulSet `name`.

    digest, disks   those of its values
    revision        that of its pods' template, or "" until Kubernetes has seen its last change
    is_updated      whether it has `replicas` pods, all of that revision
    is_ready        whether they are all ready
    """

    name: str
    replicas: int = 0
    digest: str = ""
    disks: str = ""
    revision: str = ""
    is_updated: bool = False
    is_ready: bool = False


def read(api: Api, name: str) -> StorageSet | None:
    if (found := api.get("statefulsets", name)) is None:
        return None
    metadata, replicas = found["metadata"], found["spec"]["replicas"]
    noted, status = metadata.get("annotations", {}), found.get("status", {})
    if status.get("observedGeneration") != metadata.get("generation"):
        status = {}
    return StorageSet(
        name,
        replicas,
        noted.get(DIGEST, ""),
        noted.get(DISKS, ""),
        status.get("updateRevision", ""),
        is_updated=status.get("replicas") == status.get("updatedReplicas") == replicas,
        is_ready=status.get("readyReplicas") == replicas,
    )


def pods_of(api: Api, storage: StorageSet) -> list[Pod]:
    names = (f"{storage.name}-{ordinal}" for ordinal in range(storage.replicas))
    return [_pod(name, api.get("pods", name), storage.revision) for name in names]


def _pod(name: str, found: Object | None, revision: str) -> Pod:
    if found is None:  # its successor will be up to date
        return Pod(name, "", is_ready=False)
    metadata, conditions = found["metadata"], found["status"].get("conditions", [])
    return Pod(
        name,
        metadata["uid"],
        is_updated=metadata["labels"].get("controller-revision-hash") == revision,
        is_ready=any(one["type"] == "Ready" and one["status"] == "True" for one in conditions),
        is_ending="deletionTimestamp" in metadata,
    )
