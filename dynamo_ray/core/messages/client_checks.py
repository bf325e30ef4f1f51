"""Validates the type and range of every field in a client's request, which is untrusted."""

from collections.abc import Callable
from typing import Any

from dynamo_ray.core.messages.exact import (
    MAX_DIGITS,
    OPERATIONS,
    ClientExact,
    Kind,
    is_number,
)
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientGet,
    ClientPut,
)
from dynamo_ray.core.messages.options import RequestOptions, are_valid
from dynamo_ray.core.messages.ranges import ClientRange
from dynamo_ray.core.messages.watches import MAX_WATCHES, SUBSCRIBER_BYTES, ClientPoll
from dynamo_ray.core.versions.expiry import KEEP_TTL, MAX_ENCODED_TTL, TTL_MAX_MS
from dynamo_ray.core.versions.mint import PUT_ID_BYTES

_BYTES, _INTS = frozenset({bytes}), frozenset({int})
_BYTES_OR_NONE: frozenset[type] = frozenset({bytes, type(None)})
_INTS_OR_NONE = frozenset({int, type(None)})
_EXACT_KINDS = frozenset(kind for kind, one in OPERATIONS.items() if not one.for_redis)


class BadMessageError(ValueError):
    """Raised if the fields of a frame do not form a valid message."""


def _check_get(message: ClientGet) -> None:
    _check_columns(message, keys=_BYTES)
    _check_options(message.options)


def _check_options(options: RequestOptions) -> None:
    if not are_valid(options):
        raise BadMessageError(
            "the request has invalid options; pass an integer from 0 to 2^31 - 1 as the quorum"
            " (r or w), and booleans as `strict` and `again`"
        )


def _check_columns(message: Any, **columns: frozenset[type]) -> None:
    count = len(message.keys) if isinstance(message.keys, list | tuple) else -1
    for name, types in columns.items():
        column = getattr(message, name)
        if not isinstance(column, list | tuple) or len(column) != count:
            raise BadMessageError(
                f"the request's field `{name}` is not a list with one entry per key; fix the client"
                " that sent it"
            )
        if not types.issuperset(map(type, column)):
            names = " or ".join(sorted(one.__name__ for one in types))
            raise BadMessageError(
                f"the request's list `{name}` has an entry that is not of type {names}; fix the"
                " client that sent it"
            )


def _check_exact(message: ClientExact) -> None:
    _check_columns(
        message,
        keys=_BYTES,
        kinds=_INTS,
        values=_BYTES_OR_NONE,
        conditions=_INTS_OR_NONE,
        ttls_ms=_INTS,
        ids=_BYTES,
    )
    if type(message.settled_ms) is not int or not 0 <= message.settled_ms < 2**63:
        raise BadMessageError(
            "the field `settled_ms` of a request for exact keys is not an integer from 0 to"
            " 2^63 - 1; fix the client that sent it"
        )
    if type(message.again) is not bool:
        raise BadMessageError(
            "the field `again` of a request for exact keys is not a boolean; fix the client that"
            " sent it"
        )
    if not message.keys:
        return
    if not _EXACT_KINDS.issuperset(message.kinds):
        known = ", ".join(f"{kind:d} ({Kind(kind).name.lower()})" for kind in sorted(_EXACT_KINDS))
        raise BadMessageError(
            "a request for exact keys has the unknown operation code"
            f" {min(set(message.kinds) - _EXACT_KINDS)}; use one of {known}"
        )
    # A backup may hold a longer lifetime, which a Redis client has set.
    most_ms = 2**63 if set(message.kinds) == {Kind.RESTORE} else TTL_MAX_MS
    ttls_ms = set(message.ttls_ms) - {KEEP_TTL}
    if ttls_ms and (min(ttls_ms) < 0 or max(ttls_ms) > most_ms):
        raise BadMessageError(
            "the lifetime (TTL) of an exact key is out of range; pass one of up to 100 years, or 0"
            " for no expiry"
        )
    if any(version is not None and not 0 <= version < 2**63 for version in message.conditions):
        raise BadMessageError(
            "the expected version of an exact key is out of range; pass a version number from 0 to"
            " 2^63 - 1, where 0 means that the key must be absent"
        )
    conditions = zip(message.kinds, message.conditions, strict=True)
    if any(kind == Kind.RESTORE and not version for kind, version in conditions):
        raise BadMessageError(
            "a request to restore an exact key lacks the version number that the key has in the"
            " backup; fix the client that sent it"
        )
    rows = zip(message.kinds, message.values, message.ttls_ms, message.ids, strict=True)
    for kind, value, ttl_ms, id_ in rows:
        if len(id_) != (0 if kind == Kind.GET else PUT_ID_BYTES):
            raise BadMessageError(
                f"a request for an exact key has an operation id of {len(id_)} bytes; send"
                f" {PUT_ID_BYTES} bytes with a write, and an empty id with a get"
            )
        definition, problem = OPERATIONS[kind], ""
        if (value is None) == definition.takes_value:
            problem = "lacks a value" if value is None else "has a value, but takes none"
        elif definition.needs_ttl and ttl_ms in (0, KEEP_TTL):
            problem = "lacks a lifetime (TTL)"
        if problem:
            raise BadMessageError(
                f"a request to {Kind(kind).name.lower()} an exact key {problem}; fix the client"
                " that sent it"
            )
        if definition.is_numeric and not is_number(value or b""):
            raise BadMessageError(
                "the amount to add to an exact key is invalid; pass a decimal integer of up to"
                f" {MAX_DIGITS} digits"
            )


