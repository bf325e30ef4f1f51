"""Checks that a value of a codec by type would be read back as it is.

Reading runs a class's own code, which may change or refuse the stored fields. So a codec decodes
what it has encoded and compares the two, unless all its classes are known to be plain.
"""

import dataclasses
import inspect
import sys
from collections import OrderedDict, deque
from collections.abc import Iterable
from contextlib import suppress
from copy import copy
from enum import Enum, EnumType
from types import MemberDescriptorType
from typing import Any

from dynamo_ray.codecs import objects, redefined, times
from dynamo_ray.errors import BadRequestError

# What Python calls to create an instance, to set and get its fields, and to compare it.
_METHODS = "__new__", "__init__", "__setattr__", "__getattribute__", "__getattr__", "__eq__"


def is_model(kind: type) -> bool:
    return issubclass(kind, getattr(sys.modules.get("pydantic"), "BaseModel", ()))


def is_plain(kind: Any, fields: Iterable[str] = ()) -> bool:
    """Return whether only Python's own code makes and reads the instances of a record or enum."""
    if hasattr(kind, "__required_keys__"):  # the values of a TypedDict are dicts
        return True
    if issubclass(kind, Enum):
        has_value = inspect.getattr_static(kind, "value") is vars(Enum)["value"]
        values = {type(one._value_) for one in kind.__members__.values()}
        return type(kind) is EnumType and has_value and values <= objects.PLAIN
    if type(kind).__call__ is not type.__call__:
        return False
    if issubclass(kind, tuple):
        return "_fields" in vars(kind) and kind.__new__.__module__.startswith("namedtuple_")
    defaults = [type(inspect.getattr_static(kind, name, None)) for name in fields]
    return (
        _is_generated(kind.__init__)
        and not hasattr(kind, "__post_init__")  # which the generated `__init__` calls
        and not any(_has_own(kind, name) for name in _METHODS)
        and all(one is MemberDescriptorType or not _is_descriptor(one) for one in defaults)
    )


def _is_generated(method: Any) -> bool:
    """Return whether the module dataclasses has written `method`."""
    return hasattr(method, "__code__") and method.__code__.co_qualname.startswith("__create_fn__.")


def _has_own(kind: type, name: str) -> bool:
    method = getattr(kind, name, None)
    return method is not getattr(object, name, None) and not _is_generated(method)


def _is_descriptor(kind: type) -> bool:
    return hasattr(kind, "__get__") or hasattr(kind, "__set__")


def _parts(value: Any) -> dict[Any, Any] | None:
    """Return {index or name: item} for a list, tuple, dict, dataclass or model, or else None."""
    is_sequence = isinstance(value, list | tuple | deque)
    items = dict(enumerate(value)) if is_sequence else value if isinstance(value, dict) else None
    if dataclasses.is_dataclass(value):  # which may also inherit from a container
        return {**(items or {})} | {
            f.name: getattr(value, f.name) for f in dataclasses.fields(value)
        }
    if is_model(type(value)):
        fields = {name: getattr(value, name) for name in type(value).model_fields}
        if value.model_config.get("use_enum_values"):  # which pydantic does not apply to defaults
            fields |= {name: one.value for name, one in fields.items() if isinstance(one, Enum)}
        return fields | (value.model_extra or {})
    return items


def check_same(value: Any, back: Any, path: str) -> None:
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
            check_same(part, parts_back[key], f"{path}[{key!r:.60}]")
        if _has_same_rest(value, back):
            return
    if not _is_same_class(value, back):
        raise BadRequestError(
            f"{path} would be read back as {type(back).__name__}, not {type(value).__name__};"
            " convert it, or give each class of a union a Literal field that identifies it"
        )
    raise BadRequestError(
        f"{path} would be read back changed; use a plain type, and validators, descriptors and"
        " constructors that leave a valid value as it is"
    )


def _has_same_rest(value: Any, back: Any) -> bool:
    """Return whether two values with equal parts also agree in what is no part."""
    if isinstance(value, deque):
        return bool(value.maxlen == back.maxlen)
    if isinstance(value, OrderedDict):
        is_ordered = not isinstance(back, OrderedDict) or list(value) == list(back)
        return is_ordered and objects.metadata_of(value) == objects.metadata_of(back)
    if dataclasses.is_dataclass(value) and _has_own(type(value), "__eq__"):
        # It may compare other attributes. One that fails, as for arrays, tells nothing.
        with suppress(ValueError, TypeError, RuntimeError):
            return bool(value == back or back != copy(back))
    return True


def _is_same_class(value: Any, back: Any) -> bool:
    return (
        type(value) is type(back)
        or (type(value) in objects.DICTS and isinstance(back, dict))
        or type(objects.unwrapped(value)) is type(back)
        or redefined.is_same_definition(type(value), type(back))
    )


def _is_same_leaf(value: Any, back: Any) -> bool:
    value = times.from_pandas(value)
    kind = type(value)
    if kind is type(back) and kind not in objects.PLAIN and objects.is_leaf_type(kind):
        return objects.encode(value) == objects.encode(back)
    return bool(value == back or (value != value and back != back))
