"""Architecture checks: which package may import which, and which features each may use.

Each rule is a function that takes a module and yields its violations. It runs on every file of the
checkout, and on a sample that violates it, to prove that the rule still works. The tables below are
allow-lists: extend them deliberately when the architecture changes.
"""

from __future__ import annotations

import ast
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import cache, cached_property
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
ARCHITECTURE = ROOT / "docs" / "architecture.md"

# The core is pure: none of these modules gives access to time, randomness or files.
CORE_IMPORTS = frozenset(
    "__future__ _md5 abc array bisect collections dataclasses enum fractions functools hashlib"
    " heapq hmac itertools math operator struct typing zlib".split()
)

# Layer -> the layers that it may import, besides itself. A layer is a package or module directly
# under dynamo_ray or dynamo_ray/core. `dynamo_ray` is the __init__ with the public names, and
# `core` is the modules directly in dynamo_ray/core.
LAYERS: dict[str, set[str]] = {
    "core": set(),
    "core.versions": {"core"},
    "core.membership": {"core"},
    "core.messages": {"core", "core.versions", "core.membership"},
}
LAYERS["core.replica"] = LAYERS["core.exact"] = {"core.messages"} | LAYERS["core.messages"]
LAYERS["core.repair"] = {"core.replica", "core.exact"} | LAYERS["core.replica"]
LAYERS["core.node"] = {"core.repair"} | LAYERS["core.repair"]
LAYERS["core.coordination"] = {"core.messages"} | LAYERS["core.messages"]
LAYERS["core.client"] = LAYERS["core.reading"] = LAYERS["core.coordination"]
LAYERS["core.first_seen"] = LAYERS["core.coordination"]
LAYERS["core.add_ons"] = {"core.first_seen"}
LAYERS["core.redis"] = {"core.add_ons", "core.client", "core.exact"} | LAYERS["core.exact"]
LAYERS["core.crdt"] = {"core", "core.versions"}
LAYERS["core.metrics"] = {"core"}
SYSTEM = {"worker_thread", "forks", "green", "machine", "subprocesses"}
LAYERS |= {name: set() for name in SYSTEM}
LAYERS |= {"runtime": SYSTEM, "subprocesses": {"green"}, "worker_thread": {"green"}}
BASE = {*LAYERS, "errors"} - {"runtime", *SYSTEM}
LAYERS |= {
    "errors": BASE - {"errors"},
    "lazily": set(),
    "moved": set(),
    "ray_options": set(),
    "ray_internals": {"errors"},
    "codecs": BASE,
    "resolvers": BASE,
    "profiles": BASE,
    "restarts": {"profiles"} | BASE,
    "native": BASE,
    "wire": {"native", "runtime", "green"} | BASE,
    "storage": {"native"} | BASE,
    "redis": {"wire", "runtime"} | BASE,
    "server": {"native", "wire", "redis", "storage", "runtime", "machine"} | BASE,
    "actors": {"server", "wire", "storage", "profiles", "restarts"} | SYSTEM | BASE,
    "client": {"native", "wire", "codecs", "resolvers", "lazily", "runtime"} | SYSTEM | BASE,
    "langgraph": {"client", "runtime"} | BASE,
    "virtual": {"server", "client", "wire", "storage", "native", "runtime"} | BASE,
    "sim": {"virtual", "server", "client", "wire", "storage", "native", "runtime"} | BASE,
    "rows": {"actors", "client", "codecs"} | BASE,
    "admin": {"client", "wire", "storage", "runtime"} | BASE,
    "watch": {"admin", "client", "wire", "profiles", "restarts"} | BASE,
    "cluster": {"admin", "client", "actors", "server", "wire", "storage", "profiles", "codecs"}
    | {"resolvers", "lazily", "green", "worker_thread", "rows"}
    | BASE,
    "dynamo_ray": {"admin", "client", "cluster", "codecs", "resolvers", "lazily", "moved"} | BASE,
    "cli": {"dynamo_ray", "admin", "client", "cluster", "profiles", "restarts", "codecs"}
    | {"resolvers", "native", "rows", "sim", "watch"}
    | BASE,
}
for layer in ("actors", "cluster", "cli"):
    LAYERS[layer] |= {"ray_options"}
for layer in ("actors", "client", "server", "forks"):
    LAYERS[layer] |= {"ray_internals"}

