"""Builds a codec for a Python type, such as a dataclass, from the type's annotations."""

import dataclasses
import inspect
import re
import typing
from annotationlib import Format, get_annotations
from collections import Counter, OrderedDict, abc, defaultdict, deque
from enum import Enum
from functools import lru_cache
from pathlib import PurePath
from types import NoneType, UnionType
from typing import Any, get_args, get_origin

from dynamo_ray.codecs import arrays, converters, objects, records, redefined
from dynamo_ray.codecs.converters import Converter, MismatchError
from dynamo_ray.codecs.erased_fields import schemas
from dynamo_ray.codecs.hints import bound, field_types
from dynamo_ray.codecs.round_trips import check_same, is_model, is_plain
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

    `reads_back` is True if a union or a class's own code could change or refuse a value during
    decoding. `encode` then decodes its own output, to check that the value round-trips. It refuses
    all values once the fields of one of its `classes` have changed.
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
                check_same(value, self._read_back(data), "value")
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
                " constructor and validators must accept what they produce, and any field that"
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
    except RecursionError:
        raise BadRequestError(
            f"{name} refers to itself with ever larger type arguments; use Any for that field"
        ) from None
    for model in builder.models:
        model.converts = not builder.has_union_of_records
    classes = redefined.Classes(builder.classes)
    return TypedCodec(name, converter, builder.reads_back, bool(builder.models), classes)


def _name(kind: Any) -> str:
    return kind.__name__ if isinstance(kind, type) else re.sub(r"[\w<>]+\.(?!\.)", "", repr(kind))


class _Scope(typing.NamedTuple):
    """The context of a type annotation: its field, what stands for a class or alias, the config."""

    field: str
    names: dict[Any, Any]  # by `Self`, or by the text of a forward reference
    config: Any = None  # None outside a class of pydantic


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
            return self.build(kind.__default__ if kind.has_default() else Any, scope)
        if kind is typing.Self and kind in scope.names:
            return self.build(scope.names[kind], scope)
        if isinstance(kind, typing.NewType):
            return self.build(kind.__supertype__, scope)
        if type(kind).__name__ == "TypeAliasType":
            return self._alias(kind, args, scope)
        if isinstance(kind, str | typing.ForwardRef):
            name = getattr(kind, "__forward_arg__", kind)
            if name not in scope.names:
                raise NameError(f"name {name!r} is not defined")
            return self.build(scope.names[name], scope)
        if args and getattr(kind, "__name__", None) in _QUALIFIERS:
            return self.build(args[0], scope)
        if kind is typing.Literal:
            enums = [type(arg) for arg in args if isinstance(arg, Enum)]
            self.classes += enums
            self.reads_back |= bool(enums)  # a member's value may be a choice too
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
            self.reads_back |= not is_plain(kind)
            by_value = scope.config and scope.config.get("use_enum_values")
            return converters.EnumMember(kind, bool(by_value))
        if objects.is_leaf_type(kind):
            for scalar in get_args(args[-1]) if args else ():
                if isinstance(scalar, type) and arrays.is_numpy(scalar):
                    return converters.Array(kind, scalar)
            return converters.Leaf(kind)
        return self._known(kind, args) or self._record(kind, args)

    def _known(self, kind: Any, args: tuple[Any, ...]) -> Converter | None:
        return next((built for key, built in self._named if key == (kind, args)), None)

    def _alias(self, kind: Any, args: tuple[Any, ...], scope: _Scope) -> Converter:
        if known := self._known(kind, args):
            return known
        alias = converters.OneOf([], is_optional=False)
        self._named.append(((kind, args), alias))
        inner = scope._replace(names=scope.names | {kind.__name__: kind})
        alias.members.append(self.build(bound(kind.__value__, kind, args), inner))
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
        if is_model(kind):
            record, hints = _model(kind)
        elif hasattr(kind, "__required_keys__"):
            record, hints = _typed_dict(kind, args)
        elif dataclasses.is_dataclass(kind) or hasattr(kind, "_field_defaults"):
            record, hints = _dataclass(kind, args)
        else:
            return None
        self._named.append(((kind, args), record))
        self.classes.append(kind)
        self.reads_back |= not is_plain(kind, hints)
        names = {typing.Self: kind[args] if args else kind}
        config = records.pydantic_config(kind)
        for name, hint in hints.items():
            scope = _Scope(f"{_name(kind)}.{name}", names, config)
            record.fields[name] = self.build(hint, scope)
        if isinstance(record, records.Model):
            self.models.append(record)
            record.may_hold_typed_dict = any(type(one) is records.Record for _, one in self._named)
            record.may_hold_union_of_records = self.has_union_of_records
        return record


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


def _typed_dict(kind: Any, args: tuple[Any, ...]) -> tuple[records.Record, dict[str, Any]]:
    record = records.Record()
    hints = field_types(kind, args, get_annotations(kind, format=Format.FORWARDREF))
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


def _dataclass(kind: Any, args: tuple[Any, ...]) -> tuple[records.Record, dict[str, Any]]:
    redefined.check_bases(kind)
    names = kind._fields if hasattr(kind, "_fields") else [f.name for f in dataclasses.fields(kind)]
    parameters = dict(inspect.signature(kind, annotation_format=Format.FORWARDREF).parameters)
    hints = field_types(kind, args, names)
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
