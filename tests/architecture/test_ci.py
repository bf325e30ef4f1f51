"""Tests of .ci/run and `make release-check`, in a checkout whose programs only note their calls."""

import argparse
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
import tomllib
from itertools import product
from pathlib import Path

import pytest

from tests.architecture.modules import ROOT

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(sys.platform != "linux", reason="the scripts need GNU tools"),
]

REAL = ("Makefile", ".ci/run", ".ci/release-check", ".ci/stages", ".ci/when-idle")
FAKE = (
    ".ci/setup .ci/sanitize .ci/install-plain .ci/conda-tool .ci/debian-tool"
    " .venv/bin/python .venv/bin/dynamo-ray .venv/bin/clang-format bin/spin bin/apt-get"
    " bin/chromium"
).split()
PROGRAM = """#!/usr/bin/env bash
call="${0##*/} ${*@Q}"
echo "$call" >>"$CALLS"
[[ $call != *${SKIPS:-no call}* ]] || echo "SKIPPED [2] tests/test_one.py:7: needs root"
[[ $call != *${HANGS:-no call}* ]] || { echo $$ >"$CALLS.hung"; exec sleep 600; }
[[ $call != *${FAILS:-no call}* ]]
"""


class Checkout:
    """A repository with the real scripts. `calls` has what their last run has called."""

    def __init__(self, folder: Path) -> None:
        self.root, self.log = folder / "checkout", folder / "calls"
        for name in (*REAL, *FAKE):
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            text = (ROOT / name).read_text() if name in REAL else PROGRAM
            text = text.replace(", preexec_fn=lower_priority", "")  # or a busy machine starves it
            # One batch of seeds instead of half an hour.
            (self.root / name).write_text(text.replace("SECONDS < until", "next == first"))
            (self.root / name).chmod(0o755)
        shutil.copy(ROOT / ".gitignore", self.root)
        self.git("init")
        self.git("add", "--force", ".")
        self.commit()

    def git(self, *words: str) -> str:
        command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", *words]
        return subprocess.check_output(command, cwd=self.root, text=True, timeout=200).strip()

    def commit(self) -> str:
        self.git("commit", "--allow-empty", "--message", "Change")
        return self.git("rev-parse", "--short=8", "HEAD")

    def start(self, *command: str, **faults: str) -> subprocess.Popen[str]:
        self.log.write_text("")
        path = f"{self.root}/bin:{os.environ['PATH']}"
        env = {"PATH": path, "HOME": str(self.root), "CALLS": str(self.log), **faults}
        how = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return subprocess.Popen(command, cwd=self.root, env=env, **how)

    def run(self, *command: str, **faults: str) -> tuple[bool, dict[str, str]]:
        """Return whether the command succeeds, and its table: each stage's row with its notes."""
        process = self.start(*command, **faults)
        self.output = process.communicate(timeout=200)[0]
        table = re.split(r"(?m)^stage +commit .*\n", self.output)[-1].partition("this run")[0]
        return not process.returncode, dict(re.findall(r"(?m)^(\S+) +(.*(?:\n    .*)*)", table))

    @property
    def calls(self) -> str:
        return self.log.read_text()


@pytest.fixture
def checkout(tmp_path: Path) -> Checkout:
    return Checkout(tmp_path)


def failed(table: dict[str, str]) -> list[str]:
    return [name for name, row in table.items() if " passed" not in row]


def selections(calls: str) -> list[argparse.Namespace]:
    """Return the markers and paths of each call of pytest."""
    parser, found = argparse.ArgumentParser(allow_abbrev=False), []
    parser.add_argument("paths", nargs="*")
    parser.add_argument("--ignore", action="append", default=[])
    for option in ("-m", "-n", "--maxprocesses", "--dist", "--timeout", "--deselect"):
        parser.add_argument(option)
    for words in map(shlex.split, calls.splitlines()):
        if words[:3] == ["python", "-m", "pytest"]:
            found.append(parser.parse_known_intermixed_args(words[3:])[0])
    return found


@pytest.mark.parametrize("command", [".ci/run", "make release-check"])
def test_ci_runs_each_test_that_is_not_slow_and_the_release_check_each_test(checkout, command):
    assert checkout.run(*command.split())[0], checkout.output
    # The stage `examples` repeats some tests.
    runs = selections(re.sub(r".*'(hypothesis and|--seeds).*", "", checkout.calls))
    files = [str(file.relative_to(ROOT)) for file in (ROOT / "tests").rglob("test_*.py")]
    options = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]
    names = [line.partition(":")[0] for line in options["markers"]]
    for values in product((False, True), repeat=len(names)):
        marks = dict(zip(names, values, strict=True))
        # pytest's marker expressions are valid Python.
        marked = [run for run in runs if eval(run.m, {}, marks)]
        for file in files:
            count = sum(
                file.startswith(tuple(run.paths or ["tests"]))
                and not file.startswith(tuple(run.ignore))
                for run in marked
            )
            assert count == (command != ".ci/run" or not marks["slow"]), (file, marks)


