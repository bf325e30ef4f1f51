"""A flag in Ray's key-value store: whether a running cluster keeps one coordinator per node."""

from dynamo_ray.ray_adapter import ray_internals

NAMESPACE = b"dynamo_ray/pool"


def is_automatic(cluster_id: bytes) -> bool:
    return bool(ray_internals.kv_get(cluster_id.hex(), namespace=NAMESPACE))


def set_automatic(cluster_id: bytes, is_on: bool) -> None:
    if is_on:
        ray_internals.kv_put(cluster_id.hex(), b"auto", namespace=NAMESPACE)
    else:
        ray_internals.kv_del(cluster_id.hex(), namespace=NAMESPACE)
