"""The `value` decorator, for dataclasses that only the type checker treats as frozen."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def value(cls: type[T]) -> type[T]:
    """Make a slotted dataclass that is compared and hashed by its fields, and frozen for mypy."""
    return dataclass(slots=True, unsafe_hash=True)(cls)
