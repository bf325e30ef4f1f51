"""Converters, which check values against a type and translate them to and from stored values.

Converters are pickled along with a client. A Ray worker could not rebuild them, because it cannot
resolve the annotations of a class that was defined in the driver's script.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import PurePath
from typing import Any

from dynamo_ray.codecs import arrays, objects, tensors, times
from dynamo_ray.codecs.objects import unwrapped
from dynamo_ray.codecs.redefined import has_same_name


class MismatchError(ValueError):
    """A part of a value does not fit its type. `path` leads from the whole value to that part."""

    path = ""
    redefined: type | None = None  # the class whose redefinition is the cause

    def __str__(self) -> str:
        return f"value{self.path} {self.args[0]}"


def wrong_type(expected: str, value: Any) -> MismatchError:
    """Return the error for a value that does not have the expected type."""
    return MismatchError(f"must be {expected}, not {type(value).__name__}")


def wrong_class(kind: type, value: Any) -> MismatchError:
    """Return the error for a value that is not an instance of the user's class `kind`."""
    if has_same_name(kind, type(value)):
        return other_version(kind)
    if kind.__name__ == type(value).__name__:
        expected, given = (f"{one.__module__}.{one.__qualname__}" for one in (kind, type(value)))
        return MismatchError(f"must be {expected}, not {given}")
    return wrong_type(kind.__name__, value)


def other_version(kind: type, difference: str = "") -> MismatchError:
    """Return the error for a value that an earlier or later definition of `kind` has created."""
    error = MismatchError(f"is from another version of {kind.__name__}{difference}")
    error.redefined = kind
    return error


class Converter:
    """The base class of converters. It passes values through unchanged, as needed for `Any`."""

    def convert(self, value: Any, storing: bool) -> Any:
        """Convert `value` to its stored form if `storing`, or else back to the annotated type."""
        return value

    def convert_part(self, value: Any, storing: bool, step: str, key: Any) -> Any:
        """Convert one field or item of a container, and add its location to any MismatchError.

        `key` is the field's name or the item's index, and `step` formats it, such as "[{}]".
        """
        try:
            return self.convert(value, storing)
        except MismatchError as error:
            error.path = step.format(key) + error.path
            raise


@dataclass
class Leaf(Converter):
    """Checks a value whose type needs no conversion for storage, such as int or datetime."""

    kind: type

    def convert(self, value: Any, storing: bool) -> Any:
        if type(value) is self.kind or (self.kind is float and type(value) is int):
            return value
        if arrays.is_numpy(type(value)):
            if arrays.is_numpy(self.kind) and isinstance(value, self.kind):
                return value
            if not value.shape and value.dtype.kind in "biufU" and value.dtype.char != "g":
                return self.convert(value.item(), storing)
        if isinstance(value, PurePath) and isinstance(value, self.kind):
            return value
        if tensors.is_tensor(type(value)) and isinstance(value, self.kind):  # a parameter
            return value
        if times.unfrozen(type(plain := times.from_pandas(value))) is times.unfrozen(self.kind):
            return plain
        raise wrong_type(self.kind.__name__, value)


@dataclass
class Array(Leaf):
    """Checks that a numpy array has the dtype in its annotation."""

    scalar: type

    def convert(self, value: Any, storing: bool) -> Any:
        if not issubclass(super().convert(value, storing).dtype.type, self.scalar):
            raise MismatchError(f"must have dtype {self.scalar.__name__}, not {value.dtype}")
        return value


@dataclass
class Choice(Converter):
    """Converts a value of a `Literal[...]` type, which must be one of `choices`."""

    choices: tuple[Any, ...]

    def convert(self, value: Any, storing: bool) -> Any:
        for choice in self.choices:
            stored = choice.value if isinstance(choice, Enum) else choice
            given, result = (choice, stored) if storing else (stored, choice)
            if type(value) is type(given) and value == given:
                if storing and isinstance(choice, Enum):
                    _check_member(type(choice), choice)
                return result
        for kind in map(type, self.choices):
            if kind is not type(value) and has_same_name(kind, type(value)):
                raise other_version(kind)
        raise MismatchError(f"must be {' or '.join(map(repr, self.choices))}")