# Third-party package -> the layers that may import it. Unlisted packages are forbidden.
EXTERNAL: dict[str, set[str]] = {
    "ray": {"actors"},
    "pyarrow": {"rows", "storage", "codecs", "cli", "cluster", "actors"},
    "msgpack": {"wire", "server", "actors", "codecs", "storage", "sim", "client", "langgraph"}
    | {"redis"},
    "langgraph": {"langgraph"},
    "langchain_core": {"langgraph"},
    "hatchling": {"native"},  # only to build a wheel
    "setuptools": {"native"},
    "cloudpickle": {"codecs"},
    "typing_extensions": {"resolvers"},  # only for type checkers
    "numpy": {"rows", "codecs"},
    "pydantic": {"codecs"},
    "greenlet": {"virtual"},
    "lupa": {"redis"},
    "uvloop": {"wire", "client", "cluster"},
    "yaml": {"profiles"},
    "typer": {"cli"},
    "rich": {"cli"},
}

# A seed must replay a whole run, so simulated code may not use real time or randomness.
UNREPEATABLE = {"asyncio", "concurrent", "multiprocessing", "socket", "threading", "time"}
BANNED_IMPORTS: dict[str, set[str]] = {
    "storage": UNREPEATABLE | {"random", "secrets"},
    "sim": UNREPEATABLE - {"asyncio"} | {"secrets", "uuid"},
    "virtual": UNREPEATABLE - {"asyncio"} | {"secrets", "uuid"},
}
# The simulator also runs real servers, so they get time, randomness and locks from runtime.py.
IN_VIRTUAL_TIME = {"time", "random", "threading", "secrets", "uuid"}
SIMULATED = {"server", "wire", "redis"}
NOT_SIMULATED = {
    "dynamo_ray/server/node/log_sync_watchdog.py",  # runs as a separate process
    "dynamo_ray/redis/lua/fork_server.py",  # runs as a separate process
    "dynamo_ray/server/process_metrics.py",  # measures the real process
    "dynamo_ray/server/gossip_driver.py",  # imports Random only as a type
    "dynamo_ray/wire/peers.py",  # imports Random only as a type
    "dynamo_ray/wire/certificates.py",  # formats dates
}

PRIVATE_RAY = re.compile(
    r"(^|import |from )ray(_data)?(\.\w+)*\.(_[a-z]|(core|experimental|scripts|state|worker)\b)"
    r"|(?<!^self)\.(core_worker|global_worker|_actor_id|_remote|_ray_\w+)$"
    r"|(^|context)\.worker$"
)

UNPICKLING = {"pickle", "cloudpickle", "marshal", "shelve", "dill"}
UNPICKLING_CALLS = {"eval", "exec", "yaml.load", "yaml.unsafe_load", "yaml.full_load"}
EMPTY_WORDS = {"util", "helper", "manager"}
EMPTY_FILE_NAMES = {"data", "info", "process", "misc", "common", *EMPTY_WORDS}

TOP_LEVEL = set(
    "pyproject.toml README.md CHANGELOG.md LICENSE Makefile cluster.yaml constraints.txt"
    " docs examples dynamo_ray cli tests benchmarks".split()
)

_STANDARD = sys.stdlib_module_names
Complaints = Iterator[tuple[int, str]]


class Module:
    """A Python source file with its path, its text and the architectural layer it belongs to."""

    def __init__(self, path: str, source: str) -> None:
        self.path, self.source = path, source
        parts = Path(path).with_suffix("").parts
        self.package = ".".join(parts[:-1])
        self.part = parts[0]
        if parts[0] == "dynamo_ray" and parts[1] != "__init__":
            is_core_package = parts[1] == "core" and len(parts) > 3
            self.part = ".".join(parts[1 : 3 if is_core_package else 2])

    @cached_property
    def tree(self) -> ast.Module:
        return ast.parse(self.source, self.path)

    @cached_property
    def walked(self) -> list[ast.AST]:
        """All nodes of the syntax tree, cached because every rule iterates over them."""
        return list(ast.walk(self.tree))

    @property
    def is_product(self) -> bool:
        return self.path.startswith(("dynamo_ray/", "cli/"))

    def nodes(self, *kinds: type[ast.AST]) -> Iterator[ast.AST]:
        return (node for node in self.walked if isinstance(node, kinds))

    @cached_property
    def imports(self) -> list[tuple[int, str]]:
        """Return (line, absolute dotted name) for each import, including local and dynamic ones."""
        found = []
        for node in self.walked:
            match node:
                case ast.Import(names=names):
                    found += [(node.lineno, alias.name) for alias in names]
                case ast.ImportFrom(module=name, names=names, level=level):
                    base = self._base(level, name)
                    found += [(node.lineno, f"{base}.{alias.name}") for alias in names]
                case ast.Call(args=[ast.Constant(value=str(name)), *_]):
                    if _dotted(node.func).split(".")[-1] in {"import_module", "__import__"}:
                        found.append((node.lineno, name))
        return found

    def _base(self, level: int, name: str | None) -> str:
        if level == 0:
            return name or ""
        parents = self.package.split(".")
        return ".".join([*parents[: len(parents) - level + 1], *([name] if name else [])])


