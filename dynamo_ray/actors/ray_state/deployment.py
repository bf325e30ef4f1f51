"""Keeps a cluster's deployment id (wire/deployments.py) in Ray's key-value store.

The first member that asks makes the id. It lasts as long as the Ray cluster, in which a name runs
only once at a time.
"""

import os

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.ray_adapter import ray_internals

NAMESPACE = b"dynamo_ray/deployment"
ID_BYTES = 8


def id_of(config: ClusterConfig) -> bytes:
    """Return the cluster's deployment id in this Ray cluster."""
    key, new = f"{config.name}/{config.cluster_id.hex()}", os.urandom(ID_BYTES)
    ray_internals.kv_put(key, new, NAMESPACE, overwrite=False)
    return ray_internals.kv_get(key, NAMESPACE) or new
