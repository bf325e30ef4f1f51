"""The pytest plugin. Every run of pytest loads it, so it imports the store only on first use."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from fnmatch import fnmatch
from glob import glob
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from dynamo_ray import testing

if TYPE_CHECKING:
    from dynamo_ray.testing.cluster import InProcessCluster

USE = re.compile(rb"\bdynamo_ray_cluster\b|\bInProcessCluster\(")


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
    """Hide the real clusters from a suite that uses the in-process one, before its code runs."""
    if early_config.known_args_namespace.dynamo_ray_real_clusters:
        return
    testing._isolates_run = True
    is_loaded = "dynamo_ray.testing.cluster" in sys.modules  # as by another plugin
    if is_loaded or any(map(_uses_cluster, _files_of_suite(early_config))):
        from dynamo_ray.testing.isolation import isolate_run

        isolate_run()


def pytest_itemcollected(item: pytest.Item) -> None:
    """Load the store if a test needs it, before any fixture has mocked what it imports.

    That also isolates a run whose tests have the fixture only through other code.
    """
    if "dynamo_ray_cluster" in getattr(item, "fixturenames", ()):
        _ = testing.InProcessCluster


def _uses_cluster(file: Path) -> bool:
    with suppress(OSError):
        return bool(USE.search(file.read_bytes()))
    return False


def _files_of_suite(config: pytest.Config) -> Iterator[Path]:
    """Yield the test files of this run, of `testpaths`, and all that share a conftest.py with them.

    The others count because a run of one file has the same fixtures as a run of all.
    """
    here, root = config.invocation_params.dir, config.rootpath
    usual = [path for one in config.getini("testpaths") for path in glob(str(root / one))]
    given = [one.partition("::")[0] for one in config.known_args_namespace.file_or_dir]
    if not given and not (usual and here == root):
        given = ["."]
    tops = set()
    for path in (Path(os.path.abspath(here / one)) for one in (*given, *usual)):
        above = (one for one in path.parents if one.is_relative_to(root))
        tops.add([path, *(one for one in above if os.path.isfile(one / "conftest.py"))][-1])
    wanted, skipped = (
        ["conftest.py", *config.getini("python_files")],
        config.getini("norecursedirs"),
    )
    for top in tops:
        yield top
        for folder, folders, names in top.walk():
            is_environment = "pyvenv.cfg" in names or "conda-meta" in folders
            folders[:] = [x for x in folders if not (is_environment or _matches(x, skipped))]
            yield from (folder / name for name in names if _matches(name, wanted))


def _matches(name: str, patterns: list[str]) -> bool:
    return any(fnmatch(name, one) for one in patterns)
