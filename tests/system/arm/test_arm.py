"""Runs the tests of the C library and of the stored formats on an emulated Arm processor."""

import shutil
from collections.abc import Callable
from functools import partial

import pytest

from tests.system.arm.emulation import PROGRAMS, ROOT, arm_python, build, run

MISSING = ", ".join(one for one in PROGRAMS if not shutil.which(one))
pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(bool(MISSING), reason=f"needs {MISSING}"),
]

# These compile with the system's own compiler.
NOT_ON_ARM = {"test_build.py", "test_bulk_rules.py", "test_gc_rules.py", "test_serving_mutants.py"}
FILES = [
    f"tests/native/{file.name}"
    for file in sorted(ROOT.glob("tests/native/test_*.py"))
    if file.name not in NOT_ON_ARM
]
NEEDS_RLIMIT = "test_table_works_without_slabs_if_addresses_are_limited"  # which qemu-user ignores
NEEDS_EXTRAS = "test_every_sample_is_read_by_its_test"  # it runs the tests of other folders


@pytest.fixture(scope="module")
def on_arm(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., str]:
    """A function that runs Python on Arm with these arguments, and returns its output."""
    python, copy = arm_python(ROOT / "build/arm"), tmp_path_factory.mktemp("arm")
    build(python, copy)
    return partial(run, python, cwd=copy)


def test_library_loads_on_arm(on_arm: Callable[..., str]) -> None:
    code = "import os, dynamo_ray.native as n; print(os.uname().machine, n.module() is not None)"
    assert on_arm("-c", code).split() == ["aarch64", "True"]


@pytest.mark.parametrize("path", [*FILES, "tests/stored"])
def test_passes_on_arm(on_arm: Callable[..., str], path: str) -> None:
    chosen = "-m", "not (slow or ray)", "-k", f"not ({NEEDS_RLIMIT} or {NEEDS_EXTRAS})"
    output = on_arm("-m", "pytest", "-q", "--timeout=2400", *chosen, path)
    print(summary := output.splitlines()[-1])
    assert " passed" in summary
