"""Builds a codec for a Python type, such as a dataclass, from the type's annotations."""

import dataclasses
import inspect
import re
import sys
import typing
from collections import Counter, OrderedDict, abc, defaultdict, deque
from enum import Enum
from functools import lru_cache
from pathlib import PurePath
from types import NoneType, UnionType
from typing import Any, get_args, get_origin

from dynamo_ray.codecs import arrays, converters, objects, records, redefined, times
from dynamo_ray.codecs.converters import Converter, MismatchError
from dynamo_ray.codecs.erased_fields import schemas
from dynamo_ray.errors import BadRequestError, WrongTypeError

_COLLECTIONS: dict[Any, tuple[type, ...]] = {
    **{kind: (kind,) for kind in (list, tuple, set, frozenset, deque)},
    abc.Sequence: (list, tuple),
    abc.MutableSequence: (list,),
    abc.Set: (set, frozenset),
}
# Compared by name, because typing_extensions has its own objects for some of them.
_QUALIFIERS = {"Annotated", "Final", "Required", "NotRequired", "ReadOnly"}
_NO_CLASSES = redefined.Classes(())


@dataclasses.dataclass(frozen=True)
class TypedCodec:
    """Encodes the values of one Python type in the msgpack-based format of the "objects" codec.

    `reads_back` is True if a union or a validator could change or refuse a value during decoding.
    `encode` then decodes its own output, to check that the value round-trips. It refuses all
    values once the fields of one of its `classes` have changed.
    """

    name: str
    converter: Converter
    reads_back: bool
    # The pickles of earlier releases lack these fields.
    has_models: bool = False
    classes: redefined.Classes = _NO_CLASSES

    def encode(self, value: Any) -> bytes:
        if (changed := self.classes.changed()) is not None:
            raise WrongTypeError(redefined.explanation(changed))
        try:
            data = objects.encode(self.converter.convert(value, True))
            if self.reads_back:
                _check_same(value, self._read_back(data), "value")
        except MismatchError as error:
            raise WrongTypeError(self.explain(error)) from error
        except (BadRequestError, TypeError, AttributeError) as error:
            if self.classes.replaced() is None:
                raise
            raise WrongTypeError(self.explain(error)) from error
        return data

    def explain(self, error: Exception) -> str:
        """Return the message of `error`, and name a class that was redefined, if there is one."""
        kind = (
            getattr(error, "redefined", None) or self.classes.changed() or self.classes.replaced()
        )
        return str(error) if kind is None else f"{error}; {redefined.explanation(kind)}"

    def _read_back(self, data: bytes) -> Any:
        try:
            return self.converter.convert(objects.decode(data, self.has_models), False)
        except MismatchError as error:
            raise WrongTypeError(
                f"{self.name} does not accept its own fields when they are read back; its"
                " validators and __post_init__ must accept what they produce, and any field that"
                f" was set later ({error})"
            ) from error

    def decode(self, data: bytes) -> Any:
        if (changed := self.classes.changed()) is not None:
            raise ValueError(redefined.explanation(changed))
        stored = objects.decode(data, self.has_models)
        try:
            return self.converter.convert(stored, False)
        except (MismatchError, TypeError, AttributeError) as error:
            if self.classes.replaced() is None:
                raise
            raise ValueError(self.explain(error)) from error


def for_type(kind: Any) -> TypedCodec:
    """Return the codec of a type. Raises BadRequestError if the type is not supported."""
    name = _name(kind)
    try:
        hash(kind)
    except TypeError:
        return _build(kind, name)
    return _cached(kind, name).current()


class _CacheEntry:
    """The latest codec of the type `kind`, and a snapshot of the classes that it was built from."""

    def __init__(self, kind: Any, name: str) -> None:
        self.kind = kind
        self.codec = _build(kind, name)
        self.snapshot = redefined.Snapshot(self.codec.classes)

    def current(self) -> TypedCodec:
        """Return the codec, after building it again if one of its classes has changed."""
        if not self.snapshot.is_current():
            self.codec = _build(self.kind, self.codec.name)
            self.snapshot = redefined.Snapshot(self.codec.classes)
        return self.codec


_cached = lru_cache(256)(_CacheEntry)


