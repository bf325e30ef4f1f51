"""Notices that a codec's classes have changed while the program runs, as they do in a notebook.

Running a cell again, or `importlib.reload`, creates a second class of the same name. IPython's
autoreload also copies that class's attributes into the first, and moves the existing instances to
the second without changing their fields.
"""

import sys
from collections.abc import Iterable
from operator import is_
from typing import Any

from dynamo_ray.errors import BadRequestError

_FIELD_TABLES = "__dataclass_fields__", "__pydantic_fields__", "_fields"
# The fields that codecs have seen in any version of a class, by its module and name.
_seen_fields: dict[tuple[str, str], set[str]] = {}


def explanation(kind: type) -> str:
    """Return the part of an error message that says that `kind` was redefined, and what to do."""
    return (
        f"the class {kind.__name__} was redefined or reloaded, so import or define the classes that"
        " you store again, and then create the client and the value again"
    )


def has_same_name(one: type, other: type) -> bool:
    """Return whether two classes have the same name in the same module."""
    return one.__qualname__ == other.__qualname__ and one.__module__ == other.__module__


def is_same_definition(one: type, other: type) -> bool:
    """Return whether autoreload has made one dataclass or model a copy of the other."""
    if not has_same_name(one, other) or (table := _field_table(one)) is None:
        return False
    return vars(one)[table] is vars(other).get(table)


def removed_fields(kind: type) -> set[str]:
    """Remember the fields of `kind`, and return those that only its other versions had."""
    seen = _seen_fields.setdefault((kind.__module__, kind.__qualname__), set())
    fields = set(next((vars(one)[t] for one in kind.__mro__ if (t := _field_table(one))), ()))
    seen |= fields
    return {name for name in seen - fields if not hasattr(kind, name)}


def check_bases(kind: type) -> None:
    """Raise BadRequestError if a base class has gained a field since a dataclass was defined."""
    table = "__dataclass_fields__"
    owner = next((one for one in kind.__mro__ if table in vars(one)), object)
    for base in owner.__mro__[1:]:
        if missing := vars(base).get(table, {}).keys() - vars(owner)[table].keys():
            raise BadRequestError(
                f"{kind.__name__} lacks its base's field {min(missing)!r}; {explanation(base)}"
            )


def _field_table(kind: type) -> str | None:
    """Return the name of the attribute in which `kind` itself lists its fields, if it does."""
    own = vars(kind)
    return next((one for one in _FIELD_TABLES if isinstance(own.get(one), dict | tuple)), None)


def _latest(kind: type) -> type:
    """Return the class that now has the name of `kind` in its module, or else `kind`."""
    found: Any = sys.modules.get(kind.__module__)
    for name in kind.__qualname__.split("."):
        found = getattr(found, "__dict__", {}).get(name)
    return found if isinstance(found, type) and has_same_name(found, kind) else kind


class Classes:
    """The classes that a codec was built from.

    `kinds` includes their bases. `_fields` has each class that lists fields, the attribute that
    lists them, and their names at that time. Only names are compared, because cloudpickle replaces
    a class's attributes with copies whenever it receives the class again.
    """

    def __init__(self, kinds: Iterable[type]) -> None:
        self.kinds = list(
            dict.fromkeys(
                one for kind in kinds for one in kind.__mro__ if one is kind or _field_table(one)
            )
        )
        self._fields = [
            (kind, table, tuple(getattr(kind, table)))
            for kind in self.kinds
            if (table := _field_table(kind))
        ]

    def __getstate__(self) -> dict[str, Any]:
        # The converters do not refer to a TypedDict's class, which may be impossible to pickle.
        return vars(self) | {"kinds": [one for one in self.kinds if not issubclass(one, dict)]}

    def changed(self) -> type | None:
        """Return a class that now has other fields, if there is one."""
        for kind, table, names in self._fields:
            if tuple(getattr(kind, table, ())) != names:
                return kind
        return None

    def replaced(self) -> type | None:
        """Return a class whose name now means another class, if there is one."""
        return next((kind for kind in self.kinds if _latest(kind) is not kind), None)


class Snapshot:
    """Tells whether building a codec from `classes` again would give the same codec.

    `_parts` has the classes' attributes and annotations, and the classes that their names meant.
    """

    def __init__(self, classes: Classes) -> None:
        self._classes = classes
        self._parts = self._current_parts()

    def is_current(self) -> bool:
        parts = self._current_parts()
        is_same = len(parts) == len(self._parts) and all(map(is_, parts, self._parts, strict=False))
        return is_same and self._classes.changed() is None

    def _current_parts(self) -> list[Any]:
        parts: list[Any] = []
        for kind in self._classes.kinds:
            own = vars(kind)
            # Python 3.14 evaluates annotations at their first use, and keeps them in a cache.
            annotations = own.get("__annotations__") or own.get("__annotations_cache__") or {}
            parts += _latest(kind), *own.values(), *annotations.values()
        return parts
