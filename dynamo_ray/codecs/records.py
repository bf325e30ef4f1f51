"""Converts dataclasses, pydantic models and other types with named fields to and from dicts.

Decoding never silently drops an unknown field: it keeps the field or raises an error. Otherwise an
old program that updates a value would erase the fields that a newer program added.
"""

from collections import Counter, OrderedDict, defaultdict, deque
from contextlib import suppress
from dataclasses import dataclass, is_dataclass
from functools import cache, partial
from pathlib import PurePath
from typing import Any, cast

from dynamo_ray.codecs import objects, redefined
from dynamo_ray.codecs.converters import (
    Converter,
    MismatchError,
    construct,
    other_version,
    wrong_class,
    wrong_type,
)
from dynamo_ray.codecs.erased_fields import (
    copy_containers,
    dropped,
    dropped_by_dataclass,
    dropped_by_init,
    dropped_names,
    pairs,
    part_at,
    refuse_erased,
    validate_copy,
)

EXTRA_FIELDS = "extra_fields"
_UNKNOWN = Converter()


def is_pydantic(kind: Any) -> bool:
    """Return whether `kind` is a pydantic model or a pydantic dataclass."""
    return "__pydantic_validator__" in vars(kind)


def pydantic_config(kind: Any) -> Any:
    """Return the config of a pydantic model or dataclass, or None for any other class."""
    if not is_pydantic(kind):
        return None
    return getattr(kind, "model_config", getattr(kind, "__pydantic_config__", {}))


def field_names(record: Converter | None, by_name: bool = True) -> dict[str, str | None]:
    """Map each column that a class reads to its field, or to None if a field is a part of it."""
    names: dict[str, str | None] = {name: name for name in getattr(record, "fields", ())}
    fields = getattr(getattr(record, "kind", None), "__pydantic_fields__", {})
    if not by_name:
        names = {n: n for n, one in fields.items() if not (one.validation_alias or one.alias)}
    for name, field in fields.items():
        if alias := field.validation_alias or field.alias:
            for choice in getattr(alias, "choices", [alias]):
                column, *within = getattr(choice, "path", [choice])
                names[column] = names.get(column) if within else name
    return names


class Record(Converter):
    """Converts a TypedDict field by field. Subclasses convert dataclasses and pydantic models."""

    def __init__(self) -> None:
        # Filled in later, because a field can refer to its own record.
        self.fields: dict[str, Converter] = {}
        self.required: set[str] = set()

    def convert(self, value: Any, storing: bool) -> Any:
        if type(value) not in objects.DICTS and type(objects.unwrapped(value)) is not dict:
            raise wrong_type("dict", value)
        if missing := self.required - value.keys():
            raise MismatchError(f"lacks the field {min(missing)!r}; set it, or make it optional")
        return {
            name: self.fields.get(name, _UNKNOWN).convert_part(one, storing, ".{}", name)
            for name, one in value.items()
        }