def _build(kind: Any, name: str) -> TypedCodec:
    builder = _Builder()
    try:
        converter = builder.build(kind, _Scope(name, {}))
    except NameError as error:
        raise BadRequestError(
            f"cannot resolve the annotations of {name} ({error}); define or import their types at"
            " the top level of the module, or create the client there and pass it to the task"
        ) from error
    for model in builder.models:
        model.converts = not builder.has_union_of_records
    classes = redefined.Classes(builder.classes)
    return TypedCodec(name, converter, builder.reads_back, bool(builder.models), classes)


def _name(kind: Any) -> str:
    return kind.__name__ if isinstance(kind, type) else re.sub(r"[\w<>]+\.(?!\.)", "", repr(kind))


def _is_model(kind: type) -> bool:
    return issubclass(kind, getattr(sys.modules.get("pydantic"), "BaseModel", ()))


class _Scope(typing.NamedTuple):
    """The context for resolving a type annotation: field name, TypeVar values, pydantic config."""

    field: str
    variables: dict[Any, Any]
    config: Any = None  # None outside a class of pydantic

    def resolve(self, args: tuple[Any, ...]) -> tuple[Any, ...]:
        return tuple(
            self.variables.get(arg, Any) if isinstance(arg, typing.TypeVar) else arg for arg in args
        )


class _Builder:
    """Builds the Converter for a type annotation, recursing into nested types."""

    def __init__(self) -> None:
        self.reads_back = False
        self.models: list[records.Model] = []
        self.has_union_of_records = False
        self.classes: list[type] = []  # the records and enums within the type
        # Records and aliases can refer to themselves. Their arguments may be unhashable.
        self._named: list[tuple[Any, Converter]] = []

    def build(self, hint: Any, scope: _Scope) -> Converter:
        hint = NoneType if hint is None else hint
        kind, args = get_origin(hint) or hint, get_args(hint)
        if kind is Any or kind is object:
            return Converter()
        if isinstance(kind, typing.TypeVar):
            return self.build(scope.variables.get(kind, Any), scope._replace(variables={}))
        if isinstance(kind, typing.NewType):
            return self.build(kind.__supertype__, scope)
        if type(kind).__name__ == "TypeAliasType":
            return self._alias(kind, args, scope)
        if isinstance(kind, str | typing.ForwardRef):
            name = getattr(kind, "__forward_arg__", kind)
            if name not in scope.variables:
                raise NameError(f"name {name!r} is not defined")
            return self.build(scope.variables[name], scope)
        if args and getattr(kind, "__name__", None) in _QUALIFIERS:
            return self.build(args[0], scope)
        if kind is typing.Literal:
            self.classes += [type(arg) for arg in args if isinstance(arg, Enum)]
            return converters.Choice(args)
        if kind is UnionType:
            members = [self.build(arg, scope) for arg in args if arg is not NoneType]
            scalars = converters.Leaf, converters.Choice, converters.EnumMember
            has_records = not all(isinstance(one, scalars) for one in members)
            self.has_union_of_records |= len(members) > 1 and has_records
            self.reads_back |= len(members) > 1 or isinstance(members[0], converters.EnumMember)
            return converters.OneOf(members, NoneType in args)
        if isinstance(kind, type) and (built := self._class(kind, args, scope)):
            return built
        if scope.config is not None:
            from pydantic import TypeAdapter

            config: Any = {"arbitrary_types_allowed": True}
            if scope.config.get("extra") == "ignore":
                config["extra"] = "ignore"  # for the TypedDicts within the field
            adapter = TypeAdapter(hint, config=config)
            inner = [one.get("cls") for one in schemas(adapter.core_schema)]
            self.classes += [one for one in inner if isinstance(one, type)]
            return records.PydanticField(adapter)
        place = "" if scope.field == _name(hint) else f" in {scope.field}"
        raise BadRequestError(
            f"a codec cannot store the type {_name(hint)}{place}; use a dataclass, a TypedDict, a"
            ' pydantic model or a type of "objects", or pass an object with encode() and decode()'
        )

    def _class(self, kind: Any, args: tuple[Any, ...], scope: _Scope) -> Converter | None:
        if issubclass(kind, PurePath):
            return converters.Leaf(kind) if scope.config is None else None
        if scope.config is not None and kind in (deque, OrderedDict, defaultdict, Counter):
            return None  # stored in pydantic's JSON form
        if kind is tuple and args and args[-1] is not ...:
            return converters.FixedTuple([self.build(arg, scope) for arg in args])
        if kind in _COLLECTIONS:
            build = self._hashable if issubclass(kind, abc.Set) else self.build
            return converters.Collection(_COLLECTIONS[kind], build(args[0] if args else Any, scope))
        if kind in (*objects.DICTS, abc.Mapping, abc.MutableMapping):
            key, item = (*args, Any, Any)[:2]
            made = kind if kind in objects.DICTS else dict
            return converters.Dictionary(self._hashable(key, scope), self.build(item, scope), made)
        if issubclass(kind, Enum):
            self.classes.append(kind)
            by_value = scope.config and scope.config.get("use_enum_values")
            return converters.EnumMember(kind, bool(by_value))
        if objects.is_leaf_type(kind):
            for scalar in get_args(args[-1]) if args else ():
                if isinstance(scalar, type) and arrays.is_numpy(scalar):
                    return converters.Array(kind, scalar)
            return converters.Leaf(kind)
        args = scope.resolve(args)
        return self._known(kind, args) or self._record(kind, args)

    def _known(self, kind: Any, args: tuple[Any, ...]) -> Converter | None:
        return next((built for key, built in self._named if key == (kind, args)), None)

    def _alias(self, kind: Any, args: tuple[Any, ...], scope: _Scope) -> Converter:
        args = scope.resolve(args)
        if known := self._known(kind, args):
            return known
        alias = converters.OneOf([], is_optional=False)
        self._named.append(((kind, args), alias))
        target = kind.__value__[args] if args else kind.__value__
        alias.members.append(self.build(target, scope._replace(variables={kind.__name__: kind})))
        return alias

    def _hashable(self, hint: Any, scope: _Scope) -> Converter:
        built = self.build(hint, scope)
        if isinstance(built, records.Record):
            raise BadRequestError(
                f"{_name(hint)} is stored as a dict, so it cannot be a set item or a key in"
                f" {scope.field}; use a list"
            )
        return built

    def _record(self, kind: Any, args: tuple[Any, ...]) -> Converter | None:
        record: records.Record
        if _is_model(kind):
            record, hints = _model(kind)
        elif hasattr(kind, "__required_keys__"):
            record, hints = _typed_dict(kind)
        elif dataclasses.is_dataclass(kind) or hasattr(kind, "_field_defaults"):
            record, hints = _dataclass(kind)
        else:
            return None
        self._named.append(((kind, args), record))
        self.classes.append(kind)
        self.reads_back |= _may_change_fields(kind, hints)
        variables = dict(zip(getattr(kind, "__parameters__", ()), args, strict=False))
        config = records.pydantic_config(kind)
        for name, hint in hints.items():
            scope = _Scope(f"{_name(kind)}.{name}", variables, config)
            record.fields[name] = self.build(hint, scope)
        if isinstance(record, records.Model):
            self.models.append(record)
            record.may_hold_typed_dict = any(type(one) is records.Record for _, one in self._named)
            record.may_hold_union_of_records = self.has_union_of_records
        return record


