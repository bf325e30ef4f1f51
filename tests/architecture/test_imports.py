"""Checks of the graph of imports, between layers and between modules."""

import re
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

from tests.architecture.layers import (
    EXTERNAL,
    LAYERS,
    PURE,
    REGISTRATIONS,
    add_on_of,
)
from tests.architecture.modules import ROOT, Module, all_modules


def reach(layer: str) -> set[str]:
    """Return the layers that `layer` may load, also indirectly and through registered add-ons."""
    allowed = {name: set(others) for name, others in LAYERS.items()}
    for path, add_ons in REGISTRATIONS.items():
        allowed[Module(path, "").layer] |= add_ons
    found = allowed[layer]
    while (more := found.union(*(allowed[one] for one in found))) != found:
        found = more
    return found


def import_cycle(modules: list[Module]) -> list[str]:
    """Return modules that import each other, even if only for type checkers or in a function."""
    graph: dict[str, set[str]] = {module.name: set() for module in modules}
    graph["dynamo_ray.native._compiled"] = set()  # a module of its own, though not a Python file
    for module in modules:
        for _, name in module.imports:
            target = name.replace("dynamo_ray_cli", "cli")
            while target and target not in graph:
                target = target.rpartition(".")[0]
            graph[module.name] |= {target} - {module.name}
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return error.args[1][::-1]
    return []


def test_layer_table_has_no_cycles() -> None:
    TopologicalSorter(LAYERS).prepare()


def test_forbidden_layers_are_not_reachable_even_indirectly() -> None:
    assert not any("cli" in reach(layer) for layer in LAYERS)
    assert reach("core") == set()
    assert not reach("sim") & {"actors", "cluster"}
    assert not reach("client") & {"actors", "server", "storage", "sim"}
    assert not reach("server") & {"actors", "client", "cluster", "sim"}
    assert not reach("admin") & {"actors", "cluster", "server", "sim"}
    assert EXTERNAL["ray"] == {"actors"}


def test_checkers_of_the_promises_borrow_nothing_from_the_store() -> None:
    assert reach("sim.black_box") == set()
    assert Module("dynamo_ray/sim/black_box/values.py", "").layer == "sim.black_box"


def test_core_imports_no_add_on_package_even_indirectly() -> None:
    for layer in PURE - {"add_ons.keys"}:
        assert not any(map(add_on_of, reach(layer))), layer


def test_modules_allowed_to_import_add_ons_exist_and_have_add_ons_in_their_path() -> None:
    for path in REGISTRATIONS.keys() - {"dynamo_ray/__init__.py"}:
        assert (ROOT / path).exists() and "add_ons" in Path(path).with_suffix("").parts


def test_no_modules_import_each_other() -> None:
    cycle = import_cycle([module for module in all_modules() if module.is_product])
    assert not cycle, " imports ".join(cycle)


@pytest.mark.parametrize(
    "back",
    ["import cli.a", "if TYPE_CHECKING:\n    from .a import A", "def f():\n    from . import a"],
)
def test_cycle_detector_finds_an_example_import_cycle(back: str) -> None:
    chain = [Module("cli/a.py", "from . import b"), Module("cli/b.py", "from .c import C")]
    assert set(import_cycle([*chain, Module("cli/c.py", back)])) == {"cli.a", "cli.b", "cli.c"}
    assert not import_cycle([*chain, Module("cli/c.py", "")])


def test_no_further_test_file_serves_as_a_library() -> None:
    """Move shared code into a module of its own, and then lower this number."""
    names = {name for module in all_modules() for _, name in module.imports}
    found = (re.match(r"tests\.(\w+\.)*?test_\w+", name) for name in names)
    assert len({one[0] for one in found if one}) <= 74
