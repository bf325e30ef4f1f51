"""The pytest plugin. Every run of pytest loads it, so it imports the store only on first use."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from dynamo_ray.testing.cluster import InProcessCluster


@pytest.fixture
def dynamo_ray_cluster() -> Iterator[InProcessCluster]:
    """An empty cluster inside this process, which `dynamo_ray.connect` finds under any name."""
    from dynamo_ray.testing.cluster import InProcessCluster

    with InProcessCluster() as cluster:
        yield cluster


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    """Keep pytest from rewriting the store's assertions. This hook runs before any conftest.py.

    pytest recompiles all modules of a package that has a plugin, which takes seconds in each new
    environment. It has no public way to decline that.
    """
    marked: set[str] = getattr(pluginmanager.rewrite_hook, "_must_rewrite", set())
    marked -= {"dynamo_ray", "dynamo_ray_cli"}
