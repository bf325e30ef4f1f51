"""Tests of how .ci/setup chooses a Python. Shell scripts stand in for the Pythons and for pip."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.architecture.modules import ROOT

PYTHON = """#!/bin/sh
case "$*" in
    *python_version*) echo "{version} on Linux x86_64" ;;
    "-m venv "*) mkdir -p .venv/bin && cp "$0" .venv/bin/python ;;
    *"pip install"*) echo "{version} $*" >installed; {pip} ;;
esac
"""


@pytest.fixture(autouse=True)
def _checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copytree(ROOT / ".ci", ".ci")
    Path("my tools").mkdir()
    for tool in "cat cksum cp dirname grep ls mkdir rm tail tee".split():
        Path("my tools", tool).symlink_to(shutil.which(tool))


def python(version: str, name: str = "", pip: str = "true") -> str:
    path = Path("my tools", name or version).absolute()
    path.write_text(PYTHON.format(version=version, pip=pip))
    path.chmod(0o755)
    return str(path)


def set_up(chosen: str = "", code: int = 0) -> str:
    variables = {"PATH": str(Path("my tools").absolute()), "PYTHON": chosen}
    done = subprocess.run(
        [".ci/setup", "runtime"], env=variables, capture_output=True, text=True, timeout=200
    )
    assert done.returncode == code, done.stderr
    return done.stderr


@pytest.mark.parametrize("chosen", ["", "python3"])
@pytest.mark.parametrize(
    ("version", "cause"),
    [("3.9.6", "too old"), ("3.13.1", "too old"), ("3.15.0", "Ray has no build")],
)
def test_unsupported_python_is_refused_with_the_cause(chosen, version, cause) -> None:
    python(version, "python3")
    said = set_up(chosen, code=1)
    assert version in said and cause in said and "Python 3.14" in said
    assert not Path(".venv").exists()


def test_python_of_the_project_is_chosen_among_newer_and_older_ones() -> None:
    python("3.15.0", "python3")
    for minor in range(11, 16):
        python(f"3.{minor}.2", f"python3.{minor}")
    set_up()
    wanted = (ROOT / ".python-version").read_text().strip()
    assert Path("installed").read_text().startswith(f"{wanted}.2")
    assert "--constraint constraints.txt" in Path("installed").read_text()


def test_retry_after_a_failed_installation_uses_the_other_python() -> None:
    said = set_up(python("3.14.2", pip="echo ERROR: ResolutionImpossible; false"), code=1)
    assert "for Python 3.14.2 on Linux" in said
    set_up(python("3.14.7"))
    assert Path("installed").read_text().startswith("3.14.7")


def test_working_environment_is_neither_used_nor_deleted_for_another_python() -> None:
    set_up(first := python("3.14.7"))
    assert "delete .venv" in set_up(python("3.14.0"), code=1)
    assert "installing" not in set_up(first) + set_up()
