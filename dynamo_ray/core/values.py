"""The `value` decorator, which defines the immutable data classes of this package."""

from dataclasses import dataclass, field
from typing import dataclass_transform


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def value[T](cls: type[T]) -> type[T]:
    """Make `cls` a hashable, slotted dataclass. Only the type checker enforces immutability."""
    return dataclass(slots=True, unsafe_hash=True)(cls)