def _may_change_fields(kind: Any, names: abc.Iterable[str]) -> bool:
    """Return whether creating an instance of a record class may check or change its fields."""
    return (
        hasattr(kind, "__post_init__")
        or hasattr(kind, "__pydantic_validator__")
        or (issubclass(kind, tuple) and "_fields" not in vars(kind))  # it may override __new__
        or any(isinstance(getattr(kind, name, None), property) for name in names)
    )


def _hints(kind: Any) -> dict[str, Any]:
    try:
        return typing.get_type_hints(kind, include_extras=True)
    except NameError:  # a local class can refer to itself
        return typing.get_type_hints(kind, localns={kind.__name__: kind}, include_extras=True)


def _check_annotated(kind: Any, names: abc.Iterable[str], hints: dict[str, Any]) -> None:
    """Raise BadRequestError if a class has lost its annotations, as cloudpickle does on 3.14."""
    if not hints.keys() >= set(names) and not getattr(kind, "__no_type_check__", False):
        raise BadRequestError(
            f"the class {_name(kind)} has lost the types of its fields on its way to this process;"
            " import it from a module, or create the codec where the class is defined"
        )


def _model(kind: Any) -> tuple[records.Record, dict[str, Any]]:
    kind.model_rebuild()
    return records.Model(kind), {name: one.annotation for name, one in kind.model_fields.items()}