def _dotted(node: ast.AST) -> str:
    """Return the dotted name of an expression, such as `yaml.load`, or its trailing attributes."""
    match node:
        case ast.Name(id=name):
            return name
        case ast.Attribute(value=value, attr=attr):
            return f"{_dotted(value)}.{attr}"
    return ""


def part_of(name: str) -> str | None:
    """Return the layer that an absolute import name belongs to, or None if it is external."""
    first, *rest = name.split(".")
    if first in {"cli", "dynamo_ray_cli"}:
        return "cli"
    if first != "dynamo_ray":
        return None
    candidates = [".".join(rest[:count]) for count in (2, 1) if ".".join(rest[:count]) in LAYERS]
    return candidates[0] if candidates else "dynamo_ray"


Rule = Callable[[Module], Complaints]

# --- rules -----------------------------------------------------------------------------------


def layers(module: Module) -> Complaints:
    if not module.is_product:
        return
    if module.part not in LAYERS:
        yield 1, f"{module.part} is new: give it a row in LAYERS, on purpose"
        return
    for line, name in module.imports:
        part = part_of(name)
        if part is not None and part != module.part and part not in LAYERS[module.part]:
            yield line, f"{module.part} may not import {part} ({name})"


def third_parties(module: Module) -> Complaints:
    for line, name in module.imports:
        first = name.split(".")[0]
        if not module.is_product or part_of(name) or first in _STANDARD:
            continue
        if module.part not in EXTERNAL.get(first, set()):
            yield line, f"{module.part} may not import {first}"


def private_ray_is_in_one_module(module: Module) -> Complaints:
    if not module.is_product or module.part in {"ray_internals", "sim"}:  # sim has a model of Ray
        return
    names = [(node.lineno, _dotted(node)) for node in module.nodes(ast.Attribute)]
    texts = [(node.lineno, str(node.value)) for node in module.nodes(ast.Constant)]
    for line, name in (*module.imports, *names, *texts):
        if PRIVATE_RAY.search(name):
            yield line, f"{name} is private to Ray: use it in ray_internals.py, with a fallback"


def core_is_pure(module: Module) -> Complaints:
    if module.part.split(".")[0] != "core":
        return
    for line, name in module.imports:
        if name.split(".")[0] not in CORE_IMPORTS and not str(part_of(name)).startswith("core"):
            yield line, f"core may not import {name.rpartition('.')[0] or name}"
    for node in module.walked:
        match node:
            case ast.AsyncFunctionDef() | ast.AsyncFor() | ast.AsyncWith() | ast.Await():
                yield node.lineno, "core never awaits"
            case ast.Global() | ast.Nonlocal():
                yield node.lineno, "core has no global and no nonlocal"
            case ast.Call(func=ast.Name(id="open" | "print" | "input" as name)):
                yield node.lineno, f"core does no I/O: {name}()"
            case ast.ClassDef(body=body):
                yield from _shared_state(body)


def _shared_state(body: list[ast.stmt]) -> Complaints:
    for node in body:
        if isinstance(node, ast.Assign | ast.AnnAssign) and isinstance(
            node.value, ast.List | ast.Dict | ast.Set | ast.ListComp | ast.DictComp | ast.SetComp
        ):
            yield node.lineno, "a mutable class attribute is shared by all instances"


def repeatable(module: Module) -> Complaints:
    for line, name in module.imports:
        if name.split(".")[0] in BANNED_IMPORTS.get(module.part, set()) and module.is_product:
            yield line, f"{module.part} runs in the simulator: no {name.split('.')[0]}"
        is_simulated = module.part in SIMULATED and module.path not in NOT_SIMULATED
        if is_simulated and module.is_product and name.split(".")[0] in IN_VIRTUAL_TIME:
            yield line, f"take it from runtime.py, which the simulator replaces: {name}"


def nothing_is_unpickled(module: Module) -> Complaints:
    if not module.is_product or module.path == "dynamo_ray/codecs/__init__.py":
        return
    for line, name in module.imports:
        if name.split(".")[0] in UNPICKLING:
            yield line, f"{name}: bytes of others are never unpickled"
    for node in module.nodes(ast.Call):
        if _dotted(node.func) in UNPICKLING_CALLS:
            yield node.lineno, f"{_dotted(node.func)}() runs what it reads"


