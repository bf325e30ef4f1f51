"""Finds the stored fields that pydantic's validation drops, and that a write would thus erase."""

from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import copy
from dataclasses import is_dataclass
from typing import Any

from dynamo_ray.codecs import objects
from dynamo_ray.codecs.converters import MismatchError, construct

_SEQUENCES = list, tuple, deque, set, frozenset


def validate_copy(validate: Callable[..., Any], value: Any, **options: Any) -> Any:
    return construct(validate, copy_containers(value), **options)


def copy_containers(value: Any) -> Any:
    """Copy the containers in `value`, because a validator may take its input apart."""
    kind, plain = type(value), objects.PLAIN
    if kind is dict or kind is objects.ModelFields:
        return {
            name: one if type(one) in plain else copy_containers(one) for name, one in value.items()
        }
    if kind is list or kind is tuple:
        return kind(value if plain.issuperset(map(type, value)) else map(copy_containers, value))
    if kind is deque:
        return deque(map(copy_containers, value), value.maxlen)
    return copy(value) if isinstance(value, dict | set) else value


def refuse_erased(unknown: list[tuple[Any, Any]], erased: set[Any] | None, schema: Any) -> None:
    """Raise MismatchError if a write would erase an unknown field that `extra` does not cover.

    `erased` has the names that a write would erase. If it is None, they all count as erased.
    """
    for record, name in unknown:
        if record is not None and (erased is None or name in erased):
            if not _has_rule_for_extra(record, schema):
                raise MismatchError(
                    f"holds the unknown field {name!r:.60}, which a write would erase; add that"
                    ' field, or set extra="allow" in the pydantic config of its class'
                )


def _parts(value: Any) -> dict[Any, Any]:
    """Return {index or name: item} for a container or a record, and {} for any other value."""
    if isinstance(value, dict):
        return value
    if isinstance(value, _SEQUENCES):
        return dict(enumerate(value))
    if hasattr(type(value), "model_extra"):
        return {**vars(value), **(value.model_extra or {})}
    names = value.__dataclass_fields__ if is_dataclass(value) else ()
    return {name: getattr(value, name, None) for name in names}


def pairs(old: Any, new: Any, skips_equal: bool = False) -> Iterator[tuple[Any, Any]]:
    """Yield the parts of `old`, each with its counterpart in `new` or None, unless identical.

    Plain items, such as numbers, are left out. `skips_equal` is faster, but a record's own
    `__eq__` can overlook fields.
    """
    pending, seen = [(old, new)], set()
    while pending:
        old, new = pending.pop()
        if old is new or (key := (id(old), id(new))) in seen:  # a validator can create a cycle
            continue
        seen.add(key)
        if skips_equal and type(old) in (dict, list):
            with suppress(ValueError, TypeError, RuntimeError):  # from comparing arrays
                if type(new) is type(old) and old == new:
                    continue
        if _is_root_model(new) and not _is_root_model(old):
            old = {"root": old}
        yield old, new
        if before := _parts(old):
            after = _parts_like(old, new)
            pending += [
                (one, after.get(k, after.get(str(k))))
                for k, one in before.items()
                if type(one) not in objects.PLAIN
            ]


def _is_root_model(value: Any) -> bool:
    return getattr(type(value), "__pydantic_root_model__", False)


def _parts_like(old: Any, new: Any) -> dict[Any, Any]:
    """Return the parts of `new`, also under the keys that they may have in `old`."""
    parts = _parts(new)
    if isinstance(old, dict) and isinstance(new, tuple):
        return dict(zip(getattr(new, "_fields", ()), new, strict=False))
    if isinstance(old, dict) and not old.keys() <= parts.keys():
        if isinstance(new, OrderedDict) and len(old) == len(new):  # pydantic converted the keys
            return dict(zip(old, new.values(), strict=True))
        return {str(key): one for key, one in parts.items()} | parts  # JSON has only str as keys
    return parts


def dropped(old: Any, new: Any, skips_equal: bool = False) -> Iterator[tuple[Any, Any]]:
    """Yield each key or field that `old` has and `new` lacks, as (part of `new`, name)."""
    for before, after in pairs(old, new, skips_equal):
        if not isinstance(before, _SEQUENCES) and (names := _parts(before)):
            kept = _parts_like(before, after)
            yield from ((after, k) for k in names if k not in kept and str(k) not in kept)


def dropped_names(old: Any, new: Any) -> set[Any]:
    return {name for _, name in dropped(old, new, skips_equal=True)}


def dropped_by_init(old: Any, new: Any, skips_equal: bool = False) -> Iterator[tuple[Any, Any]]:
    """Yield the unknown fields in models whose own `__init__` hides the option `extra`."""
    for fields, model in pairs(old, new, skips_equal):
        if getattr(kind := type(model), "__pydantic_custom_init__", False):
            fields = _parts(fields)["root"] if _is_root_model(model) else fields
            if not isinstance(fields, dict):  # pydantic calls `__init__` only for a dict
                continue
            validate, full = kind.__pydantic_validator__.validate_python, object.__new__(kind)
            with suppress(MismatchError):  # `__init__` converts an older form
                validate_copy(validate, fields, self_instance=full, extra="allow")
                validate_copy(validate, fields, self_instance=(plain := object.__new__(kind)))
                yield from dropped(full, plain, skips_equal)


def dropped_by_dataclass(stored: Any, full: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the stored keys that `extra="allow"` made into attributes, which a write omits."""
    for fields, record in pairs(stored, full, skips_equal=True):
        if is_dataclass(record) and isinstance(fields, dict):
            undeclared = getattr(record, "__dict__", {}).keys() - _parts(record).keys()
            yield from ((record, name) for name in fields if name in undeclared)


def part_at(value: Any, path: list[Any]) -> Any:
    for step in path:
        if isinstance(value, dict):
            step = next((key for key in value if str(key) == step), step)
        with suppress(LookupError, AttributeError, TypeError):  # a union adds its member's name
            value = value[step] if hasattr(value, "__getitem__") else getattr(value, step)
    return value


def _has_rule_for_extra(value: Any, schema: Any) -> bool:
    """Return whether a value's class, or each TypedDict that has a dict's keys, sets `extra`.

    A dict does not know its TypedDict, so the candidates come from pydantic's `schema`.
    """
    if not isinstance(value, dict):
        config = getattr(value, "model_config", None) or getattr(value, "__pydantic_config__", {})
        return bool(config.get("extra"))
    rules = [
        one.get("config", {}).get("extra_fields_behavior")
        for one in schemas(schema)
        if one.get("type") == "typed-dict"
        and value.keys() <= one["fields"].keys()
        and all(name in value for name, field in one["fields"].items() if field.get("required"))
    ]
    return bool(rules) and all(rules)


def schemas(schema: Any) -> Iterator[dict[str, Any]]:
    """Yield a pydantic core schema and the schemas within it."""
    if isinstance(schema, dict):
        if isinstance(schema.get("type"), str):
            yield schema
        schema = list(schema.values())
    for one in schema if isinstance(schema, list | tuple) else ():
        yield from schemas(one)