def _typed_dict(kind: Any) -> tuple[records.Record, dict[str, Any]]:
    record, hints = records.Record(), _hints(kind)
    _check_annotated(kind, kind.__required_keys__ | kind.__optional_keys__, hints)
    record.required = set(kind.__required_keys__)
    # __required_keys__ overlooks the qualifiers in annotations that are strings.
    for name, hint in hints.items():
        while (qualifier := getattr(get_origin(hint), "__name__", None)) in _QUALIFIERS:
            if qualifier == "Required":
                record.required.add(name)
            elif qualifier == "NotRequired":
                record.required.discard(name)
            hint = get_args(hint)[0]
    return record, hints


def _dataclass(kind: Any) -> tuple[records.Record, dict[str, Any]]:
    redefined.check_bases(kind)
    names = kind._fields if hasattr(kind, "_fields") else [f.name for f in dataclasses.fields(kind)]
    parameters, hints = dict(inspect.signature(kind).parameters), _hints(kind)
    if any(typing.NamedTuple in vars(one).get("__orig_bases__", ()) for one in kind.__mro__):
        _check_annotated(kind, names, hints)
    hints = {name: hints.get(name, Any) for name in names}
    if records.is_pydantic(kind):  # whose signature has the aliases
        by_alias = {
            alias: name
            for name, one in kind.__pydantic_fields__.items()
            for alias in (one.alias, one.validation_alias)
            if isinstance(alias, str)
        }
        parameters = {by_alias.get(name, name): one for name, one in parameters.items()}
    required = {name for name, one in parameters.items() if one.default is one.empty}
    if unstored := required - hints.keys():
        raise BadRequestError(
            f"the constructor of {_name(kind)} needs {min(unstored)!r}, which is not a field;"
            " make it a field, or give it a default"
        )
    record = records.Dataclass(kind, parameters.keys() & hints.keys())
    extra = hints.get(records.EXTRA_FIELDS)
    if records.EXTRA_FIELDS in parameters and (get_origin(extra) or extra) is dict:
        del hints[records.EXTRA_FIELDS]
    record.required = required & hints.keys()
    return record, hints


def _parts(value: Any) -> dict[Any, Any] | None:
    """Return {index or name: item} for a list, tuple, dict, dataclass or model, or else None."""
    if isinstance(value, list | tuple | deque):
        return dict(enumerate(value))
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if _is_model(type(value)):
        fields = {name: getattr(value, name) for name in type(value).model_fields}
        if value.model_config.get("use_enum_values"):  # which pydantic does not apply to defaults
            fields |= {name: one.value for name, one in fields.items() if isinstance(one, Enum)}
        return fields | (value.model_extra or {})
    return value if isinstance(value, dict) else None


def _check_same(value: Any, back: Any, path: str) -> None:
    """Raise BadRequestError unless the decoded copy `back` equals `value`. NaNs are equal."""
    if type(value) is list and objects.PLAIN.issuperset(map(type, value)):
        if type(back) is list and value == back:
            return
    parts, parts_back = _parts(value), _parts(back)
    if parts is None or parts_back is None:
        if _is_same_leaf(value, back):
            return
    elif _is_same_class(value, back) and parts.keys() == parts_back.keys():
        for key, part in parts.items():
            _check_same(part, parts_back[key], f"{path}[{key!r:.60}]")
        return
    if not _is_same_class(value, back):
        raise BadRequestError(
            f"{path} would be read back as {type(back).__name__}, not {type(value).__name__};"
            " convert it, or give each class of a union a Literal field that identifies it"
        )
    raise BadRequestError(
        f"{path} would be read back changed; use a plain type, and validators that leave a valid"
        " value as it is"
    )


def _is_same_class(value: Any, back: Any) -> bool:
    return (
        type(value) is type(back)
        or (type(value) in objects.DICTS and isinstance(back, dict))
        or redefined.is_same_definition(type(value), type(back))
    )


def _is_same_leaf(value: Any, back: Any) -> bool:
    value = times.from_pandas(value)
    kind = type(value)
    if kind is type(back) and kind not in objects.PLAIN and objects.is_leaf_type(kind):
        return objects.encode(value) == objects.encode(back)
    return bool(value == back or (value != value and back != back))