class Instance(Record):
    """The base of the converters that store an instance of the class `kind` as a dict."""

    # The pickles of earlier releases lack these fields.
    removed: set[str] | None = None
    length: int | None = None

    def __init__(self, kind: Any) -> None:
        super().__init__()
        self.kind = kind
        self.removed = redefined.removed_fields(kind)  # which older instances may still have
        self.length = len(kind._fields) if hasattr(kind, "_field_defaults") else None

    def _store(self, value: Any, extra: dict[str, Any]) -> Any:
        # A subclass would lose its class and its own fields.
        if type(value) is not self.kind and not redefined.is_same_definition(
            self.kind, type(value)
        ):
            raise wrong_class(self.kind, value)
        if self.length is not None and tuple.__len__(value) != self.length:
            raise other_version(self.kind)
        if twice := self.fields.keys() & extra:
            raise MismatchError(f"has {min(twice)!r} also as an extra field; remove it there")
        try:
            fields = {name: getattr(value, name) for name in self.fields}
        except AttributeError as error:
            raise MismatchError(
                f"lacks a field ({error}); set it, or create the value again if its class was"
                " redefined or reloaded"
            ) from error
        stored = super().convert(fields | extra, True)
        if self.removed and (left := self.removed.intersection(getattr(value, "__dict__", ()))):
            # The class may now compute such an attribute, as in `__post_init__`.
            if lost := left.difference(vars(self.convert(stored, False))):
                raise other_version(self.kind, f", which had the field {min(lost)!r}")
        return stored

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

    @property
    def keeps_extra(self) -> bool:
        return EXTRA_FIELDS in self.parameters and EXTRA_FIELDS not in self.fields

    def create(self, fields: dict[str, Any], by_alias: bool = False, by_name: bool = True) -> Any:
        """Call the class with `fields`, whose names may be pydantic's aliases if `by_alias`."""
        if not is_pydantic(self.kind):
            return construct(self.kind, **fields)
        # This is the class's `__init__`, which itself would accept only the aliases.
        validate, made = self.kind.__pydantic_validator__.validate_python, object.__new__(self.kind)
        construct(validate, fields, self_instance=made, by_name=by_name, by_alias=by_alias)
        return made

    def convert(self, value: Any, storing: bool) -> Any:
        if storing:
            return self._store(value, getattr(value, EXTRA_FIELDS, {}) if self.keeps_extra else {})
        fields = super().convert(value, False)
        extra = {name: fields.pop(name) for name in value if name not in self.fields}
        if self.keeps_extra:
            fields[EXTRA_FIELDS] = extra
        elif extra:
            raise self._unknown_field(next(iter(extra)), f"`{EXTRA_FIELDS}: dict[str, Any]`")
        made = self.create({k: v for k, v in fields.items() if k in self.parameters})
        if not isinstance(made, tuple):
            # The stored fields have been through __post_init__ already.
            for name, one in fields.items():
                object.__setattr__(made, name, one)
        return made


class Model(Instance):
    """Converts a pydantic model to and from a dict of its fields, ignoring aliases/serializers."""

    # In both cases, pydantic may take a stored dict for a record, and drop its unknown keys.
    may_hold_typed_dict = may_hold_union_of_records = False
    # Whether pydantic converts what is stored in another form. In a union, the exact form is
    # needed to tell which class a value had.
    converts = False

    def convert(self, value: Any, storing: bool) -> Any:
        is_root = self.kind.__pydantic_root_model__
        if storing:
            stored = self._store(value, getattr(value, "model_extra", None) or {})
            if is_root:
                return stored["root"]
            unset = self.fields.keys() - value.model_fields_set
            return objects.ModelFields(stored, unset) if unset else stored
        if is_root:
            return self._validated(self.fields["root"].convert(value, False))
        is_lax = self.converts and type(value) in objects.DICTS
        fields = self._for_pydantic(value) if is_lax else super().convert(value, False)
        if self.kind.model_config.get("extra") is None:
            for name in fields:
                if name not in self.fields:
                    raise self._unknown_field(name, 'extra="allow" to its model_config')
        made = self._validated(fields, by_name=True, by_alias=False)
        if type(value) is objects.ModelFields:
            made.model_fields_set.difference_update(value.unset)
        return made

    def _for_pydantic(self, stored: dict[str, Any]) -> dict[str, Any]:
        """Return the stored fields by name. pydantic judges those of other types."""
        names = {} if stored.keys() <= self.fields.keys() else field_names(self)
        fields: dict[str, Any] = {}
        for key, one in stored.items():
            name = names.get(key) or key
            if key in self.fields or name in stored or name in fields:
                name = key
            try:
                one = self.fields.get(name, _UNKNOWN).convert_part(one, False, ".{}", name)
            except MismatchError:
                if not _is_for_pydantic(one):
                    raise
            fields[name] = one
        return fields

    def _validated(self, value: Any, **options: bool) -> Any:
        """Build the model. Raise MismatchError if writing it back would erase an unknown field."""
        validate, rule = self.kind.model_validate, self.kind.model_config.get("extra")
        if rule == "ignore" or not (self.may_hold_typed_dict or self.may_hold_union_of_records):
            return construct(validate, value, **options)
        made = None
        if rule or not self.may_hold_typed_dict:
            made = validate_copy(validate, value, **options)
        erased = cache(partial(dropped_names, value, made))  # slow if `made` is None
        if made is not None and not erased():
            return made
        # By default, pydantic drops or refuses the unknown fields of a TypedDict.
        full = validate_copy(validate, value, extra="allow", **options)
        unknown = [] if made is None else [one for one in dropped(full, made) if one[1] in erased()]
        if made is None or (unknown and rule != "forbid"):
            made, unknown = full, []
            # The option applies to models too, which must not keep a validator's stray keys.
            for one, _ in pairs(made, value, skips_equal=True):
                if hasattr(type(one), "model_extra") and one.model_config.get("extra") != "allow":
                    if one is made or not one.model_extra or erased().isdisjoint(one.model_extra):
                        object.__setattr__(one, "__pydantic_extra__", None)
        unknown += dropped_by_init(value, made, skips_equal=True)
        if self.may_hold_union_of_records:
            unknown += dropped_by_dataclass(value, full)
        if unknown:
            refuse_erased(unknown, erased(), self.kind.__pydantic_core_schema__)
        return made


