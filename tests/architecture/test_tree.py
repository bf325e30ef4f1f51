"""Checks of the checkout as a whole: its folders, its C files and the rules that it cites."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.architecture.modules import ROOT, all_modules

INVARIANTS = ROOT / "docs" / "internals" / "invariants.md"
TOP_LEVEL = set(
    "pyproject.toml README.md CHANGELOG.md LICENSE Makefile cluster.yaml constraints.txt deploy"
    " CONTRIBUTING.md SECURITY.md docs examples dynamo_ray cli tests benchmarks specs".split()
)
WITHOUT_SOURCE = {"architecture", "benchmarks", "scenarios", "stored", "support", "system"}


def files_in(*folders: str) -> list[Path]:
    found = (path for folder in folders for path in (ROOT / folder).rglob("*") if path.is_file())
    own = (path for path in found if path.suffix not in {".pyc", ".so"})
    return [path.relative_to(ROOT) for path in own]


def folders_without_source(tests: list[Path], source: list[Path]) -> set[str]:
    mirrored = {str(file.parent).removeprefix("dynamo_ray/") for file in source}
    mirrored.add("sim/guards")  # mutation tests, which run the whole store in the simulator
    folders = {file.parts[1:-1] for file in tests if file.suffix == ".py"}
    return {"/".join(one) for one in folders if one and one[0] not in WITHOUT_SOURCE} - mirrored


def test_folders_of_tests_mirror_the_source() -> None:
    source = files_in("dynamo_ray", "cli")
    assert folders_without_source([Path("tests/core/gossip/test_bus.py")], source) == {
        "core/gossip"
    }
    assert not folders_without_source(files_in("tests"), source)


def test_architecture_checks_cover_the_library_the_cli_and_the_tests() -> None:
    assert {"dynamo_ray/__init__.py", "cli/__init__.py", "tests/conftest.py"} <= {
        module.path for module in all_modules()
    }


def test_invariants_cited_in_the_code_are_documented() -> None:
    """Every rule that the code cites is cited by name and defined in invariants.md."""
    written = set(
        re.findall(
            r"^(?:- \*\*|### )([a-z-]+)(?:\*\*|$)", INVARIANTS.read_text("utf-8"), re.MULTILINE
        )
    )
    cited = {
        name: module.path
        for module in all_modules()
        for names in re.findall(
            r"\b[Rr]ules?\s+((?:[a-z]+-[a-z-]+(?:,? and |, )?)+)", module.source
        )
        for name in re.findall(r"[a-z]+-[a-z-]+", names)
    }
    assert "persist-first" in cited
    assert not {name: path for name, path in cited.items() if name not in written}
    outside = re.compile(r"\b[Rr]ules? [0-9]|\bDESI" + "GN")
    assert not [module.path for module in all_modules() if outside.search(module.source)]


def test_c_code_uses_no_private_names_of_cpython() -> None:
    """The C code avoids object internals, which differ between Python releases.

    For example, Py_SIZE of the int 0 is 0 only up to Python 3.11. This search cannot find copies
    of private structs. The only one is in loop/openssl.c, which test_ciphers.py covers.
    """
    inside = re.compile(r"\b(Py_SIZE|ob_\w+|_Py\w+)")
    files = sorted((ROOT / "dynamo_ray" / "native").rglob("*.[ch]"))
    assert files and inside.search("if (Py_SIZE(number) != 0)")
    assert not [
        f"{file.name}: {found}" for file in files for found in inside.findall(file.read_text())
    ]


def test_package_has_few_entries() -> None:
    """A new feature goes into add_ons/, so that the store's parts stay easy to find."""
    assert len({file.parts[1] for file in files_in("dynamo_ray")}) <= 23


def test_top_level_has_only_listed_files() -> None:
    if not (ROOT / ".git").exists() or shutil.which("git") is None:
        pytest.skip("not a git checkout, so the tracked files are unknown")
    listed = subprocess.run(
        ["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=True, text=True
    ).stdout.split("\0")
    top = {name.split("/")[0] for name in listed if name and not name.startswith(".")}
    assert top <= TOP_LEVEL
