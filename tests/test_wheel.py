"""Tests of wheel tags: a wheel is specific to one Python only if it includes the fast path."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[1]


class Hook:
    """A stub of hatchling's build hook class, which is installed only during a build."""

    def __init__(self) -> None:
        self.root = str(ROOT)
        self.app = SimpleNamespace(display_warning=lambda text: None)


@pytest.mark.parametrize("has_lane", [True, False])
def test_wheel_is_universal_only_without_native_module(
    has_lane: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    interface = "hatchling.builders.hooks.plugin.interface"
    names = interface.split(".")
    for depth in range(len(names)):
        module = ModuleType(".".join(names[: depth + 1]))
        monkeypatch.setitem(sys.modules, module.__name__, module)
    sys.modules[interface].BuildHookInterface = Hook  # type: ignore[attr-defined]
    built = runpy.run_path(str(ROOT / "dynamo_ray/native/build.py"))["CompiledModule"]

    def compiled(sources: Path, folder: str) -> Path:
        if not has_lane:
            raise FileNotFoundError("there is no compiler")
        return Path(folder, "library")

    monkeypatch.setitem(built.initialize.__globals__, "compiled", compiled)
    monkeypatch.delenv("DYNAMO_RAY_NATIVE", raising=False)
    # Hatchling's defaults: it infers a tag only if a hook requests that.
    data: dict[str, Any] = {"force_include": {}, "infer_tag": False, "pure_python": True}
    hook = built()
    hook.initialize("standard", data)
    hook.finalize("standard", data, "")
    (name,) = data["force_include"].values()
    assert name.endswith(".txt") is not has_lane
    assert data["infer_tag"] is has_lane and data["pure_python"] is not has_lane
