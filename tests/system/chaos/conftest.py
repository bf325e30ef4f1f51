"""Fixtures of the chaos drills. They are listed in docs/internals/faults.md."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.system.chaos import table
from tests.system.chaos.clusters import DrillCluster, hurt
from tests.system.chaos.drills import DrillResult

DRILLED = pytest.StashKey[list[DrillResult]]()


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("chaos")


@pytest.fixture(scope="module")
def cluster(folder: Path) -> Iterator[DrillCluster]:
    """Five nodes and two coordinators on a new Ray cluster."""
    with hurt(folder, "chaos") as started:
        yield started


@pytest.fixture
def keep(pytestconfig: pytest.Config) -> Callable[[DrillResult], DrillResult]:
    """A function that adds a drill's result to the final table. Call it before asserting."""

    def kept(drilled: DrillResult) -> DrillResult:
        pytestconfig.stash.setdefault(DRILLED, []).append(drilled)
        return drilled

    return kept


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    drilled = config.stash.get(DRILLED, [])
    if not drilled:
        return
    terminalreporter.section("drills")
    terminalreporter.write_line(table.markdown(drilled))
    if path := config.getoption("chaos_json"):
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        Path(path).write_text(json.dumps([one.to_dict() for one in drilled], indent=1))
