"""Checks that servers only pass events into the core, and perform its effects.

The rules go by the names of attributes. A simulated run checks the assignments again, by the types
of their objects.
"""

import ast
import sys
from functools import cache
from inspect import isclass

import pytest

from dynamo_ray.sim.run import run_seed
from tests.architecture.modules import ROOT, Module, all_modules, dotted

DRIVERS = "dynamo_ray/server/", "dynamo_ray/actors/"
MUTATORS = set("add append clear discard extend pop popitem remove setdefault update".split())
PLAIN_FIELDS_OF_NODE = {"own_confirms", "is_removed"}


def fields_in(module):
    """Return the names of the attributes that a module's classes set on themselves."""
    stored = (node for node in module.nodes(ast.Attribute) if isinstance(node.ctx, ast.Store))
    return {node.attr for node in stored if dotted(node.value) == "self"}


@cache
def fields_below(*folders):
    modules = (module for module in all_modules() if module.path.startswith(folders))
    return set().union(*map(fields_in, modules))


def changed_attributes(module):
    for node in module.walked:
        match node:
            case ast.Attribute(ctx=ast.Store() | ast.Del()):
                yield node
            case ast.Subscript(value=ast.Attribute() as held, ctx=ast.Store() | ast.Del()):
                yield held
            case ast.Call(func=ast.Attribute(value=ast.Attribute() as held, attr=method)):
                if method in MUTATORS:
                    yield held


def complaints(module):
    outside = fields_below(*DRIVERS, "dynamo_ray/wire/", "dynamo_ray/storage/")
    of_core = fields_below("dynamo_ray/core/") - outside
    for node in changed_attributes(module):
        if node.attr in of_core and dotted(node.value) != "self":
            yield f"{module.path}:{node.lineno} changes {dotted(node)}; pass the core an event"
    parts = fields_below("dynamo_ray/core/node/node.py") - PLAIN_FIELDS_OF_NODE
    for node in module.nodes(ast.Attribute):
        if node.attr in parts and dotted(node.value).split(".")[-1] in ("node", "_node"):
            yield f"{module.path}:{node.lineno} reaches into {dotted(node)}; ask core/node/"


def test_servers_neither_change_the_core_nor_reach_through_a_node():
    drivers = [module for module in all_modules() if module.path.startswith(DRIVERS)]
    assert drivers and not [text for module in drivers for text in complaints(module)]


@pytest.mark.parametrize(
    "line",
    [
        "replica.knows_time |= True",
        "a, rounds.is_unused = 1, 2",
        "contact.interrupted.add(node)",
        "self.node.background.sync.abort()",
        "replica = log.node.replica",
    ],
)
def test_rules_catch(line):
    assert [*complaints(Module("dynamo_ray/server/sample.py", line))]


@pytest.mark.extended
def test_no_server_assigns_an_attribute_of_the_core_in_a_simulated_run(monkeypatch):
    callers = set()

    def assign(self, name, value):
        if name != "__orig_class__":  # Python sets it on an instance of a generic class
            callers.add((sys._getframe(1).f_code, name))
        object.__setattr__(self, name, value)

    for name, module in list(sys.modules.items()):
        for kind in filter(isclass, vars(module).values() if ".core." in name else ()):
            is_ours = kind.__module__ == name and name.startswith("dynamo_ray.")
            if is_ours and kind.__setattr__ is object.__setattr__:
                monkeypatch.setattr(kind, "__setattr__", assign, raising=False)
    assert run_seed(1).ok and callers
    server = str(ROOT / "dynamo_ray/server")
    assert not [(code, name) for code, name in callers if code.co_filename.startswith(server)]
