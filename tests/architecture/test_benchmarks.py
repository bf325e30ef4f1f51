"""Checks that the harness, the peers and the benchmarks stay separate."""

import pytest

from tests.architecture.modules import Module, all_modules


def forbidden_imports(module: Module) -> list[str]:
    match module.name.split("."):
        case ["benchmarks", "harness", *_]:
            allowed = ["harness"]
        case ["benchmarks", "peers", *_]:
            allowed = ["harness", "peers"]
        case ["benchmarks", "questions", own, *_]:
            allowed = ["harness", "peers", f"questions.{own}"]
        case _:
            return []
    prefixes = tuple(f"benchmarks.{one}." for one in allowed)
    names = (name for _, name in module.imports if name.startswith("benchmarks."))
    return [name for name in names if not name.startswith(prefixes)]


def test_benchmarks_share_code_only_through_the_harness_and_the_peers() -> None:
    assert not {one.path: found for one in all_modules() if (found := forbidden_imports(one))}


@pytest.mark.parametrize(
    ("folder", "name"),
    [("harness", "peers.relay"), ("peers", "questions.other"), ("questions", "questions.other")],
)
def test_forbidden_import_is_found(folder: str, name: str) -> None:
    assert forbidden_imports(Module(f"benchmarks/{folder}/one.py", f"import benchmarks.{name}"))
