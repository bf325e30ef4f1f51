"""Converts messages to the plain fields of a wire frame, and back.

A message is encoded as the fields of its dataclass, in order. Messages from clients are fully
validated (client_checks.py). Members hold the cluster's secret, so their messages are trusted.
"""

from collections.abc import Callable, Sequence
from dataclasses import fields, replace
from operator import attrgetter
from typing import Any, get_args

from dynamo_ray.core.messages.client_checks import CHECKS
from dynamo_ray.core.messages.client_checks import CLIENT_KINDS as CLIENT_KINDS
from dynamo_ray.core.messages.client_checks import BadMessageError as BadMessageError
from dynamo_ray.core.messages.exact import ExactDone
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientGet,
    ClientPut,
    Failure,
    Fetch,
    Fetched,
    GetDone,
    Merge,
    Merged,
    Mint,
    Minted,
    PutDone,
)
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.messages.unions import Message

_CLASSES = get_args(Message)
_BY_KIND = {cls.KIND: cls for cls in _CLASSES}
_DONE_KINDS = frozenset({PutDone.KIND, GetDone.KIND, ExactDone.KIND})


def _getter(cls: Any) -> Callable[[Any], tuple[Any, ...]]:
    names = [field.name for field in fields(cls)]
    if not names:
        return lambda message: ()
    getter = attrgetter(*names)  # returns no tuple for a single name
    return getter if len(names) > 1 else lambda message: (getter(message),)


def _getter_with_optional_end(cls: Any, count: int) -> Callable[[Any], tuple[Any, ...]]:
    """Return a getter that omits those of the last `count` fields that are unset."""
    getter, required = _getter(cls), len(fields(cls)) - count

    def fields_of(message: Any) -> tuple[Any, ...]:
        given = getter(message)
        while len(given) > required and not given[-1]:
            given = given[:-1]
        return given

    return fields_of


def _getter_with_options(cls: Any) -> Callable[[Any], tuple[Any, ...]]:
    getter = _getter(cls)

    def fields_of(message: Any) -> tuple[Any, ...]:
        *columns, options = getter(message)
        return (*columns, *options.fields)

    return fields_of


_GETTERS = {cls: _getter(cls) for cls in _CLASSES}
# The usual messages of puts and gets are short, in the same form as the C code writes and expects.
_OPTIONAL_FIELDS = {Fetch: 2, Fetched: 1, Mint: 2, Minted: 1, Merge: 2, Merged: 1, PutDone: 2}
_GETTERS |= {cls: _getter_with_optional_end(cls, count) for cls, count in _OPTIONAL_FIELDS.items()}
# The number of columns before the RequestOptions.
_COLUMNS = {cls: len(fields(cls)) - 1 for cls in (ClientPut, ClientGet, ClientClocks)}
_GETTERS |= {cls: _getter_with_options(cls) for cls in _COLUMNS}


def to_fields(message: Any) -> tuple[Any, ...]:
    return _GETTERS[type(message)](message)


def register(request: type[Any], reply: type[Any], check: Callable[[Any], None]) -> None:
    """Register an add-on's message classes. `check` raises BadMessageError for a bad request."""
    for cls in request, reply:
        assert cls.KIND not in _BY_KIND
        _BY_KIND[cls.KIND], _GETTERS[cls] = cls, _getter(cls)
    CLIENT_KINDS.add(request.KIND)
    CHECKS[request] = check


def from_fields(kind: int, given: Sequence[Any]) -> Any:
    """Decode a message from its kind and fields. Raises BadMessageError if they are invalid."""
    cls = _BY_KIND.get(kind) if type(kind) is int else None
    if cls is None:
        raise BadMessageError(f"no message is of kind {kind}")
    try:
        if columns := _COLUMNS.get(cls):
            message = cls(*given[:columns], RequestOptions(*given[columns:]))
        else:
            message = cls(*given)
    except TypeError as error:
        text = f"malformed {cls.__name__} message: {len(given)} is the wrong number of fields"
        raise BadMessageError(text) from error
    if kind in CLIENT_KINDS:
        CHECKS[cls](message)
    elif kind in _DONE_KINDS and message.failures != []:
        message = _with_failures(message)
    return message


def _with_failures(message: Any) -> Any:
    try:
        return replace(message, failures=tuple(Failure(*row) for row in message.failures))
    except TypeError as error:
        raise BadMessageError(
            f"internal error: the list of failed keys in a member's {type(message).__name__} reply"
            " cannot be decoded"
        ) from error
