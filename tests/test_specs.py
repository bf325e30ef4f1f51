"""Checks the models in specs/ with Spin: each holds, and each of its broken variants fails."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.extended

SPECS = Path(__file__).parent.parent / "specs"
MODELS = sorted(SPECS.glob("*.pml"))
CONDITION = re.compile(r"^\s*#\s*(?:if|ifdef|ifndef|elif)\b(.*)", re.MULTILINE)
# Spin prints "errors: 0" also if it has left out part of the states.
CUT_SHORT = "max search depth too small", "Search not completed", "out of memory", "MEMLIM"
DEPTH = 100_000


@pytest.fixture(autouse=True)
def _needs_spin():
    if not shutil.which("spin"):
        assert not os.environ.get("CI"), "spin is not installed, so no model would be checked"
        pytest.skip("spin is not installed")


def broken_variants(model):
    conditions = " ".join(CONDITION.findall(model.read_text()))
    return sorted(set(re.findall(r"\bBROKEN_\w+", conditions)))


def search(model, folder, variant=None, depth=DEPTH):
    """Build and run the verifier of a model, or of one broken variant, and return its report."""

    def run(*command):
        done = subprocess.run(
            command, cwd=folder, capture_output=True, text=True, timeout=280, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    run("spin", *([f"-D{variant}"] if variant else []), "-a", model)
    # Optimising would take longer than it saves.
    run("cc", "-w", "-O0", "-DSAFETY", "-DMEMLIM=2048", "-o", "pan", "pan.c")
    return run("./pan", "-n", "-w21", f"-m{depth}", *(["-E"] if variant else []))


def holds(report):
    is_exhaustive = "Full statespace search" in report and not any(x in report for x in CUT_SHORT)
    return is_exhaustive and re.search(r"\berrors: 0\b", report) is not None


@pytest.mark.parametrize("model", MODELS, ids=lambda model: model.stem)
def test_model_holds_in_all_its_states(model, tmp_path):
    assert broken_variants(model), "without a broken variant, nothing shows that it can fail"
    report = search(model, tmp_path)
    assert holds(report), report


@pytest.mark.parametrize(
    ("model", "variant"),
    [
        pytest.param(model, variant, id=f"{model.stem}-{variant}")
        for model in MODELS
        for variant in broken_variants(model)
    ],
)
def test_broken_variant_violates_an_assertion(model, variant, tmp_path):
    report = search(model, tmp_path, variant)
    assert "assertion violated" in report and "invalid array index" not in report, report


def test_search_that_is_cut_short_proves_nothing(tmp_path):
    model = tmp_path / "deep.pml"
    model.write_text("init { byte i; do :: i < 50 -> i++ :: else -> assert(false) od }")
    report = search(model, tmp_path, "ANY", depth=10)
    assert "errors: 0" in report and not holds(report)


def test_readme_lists_every_model():
    listed = re.findall(r"^\| \[(\w+\.pml)\]", (SPECS / "README.md").read_text(), re.MULTILINE)
    assert MODELS and sorted(listed) == [model.name for model in MODELS]
