"""The pytest plugin. Every run of pytest loads it, so it imports the store only on first use."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from glob import glob
from typing import TYPE_CHECKING

import pytest

from dynamo_ray import testing
from dynamo_ray.testing import sources

if TYPE_CHECKING:
    from dynamo_ray.testing.cluster import InProcessCluster


@pytest.fixture
def dynamo_ray_cluster() -> Iterator[InProcessCluster]:
    """An empty cluster inside this process, which `dynamo_ray.connect` finds under any name."""
    with testing.InProcessCluster() as cluster:
        yield cluster


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    parser.getgroup("dynamo_ray").addoption(
        "--dynamo-ray-real-clusters",
        action="store_true",
        help="hide real clusters only while an in-process cluster runs, not for the whole run",
    )
    # pytest recompiles all modules of a package that has a plugin, which takes seconds in each new
    # environment. It has no public way to decline that.
    marked: set[str] = getattr(pluginmanager.rewrite_hook, "_must_rewrite", set())
    marked -= {"dynamo_ray", "dynamo_ray_cli"}


def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Hide the real clusters from a project that uses the in-process one, before its code runs."""
    if not early_config.known_args_namespace.dynamo_ray_real_clusters:
        testing._isolates_run = True
        guard = _Guard(early_config.getini("python_files"))
        guard.check(sources.files_under(_tops(early_config)))
        early_config.pluginmanager.register(guard)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Load the store if a test needs it, before any fixture has mocked what it imports.

    That also isolates a run that has the fixture although no Python file names it.
    """
    if sources.FIXTURE in getattr(item, "fixturenames", ()):
        _ = testing.InProcessCluster


class _Guard:
    """Isolates the run at the first file that uses the in-process cluster.

    Its hooks check the modules that the run imports, since a helper may be installed elsewhere.
    """

    def __init__(self, test_files: Sequence[str]) -> None:
        self._test_files = test_files
        self._checked: set[str] = set()
        self._cause = ""
        self._module_count = 0

    def check(self, files: Iterable[str]) -> None:
        for file in () if self._cause else files:
            if file not in self._checked and sources.uses_cluster(file, self._test_files):
                from dynamo_ray.testing.isolation import isolate_run

                self._cause = file
                isolate_run()
                return
            self._checked.add(file)

    def pytest_plugin_registered(self) -> None:  # also for each conftest.py
        if len(sys.modules) != self._module_count:
            self._module_count = len(sys.modules)
            self.check(sources.loaded_files())

    def pytest_collection_finish(self) -> None:
        self.check(sources.loaded_files())

    def pytest_report_header(self) -> list[str]:
        line = f"dynamo_ray: real clusters are hidden, as {self._cause} uses the in-process one"
        return [line] if self._cause else []


def _tops(config: pytest.Config) -> list[str]:
    """Return the paths of the project's code, the likeliest to use the in-process cluster first.

    The root always counts, because a run of one file has the same fixtures as a run of all, and
    because an argument may be the value of an option that pytest does not know yet.
    """
    here, root = config.invocation_params.dir, config.rootpath
    given = [here / one.partition("::")[0] for one in config.known_args_namespace.file_or_dir]
    usual = [path for one in config.getini("testpaths") for path in glob(str(root / one))]
    paths = *usual, *([*filter(os.path.exists, given)] or [here]), root
    return [os.path.abspath(one) for one in (*paths, *config.getini("pythonpath"))]
