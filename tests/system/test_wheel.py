"""Tests of the packaging: the build hook, the metadata, and the documented install commands."""

import ast
import re
import runpy
import subprocess
import sys
import tomllib
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
from packaging.specifiers import SpecifierSet

ROOT = Path(__file__).resolve().parents[2]
NO_RAY = "Ray, which has no build for Python 3.15 yet; use Python 3.14"


class Hook:
    """A stub of hatchling's build hook class, which is installed only during a build."""

    def __init__(self) -> None:
        self.root = str(ROOT)
        self.app = SimpleNamespace(display_warning=lambda text: None)


@pytest.fixture
def hook(monkeypatch: pytest.MonkeyPatch) -> Any:
    interface = "hatchling.builders.hooks.plugin.interface"
    names = interface.split(".")
    for depth in range(len(names)):
        module = ModuleType(".".join(names[: depth + 1]))
        monkeypatch.setitem(sys.modules, module.__name__, module)
    sys.modules[interface].BuildHookInterface = Hook  # type: ignore[attr-defined]
    return runpy.run_path(str(ROOT / "dynamo_ray/native/build.py"))["CompiledModule"]()


def build(hook: Any) -> dict[str, Any]:
    """Run the hook as for a wheel, and return the build data."""
    # Hatchling's defaults: it infers a tag only if a hook requests that.
    data: dict[str, Any] = {"force_include": {}, "infer_tag": False, "pure_python": True}
    try:
        hook.initialize("standard", data)
    finally:
        hook.finalize("standard", data, "")
    return data


@pytest.mark.parametrize("has_fast_path", [True, False])
def test_wheel_is_universal_only_without_native_module(
    has_fast_path: bool, hook: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def compiled(sources: Path, folder: str, flags: list[str]) -> Path:
        if not has_fast_path:
            raise FileNotFoundError("there is no compiler")
        assert "-Werror" not in flags  # a newer compiler's warning must not cost a user the library
        return Path(folder, "library")

    monkeypatch.setitem(hook.initialize.__globals__, "compiled", compiled)
    monkeypatch.delenv("DYNAMO_RAY_NATIVE", raising=False)
    data = build(hook)
    (name,) = data["force_include"].values()
    assert name.endswith(".txt") is not has_fast_path
    assert data["infer_tag"] is has_fast_path and data["pure_python"] is not has_fast_path


@pytest.mark.parametrize("wanted", ["1", "strict", "sanitize"])
def test_build_fails_without_a_compiler_if_the_c_extension_is_required(
    wanted: str, hook: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def compiled(sources: Path, folder: str, flags: list[str]) -> Path:
        assert ({"-Wall", "-Wextra", "-Werror"} <= set(flags)) is (wanted != "1")
        raise FileNotFoundError("there is no compiler")

    monkeypatch.setitem(hook.initialize.__globals__, "compiled", compiled)
    monkeypatch.setenv("DYNAMO_RAY_NATIVE", wanted)
    with pytest.raises(FileNotFoundError, match="no compiler"):
        build(hook)


def test_hook_and_metadata_accept_the_same_pythons(hook: Any, monkeypatch) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    accepted = SpecifierSet(project["requires-python"]).filter(["3.13.9", "3.14.0", "3.15.0"])
    assert [*accepted] == ["3.14.0"] and hook.dependencies() == []

    def use_python(*version: int) -> None:
        fake = SimpleNamespace(version_info=version, exit=sys.exit)
        monkeypatch.setitem(hook.initialize.__globals__, "sys", fake)

    use_python(3, 15, 0)
    with pytest.raises(SystemExit, match=NO_RAY):
        hook.dependencies()
    use_python(3, 13, 9)
    ast.parse((ROOT / "dynamo_ray/native/build.py").read_text(), feature_version=(3, 10))
    assert hook.dependencies() == [] and not build(hook)["force_include"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "installer", "reason"),
    [("3.15", "pip", NO_RAY), ("3.15", "uv", NO_RAY), ("3.13", "pip", "a different Python")],
)
def test_installing_with_another_python_fails_and_says_why(version, installer, reason, tmp_path):
    found = subprocess.check_output([ROOT / ".ci/find-python", f"python{version}"], text=True)
    subprocess.run([found.strip(), "-m", "venv", tmp_path], check=True)
    python = tmp_path / "bin/python"
    command = {
        "pip": [python, "-m", "pip", "install", ROOT],
        "uv": [sys.executable, "-m", "uv", "pip", "install", "--python", python, ROOT],
    }[installer]
    done = subprocess.run(command, capture_output=True, text=True)
    said = " ".join(done.stderr.split())  # uv wraps lines
    assert done.returncode and reason in said and "Traceback" not in said
    assert reason != NO_RAY or "Collecting" not in done.stdout


def test_package_is_described_by_the_readme() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    assert project["readme"] == "README.md"


@pytest.mark.extended
def test_no_doc_or_message_suggests_installing_the_package_from_a_package_index() -> None:
    """No index has the package, so its name would fail or install a stranger's code."""
    by_name = re.compile(
        r"""(pipx? install|uv add|uvx)[^`\n]* ['"]?dynamo[-_]ray(?![-/\w])|dynamo[-_]ray\[\w"""
    )
    folders = ("docs", "examples", "benchmarks", "dynamo_ray", "cli")
    files = [*ROOT.iterdir(), *(path for name in folders for path in (ROOT / name).rglob("*"))]
    texts = [path for path in files if path.suffix in (".md", ".py", ".yaml")]
    assert not [path for path in texts if by_name.search(path.read_text("utf-8"))]
