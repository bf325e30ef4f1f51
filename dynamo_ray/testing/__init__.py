"""A cluster inside a test's process, for testing applications without Ray (docs/using/testing.md).

    with dynamo_ray.testing.InProcessCluster() as cluster:  # or the fixture `dynamo_ray_cluster`
        client = dynamo_ray.connect("shop")
        client.put("cache:7", b"ada", ttl_s=60)
        cluster.advance(61)

Imports are lazy, because every run of pytest loads this package.
"""

import builtins
import os
import socket
import sys
from types import ModuleType
from typing import TYPE_CHECKING, Any

from dynamo_ray.process import lazy_imports

if TYPE_CHECKING:
    from dynamo_ray.testing.cluster import InProcessCluster
    from dynamo_ray.testing.isolation import isolate

__all__ = ["InProcessCluster", "isolate"]
_isolates_run = False  # set by pytest's plugin: loading the cluster hides the real ones for good
_load = lazy_imports.names_from(
    __name__, {"cluster": ["InProcessCluster"], "isolation": ["isolate"]}
)


def __getattr__(name: str) -> Any:
    if name in __all__ and f"{__name__}.cluster" not in sys.modules:
        if mocked := _mocked():  # the store's modules would keep the mocks for ever
            raise ImportError(
                f"the in-process cluster cannot be loaded while {mocked} are mocked or disabled;"
                " call dynamo_ray.testing.isolate() at the top of conftest.py, which loads it"
            )
        _load("InProcessCluster")
        from dynamo_ray.testing.isolation import is_in_unittest, isolate_run

        if _isolates_run or is_in_unittest():
            isolate_run()
    return _load(name)


def _mocked() -> str:
    if not isinstance(os, ModuleType) or hasattr(builtins.open, "mock_calls"):
        return "files"
    try:
        with socket.socket() as one:
            return "" if isinstance(one.fileno(), int) else "sockets"
    except Exception as error:  # each library that blocks sockets has an error of its own
        return f"sockets ({type(error).__name__})"
