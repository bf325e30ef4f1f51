"""A cluster inside a test's process, for testing applications without Ray (docs/using/testing.md).

    with dynamo_ray.testing.InProcessCluster() as cluster:  # or the fixture `dynamo_ray_cluster`
        client = dynamo_ray.connect("shop")
        client.put("session:7", b"ada", ttl_s=60)
        cluster.advance(61)

Imports are lazy, because every run of pytest loads this package.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dynamo_ray.process.lazy_imports import names_from

if TYPE_CHECKING:
    from dynamo_ray.testing.cluster import InProcessCluster
    from dynamo_ray.testing.isolation import isolate

__all__ = ["InProcessCluster", "isolate"]
__getattr__ = names_from(__name__, {"cluster": ["InProcessCluster"], "isolation": ["isolate"]})