@pytest.mark.parametrize(
    ("call", "stage"),
    [("mypy", "test"), ("sanitize", "sanitizers"), ("'--timeout' '3000'", "simulations")],
)
def test_failed_stage_is_named_and_fails_ci_after_the_other_stages(checkout, call, stage):
    has_passed, table = checkout.run(".ci/run", FAILS=call)
    assert not has_passed and failed(table) == [stage] and "ray" in table


def test_release_check_repeats_only_what_has_not_passed_on_this_commit(checkout):
    first = checkout.commit()
    has_passed, table = checkout.run("make", "release-check", FAILS="redis_clients", SKIPS="mypy")
    assert not has_passed and failed(table) == ["redis"] and "beside_release" in checkout.calls
    assert all(row.startswith(first) for row in table.values())

    has_passed, table = checkout.run("make", "release-check")
    assert has_passed and "redis_clients" in checkout.calls and "pytest" not in checkout.calls
    assert table["ci"].endswith("passed\n    2 skipped in tests/test_one.py: needs root")

    second = checkout.commit()
    has_passed, table = checkout.run("make", "release-check", "stages=pods")
    assert has_passed and len(selections(checkout.calls)) == 1
    assert table["pods"].startswith(second) and table["redis"].startswith(first)

    assert checkout.run("make", "release-check")[0]
    assert "redis_clients" in checkout.calls and "'tests/system/pods'" not in checkout.calls


def test_stage_can_run_alone_and_a_wrong_name_is_refused(checkout):
    has_passed, table = checkout.run("make", "release-check", "stages=comparison", "accept=kill")
    assert has_passed and table["ci"].endswith("not run") and "'--accept' 'kill'" in checkout.calls
    assert not checkout.run("make", "release-check", "stages=comparison", FAILS="beside_rel")[0]
    assert not checkout.run("make", "release-check", "stages=pod")[0] and not checkout.calls
    assert re.search(r"no stage pod; choose from: .* pods ", checkout.output)


def test_stage_of_slow_tests_does_not_pass_with_a_skip(checkout):
    has_passed, table = checkout.run("make", "release-check", "stages=pods", SKIPS="pods")
    assert not has_passed and re.search(r"FAILED.*\n    2 skipped .* needs root", table["pods"])


def test_stage_of_tensors_says_so_if_torch_cannot_be_installed(checkout):
    faults = {"FAILS": "torch==", "SKIPS": "test_tensors"}
    has_passed, table = checkout.run("make", "release-check", "stages=torch", **faults)
    assert has_passed and re.search(r"(?s)2 skipped.*could not be installed", table["torch"])


def test_failed_seeds_are_tried_again(checkout):
    assert not checkout.run("make", "release-check", "stages=seeds", FAILS="soak")[0]
    (checkout.root / "build/release-check/next-seed").write_text("77\n")
    assert not checkout.run("make", "release-check", "stages=seeds", FAILS="'--first' '77'")[0]
    assert checkout.run("make", "release-check", "stages=seeds")[0] and "'77'" in checkout.calls
    assert checkout.run("make", "release-check", "stages=seeds")[0] and "'77'" not in checkout.calls


def test_release_check_sees_only_what_is_committed(checkout):
    (checkout.root / ".ci/setup").write_text("#!/bin/sh\nexit 1\n")
    assert checkout.run("make", "release-check", "stages=setup")[0]
    assert "not committed" in checkout.output
    checkout.git("commit", "--all", "--message", "Break the setup")
    has_passed, table = checkout.run("make", "release-check")
    assert not has_passed and failed(table) == ["setup"]


@pytest.mark.parametrize(
    ("number", "call"),
    [(signal.SIGINT, "redis_clients"), (signal.SIGTERM, "mypy"), (signal.SIGHUP, "'3000'")],
)
def test_interrupted_release_check_ends_its_stage_and_resumes_there(checkout, number, call):
    signals = "--ignore-signal=INT", "--default-signal=HUP"  # even under `nohup`
    process = checkout.start("env", *signals, ".ci/release-check", HANGS=call)
    hung, deadline = checkout.log.with_suffix(".hung"), time.monotonic() + 200
    while not (hung.exists() and hung.read_text()) and time.monotonic() < deadline:
        time.sleep(0.02)
    assert not checkout.run(".ci/release-check")[0] and "is running" in checkout.output
    process.send_signal(number)
    process.communicate(timeout=200)
    assert process.returncode and not Path("/proc", hung.read_text().strip()).exists()
    assert checkout.run(".ci/release-check")[0]
    assert call in checkout.calls and ("mypy" in checkout.calls) == (call != "redis_clients")


def test_wheels_are_built_for_the_python_of_the_project() -> None:
    settings = tomllib.loads((ROOT / ".ci/cibuildwheel.toml").read_text())["tool"]["cibuildwheel"]
    python = (ROOT / ".python-version").read_text().strip()
    assert settings["build"].startswith(f"cp{python.replace('.', '')}-")
