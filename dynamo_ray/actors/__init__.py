"""Storage nodes and coordinators as Ray actors. This is the only package that imports ray.

    node.py, coordinator.py   the two actor classes; member.py is their base
    pool.py                   the size of the coordinator pool
    fleet/                    creating, finding and stopping the actors of a cluster
    keeper/                   restarting the actors that die

Importing Ray is slow, and Ray ignores later changes to its environment variables. So other packages
access submodules as attributes, such as `actors.fleet`, which are imported only on first use.
"""

from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dynamo_ray.actors import fleet, pool
    from dynamo_ray.actors.ray_cluster import placement
    from dynamo_ray.actors.ray_state import additions, ray_key
    from dynamo_ray.actors.upgrading import rolling_restart

__all__ = ["additions", "fleet", "placement", "pool", "ray_key", "rolling_restart"]
_FOLDERS = {
    "additions": "ray_state.",
    "ray_key": "ray_state.",
    "placement": "ray_cluster.",
    "rolling_restart": "upgrading.",
}


def __getattr__(name: str) -> ModuleType:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module(f"{__name__}.{_FOLDERS.get(name, '')}{name}")
