"""The `value` decorator, for dataclasses that are frozen for the type checker only.

A frozen dataclass sets each field through `object.__setattr__`, which is slow, and a put creates
about twenty messages and effects. So mypy enforces immutability instead: assigning to a field of a
`value` is a type error (tests/core/test_values.py), but nothing is checked at run time.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def value(cls: type[T]) -> type[T]:
    """Make a slotted dataclass that is compared and hashed by its fields, and frozen for mypy."""
    return dataclass(slots=True, unsafe_hash=True)(cls)