def errors_are_not_swallowed(module: Module) -> Complaints:
    for node in module.walked:
        match node:
            case ast.ExceptHandler(type=None):
                yield node.lineno, "a bare except also catches KeyboardInterrupt"
            case ast.ExceptHandler(type=kind, body=[ast.Pass() | ast.Expr(ast.Constant())]):
                if _catches_all(kind):
                    yield node.lineno, "every error is swallowed: say which"
            case ast.Call(func=func, args=args) if _dotted(func).endswith("suppress"):
                if any(_catches_all(kind) for kind in args):
                    yield node.lineno, "every error is suppressed: say which"


def _catches_all(kind: ast.expr) -> bool:
    kinds = kind.elts if isinstance(kind, ast.Tuple) else [kind]
    return any(_dotted(one) in {"Exception", "BaseException"} for one in kinds)


def module_has_docstring(module: Module) -> Complaints:
    if not (ast.get_docstring(module.tree) or "").strip():
        yield 1, "a module opens with a docstring that says what it is for"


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


RULES: list[Rule] = [
    layers,
    third_parties,
    private_ray_is_in_one_module,
    core_is_pure,
    repeatable,
    nothing_is_unpickled,
    errors_are_not_swallowed,
    module_has_docstring,
    names_are_specific,
    no_todo_comment_is_left,
]


# --- the checkout ----------------------------------------------------------------------------


@cache
def _modules() -> list[Module]:
    """Return all Python files of the checkout."""
    folders = ("dynamo_ray", "cli", "tests", "benchmarks", "examples")
    files = sorted(file for folder in folders for file in (ROOT / folder).rglob("*.py"))
    return [Module(str(file.relative_to(ROOT)), file.read_text("utf-8")) for file in files]


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_every_file_follows_rule(rule: Rule) -> None:
    wrong = [f"{m.path}:{line}: {text}" for m in _modules() for line, text in rule(m)]
    assert not wrong, "\n" + "\n".join(wrong)


def test_checked_files_include_product_and_tests() -> None:
    assert {"dynamo_ray/__init__.py", "cli/__init__.py", "tests/test_architecture.py"} <= {
        module.path for module in _modules()
    }


def test_layer_tables_name_only_existing_layers() -> None:
    assert set().union(*LAYERS.values(), *EXTERNAL.values(), BANNED_IMPORTS) <= set(LAYERS)


def test_layer_table_has_no_cycles() -> None:
    """The layers form no cycle, and forbidden layers are not reachable even indirectly."""

    def below(part: str, path: tuple[str, ...] = ()) -> set[str]:
        assert part not in path, f"import cycle: {' -> '.join((*path, part))}"
        return LAYERS[part].union(*(below(one, (*path, part)) for one in LAYERS[part]))

    reach = {part: below(part) for part in LAYERS}
    assert not any("cli" in parts for parts in reach.values())
    assert reach["core"] == set()
    assert not reach["sim"] & {"actors", "cluster"}
    assert not reach["client"] & {"actors", "server", "storage", "sim"}
    assert not reach["server"] & {"actors", "client", "cluster", "sim"}
    assert EXTERNAL["ray"] == {"actors"}


def test_cited_rules_are_documented() -> None:
    """Every rule that the code cites is cited by name and defined in docs/architecture.md."""
    written = set(
        re.findall(r"^- \*\*([a-z-]+)\*\*", ARCHITECTURE.read_text("utf-8"), re.MULTILINE)
    )
    cited = {
        name: module.path
        for module in _modules()
        for names in re.findall(
            r"\b[Rr]ules?\s+((?:[a-z]+-[a-z-]+(?:,? and |, )?)+)", module.source
        )
        for name in re.findall(r"[a-z]+-[a-z-]+", names)
    }
    assert "persist-first" in cited
    assert not {name: path for name, path in cited.items() if name not in written}
    outside = re.compile(r"\b[Rr]ules? [0-9]|\bDESI" + "GN")
    assert not [module.path for module in _modules() if outside.search(module.source)]


def test_c_code_does_not_access_python_object_internals() -> None:
    """The C code avoids object internals, which differ between Python releases.

    For example, Py_SIZE of the int 0 is 0 only up to Python 3.11.
    """
    inside = re.compile(r"\b(Py_SIZE|ob_\w+|_Py\w+)")
    files = sorted((ROOT / "dynamo_ray" / "native").glob("*.[ch]"))
    assert files and inside.search("if (Py_SIZE(number) != 0)")
    assert not [
        f"{file.name}: {found}" for file in files for found in inside.findall(file.read_text())
    ]


