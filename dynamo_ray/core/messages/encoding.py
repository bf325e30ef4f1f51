"""Converts messages to the plain fields of a wire frame, and back.

A message is encoded as the fields of its dataclass, in order. Messages from clients are fully
validated (client_checks.py). Members hold the cluster's secret, so their messages are trusted.
"""

from collections.abc import Callable, Sequence
from dataclasses import fields, replace
from operator import attrgetter
from typing import Any, get_args

from dynamo_ray.core.membership.levels import LATEST
from dynamo_ray.core.messages.client_checks import CHECKS
from dynamo_ray.core.messages.client_checks import CLIENT_KINDS as CLIENT_KINDS
from dynamo_ray.core.messages.client_checks import BadMessageError as BadMessageError
from dynamo_ray.core.messages.exact import ExactDone, Operate, level_of
from dynamo_ray.core.messages.messages import (
    ClientGet,
    ClientPut,
    Code,
    Failure,
    Fetch,
    GetDone,
    Merge,
    Merged,
    Mint,
    Minted,
    PutDone,
    Refused,
)
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.messages.ranges import ClientRange, Range, Ranged, RangeDone
from dynamo_ray.core.messages.repair import (
    Confirm,
    Confirmed,
    MergeBlock,
    Reap,
    RestoreFetch,
    RestoreMerge,
)
from dynamo_ray.core.messages.unions import Message

_CLASSES = get_args(Message)
_BY_KIND = {cls.KIND: cls for cls in _CLASSES}
_DONE_KINDS = frozenset({PutDone.KIND, GetDone.KIND, ExactDone.KIND})

# Replaces the reply of a member that does not support exact keys.
TOO_OLD = Refused(
    Code.TOO_OLD,
    "the cluster runs an earlier release, which has no exact keys; upgrade all its members",
)
# Refuses an operation of LATER_KINDS, while some member does not support it.
NEEDS_UPGRADE = Refused(
    Code.TOO_OLD,
    "some members of the cluster run an earlier release, which lacks this operation on exact keys;"
    " run `dynamo-ray upgrade`, and until it has finished use `put` with a condition instead",
)
# Refuses a put that keeps the current expiry, while some member would misread that as a lifetime.
NO_KEEP_EXPIRY = Refused(
    Code.BAD_REQUEST,
    "a put can keep a key's current expiry only after all members of the cluster are upgraded;"
    " until then, pass an explicit lifetime (TTL)",
)


def _getter(cls: Any) -> Callable[[Any], tuple[Any, ...]]:
    names = [field.name for field in fields(cls)]
    if not names:
        return lambda message: ()
    getter = attrgetter(*names)  # returns no tuple for a single name
    return getter if len(names) > 1 else lambda message: (getter(message),)


def _done_getter(getter: Callable[[Any], tuple[Any, ...]]) -> Callable[[Any], tuple[Any, ...]]:
    def fields_of(message: Any) -> tuple[Any, ...]:
        if message.failures:
            message = replace(message, failures=[_encode_overload(one) for one in message.failures])
        return getter(message)

    return fields_of


def _encode_overload(failure: Failure) -> Failure:
    # Old clients retry only UNAVAILABLE, so OVERLOADED is sent as that code. Equal numbers in
    # `required` and `received` tell newer clients to convert the code back.
    if failure.code != Code.OVERLOADED:
        return failure
    needed = max(1, failure.required)
    return failure._replace(code=Code.UNAVAILABLE, required=needed, received=needed)


def _decode_overload(failure: Failure) -> Failure:
    if failure.code != Code.UNAVAILABLE or not 0 < failure.required <= failure.received:
        return failure
    return failure._replace(code=Code.OVERLOADED, received=0)


def _getter_with_optional_end(cls: Any, count: int = 1) -> Callable[[Any], tuple[Any, ...]]:
    # Earlier releases reject a message that has its last `count` fields, so omit the unset ones.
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
_GETTERS |= {cls: _getter_with_optional_end(cls) for cls in (Operate, Reap)}
_GETTERS |= {cls: _getter_with_optional_end(cls) for cls in (ClientRange, RangeDone)}
_GETTERS |= {cls: _getter_with_optional_end(cls, 2) for cls in (Range, Ranged)}
_GETTERS |= {cls: _getter_with_optional_end(cls, 3) for cls in (Merge, MergeBlock, RestoreMerge)}
_GETTERS |= {cls: _getter_with_optional_end(cls) for cls in (Fetch, RestoreFetch)}
_GETTERS |= {Confirm: _getter_with_optional_end(Confirm, 5)}
_GETTERS |= {cls: _getter_with_optional_end(cls, 3) for cls in (Minted, PutDone, Confirmed)}
_GETTERS |= {cls: _getter_with_optional_end(cls, 4) for cls in (Mint, Merged)}
_GETTERS |= {cls: _done_getter(_GETTERS[cls]) for cls in (PutDone, GetDone)}
# The number of columns before the RequestOptions.
_COLUMNS = {cls: len(fields(cls)) - 1 for cls in (ClientPut, ClientGet)}
_GETTERS |= {cls: _getter_with_options(cls) for cls in _COLUMNS}


def to_fields(message: Any) -> tuple[Any, ...]:
    return _GETTERS[type(message)](message)


def too_old_for(kinds: Sequence[int]) -> Refused:
    """Return the error which says that a member is too old to run operations of these `kinds`."""
    return NEEDS_UPGRADE if level_of(kinds) else TOO_OLD


def unknown_kind(kind: int) -> str:
    # Do not reword: clients recognise earlier releases by comparing this text.
    return f"no message is of kind {kind}"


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
        raise BadMessageError(unknown_kind(kind))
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
    elif cls is Operate and message.level > LATEST:
        raise BadMessageError(
            f"the operations need feature level {message.level}; upgrade this node"
        )
    return message


def _with_failures(message: Any) -> Any:
    try:
        failures = [Failure(*row) for row in message.failures]
        # Overload is encoded specially only for releases that predate exact keys.
        if not isinstance(message, ExactDone):
            failures = [_decode_overload(failure) for failure in failures]
        return replace(message, failures=tuple(failures))
    except TypeError as error:
        raise BadMessageError(
            f"internal error: the list of failed keys in a member's {type(message).__name__} reply"
            " cannot be decoded"
        ) from error
