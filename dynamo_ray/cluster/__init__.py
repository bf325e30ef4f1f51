"""Cluster management: start, attach, stop, data directories, node changes and Ray datasets."""

from typing import TYPE_CHECKING

from dynamo_ray.process.lazy_imports import names_from

if TYPE_CHECKING:
    from dynamo_ray.cluster.lifecycle import Cluster, attach, client_at, scan, start, status
    from dynamo_ray.errors import ClusterNotFoundError

__all__ = [
    "Cluster",
    "ClusterNotFoundError",
    "attach",
    "client_at",
    "scan",
    "start",
    "status",
]
__getattr__ = names_from(__name__, {"lifecycle": __all__})
