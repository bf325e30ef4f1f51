"""Writes reference/api.md from the docstrings of the public names. Run it with `make docs`.

Signatures are read from the source, so the page is the same with every Python. The exception is a
blocking method, which gets the signature of its coroutine at import.
"""

import ast
import inspect
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import dynamo_ray
import dynamo_ray.langgraph

PAGE = Path(__file__).parent / "reference" / "api.md"
HEAD = """\
# Python API

`make docs` generates this page from the docstrings. The [guide](../using/guide.md) has examples, \
and explains the [options](../using/guide.md#options) that many calls share. \
[Settings](settings.md) has the arguments of `start`."""

# Nearly every program uses these names, so they come first.
ESSENTIALS = "start", "connect", "Client"

# Constants and type aliases have no docstrings.
VALUES = {
    "CONCURRENT": "The context of a put that replaces no version, and so adds a sibling.",
    "Resolver": "The type of a function that reduces a sequence of `Sibling` objects to one value.",
}
# Programs create objects of these classes themselves.
CONSTRUCTED = "DynamoRaySaver", "DynamoRayStore"

Function = ast.FunctionDef | ast.AsyncFunctionDef


@cache
def definitions(module: str) -> dict[str, Any]:
    """Return the syntax trees of a module's functions and classes, by name."""
    body = ast.parse(inspect.getsource(sys.modules[module])).body
    return {node.name: node for node in body if isinstance(node, Function | ast.ClassDef)}


def definition(thing: Any) -> Any:
    return definitions(thing.__module__)[thing.__name__]


def signature(name: str, function: Function) -> str:
    result = f" -> {ast.unparse(function.returns)}" if function.returns else ""
    if any(ast.unparse(one).endswith("property") for one in function.decorator_list):
        return name + result.replace(" ->", ":", 1)
    arguments = ast.unparse(function.args).removeprefix("self").removeprefix("cls").lstrip(", /")
    arguments = arguments.replace("=", " = ")
    prefix = "async " if isinstance(function, ast.AsyncFunctionDef) else ""
    return f"{prefix}{name}({arguments}){result}"


def copied_signature(name: str, method: Any) -> str:
    """Return the signature that a blocking method has copied from its coroutine.

    The method's own source may say no more than `**options: Any` and `-> Any`.
    """
    copied = inspect.signature(method)
    function = ast.parse(f"def {name}{copied}: ...").body[0]
    assert isinstance(function, ast.FunctionDef)
    # The annotations are strings, which the page shows without their quotes.
    for node in ast.walk(function.args):
        if isinstance(node, ast.arg) and node.annotation:
            node.annotation = ast.Name(copied.parameters[node.arg].annotation)
    function.returns = ast.Name(copied.return_annotation)
    # The constant ANY prints as `any`, which a reader would take for the built-in function.
    return signature(name, function).replace(" = any", " = ANY")


def members(kind: type) -> dict[str, tuple[str, str]]:
    """Return the signature and docstring of each public member, including inherited ones."""
    found: dict[str, tuple[str, str]] = {}
    for base in kind.__mro__:
        # The base of `Found` differs with the C library. `Found` describes its members.
        if not base.__module__.startswith("dynamo_ray.") or base is dynamo_ray.Found.__base__:
            continue
        own = {}
        for node in definition(base).body:
            if isinstance(node, Function):
                # Blocking methods get the docstrings of their coroutines at import.
                member = getattr(base, node.name)
                text = inspect.cleandoc(member.__doc__ or "")
                if hasattr(member, "__signature__"):
                    own[node.name] = copied_signature(node.name, member), text
                else:
                    own[node.name] = signature(node.name, node), text
            elif isinstance(node, ast.AnnAssign):
                name = ast.unparse(node.target)
                own[name] = f"{name}: {ast.unparse(node.annotation)}", ""
        found |= {name: entry for name, entry in own.items() if name not in found}
    return {name: entry for name, entry in found.items() if not name.startswith("_")}


def describe(name: str, thing: Any) -> Iterator[str]:
    """Yield the paragraphs about one public name."""
    yield f"### {name}"
    if name in VALUES:
        yield VALUES[name]
        return
    node = definition(thing)
    if not inspect.isclass(thing):
        yield f"`{signature(name, node)}`"
    elif name in CONSTRUCTED:
        (init,) = (one for one in node.body if getattr(one, "name", "") == "__init__")
        yield f"`{signature(name, init).removesuffix(' -> None')}`"
    elif issubclass(thing, Exception):
        yield f"Derives from {', '.join(f'`{base.__name__}`' for base in thing.__bases__)}."
    yield ast.get_docstring(node) or ""
    if inspect.isclass(thing) and not issubclass(thing, Exception):
        twin = name.removeprefix("Async")
        told = members(getattr(dynamo_ray, twin)) if twin != name else {}
        own = members(thing)
        same = [one for one in told if own.get(one) == (f"async {told[one][0]}", told[one][1])]
        if told:
            yield f"Members without a description work as in [`{twin}`](#{twin.lower()})."
        if same:
            listed = ", ".join(f"`{one}`" for one in same)
            yield f"These are coroutines with the same signatures as there: {listed}."
        for member, (head, text) in own.items():
            if member in same:
                continue
            yield f"- `{head}`"
            if text != told.get(member, ("", ""))[1]:
                yield "\n".join(f"  {line}".rstrip() for line in text.splitlines())


def page() -> str:
    sections: dict[str, dict[str, Any]] = {
        "Essentials": {name: getattr(dynamo_ray, name) for name in ESSENTIALS},
        "Functions and constants": {},
        "Classes": {},
    }
    others = (name for name in dynamo_ray.__all__ if name not in ESSENTIALS)
    for name in sorted(others, key=lambda x: (x.removeprefix("Async"), len(x))):
        thing = getattr(dynamo_ray, name)
        title = "Functions and constants"
        if inspect.isclass(thing):
            title = "Errors" if issubclass(thing, Exception) else "Classes"
        sections.setdefault(title, {})[name] = thing
    sections["dynamo_ray.langgraph"] = {
        name: getattr(dynamo_ray.langgraph, name) for name in dynamo_ray.langgraph.__all__
    }
    parts = [HEAD]
    for title, things in sections.items():
        parts += [f"## {title}", *(text for one in things.items() for text in describe(*one))]
    return "\n\n".join(filter(None, parts)) + "\n"


if __name__ == "__main__":
    PAGE.write_text(page(), "utf-8")