def _check_poll(poll: ClientPoll) -> None:
    head = poll.subscriber, poll.number, poll.is_first
    is_valid = tuple(map(type, head)) == (bytes, int, bool) and len(head[0]) == SUBSCRIBER_BYTES
    for keys, versions in ((poll.keys, poll.versions), (poll.ended_keys, poll.ended_versions)):
        is_valid = is_valid and _is_list_of(keys, _BYTES) and _is_list_of(versions, _INTS)
        is_valid = is_valid and len(keys) == len(versions) <= MAX_WATCHES
    if not is_valid:
        raise BadMessageError(
            "the request to watch exact keys is malformed; fix the client that sent it"
        )


def _is_list_of(column: Any, types: frozenset[Any]) -> bool:
    return isinstance(column, list | tuple) and types.issuperset(map(type, column))


def _check_range(message: ClientRange) -> None:
    if type(message.prefix) is not bytes or type(message.after) is not bytes:
        raise BadMessageError(
            "cannot list keys: the request's field `prefix` or `after` has the wrong type; pass"
            " both as bytes"
        )
    for name, number, least in (
        ("the page size", message.most, 1),
        ("the read quorum r", message.r, 0),
    ):
        if type(number) is not int or not least <= number < 2**31:
            raise BadMessageError(
                f"cannot list keys: {name} is invalid; pass an integer from {least} to 2^31 - 1"
            )
    if type(message.exact) is not bool:
        raise BadMessageError(
            "the field `exact` of a request to list keys is not a boolean; fix the client that"
            " sent it"
        )


def _check_put(message: ClientPut) -> None:
    _check_columns(
        message,
        keys=_BYTES,
        values=_BYTES_OR_NONE,
        contexts=_BYTES,
        put_ids=_BYTES,
        ttls_ms=_INTS,
    )
    _check_options(message.options)
    if not message.keys:
        return
    if min(message.ttls_ms) < 0 or max(message.ttls_ms) > MAX_ENCODED_TTL:
        raise BadMessageError(
            "the lifetime (TTL) of a put is out of range; pass one of up to 100 years, or 0 for no"
            " expiry"
        )
    if not {PUT_ID_BYTES, 2 * PUT_ID_BYTES}.issuperset(map(len, message.put_ids)):
        raise BadMessageError(
            f"the request has a put id that is not {PUT_ID_BYTES} bytes long, apart from its"
            " ticket; fix the client that sent it"
        )


CHECKS: dict[Any, Callable[[Any], None]] = {
    ClientPut: _check_put,
    ClientGet: _check_get,
    ClientClocks: _check_get,
    ClientExact: _check_exact,
    ClientRange: _check_range,
    ClientPoll: _check_poll,
}
CLIENT_KINDS = {cls.KIND for cls in CHECKS}
