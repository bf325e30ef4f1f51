"""The checkout's Python files, parsed for the architecture tests."""

import ast
from collections.abc import Iterator
from functools import cache, cached_property
from pathlib import Path

from tests.architecture.layers import DIVIDED, PURE, layer_of

ROOT = Path(__file__).resolve().parents[2]


class Module:
    """A Python source file with its path, its text and the architectural layer it belongs to."""

    def __init__(self, path: str, source: str) -> None:
        self.path, self.source = path, source
        parts = Path(path).with_suffix("").parts
        self.package = ".".join(parts[:-1])
        self.name = ".".join(parts).removesuffix(".__init__")
        self.layer = layer_of(self.name) or parts[0]
        is_core_package = self.layer == "core" and len(parts) > 3
        if is_core_package or self.layer in {"dynamo_ray", *DIVIDED}:  # it needs a row of its own
            self.layer = self.name.removeprefix("dynamo_ray.")
        self.is_pure = self.is_product and (self.layer in PURE or "logic" in parts)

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
                    if dotted(node.func).split(".")[-1] in {"import_module", "__import__"}:
                        found.append((node.lineno, name))
        return found

    def _base(self, level: int, name: str | None) -> str:
        if level == 0:
            return name or ""
        parents = self.package.split(".")
        return ".".join([*parents[: len(parents) - level + 1], *([name] if name else [])])


def dotted(node: ast.AST) -> str:
    """Return the dotted name of an expression, such as `yaml.load`, or its trailing attributes."""
    match node:
        case ast.Name(id=name):
            return name
        case ast.Attribute(value=value, attr=attr):
            return f"{dotted(value)}.{attr}"
    return ""


@cache
def all_modules() -> list[Module]:
    """Return all Python files of the checkout."""
    folders = ("dynamo_ray", "cli", "tests", "benchmarks", "examples")
    files = sorted(file for one in folders for file in (ROOT / one).rglob("*.py"))
    return [Module(str(file.relative_to(ROOT)), file.read_text("utf-8")) for file in files]
