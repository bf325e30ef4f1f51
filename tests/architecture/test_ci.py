"""Checks that every test runs in .ci/run or on schedule, and that a failed stage fails the run."""

from __future__ import annotations

import re
import subprocess
import tomllib
from itertools import product

import pytest
import yaml

from tests.architecture.modules import ROOT


def selections(*arguments: str) -> list[str]:
    """Return the marker expression of each pytest command that `make` would run."""
    commands = subprocess.check_output(
        ["make", "--dry-run", *arguments], cwd=ROOT, text=True, timeout=60
    )
    return re.findall(r" -m '([^']+)'", commands)


def test_every_combination_of_markers_runs_either_in_ci_or_on_schedule() -> None:
    stages = re.findall(r'"\$\{make\[@\]\}" ([^"\n]*)', (ROOT / ".ci/run").read_text())
    workflow = yaml.safe_load((ROOT / ".github/workflows/slow.yml").read_text())
    jobs = workflow["jobs"]["slow"]["strategy"]["matrix"]["include"]
    always = [one for arguments in stages for one in selections(*arguments.split())]
    scheduled = [one for job in jobs for one in selections("slow-test", f"only={job['only']}")]
    options = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]
    names = [line.partition(":")[0] for line in options["markers"]]
    for values in product((False, True), repeat=len(names)):
        marks = dict(zip(names, values, strict=True))
        # pytest's marker expressions are valid Python.
        runs = [any(eval(one, {}, marks) for one in place) for place in (always, scheduled)]
        assert sum(runs) == 1, marks


def test_ci_runs_all_parts_of_test_all() -> None:
    """Two parts have the same markers, so the test above would not miss one of them."""
    [parts] = re.findall(r"^test-all: (.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert {*parts.split()} <= {*(ROOT / ".ci/run").read_text().split()}


@pytest.mark.parametrize(
    ("behind", "first", "failed"),
    [
        ("true", "true", []),
        ("true", "false", ["first"]),
        ("false", "true", ["behind"]),
        (f"'{ROOT}/.ci/when-idle' false", "true", ["behind"]),
        ("exit 0", "true", ["behind"]),  # as if it was killed
    ],
    ids=["none", "foreground", "background", "when idle", "without a result"],
)
def test_failed_stage_is_named_and_fails_the_run_after_the_other_stages(
    tmp_path, behind, first, failed
) -> None:
    script = f"""
        set -euo pipefail
        source '{ROOT}/.ci/stages'
        begin behind {behind}
        stage first {first}
        stage last true
        await behind
        finish
    """
    done = subprocess.run(
        ["bash", "-c", script], cwd=tmp_path, capture_output=True, text=True, timeout=200
    )
    rows = done.stdout.splitlines()[-4:]
    assert [row.split()[0] for row in rows] == ["behind", "first", "last", "total"]
    assert [row.split()[0] for row in rows if "FAILED" in row] == failed
    assert done.returncode == len(failed)


def test_wheels_are_built_for_each_supported_python() -> None:
    settings = tomllib.loads((ROOT / ".ci/cibuildwheel.toml").read_text())["tool"]["cibuildwheel"]
    [built] = re.findall(r"^cp3\{(.*?)\}", settings["build"])
    supported = re.findall(r"Python :: 3\.(\d+)", (ROOT / "pyproject.toml").read_text())
    assert supported and {*supported} <= {*built.split(",")}
