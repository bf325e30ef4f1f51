"""Keeps internal methods of the clients callable by the names that earlier releases gave them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

Class = TypeVar("Class", bound=type[Any])


def with_old_names(*names: str) -> Callable[[Class], Class]:
    """Return a class decorator that aliases each method `_name` as `name`, hidden from `dir`."""

    def _listed(self: object) -> set[str]:
        return set(object.__dir__(self)).difference(names)

    def add_aliases(cls: Any) -> Any:
        for name in names:
            setattr(cls, name, getattr(cls, f"_{name}"))
        cls.__dir__ = _listed
        return cls

    return add_aliases
