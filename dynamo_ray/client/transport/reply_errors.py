"""Convert the error codes in coordinators' replies to exceptions."""

from collections.abc import Callable, Collection, Iterable
from typing import Any

from dynamo_ray.client.arguments import Key, types_of
from dynamo_ray.core.coordination.minted_keys import READ_ONLY_TEXT
from dynamo_ray.core.messages.messages import Code, Failure, Refused
from dynamo_ray.core.messages.read_only import ONLY_READS
from dynamo_ray.core.settings import Limits
from dynamo_ray.errors import (
    AnswerTooLongError,
    BadRequestError,
    BatchError,
    ClusterFullError,
    DynamoError,
    InvalidContextError,
    KeyTooLargeError,
    OperationTimeoutError,
    OverloadedError,
    ReadOnlyTokenError,
    TooManySiblingsError,
    UnavailableError,
    ValueTooLargeError,
)

RETRY_AFTER_S = 0.1
# Codes that any request can be refused with. All other codes become a BadRequestError.
_OF_ANY_REQUEST = frozenset(
    {Code.OVERLOADED, Code.UNKNOWN, Code.EXPIRED, Code.TOO_LONG, Code.UNAVAILABLE, Code.NOT_READY}
    | {Code.FORBIDDEN}
)
# Advice for writes that are not idempotent.
MAYBE_APPLIED = (
    "the write may still take effect; read the key before retrying, because a retry is a new write"
)


def error_of_key(
    failure: Failure,
    is_write: bool,
    limits: Limits,
    retry_after_s: float = RETRY_AFTER_S,
) -> DynamoError:
    code, required, received = failure.code, failure.required, failure.received
    if code in (Code.UNAVAILABLE, Code.NOT_READY):
        return UnavailableError(required, received, failure.text)
    if code == Code.READ_ONLY:
        return UnavailableError(required, received, READ_ONLY_TEXT)
    if code == Code.NO_MEMORY:
        return ClusterFullError(required, received, failure.text)
    if code == Code.OVERLOADED:
        return OverloadedError(retry_after_s, failure.text)
    if code == Code.UNKNOWN:
        return OperationTimeoutError(required, received, is_write, failure.text)
    if code == Code.EXPIRED:
        return OperationTimeoutError(required, received, False, failure.text)
    if code == Code.INVALID_CONTEXT:
        return InvalidContextError()
    if code == Code.FORBIDDEN:
        return ReadOnlyTokenError(failure.text or ONLY_READS.text)
    if code == Code.KEY_SIZE:
        return KeyTooLargeError(required, received)
    if code == Code.VALUE_SIZE:
        return ValueTooLargeError(required, received)
    if code == Code.TOO_MANY_SIBLINGS:
        return TooManySiblingsError(limits.sibling_bytes, limits.siblings)
    if code == Code.TOO_LONG:
        return AnswerTooLongError()
    if code == Code.BAD_REQUEST and required:
        return BadRequestError(
            f"the requested quorum (r or w) is {required}, but a key has only {received} copies;"
            f" use at most {received}"
        )
    return BadRequestError(failure.text or f"the request was refused with code {code}")


def error_of_request(
    refused: Refused, is_write: bool, required: int, retry_after_s: float = RETRY_AFTER_S
) -> DynamoError:
    if refused.code in _OF_ANY_REQUEST:
        failure = Failure(0, refused.code, required, 0, refused.text)
        return error_of_key(failure, is_write, Limits(), retry_after_s)
    return BadRequestError(refused.text or f"the request was refused with code {refused.code}")


def outcomes_of[T](
    keys: Collection[Key],
    results: list[Any],
    convert: Callable[[list[Any]], Iterable[T]],
    invalid: dict[Any, DynamoError],
) -> dict[Key, T]:
    """Return the result of a multi-key call: a dict that maps each key to its result.

    `convert` converts the raw `results` to the public result type. Raises BatchError if any result
    is an error, or if `invalid` (the errors of keys that failed validation) is not empty.
    """
    if not invalid and not any(issubclass(kind, DynamoError) for kind in types_of(results)):
        return dict(zip(keys, convert(results), strict=True))
    failures = invalid | {
        key: result
        for key, result in zip(keys, results, strict=True)
        if isinstance(result, DynamoError)
    }
    succeeded = [(key, one) for key, one in zip(keys, results, strict=True) if key not in failures]
    converted = convert([one for _, one in succeeded])
    raise BatchError(failures, dict(zip((key for key, _ in succeeded), converted, strict=True)))
