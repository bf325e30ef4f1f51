"""Storage nodes and coordinators as Ray actors. This is the only package that imports ray.

Importing Ray is slow, and Ray ignores later changes to its environment variables. So other packages
access submodules as attributes, such as `actors.fleet`, which are imported only on first use.
"""

from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dynamo_ray.actors import additions, fleet, placement, pool, rolling_restart

__all__ = ["additions", "fleet", "placement", "pool", "rolling_restart"]


def __getattr__(name: str) -> ModuleType:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module(f"{__name__}.{name}")
