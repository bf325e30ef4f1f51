"""Converts dataclasses, pydantic models and other types with named fields to and from dicts.

Decoding never silently drops an unknown field: it keeps the field or raises an error. Otherwise an
old program that updates a value would erase the fields that a newer program added.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, is_dataclass
from typing import Any, cast

from dynamo_ray.codecs import objects
from dynamo_ray.codecs.converters import Converter, MismatchError, construct, wrong_type

EXTRA_FIELDS = "extra_fields"
_UNKNOWN = Converter()
_SEQUENCES = list, tuple, deque, set, frozenset


class Record(Converter):
    """Converts a TypedDict field by field. Subclasses convert dataclasses and pydantic models."""

    def __init__(self) -> None:
        # Filled in later, because a field can refer to its own record.
        self.fields: dict[str, Converter] = {}
        self.required: set[str] = set()

    def convert(self, value: Any, storing: bool) -> Any:
        if type(value) is not dict:
            raise wrong_type("dict", value)
        if missing := self.required - value.keys():
            raise MismatchError(f"lacks the field {min(missing)!r}; set it, or make it optional")
        return {
            name: self.fields.get(name, _UNKNOWN).convert_part(one, storing, ".{}", name)
            for name, one in value.items()
        }


class Instance(Record):
    """The base of the converters that store an instance of the class `kind` as a dict."""

    def __init__(self, kind: Any) -> None:
        super().__init__()
        self.kind = kind

    def _store(self, value: Any, extra: dict[str, Any]) -> Any:
        # A subclass would lose its class and its own fields.
        if type(value) is not self.kind:
            raise wrong_type(self.kind.__name__, value)
        if twice := self.fields.keys() & extra:
            raise MismatchError(f"has {min(twice)!r} also as an extra field; remove it there")
        return super().convert({name: getattr(value, name) for name in self.fields} | extra, True)

    def _unknown_field(self, name: Any, remedy: str) -> MismatchError:
        return MismatchError(
            f"has the field {name!r:.60}, which {self.kind.__name__} lacks and a write would erase;"
            f" add that field, or {remedy}"
        )


class Dataclass(Instance):
    """Converts a dataclass or NamedTuple to and from a dict of its fields."""

    def __init__(self, kind: Any, parameters: set[str]) -> None:
        super().__init__(kind)
        self.parameters = parameters

    def convert(self, value: Any, storing: bool) -> Any:
        keeps_extra = EXTRA_FIELDS in self.parameters and EXTRA_FIELDS not in self.fields
        if storing:
            return self._store(value, getattr(value, EXTRA_FIELDS, {}) if keeps_extra else {})
        fields = super().convert(value, False)
        extra = {name: fields.pop(name) for name in value if name not in self.fields}
        if keeps_extra:
            fields[EXTRA_FIELDS] = extra
        elif extra:
            raise self._unknown_field(next(iter(extra)), f"`{EXTRA_FIELDS}: dict[str, Any]`")
        made = construct(self.kind, **{k: v for k, v in fields.items() if k in self.parameters})
        if not isinstance(made, tuple):
            # The stored fields have been through __post_init__ already.
            for name, one in fields.items():
                object.__setattr__(made, name, one)
        return made


class Model(Instance):
    """Converts a pydantic model to and from a dict of its fields, ignoring aliases/serializers."""

    may_drop_keys = False  # whether pydantic may take a stored dict for a record

    def convert(self, value: Any, storing: bool) -> Any:
        is_root = self.kind.__pydantic_root_model__
        if storing:
            stored = self._store(value, getattr(value, "model_extra", None) or {})
            return stored["root"] if is_root else stored
        if is_root:
            return self._validated(self.fields["root"].convert(value, False))
        fields = super().convert(value, False)
        if self.kind.model_config.get("extra") is None:
            for name in fields:
                if name not in self.fields:
                    raise self._unknown_field(name, 'extra="allow" to its model_config')
        return self._validated(fields, by_name=True, by_alias=False)

    def _validated(self, value: Any, **options: bool) -> Any:
        validate, rule = self.kind.model_validate, self.kind.model_config.get("extra")
        if rule == "ignore" or not self.may_drop_keys:
            return construct(validate, value, **options)
        try:
            made = _validate_copy(validate, value, **options)
        except MismatchError:
            if rule == "forbid":
                raise
            made = None
        erased = {name for _, name in _dropped(value, made, skips_equal=True)}
        if made is not None and not erased:
            return made
        # By default, pydantic drops or refuses the unknown fields of a TypedDict.
        full = _validate_copy(validate, value, extra="allow", **options)
        unknown = [(record, name) for record, name in _dropped(full, made) if name in erased]
        if made is None or (unknown and rule != "forbid"):
            made, unknown = full, []
            # The option applies to models too, which must not keep a validator's stray keys.
            for one, _ in _pairs(made, value):
                if hasattr(type(one), "model_extra") and one.model_config.get("extra") != "allow":
                    if one is made or erased.isdisjoint(one.model_extra or ()):
                        object.__setattr__(one, "__pydantic_extra__", None)
        unknown += _dropped_by_init(value, made)
        _refuse_erased(unknown, erased, self.kind.__pydantic_core_schema__)
        return made


@dataclass
class PydanticField(Converter):
    """Converts a field whose type only pydantic knows, such as a URL, via its JSON form."""

    adapter: Any

    def convert(self, value: Any, storing: bool) -> Any:
        if not storing:
            valid = _validate_copy(self.adapter.validate_python, value)
            if isinstance(value, list | dict):
                self._refuse_dropped_fields(value, valid)
            return valid
        valid = construct(self.adapter.validate_python, value)
        with suppress(TypeError):
            objects.encode(value)
            return value
        return construct(self.adapter.dump_python, valid, mode="json")

    def _refuse_dropped_fields(self, stored: Any, valid: Any) -> None:
        """Raise MismatchError if `stored` has an unknown field that writing `valid` would erase."""
        validate, erased = self.adapter.validate_python, None
        with suppress(ValueError, ArithmeticError):  # JSON cannot hold every value
            twin = _validate_copy(validate, stored)  # dumping would exhaust an iterator
            # A write restores some fields that validation does not know, such as computed ones.
            written = construct(self.adapter.dump_python, twin, mode="json", warnings=False)
            if not (erased := {name for _, name in _dropped(stored, written, skips_equal=True)}):
                return
        unknown = [*_dropped_by_init(stored, valid)]
        with suppress(MismatchError):
            unknown += _dropped(_validate_copy(validate, stored, extra="allow"), valid)
        # Only pydantic sees the unknown fields of a dataclass, or within a custom container.
        try:
            validate(_copy(stored), extra="forbid")
        except ValueError as error:
            kinds = "extra_forbidden", "unexpected_keyword_argument"
            found = {name for _, name in unknown}
            for *path, name in (e["loc"] for e in cast(Any, error).errors() if e["type"] in kinds):
                if is_dataclass(record := _part(valid, path)) or name not in found:
                    unknown.append((record, name))
        _refuse_erased(unknown, erased, self.adapter.core_schema)


def _validate_copy(validate: Callable[..., Any], value: Any, **options: Any) -> Any:
    return construct(validate, _copy(value), **options)


def _copy(value: Any) -> Any:
    """Copy the containers in `value`, because a validator may take its input apart."""
    kind, plain = type(value), objects.PLAIN
    if kind is dict:
        return {name: one if type(one) in plain else _copy(one) for name, one in value.items()}
    if kind is list or kind is tuple:
        return kind(value if plain.issuperset(map(type, value)) else map(_copy, value))
    return copy(value) if isinstance(value, dict | deque | set) else value


def _refuse_erased(unknown: list[tuple[Any, Any]], erased: set[Any] | None, schema: Any) -> None:
    """Raise MismatchError if a write erases an unknown field of a record that has no `extra`."""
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


def _pairs(old: Any, new: Any, skips_equal: bool = False) -> Iterator[tuple[Any, Any]]:
    """Yield the parts of `old`, each with its counterpart in `new` or None, unless identical.

    `skips_equal` is faster, but a record's own `__eq__` can overlook fields.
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
            pending += [(one, after.get(k, after.get(str(k)))) for k, one in before.items()]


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


