"""The `value` decorator, for dataclasses that only the type checker treats as frozen.

Instances of a frozen dataclass are slow to create, and each put creates about twenty messages and
effects. With `value`, assigning to a field is a mypy error, but nothing is checked at run time.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def value(cls: type[T]) -> type[T]:
    """Make a slotted dataclass that is compared and hashed by its fields, and frozen for mypy."""
    return dataclass(slots=True, unsafe_hash=True)(cls)
