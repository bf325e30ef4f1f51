"""The pytest plugin. Every run of pytest loads it, so it imports the store only on first use."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest

from dynamo_ray import testing

if TYPE_CHECKING:
    from dynamo_ray.testing.cluster import InProcessCluster


@pytest.fixture
def dynamo_ray_cluster() -> Iterator[InProcessCluster]:
    """An empty cluster inside this process, which `dynamo_ray.connect` finds under any name."""
    with testing.InProcessCluster() as cluster:
        yield cluster


def pytest_collection_finish(session: pytest.Session) -> None:
    """Load the store if a test needs it, before any fixture has mocked what it imports."""
    if any("dynamo_ray_cluster" in getattr(one, "fixturenames", ()) for one in session.items):
        with suppress(ImportError):  # the fixture raises it again, and only its tests fail
            _ = testing.InProcessCluster


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    """Keep pytest from rewriting the store's assertions. This hook runs before any conftest.py.

    pytest recompiles all modules of a package that has a plugin, which takes seconds in each new
    environment. It has no public way to decline that.
    """
    marked: set[str] = getattr(pluginmanager.rewrite_hook, "_must_rewrite", set())
    marked -= {"dynamo_ray", "dynamo_ray_cli"}
