"""Converts dataclasses, pydantic models and other types with named fields to and from dicts.

Decoding never silently drops an unknown field: it keeps the field or raises an error. Otherwise an
old program that updates a value would erase the fields that a newer program added.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any, cast

from dynamo_ray.codecs import converters, objects
from dynamo_ray.codecs.converters import Converter, MismatchError, construct, wrong_type

EXTRA_FIELDS = "extra_fields"
_UNKNOWN = Converter()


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

    may_hold_typed_dict = False

    def convert(self, value: Any, storing: bool) -> Any:
        is_root = self.kind.__pydantic_root_model__
        if storing:
            stored = self._store(value, getattr(value, "model_extra", None) or {})
            return stored["root"] if is_root else stored
        if is_root:
            return self._validated({"root": self.fields["root"].convert(value, False)})
        fields = super().convert(value, False)
        if self.kind.model_config.get("extra") is None:
            for name in fields:
                if name not in self.fields:
                    raise self._unknown_field(name, 'extra="allow" to its model_config')
        return self._validated(fields)

    def _validated(self, fields: dict[str, Any]) -> Any:
        is_root, rule = self.kind.__pydantic_root_model__, self.kind.model_config.get("extra")
        value = fields["root"] if is_root else fields
        options = {} if is_root else {"by_name": True, "by_alias": False}
        given = []
        if self.may_hold_typed_dict and rule != "ignore":
            given = [*_records((one, fields.get(name)) for name, one in self.fields.items())]
        unknown = {
            (record, name)
            for record, one in given
            if type(record) is Record
            for name in one.keys() - record.fields.keys()
        }
        if not unknown:
            return construct(self.kind.model_validate, value, **options)
        # By default, pydantic would drop the unknown fields of a TypedDict.
        extra, before = None if rule == "forbid" else "allow", _count_fields(given)
        made = construct(self.kind.model_validate, value, extra=extra, **options)
        kept = [*_records((one, getattr(made, name, None)) for name, one in self.fields.items())]
        # The option applies to models too, which must not keep a validator's stray keys.
        for record, one in (self, made), *kept:
            if isinstance(record, Model) and getattr(one, "model_extra", None) is not None:
                is_stray = one is made or not any(name in one.model_extra for _, name in unknown)
                if is_stray and one.model_config.get("extra") != "allow":
                    object.__setattr__(one, "__pydantic_extra__", None)
        if not extra or self.kind.__pydantic_custom_init__:  # which does not pass the option on
            lost, schema = before - _count_fields(kept), self.kind.__pydantic_core_schema__
            for record, name in unknown:
                if name in lost and not _all_set(_extra_rules(record.fields, schema)):
                    raise _erased(name)
        return made


def _records(roots: Iterable[tuple[Converter, Any]]) -> Iterator[tuple[Record, Any]]:
    """Yield the records within decoded values, each with every converter that may apply to it."""
    pending, seen = list(roots), {}
    while pending:
        converter, value = pending.pop()
        # The members of a recursive union would reach a value in exponentially many ways.
        if type(value) in objects.PLAIN or (key := (id(converter), id(value))) in seen:
            continue
        seen[key] = value
        match converter, value:
            case Instance(kind=kind, fields=fields) as record, _:
                if isinstance(value, kind):
                    yield record, value
                    pending += [(one, getattr(value, name, None)) for name, one in fields.items()]
            case Record(fields=fields) as record, dict() if record.required <= value.keys():
                yield record, value
                pending += [(one, value.get(name)) for name, one in fields.items()]
            case converters.Dictionary(item=item), dict():
                pending += [(item, one) for one in value.values()]
            case converters.Collection(item=item), list() | tuple():
                pending += [(item, one) for one in value]
            case converters.FixedTuple(items=items), tuple():
                pending += zip(items, value, strict=False)
            case converters.OneOf(members=members), _:
                pending += [(member, value) for member in members]


def _count_fields(records: Iterable[tuple[Record, Any]]) -> Counter[Any]:
    """Count how many of the records have each field, wherever a validator has moved them."""
    names = {id(one): one if isinstance(one, dict) else record.fields for record, one in records}
    return Counter(name for fields in names.values() for name in fields)


@dataclass
class PydanticField(Converter):
    """Converts a field whose type only pydantic knows, such as a URL, via its JSON form."""

    adapter: Any

    def convert(self, value: Any, storing: bool) -> Any:
        valid = construct(self.adapter.validate_python, value)
        if not storing:
            if isinstance(value, list | dict):
                self._refuse_dropped_fields(value, valid)
            return valid
        with suppress(TypeError):
            objects.encode(value)
            return value
        return construct(self.adapter.dump_python, valid, mode="json")

    def _refuse_dropped_fields(self, stored: Any, valid: Any) -> None:
        """Raise MismatchError if `stored` has an unknown field that writing `valid` would erase."""
        unknown = []
        try:
            self.adapter.validate_python(stored, extra="forbid")
        except ValueError as error:
            kinds = "extra_forbidden", "unexpected_keyword_argument"
            unknown = [one["loc"] for one in cast(Any, error).errors() if one["type"] in kinds]
        if not unknown and not self.has_custom_init:
            return
        # A write restores some fields that validation does not know, such as computed ones.
        erased = unknown
        with suppress(ValueError):  # JSON cannot hold every value
            copy = self.adapter.validate_python(stored)  # dumping would exhaust an iterator
            erased = [*_missing_paths(stored, self.adapter.dump_python(copy, mode="json"))]
        names, schema = {path[-1] for path in erased}, self.adapter.core_schema
        for *path, name in unknown:
            if name in names and not _all_set(_extra_rules(_part(valid, path), schema)):
                raise _erased(name)
        for *path, name in erased if self.has_custom_init else ():  # which hides unknown fields
            if None in _extra_rules(_part(valid, path), schema):
                raise _erased(name)

    @cached_property
    def has_custom_init(self) -> bool:
        return any(one.get("custom_init") for one in _schemas(self.adapter.core_schema))


def _erased(name: Any) -> MismatchError:
    return MismatchError(
        f"holds the unknown field {name!r:.60}, which a write would erase; add that field, or set"
        ' extra="allow" in the pydantic config of its class'
    )


def _missing_paths(old: Any, new: Any, *path: Any) -> Iterator[tuple[Any, ...]]:
    """Yield the paths of the dict keys that `old` has and `new` lacks at the same place."""
    if isinstance(old, dict) and isinstance(new, dict):
        for name, value in old.items():
            key = name if name in new else str(name)  # JSON has only strings as keys
            if key in new:
                yield from _missing_paths(value, new[key], *path, key)
            else:
                yield *path, name
    elif isinstance(old, list) and isinstance(new, list):
        for index, (one, other) in enumerate(zip(old, new, strict=False)):
            yield from _missing_paths(one, other, *path, index)


def _part(value: Any, path: list[Any]) -> Any:
    for step in path:
        if isinstance(value, dict):
            step = next((key for key in value if str(key) == step), step)
        with suppress(LookupError, AttributeError, TypeError):  # a union adds its member's name
            value = value[step] if hasattr(value, "__getitem__") else getattr(value, step)
    return value


def _extra_rules(value: Any, schema: Any) -> set[str | None]:
    """Return the setting `extra` of a value's class, or of each TypedDict that has a dict's keys.

    A dict does not know its TypedDict, so the candidates come from pydantic's `schema`.
    """
    if not isinstance(value, dict):
        config = getattr(value, "model_config", None) or getattr(value, "__pydantic_config__", {})
        return {config.get("extra")}
    return {
        one.get("config", {}).get("extra_fields_behavior")
        for one in _schemas(schema)
        if one.get("type") == "typed-dict"
        and value.keys() <= one["fields"].keys()
        and all(name in value for name, field in one["fields"].items() if field.get("required"))
    }


def _all_set(rules: set[str | None]) -> bool:
    return bool(rules) and None not in rules


def _schemas(schema: Any) -> Iterator[dict[str, Any]]:
    """Yield a pydantic core schema and the schemas within it."""
    if isinstance(schema, dict):
        if isinstance(schema.get("type"), str):
            yield schema
        schema = list(schema.values())
    for one in schema if isinstance(schema, list | tuple) else ():
        yield from _schemas(one)