def _dropped(old: Any, new: Any, skips_equal: bool = False) -> Iterator[tuple[Any, Any]]:
    """Yield each key or field that `old` has and `new` lacks, as (part of `new`, name)."""
    for before, after in _pairs(old, new, skips_equal):
        if not isinstance(before, _SEQUENCES) and (names := _parts(before)):
            kept = _parts_like(before, after)
            yield from ((after, k) for k in names if k not in kept and str(k) not in kept)


def _dropped_by_init(old: Any, new: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the unknown fields in models whose own `__init__` hides the option `extra`."""
    for fields, model in _pairs(old, new):
        if getattr(kind := type(model), "__pydantic_custom_init__", False):
            fields = _parts(fields)["root"] if _is_root_model(model) else fields
            validate, full = kind.__pydantic_validator__.validate_python, object.__new__(kind)
            with suppress(MismatchError):  # `__init__` converts an older form
                _validate_copy(validate, fields, self_instance=full, extra="allow")
                yield from _dropped(full, model)


def _part(value: Any, path: list[Any]) -> Any:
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
        for one in _schemas(schema)
        if one.get("type") == "typed-dict"
        and value.keys() <= one["fields"].keys()
        and all(name in value for name, field in one["fields"].items() if field.get("required"))
    ]
    return bool(rules) and all(rules)


def _schemas(schema: Any) -> Iterator[dict[str, Any]]:
    """Yield a pydantic core schema and the schemas within it."""
    if isinstance(schema, dict):
        if isinstance(schema.get("type"), str):
            yield schema
        schema = list(schema.values())
    for one in schema if isinstance(schema, list | tuple) else ():
        yield from _schemas(one)
