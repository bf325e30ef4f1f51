"""Checks which tests the markers leave to `make test`, to CI and to a release."""

import json
import re
import subprocess
import sys

import pytest

from tests.architecture.modules import ROOT

pytestmark = pytest.mark.extended

COLLECT = """
import json, sys, pytest

class Lister:
    def pytest_collection_finish(self, session):
        marks = {item.nodeid: [mark.name for mark in item.iter_markers()] for item in session.items}
        json.dump(marks, open(sys.argv[1], "w"))

sys.exit(pytest.main(["--collect-only", "-qqq"], [Lister()]))
"""
# Guards, mutants, stored formats and models. The search with random seeds is no guard itself.
PROTECTING = re.compile(
    r"tests/sim/guards/(?!test_coverage)|/test_guards\.py|mutant|inject.*bug|bug.*inject"
    r"|tests/stored/|test_specs\.py"
)


@pytest.fixture(scope="module")
def marks(tmp_path_factory):
    """The markers of each test, by its id."""
    file = tmp_path_factory.mktemp("markers") / "marks.json"
    subprocess.run([sys.executable, "-c", COLLECT, file], cwd=ROOT, check=True, timeout=280)
    return json.loads(file.read_text())


def test_make_test_runs_a_part_of_every_package(marks):
    packages = {"cli", *(file.parent.name for file in ROOT.glob("dynamo_ray/*/__init__.py"))}
    quick = [test for test, its in marks.items() if not {"extended", "ray", "slow"} & {*its}]
    tested = {test.split("/")[1] for test in marks} & packages
    assert len(tested) > 15 and not tested - {test.split("/")[1] for test in quick}


def test_ci_runs_all_that_protects_data(marks):
    in_ci = [test for test, its in marks.items() if "slow" not in its]
    assert [test for test in marks.keys() - {*in_ci} if PROTECTING.search(test)] == []
    rules = (ROOT / "docs/internals/invariants.md").read_text()
    cited = re.findall(r"tests/(?!system/)\S+\.py::\w+", rules)  # drills may wait for a release
    assert cited and not {*cited} - {test.partition("[")[0] for test in in_ci}
    for folder in ("chaos", "upgrade"):
        assert any(f"/{folder}/" in test and "ray" in marks[test] for test in in_ci)
