"""Ray's head, where all members run if a cluster has neither machine labels nor `spread`."""

import ray

from dynamo_ray.actors.ports import bind_error
from dynamo_ray.actors.ray_cluster.scheduling import HEAD
from dynamo_ray.ray_adapter import ray_internals


def _addresses(only_head: bool = False) -> set[str]:
    nodes = ray_internals.nodes() if ray.is_initialized() else []
    alive = (one for one in nodes if one["Alive"])
    return {one["NodeManagerAddress"] for one in alive if HEAD in one["Resources"] or not only_head}


def has_workers() -> bool:
    """Return whether the Ray cluster has other machines than its head."""
    return len(_addresses()) > 1


def is_here() -> bool:
    """Return whether this process runs on the machine of Ray's head."""
    return any(bind_error(address, 0) is None for address in _addresses(only_head=True))


def is_elsewhere() -> bool:
    """Return whether this process is connected to a Ray whose head is another machine."""
    return bool(_addresses(only_head=True)) and not is_here()


def joinable_address() -> str:
    """Return the head's address, or "" if Ray is on loopback or ends with this process."""
    address = min(_addresses(only_head=True) - {"127.0.0.1", "::1"}, default="")
    return "" if not address or ray_internals.started_ray() else address