@dataclass
class EnumMember(Converter):
    """Converts an enum member to and from its `.value`. `accepts_values` allows raw values too."""

    kind: type[Enum]
    accepts_values: bool

    def convert(self, value: Any, storing: bool) -> Any:
        if storing and type(value) is not self.kind and not self.accepts_values:
            raise wrong_class(self.kind, value)
        member = construct(self.kind, value)
        if not storing:
            return member
        _check_member(self.kind, member)
        return member.value


def _check_member(kind: type[Enum], member: Enum) -> None:
    """Raise MismatchError if an enum was changed, so that `member` would not be read back."""
    name = getattr(member, "_name_", "")  # a member from `_missing_` may have none
    if kind._member_map_.get(name) is not member:
        with suppress(ValueError):
            if getattr(kind(member._value_), "_name_", "") == name:
                return
        raise other_version(kind)


@dataclass
class Collection(Converter):
    """Converts a list, set, deque or variable-length tuple, item by item."""

    kinds: tuple[type, ...]
    item: Converter

    def convert(self, value: Any, storing: bool) -> Any:
        if type(value) not in self.kinds and type(value := unwrapped(value)) not in self.kinds:
            raise wrong_type(self.kinds[0].__name__, value)
        if type(self.item) is Leaf and {self.item.kind}.issuperset(map(type, value)):
            return value
        convert = self.item.convert_part
        items = [convert(one, storing, "[{}]", n) for n, one in enumerate(value)]
        return deque(items, value.maxlen) if type(value) is deque else type(value)(items)


@dataclass
class FixedTuple(Converter):
    """Converts a tuple with one type for each position."""

    items: list[Converter]

    def convert(self, value: Any, storing: bool) -> Any:
        if type(value) is not tuple or len(value) != len(self.items):
            raise MismatchError(f"must be a tuple of {len(self.items)} items")
        return tuple(
            item.convert_part(value[n], storing, "[{}]", n) for n, item in enumerate(self.items)
        )


@dataclass
class Dictionary(Converter):
    """Converts a dict with one type for its keys and one for its values."""

    key: Converter
    item: Converter
    kind: type = dict

    def convert(self, value: Any, storing: bool) -> Any:
        if type(value) not in objects.DICTS and type(unwrapped(value)) is not dict:
            raise wrong_type("dict", value)
        key, item = self.key.convert_part, self.item.convert_part
        entries = {
            key(name, storing, "'s key {!r:.60}", name): item(one, storing, "[{!r:.60}]", name)
            for name, one in value.items()
        }
        if (metadata := objects.metadata_of(value)) is not None:
            return objects.with_metadata(entries, metadata)
        if self.kind is defaultdict:
            return defaultdict(getattr(value, "default_factory", None), entries)
        return entries if self.kind is dict else self.kind(entries)


@dataclass
class OneOf(Converter):
    """Converts a value of a union type, using the first alternative that accepts it."""

    members: list[Converter]
    is_optional: bool

    def convert(self, value: Any, storing: bool) -> Any:
        if value is None and self.is_optional:
            return None
        errors, redefined = [], None
        for member in self.members:
            try:
                return member.convert(value, storing)
            except MismatchError as error:
                if len(self.members) == 1:
                    raise
                errors.append(f"{error!s:.200}")
                redefined = redefined or error.redefined
        mismatch = MismatchError(f"fits no type of its union ({'; '.join(errors)})")
        mismatch.redefined = redefined
        raise mismatch


def construct(make: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    """Call a user's constructor or validator, and turn its errors into MismatchError."""
    try:
        return make(*args, **options)
    except (ValueError, TypeError, AssertionError, AttributeError, LookupError) as error:
        raise MismatchError(f"is invalid: {error}") from error
