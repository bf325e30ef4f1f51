"""Finds the types of a class's fields, as a type checker reads them.

`typing.get_type_hints` will not do. It evaluates annotations that are no field, and knows nothing
of the arguments of generic bases. And since Python 3.14, a member such as a method `dict` hides the
type of that name in all annotations of its class.
"""

import builtins
import sys
import typing
from annotationlib import Format, call_annotate_function, get_annotations
from collections.abc import Collection, Iterator, Mapping
from types import CellType, FunctionType, ModuleType, get_original_bases
from typing import Any, get_args, get_origin


def field_types(kind: type, args: tuple[Any, ...], names: Collection[str]) -> dict[str, Any]:
    """Return the annotations of the fields `names` in `kind[args]`.

    Raises NameError if one of them names a type that does not exist.
    """
    if getattr(kind, "__no_type_check__", False):
        return {}
    arguments: dict[type, tuple[Any, ...]] = {}
    for base, given in _bases(kind, args):
        arguments[base] = arguments.get(base) or given
    hints: dict[str, Any] = {}
    for base in arguments if hasattr(kind, "__required_keys__") else kind.__mro__:
        wanted = {name for name in names if name not in hints}
        for name, hint in _own_types(base, wanted, names, kind).items():
            hints[name] = bound(hint, base, arguments.get(base, ()))
    return {name: hints[name] for name in names if name in hints}


def bound(hint: Any, generic: Any, args: tuple[Any, ...]) -> Any:
    """Return `hint` with `args` in place of the type parameters of a class or alias."""
    parameters = getattr(generic, "__parameters__", ())
    if not args or not parameters:
        return hint
    # Subscripting binds the parameters in the order in which they appear.
    spread = [typing.Unpack[p] if isinstance(p, typing.TypeVarTuple) else p for p in parameters]
    make: Any = tuple
    both = make[make[*spread], hint]
    return both[*args, *both.__parameters__[len(parameters) :]].__args__[1]


def _bases(kind: type, args: tuple[Any, ...]) -> Iterator[tuple[type, tuple[Any, ...]]]:
    """Yield a class and its ancestors, each with its type arguments."""
    yield kind, args
    for base in get_original_bases(kind):
        origin = get_origin(base) or base
        if isinstance(origin, type) and origin not in (typing.Generic, typing.Protocol):
            yield from _bases(origin, get_args(bound(base, kind, args)))


def _own_types(
    owner: type, wanted: Collection[str], fields: Collection[str], kind: type
) -> dict[str, Any]:
    """Evaluate the `wanted` annotations in the body of `owner`, which is `kind` or an ancestor."""
    if not wanted:
        return {}
    module = getattr(sys.modules.get(owner.__module__), "__dict__", {})
    annotate = _unshadowed(getattr(owner, "__annotate__", None), fields)
    if annotate is None:
        found = get_annotations(owner, format=Format.FORWARDREF)
    else:
        found = call_annotate_function(annotate, Format.FORWARDREF, owner=owner)
    inherited = _inherited_keys(owner)
    own = {name: one for name, one in found.items() if name in wanted and name not in inherited}
    # A local class can refer to itself.
    local = {one.__name__: one for one in (kind, owner) if one.__name__ not in module}
    local |= _visible(vars(owner), vars(builtins) | module, fields) if own else {}
    body = {"__annotations__": own, "__type_params__": owner.__type_params__}
    return typing.get_type_hints(type(owner.__name__, (), body), module, local, include_extras=True)


def _inherited_keys(owner: type) -> set[str]:
    """Return the keys that a TypedDict has copied from its bases, and has not declared anew."""
    bases = [get_origin(one) or one for one in get_original_bases(owner)]
    texts = [
        get_annotations(one, format=Format.STRING).items()
        for one in (owner, *bases)
        if hasattr(owner, "__required_keys__") and hasattr(one, "__required_keys__")
    ]
    return {name for items in texts[1:] for name, _ in items & texts[0]}


def _unshadowed(annotate: Any, fields: Collection[str]) -> Any:
    """Return a copy of a class's `__annotate__` in which no member hides a type, if one does."""
    if not isinstance(annotate, FunctionType):
        return None
    code = annotate.__code__
    cells = dict(zip(code.co_freevars, annotate.__closure__ or (), strict=True))
    values = {name: cell.cell_contents for name, cell in cells.items() if cell != CellType()}
    if "original_annotate" in values:  # a NamedTuple wraps the function of its body
        return _unshadowed(values["original_annotate"], fields)
    members = values.get("__classdict__", {})
    visible = _visible(members, vars(builtins) | annotate.__globals__, fields)
    if (members.keys() - visible.keys()).isdisjoint(code.co_names):
        return None
    cells["__classdict__"] = CellType(visible)
    return FunctionType(code, annotate.__globals__, closure=tuple(cells.values()))


def _visible(
    members: Mapping[str, Any], outer: Mapping[str, Any], fields: Collection[str]
) -> dict[str, Any]:
    """Return the members of a class, except its fields and what would hide a type, being none."""
    return {
        name: one
        for name, one in members.items()
        if name not in fields and (_is_type(one) or not _is_type(outer.get(name)))
    }


def _is_type(value: Any) -> bool:
    is_special = type(value).__module__ in ("typing", "typing_extensions")
    return isinstance(value, type | ModuleType) or is_special or get_origin(value) is not None