def test_top_level_has_only_listed_files() -> None:
    if not (ROOT / ".git").exists() or shutil.which("git") is None:
        pytest.skip("not a git checkout, so the tracked files are unknown")
    listed = subprocess.run(
        ["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=True, text=True
    ).stdout.split("\0")
    top = {name.split("/")[0] for name in listed if name and not name.startswith(".")}
    assert top <= TOP_LEVEL


# --- tests of the rules: one sample that violates each, and one that does not -----------------

DOC = '"""What it is for."""\n'

CORE, SIM, CLI = "dynamo_ray/core/membership/ring.py", "dynamo_ray/sim/cluster.py", "cli/main.py"

# (rule, path, source). The path determines the layer of the sample module.
BREAKS = [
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
    (core_is_pure, CORE, "import time"),
    (core_is_pure, CORE, "from random import Random"),
    (core_is_pure, CORE, "async def f(): ..."),
    (core_is_pure, CORE, "n = 0\ndef f():\n    global n"),
    (core_is_pure, CORE, "def f():\n    print(1)"),
    (core_is_pure, CORE, "class Ring:\n    nodes: list[int] = []"),
    (repeatable, SIM, "from time import monotonic"),
    (repeatable, "dynamo_ray/storage/log.py", "import random"),
    (repeatable, "dynamo_ray/server/node/server.py", "import time"),
    (nothing_is_unpickled, "dynamo_ray/wire/frames.py", "import pickle"),
    (nothing_is_unpickled, "dynamo_ray/profiles/files.py", "import yaml\nyaml.load('1')"),
    (nothing_is_unpickled, CLI, "eval('1')"),
    (errors_are_not_swallowed, "tests/test_x.py", "try:\n    f()\nexcept:\n    raise"),
    (errors_are_not_swallowed, CLI, "try:\n    f()\nexcept (Exception, OSError):\n    pass"),
    (errors_are_not_swallowed, CLI, "with contextlib.suppress(BaseException):\n    f()"),
    (names_are_specific, "dynamo_ray/core/utils.py", ""),
    (names_are_specific, "cli/_helper.py", ""),
    (names_are_specific, CORE, "class RingManager: ..."),
    (no_todo_comment_is_left, "tests/test_x.py", "n = 1  # TO" + "DO: two"),
]

KEEPS = [
    (private_ray_is_in_one_module, CLI, "ray.__version__, dynamo_ray.core, ray.util.f()"),
    (layers, CORE, "from . import claim\nfrom dynamo_ray.core.membership.claim import Path"),
    (layers, "dynamo_ray/actors/node.py", "from dynamo_ray import server\nfrom .. import wire"),
    (layers, CLI, "import dynamo_ray\nfrom . import render\nfrom dynamo_ray.sim import run"),
    (layers, "tests/test_x.py", "from dynamo_ray.core import ring\nfrom cli import main"),
    (third_parties, "dynamo_ray/actors/node.py", "import ray\nimport asyncio"),
    (core_is_pure, CORE, "from collections.abc import Sequence\nx.open(1)"),
    (repeatable, "dynamo_ray/client/blocking/client.py", "import time"),
    (nothing_is_unpickled, "dynamo_ray/codecs/__init__.py", "import cloudpickle"),
    (nothing_is_unpickled, "dynamo_ray/profiles/files.py", "import yaml\nyaml.safe_load('1')"),
    (errors_are_not_swallowed, CLI, "try:\n    f()\nexcept OSError:\n    pass"),
    (errors_are_not_swallowed, CLI, "try:\n    f()\nexcept Exception as e:\n    report(e)"),
    (names_are_specific, CORE, "class Database: ..."),
]


def _complaints(rule: Rule, path: str, source: str) -> list[tuple[int, str]]:
    return list(rule(Module(path, DOC + source)))


@pytest.mark.parametrize(("rule", "path", "source"), BREAKS)
def test_rule_reports_violation(rule: Rule, path: str, source: str) -> None:
    assert _complaints(rule, path, source)


@pytest.mark.parametrize(("rule", "path", "source"), KEEPS)
def test_rule_accepts_valid_code(rule: Rule, path: str, source: str) -> None:
    assert _complaints(rule, path, source) == []


def test_module_without_docstring_is_reported() -> None:
    assert list(module_has_docstring(Module(CLI, "n = 1\n")))
    assert list(module_has_docstring(Module(CLI, "")))


def test_every_rule_has_violation_example() -> None:
    assert {rule for rule, _, _ in BREAKS} | {module_has_docstring} == set(RULES)
