"""The rules that each module follows: what it may import, and which features it may use.

Each rule is a function that takes a module and yields its violations. It runs on every file of the
checkout, and on a sample that violates it, to prove that the rule still works. The tables below are
allow-lists: extend them deliberately when the architecture changes.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest

from tests.architecture.layers import (
    EXTERNAL,
    LAYERS,
    PURE,
    RAY_INTERNALS,
    REGISTRATIONS,
    add_on_of,
    layer_of,
)
from tests.architecture.modules import Module, all_modules, dotted

# core/ and every logic/ are pure: none of these modules gives access to time, randomness or files.
PURE_IMPORTS = frozenset(
    "__future__ _md5 abc array bisect collections dataclasses enum fractions functools hashlib"
    " heapq hmac itertools math operator re struct typing zlib".split()
)

# A seed must replay a whole run, so simulated code may not use real time or randomness.
UNREPEATABLE = {"asyncio", "concurrent", "multiprocessing", "socket", "threading", "time"}
BANNED_IMPORTS: dict[str, set[str]] = {
    "storage": UNREPEATABLE | {"random", "secrets"},
}
SIMULATOR = {layer for layer in LAYERS if "sim" in layer.split(".")}
BANNED_IMPORTS |= dict.fromkeys(SIMULATOR, UNREPEATABLE - {"asyncio"} | {"secrets", "uuid"})
# The simulator also runs real servers, so they get time, randomness and locks from runtime.py.
IN_VIRTUAL_TIME = {"time", "random", "threading", "secrets", "uuid"}
SIMULATED = {"server", "wire", "redis", "redis.port", "first_seen.server"}
NOT_SIMULATED = {
    "dynamo_ray/server/node/log_sync_watchdog.py",  # runs as a separate process
    "dynamo_ray/add_ons/redis/lua/fork_server.py",  # runs as a separate process
    "dynamo_ray/server/process_metrics.py",  # measures the real process
    "dynamo_ray/server/gossip_driver.py",  # imports Random only as a type
    "dynamo_ray/wire/peers.py",  # imports Random only as a type
    "dynamo_ray/wire/tls/certificates.py",  # formats dates
}

PRIVATE_RAY = re.compile(
    r"(^|import |from )ray(_data)?(\.\w+)*\.(_[a-z]|(core|experimental|scripts|state|worker)\b)"
    r"|(?<!^self)\.(core_worker|global_worker|_actor_id|_remote|_ray_\w+)$"
    r"|(^|context)\.worker$"
)

RUN_IN_CLIENTS = tuple(
    f"dynamo_ray/{folder}/"
    for folder in (
        "client/blocking",
        "client/exact",
        "client/transport",
        "core/client",
        "wire",
        "add_ons/crdt",
    )
)

UNPICKLING = {"pickle", "cloudpickle", "marshal", "shelve", "dill"}
CLOUDPICKLE_CODEC = {
    f"dynamo_ray/codecs/{name}.py" for name in ("pickling", "unpickling", "bytecode")
}
UNPICKLING_CALLS = {"eval", "exec", "yaml.load", "yaml.unsafe_load", "yaml.full_load"}
EMPTY_WORDS = {"util", "helper", "manager"}
EMPTY_FILE_NAMES = {"data", "info", "process", "misc", "common", *EMPTY_WORDS}
LARGE_CLASS_LINES = 200


_STANDARD = sys.stdlib_module_names
Complaints = Iterator[tuple[int, str]]


Rule = Callable[[Module], Complaints]

# --- rules -----------------------------------------------------------------------------------


def layers(module: Module) -> Complaints:
    if not module.is_product:
        return
    if module.layer not in LAYERS:
        yield 1, f"{module.layer} is new: give it a row in LAYERS, on purpose"
        return
    allowed = {None, module.layer, *LAYERS[module.layer], *REGISTRATIONS.get(module.path, ())}
    for line, name in module.imports:
        if layer_of(name) not in allowed:
            yield line, f"{module.layer} may not import {layer_of(name)} ({name})"


def add_ons_are_known_only_where_registered(module: Module) -> Complaints:
    if not module.is_product or module.path in REGISTRATIONS:
        return
    for line, name in module.imports:
        if add_on_of(layer_of(name)) not in (None, add_on_of(module.layer)):
            yield line, f"{name} belongs to an add-on: reach it through an add_ons.py"


def events_are_typed(module: Module) -> Complaints:
    for function in module.nodes(ast.FunctionDef) if module.is_pure else ():
        names = {dotted(node).split(".")[-1] for node in ast.walk(function.args)}
        if function.name.startswith("on_") and "Any" in names:
            yield function.lineno, f"{function.name} takes Any: name the types that it handles"


def third_parties(module: Module) -> Complaints:
    for line, name in module.imports:
        first = name.split(".")[0]
        if not module.is_product or layer_of(name) or first in _STANDARD:
            continue
        if module.layer not in EXTERNAL.get(first, set()):
            yield line, f"{module.layer} may not import {first}"


def private_ray_is_in_one_module(module: Module) -> Complaints:
    if not module.is_product or module.layer in {RAY_INTERNALS, "sim"}:  # sim has a model of Ray
        return
    names = [(node.lineno, dotted(node)) for node in module.nodes(ast.Attribute)]
    texts = [(node.lineno, str(node.value)) for node in module.nodes(ast.Constant)]
    for line, name in (*module.imports, *names, *texts):
        if PRIVATE_RAY.search(name):
            yield line, f"{name} is private to Ray: use it in ray_internals.py, with a fallback"


def logic_is_pure(module: Module) -> Complaints:
    if not module.is_pure:
        return
    for line, name in module.imports:
        if name.split(".")[0] not in PURE_IMPORTS and not _is_pure(layer_of(name)):
            yield line, f"pure code may not import {name.rpartition('.')[0] or name}"
    for node in module.walked:
        match node:
            case ast.AsyncFunctionDef() | ast.AsyncFor() | ast.AsyncWith() | ast.Await():
                yield node.lineno, "pure code never awaits"
            case ast.Global() | ast.Nonlocal():
                yield node.lineno, "pure code has no global and no nonlocal"
            case ast.Call(func=ast.Name(id="open" | "print" | "input" as name)):
                yield node.lineno, f"pure code does no I/O: {name}()"
            case ast.ClassDef(body=body):
                yield from _shared_state(body)


def _is_pure(layer: str | None) -> bool:
    return layer in PURE or str(layer).endswith(".logic")


def _shared_state(body: list[ast.stmt]) -> Complaints:
    for node in body:
        if isinstance(node, ast.Assign | ast.AnnAssign) and isinstance(
            node.value, ast.List | ast.Dict | ast.Set | ast.ListComp | ast.DictComp | ast.SetComp
        ):
            yield node.lineno, "a mutable class attribute is shared by all instances"


def repeatable(module: Module) -> Complaints:
    for line, name in module.imports:
        if name.split(".")[0] in BANNED_IMPORTS.get(module.layer, set()) and module.is_product:
            yield line, f"{module.layer} runs in the simulator: no {name.split('.')[0]}"
        is_simulated = module.layer in SIMULATED and module.path not in NOT_SIMULATED
        if is_simulated and module.is_product and name.split(".")[0] in IN_VIRTUAL_TIME:
            yield line, f"take it from runtime.py, which the simulator replaces: {name}"


def nothing_is_unpickled(module: Module) -> Complaints:
    if not module.is_product or module.path in CLOUDPICKLE_CODEC:
        return
    for line, name in module.imports:
        if name.split(".")[0] in UNPICKLING:
            yield line, f"{name}: bytes of others are never unpickled"
    for node in module.nodes(ast.Call):
        if dotted(node.func) in UNPICKLING_CALLS:
            yield node.lineno, f"{dotted(node.func)}() runs what it reads"


def errors_are_not_swallowed(module: Module) -> Complaints:
    for node in module.walked:
        match node:
            case ast.ExceptHandler(type=None):
                yield node.lineno, "a bare except also catches KeyboardInterrupt"
            case ast.ExceptHandler(type=kind, body=[ast.Pass() | ast.Expr(ast.Constant())]):
                if _catches_all(kind):
                    yield node.lineno, "every error is swallowed: say which"
            case ast.Call(func=func, args=args) if dotted(func).endswith("suppress"):
                if any(_catches_all(kind) for kind in args):
                    yield node.lineno, "every error is suppressed: say which"


def _catches_all(kind: ast.expr) -> bool:
    kinds = kind.elts if isinstance(kind, ast.Tuple) else [kind]
    return any(dotted(one) in {"Exception", "BaseException"} for one in kinds)


def module_has_docstring(module: Module) -> Complaints:
    if not (ast.get_docstring(module.tree) or "").strip():
        yield 1, "a module opens with a docstring that says what it is for"


def large_class_has_docstring(module: Module) -> Complaints:
    for node in module.nodes(ast.ClassDef) if module.is_product else ():
        lines = (node.end_lineno or node.lineno) - node.lineno + 1
        if lines > LARGE_CLASS_LINES and not ast.get_docstring(node):
            yield node.lineno, f"say what {node.name} represents, and what its main fields mean"


def names_are_specific(module: Module) -> Complaints:
    word = Path(module.path).stem.strip("_")
    if word in EMPTY_FILE_NAMES or word.removesuffix("s") in EMPTY_FILE_NAMES:
        yield 1, f"a file named {word} is about nothing: name it after its concept"
    for node in module.nodes(ast.ClassDef):
        for part in re.findall(r"[A-Z][a-z]+", node.name):
            if part.lower().removesuffix("s") in EMPTY_WORDS:
                yield node.lineno, f"class {node.name}: {part} says nothing"


def no_todo_comment_is_left(module: Module) -> Complaints:
    for number, line in enumerate(module.source.splitlines(), 1):
        if re.search(r"\b(TO[D]O|FIX[M]E|X[X]X)\b", line):
            yield number, "do it now, or write it where work is planned"


@cache
def _generic_classes() -> set[str]:
    classes = (node for one in all_modules() if one.is_product for node in one.nodes(ast.ClassDef))
    return {
        one.name
        for one in classes
        if one.type_params or "Generic[" in "".join(map(ast.unparse, one.bases))
    }


def clients_work_at_exit(module: Module) -> Complaints:
    """Newer Pythons import `typing` to subscript a generic class, which fails in a late __del__."""
    for call in module.nodes(ast.Call) if module.path.startswith(RUN_IN_CLIENTS) else ():
        if isinstance(call.func, ast.Subscript) and dotted(call.func.value) in _generic_classes():
            yield call.lineno, f"annotate the variable instead of calling {ast.unparse(call.func)}"


def annotations_can_be_read(module: Module) -> Complaints:
    """Ray, cloudpickle and `inspect.signature` evaluate annotations, unless those are text."""
    if not module.is_product or "from __future__ import annotations" in module.source:
        return
    guards = (one for one in module.nodes(ast.If) if dotted(one.test) == "TYPE_CHECKING")
    imports = [one for guard in guards for one in guard.body if hasattr(one, "names")]
    hidden = {alias.asname or alias.name for one in imports for alias in one.names}
    for node in module.walked if hidden else ():
        if annotation := getattr(node, "annotation", None) or getattr(node, "returns", None):
            for name in hidden & {dotted(one) for one in ast.walk(annotation)}:
                yield node.lineno, f"{name} is not imported: add the __future__ import"


RULES: list[Rule] = [
    annotations_can_be_read,
    layers,
    add_ons_are_known_only_where_registered,
    events_are_typed,
    third_parties,
    private_ray_is_in_one_module,
    logic_is_pure,
    repeatable,
    nothing_is_unpickled,
    errors_are_not_swallowed,
    module_has_docstring,
    large_class_has_docstring,
    names_are_specific,
    no_todo_comment_is_left,
    clients_work_at_exit,
]


# --- the checkout ----------------------------------------------------------------------------


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_every_source_file_passes_each_architecture_check(rule: Rule) -> None:
    wrong = [f"{m.path}:{line}: {text}" for m in all_modules() for line, text in rule(m)]
    assert not wrong, "\n" + "\n".join(wrong)


def test_layer_tables_name_only_existing_layers() -> None:
    assert set().union(*LAYERS.values(), *EXTERNAL.values(), BANNED_IMPORTS, SIMULATED) <= set(
        LAYERS
    )


# --- tests of the rules: one sample that violates each, and one that does not -----------------

DOC = '"""What it is for."""\n'

CORE, SIM, CLI = "dynamo_ray/core/membership/ring.py", "dynamo_ray/sim/cluster.py", "cli/main.py"
LOGIC = "dynamo_ray/add_ons/redis/logic/cell.py"

# (rule, path, source). The path determines the layer of the sample module.
BREAKS = [
    (clients_work_at_exit, "dynamo_ray/wire/peers.py", "due = Deadlines[bytes]()"),
    (
        add_ons_are_known_only_where_registered,
        CORE,
        "import dynamo_ray.add_ons.first_seen.logic.keys",
    ),
    (
        add_ons_are_known_only_where_registered,
        CLI,
        "def f():\n    from dynamo_ray.add_ons import redis",
    ),
    (
        add_ons_are_known_only_where_registered,
        LOGIC,
        "from dynamo_ray.add_ons.crdt.logic import header",
    ),
    (annotations_can_be_read, CLI, "if TYPE_CHECKING:\n    from a import B\ndef f(b: B): ..."),
    (events_are_typed, CORE, "def on_reply(self, message: Any): ..."),
    (events_are_typed, LOGIC, "def on_reply(self, *, rows: list[typing.Any]): ..."),
    (logic_is_pure, LOGIC, "import asyncio"),
    (logic_is_pure, "dynamo_ray/langgraph/logic/new.py", "from .. import connection"),
    (repeatable, "dynamo_ray/add_ons/crdt/sim/clients.py", "import time"),
    (layers, "dynamo_ray/client/add_ons.py", "from dynamo_ray.add_ons.first_seen import server"),
    (layers, "dynamo_ray/sim/virtual/world.py", "from .. import cluster"),
    (layers, "dynamo_ray/core/gossip/bus.py", ""),
    (layers, "dynamo_ray/process/signals.py", ""),
    (layers, CORE, "from dynamo_ray.storage import log"),
    (layers, CORE, "from dynamo_ray.errors import DynamoError"),
    (layers, CORE, "from ... import wire"),
    (layers, CORE, "from ...wire.frames import pack"),
    (layers, SIM, "def f():\n    from dynamo_ray.cluster import running"),
    (layers, SIM, "import dynamo_ray.actors"),
    (layers, SIM, "importlib.import_module('dynamo_ray.monitor')"),
    (
        layers,
        "dynamo_ray/client/async_client.py",
        "if TYPE_CHECKING:\n    import dynamo_ray.cluster.lifecycle",
    ),
    (layers, "dynamo_ray/wire/frames.py", "from dynamo_ray import __version__"),
    (layers, "dynamo_ray/cluster/lifecycle.py", "import dynamo_ray_cli.main"),
    (layers, "dynamo_ray/cluster/lifecycle.py", "from cli import main"),
    (layers, "dynamo_ray/gossip.py", ""),
    (layers, "dynamo_ray/gossip/bus.py", ""),
    (third_parties, "dynamo_ray/cluster/lifecycle.py", "import ray"),
    (third_parties, CLI, "def f():\n    from ray.exceptions import RayError"),
    (third_parties, "dynamo_ray/client/async_client.py", "import numpy as np"),
    (private_ray_is_in_one_module, CLI, "from ray._private import state"),
    (private_ray_is_in_one_module, CLI, "from ray.experimental import internal_kv"),
    (private_ray_is_in_one_module, CLI, "ray.data._internal.util.f()"),
    (private_ray_is_in_one_module, CLI, "sys.modules.get('ray._raylet')"),
    (private_ray_is_in_one_module, CLI, "ray.get_runtime_context().worker"),
    (logic_is_pure, CORE, "import time"),
    (logic_is_pure, CORE, "from random import Random"),
    (logic_is_pure, CORE, "async def f(): ..."),
    (logic_is_pure, CORE, "n = 0\ndef f():\n    global n"),
    (logic_is_pure, CORE, "def f():\n    print(1)"),
    (logic_is_pure, CORE, "class Ring:\n    nodes: list[int] = []"),
    (repeatable, SIM, "from time import monotonic"),
    (repeatable, "dynamo_ray/storage/log.py", "import random"),
    (repeatable, "dynamo_ray/server/node/server.py", "import time"),
    (nothing_is_unpickled, "dynamo_ray/wire/frames.py", "import pickle"),
    (nothing_is_unpickled, "dynamo_ray/profiles/files.py", "import yaml\nyaml.load('1')"),
    (nothing_is_unpickled, CLI, "eval('1')"),
    (errors_are_not_swallowed, "tests/test_x.py", "try:\n    f()\nexcept:\n    raise"),
    (errors_are_not_swallowed, CLI, "try:\n    f()\nexcept (Exception, OSError):\n    pass"),
    (errors_are_not_swallowed, CLI, "with contextlib.suppress(BaseException):\n    f()"),
    (large_class_has_docstring, CORE, "class Ring:\n" + "    n = 1\n" * 200),
    (large_class_has_docstring, CLI, "class Table:\n" + "    n = 1\n" * 200),
    (names_are_specific, "dynamo_ray/core/utils.py", ""),
    (names_are_specific, "cli/_helper.py", ""),
    (names_are_specific, CORE, "class RingManager: ..."),
    (no_todo_comment_is_left, "tests/test_x.py", "n = 1  # TO" + "DO: two"),
]

KEEPS = [
    (add_ons_are_known_only_where_registered, LOGIC, "from . import jobs"),
    (events_are_typed, CORE, "def on_reply(self, message: Reply): ..."),
    (private_ray_is_in_one_module, CLI, "ray.__version__, dynamo_ray.core, ray.util.f()"),
    (layers, CORE, "from . import claim\nfrom dynamo_ray.core.membership.claim import Path"),
    (layers, "dynamo_ray/actors/node.py", "from dynamo_ray import server\nfrom .. import wire"),
    (layers, CLI, "import dynamo_ray\nfrom . import render\nfrom dynamo_ray.sim import run"),
    (layers, "tests/test_x.py", "from dynamo_ray.core import ring\nfrom cli import main"),
    (third_parties, "dynamo_ray/actors/node.py", "import ray\nimport asyncio"),
    (logic_is_pure, CORE, "from collections.abc import Sequence\nx.open(1)"),
    (repeatable, "dynamo_ray/client/blocking/client.py", "import time"),
    (nothing_is_unpickled, "dynamo_ray/codecs/pickling.py", "import cloudpickle"),
    (nothing_is_unpickled, "dynamo_ray/profiles/files.py", "import yaml\nyaml.safe_load('1')"),
    (errors_are_not_swallowed, CLI, "try:\n    f()\nexcept OSError:\n    pass"),
    (errors_are_not_swallowed, CLI, "try:\n    f()\nexcept Exception as e:\n    report(e)"),
    (large_class_has_docstring, CORE, "class Ring:\n" + "    n = 1\n" * 199),
    (large_class_has_docstring, CORE, f"class Ring:\n    {DOC}" + "    n = 1\n" * 200),
    (names_are_specific, CORE, "class Database: ..."),
]


def _complaints(rule: Rule, path: str, source: str) -> list[tuple[int, str]]:
    return list(rule(Module(path, DOC + source)))


@pytest.mark.parametrize(("rule", "path", "source"), BREAKS)
def test_each_architecture_check_flags_a_sample_violation(
    rule: Rule, path: str, source: str
) -> None:
    assert _complaints(rule, path, source)


@pytest.mark.parametrize(("rule", "path", "source"), KEEPS)
def test_architecture_check_accepts_valid_code(rule: Rule, path: str, source: str) -> None:
    assert _complaints(rule, path, source) == []


def test_module_without_docstring_is_reported() -> None:
    assert list(module_has_docstring(Module(CLI, "n = 1\n")))
    assert list(module_has_docstring(Module(CLI, "")))


def test_every_architecture_check_has_an_example_of_bad_code() -> None:
    assert {rule for rule, _, _ in BREAKS} | {module_has_docstring} == set(RULES)