def _is_for_pydantic(value: Any) -> bool:
    """Return whether `value` holds no dict or array, whose keys or dtype pydantic may miss."""
    if isinstance(value, list | tuple | deque):
        return all(map(_is_for_pydantic, value))
    return not (isinstance(value, dict) or hasattr(value, "dtype"))


@dataclass
class PydanticField(Converter):
    """Converts a field whose type only pydantic knows, such as a URL, via its JSON form."""

    adapter: Any

    def convert(self, value: Any, storing: bool) -> Any:
        if not storing:
            valid = validate_copy(self.adapter.validate_python, value)
            if isinstance(value, list | deque | dict):
                self._refuse_dropped_fields(value, valid)
            return valid
        valid = construct(self.adapter.validate_python, value)
        # The stored form of these types is pydantic's JSON form.
        if not isinstance(value, PurePath | deque | OrderedDict | defaultdict | Counter):
            with suppress(TypeError):
                objects.encode(value)
                return value
        stored = construct(self.adapter.dump_python, valid, mode="json")
        is_bounded = isinstance(valid, deque) and valid.maxlen is not None and type(stored) is list
        return deque(stored, valid.maxlen) if is_bounded else stored

    def _refuse_dropped_fields(self, stored: Any, valid: Any) -> None:
        """Raise MismatchError if `stored` has an unknown field that writing `valid` would erase."""
        validate, erased = self.adapter.validate_python, None
        with suppress(ValueError, ArithmeticError):  # JSON cannot hold every value
            twin = validate_copy(validate, stored)  # dumping would exhaust an iterator
            # A write restores some fields that validation does not know, such as computed ones.
            written = construct(self.adapter.dump_python, twin, mode="json", warnings=False)
            if not (erased := dropped_names(stored, written)):
                return
        unknown = [*dropped_by_init(stored, valid)]
        with suppress(MismatchError):
            unknown += dropped(validate_copy(validate, stored, extra="allow"), valid)
        # Only pydantic sees the unknown fields of a dataclass, or within a custom container.
        try:
            validate(copy_containers(stored), extra="forbid")
        except ValueError as error:
            kinds = "extra_forbidden", "unexpected_keyword_argument"
            found = {name for _, name in unknown}
            for *path, name in (e["loc"] for e in cast(Any, error).errors() if e["type"] in kinds):
                if is_dataclass(record := part_at(valid, path)) or name not in found:
                    unknown.append((record, name))
        refuse_erased(unknown, erased, self.adapter.core_schema)
