"""The `value` decorator, which defines the immutable data classes of this package."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def value(cls: type[T]) -> type[T]:
    """Make `cls` a hashable dataclass with `__slots__`, immutable only for the type checker."""
    return dataclass(slots=True, unsafe_hash=True)(cls)
