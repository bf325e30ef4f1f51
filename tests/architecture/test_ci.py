"""Checks that every test runs somewhere: in .ci/run, or in the scheduled workflow."""

from __future__ import annotations

import re
import subprocess
import tomllib
from itertools import product

import yaml

from tests.architecture.modules import ROOT


def selections(*arguments: str) -> list[str]:
    """Return the marker expression of each pytest command that `make` would run."""
    commands = subprocess.check_output(
        ["make", "--dry-run", *arguments], cwd=ROOT, text=True, timeout=60
    )
    return re.findall(r" -m '([^']+)'", commands)


def test_every_combination_of_markers_runs_either_in_ci_or_on_schedule() -> None:
    [targets] = re.findall(r"^exec make (.*) <", (ROOT / ".ci/run").read_text(), re.MULTILINE)
    workflow = yaml.safe_load((ROOT / ".github/workflows/slow.yml").read_text())
    jobs = workflow["jobs"]["slow"]["strategy"]["matrix"]["include"]
    always = selections(*targets.split())
    scheduled = [one for job in jobs for one in selections("slow-test", f"only={job['only']}")]
    options = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]
    names = [line.partition(":")[0] for line in options["markers"]]
    for values in product((False, True), repeat=len(names)):
        marks = dict(zip(names, values, strict=True))
        # pytest's marker expressions are valid Python.
        runs = [any(eval(one, {}, marks) for one in place) for place in (always, scheduled)]
        assert sum(runs) == 1, marks


def test_wheels_are_built_for_each_supported_python() -> None:
    workflow = yaml.safe_load((ROOT / ".github/workflows/wheels.yml").read_text())
    supported = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
    assert workflow["jobs"]["wheel"]["strategy"]["matrix"]["python"] == supported
