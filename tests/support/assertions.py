"""Switches off the core's assertions, so that a mutation test shows what the checkers catch."""

from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import CodeType, FunctionType

import pytest

from dynamo_ray import core


def disable_core_assertions(patch: pytest.MonkeyPatch) -> None:
    """Give the core's functions the code that they have under `python -O`."""
    for function, code in _OPTIMIZED:
        patch.setattr(function, "__code__", code)


def _optimized() -> Iterator[tuple[FunctionType, CodeType]]:
    root = Path(core.__file__).parent
    for path in root.rglob("*.py"):
        if " assert " in (source := path.read_text()):
            module = import_module(
                ".".join([core.__name__, *path.relative_to(root).with_suffix("").parts])
            )
            yield from _pairs(module, compile(source, path, "exec", optimize=1))


def _pairs(scope: object, code: CodeType) -> Iterator[tuple[FunctionType, CodeType]]:
    for inner in code.co_consts:
        found = vars(scope).get(inner.co_name) if isinstance(inner, CodeType) else None
        if isinstance(inner, CodeType) and inner.co_name.startswith("<generic parameters of "):
            yield from _pairs(scope, inner)  # it encloses the code of a generic class or function
        elif isinstance(found, type):
            yield from _pairs(found, inner)
        elif isinstance(found, FunctionType) and found.__code__.co_filename == inner.co_filename:
            yield found, inner


_OPTIMIZED = list(_optimized())  # at import, before any test has replaced a function
