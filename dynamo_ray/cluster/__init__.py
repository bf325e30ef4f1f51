"""Cluster management: start, attach, stop, data directories, node changes and Ray datasets."""

from typing import TYPE_CHECKING

from dynamo_ray.process import lazy_imports

if TYPE_CHECKING:
    from dynamo_ray.cluster.connecting.by_address import client_at, scan, status
    from dynamo_ray.cluster.handle import Cluster
    from dynamo_ray.cluster.lifecycle import attach, start
    from dynamo_ray.errors import ClusterNotFoundError

__all__ = ["Cluster", "ClusterNotFoundError", "attach", "client_at", "scan", "start", "status"]
__getattr__ = lazy_imports.names_from(
    __name__,
    {
        "connecting.by_address": ["client_at", "scan", "status"],
        "lifecycle": ["Cluster", "ClusterNotFoundError", "attach", "start"],
    },
)
