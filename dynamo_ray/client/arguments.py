"""Validate the arguments of client calls, and convert them to rows: one tuple per operation."""

import math
from bisect import bisect_right
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from inspect import iscoroutinefunction
from itertools import accumulate
from operator import add, index
from struct import Struct
from types import NoneType
from typing import Any, NamedTuple, TypeVar

from dynamo_ray.client.bounds import KEY_BYTES, read_dict, read_distinct, read_items
from dynamo_ray.core.versions.context import CLOCK_AT
from dynamo_ray.core.versions.duplicate_puts import TIME_BYTES
from dynamo_ray.core.versions.expiry import TTL_MAX_MS
from dynamo_ray.core.versions.mint import PUT_ID_BYTES
from dynamo_ray.core.versions.version import MalformedStateError, decode_clock
from dynamo_ray.errors import BadRequestError, DynamoError, WrongTypeError, shown
from dynamo_ray.native import module
from dynamo_ray.process import forks, runtime

Key = str | bytes
K = TypeVar("K", bound=Key)  # the keys of a dict, whose type must match exactly
Row = tuple[Any, ...]
# Rows stored column by column: first the keys, then the other fields of puts.
Columns = tuple[Sequence[Any], ...]
# The valid items, with values converted to bytes, and the error of each invalid item.
Checked = tuple[Mapping[Key, bytes | None], dict[Any, DynamoError]]

# A multi-key call is split into requests of this size. They are small enough to be pipelined
# through client, coordinator and nodes without blocking any event loop for much over a millisecond,
# and large enough to amortize the fixed cost of a request.
KEYS_PER_REQUEST = 1000
# A member handles a message of this size in two or three milliseconds.
BYTES_PER_REQUEST = 1024 * 1024
PUT_ID_BATCH = 64
MAX_CLOSING_S = 86_400.0
_native = module()


def _types_of(some: Iterable[Any]) -> set[type]:
    return set(map(type, some))


types_of: Callable[[Iterable[Any]], set[type]] = getattr(_native, "types_of", _types_of)


def key_bytes(key: Key) -> bytes:
    """Convert a key to bytes, encoding a str as UTF-8. Raises BadRequestError if it is invalid."""
    if type(key) is bytes:
        return key
    if isinstance(key, str):
        try:
            return key.encode()
        except UnicodeEncodeError as error:
            raise BadRequestError(
                f"the key cannot be encoded as UTF-8 ({error}); pass it as bytes instead"
            ) from None
    raise WrongTypeError(f"a key must be str or bytes, not {type(key).__name__}")


def keys_bytes(keys: Sequence[Key]) -> Sequence[bytes]:
    types = types_of(keys)
    if types == {bytes}:
        return keys  # type: ignore[return-value]
    if types == {str}:
        with suppress(UnicodeEncodeError):
            return list(map(str.encode, keys))  # type: ignore[arg-type]
    return [key if type(key) is bytes else key_bytes(key) for key in keys]


def _are_plain_keys(keys: Collection[Any]) -> bool:
    """Return whether all keys are bytes or all are valid str, without a slow Python loop."""
    types = types_of(keys)
    if types == {str}:
        with suppress(UnicodeEncodeError):
            "".join(keys).encode()
            return True
    return types == {bytes}


class InvalidValue(NamedTuple):
    """A placeholder for a value that the codec could not encode, in a multi-key call."""

    error: BadRequestError


def value_bytes(value: Any) -> bytes:
    """Return a value as bytes. Raises WrongTypeError if it is not bytes-like."""
    if type(value) is bytes:
        return value
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if isinstance(value, InvalidValue):
        raise value.error
    kind = type(value)
    is_record = hasattr(kind, "__dataclass_fields__") or hasattr(kind, "model_fields")
    codec = kind.__name__ if is_record else '"objects"'
    raise WrongTypeError(
        f"a value must be bytes, not {kind.__name__}; to store other values, pass a codec to"
        f" connect or with_options, such as codec={codec}"
    )


def explain_swap(error: DynamoError, value: Any, context: Any) -> None:
    """Reword a put's error if the caller seems to have swapped the value and the context."""
    if context is not None and isinstance(value, bytes):
        with suppress(MalformedStateError):
            decode_clock(value[CLOCK_AT:])
            error.args = ("the value is a context; pass the value first: put(key, value, context)",)


# Put ids are generated in advance to save system calls. A forked child must not reuse them.
_put_ids: list[bytes] = []
_RANDOM_PART = Struct(f"{PUT_ID_BYTES - TIME_BYTES}s")
forks.on_fork(_put_ids.clear)


def put_id() -> bytes:
    try:
        return _put_ids.pop()
    except IndexError:
        ids = _new_put_ids(PUT_ID_BATCH)
        _put_ids.extend(ids[1:])
        return ids[0]


def _new_put_ids(count: int) -> list[bytes]:
    """Return `count` unique ids (timestamp, random bits), by which nodes recognize resent puts."""
    time_ms = (runtime.wall_ms()).to_bytes(TIME_BYTES, "big")
    if _native is not None:
        return _native.put_ids(time_ms + runtime.random_bytes(_RANDOM_PART.size), count)
    return [
        time_ms + chance
        for (chance,) in _RANDOM_PART.iter_unpack(runtime.random_bytes(_RANDOM_PART.size * count))
    ]


def put_row(key: Key, value: bytes | None, context: bytes | None, ttl_s: float | None) -> Row:
    if type(key) is not bytes:
        key = key_bytes(key)
    if context is None and ttl_s is None:  # the usual case
        return key, value, None, put_id(), 0
    return key, value, _checked_context(context), put_id(), ttl_ms_of(ttl_s)


def put_columns(
    keys: Sequence[Key],
    values: Sequence[bytes | None],
    contexts: Mapping[Key, bytes] | None,
    ttl_s: float | None,
) -> Columns:
    known = check_per_key("contexts", contexts, keys)
    count = len(keys)
    seen = list(map(known.get, keys)) if known else [None] * count
    if known and not types_of(seen) <= {bytes, NoneType}:
        seen = list(map(_checked_context, seen))
    return keys_bytes(keys), values, seen, _new_put_ids(count), [ttl_ms_of(ttl_s)] * count


def rows_from(columns: Columns, start: int, count: int) -> Columns:
    if not start and count == len(columns[0]):
        return columns
    return tuple([column[start : start + count] for column in columns])


def size_of(columns: Columns) -> int:
    if _native is not None:
        return sum(map(_native.length_of, columns[:2]))
    return sum(len(one) for column in columns[:2] for one in column if one)


def longest_of(column: Sequence[bytes | None]) -> int:
    """Return the length of the longest item, or 0 if there is none."""
    if _native is not None:
        return _native.longest_of(column)
    return max(map(len, filter(None, column)), default=0)


def rows_that_fit(
    columns: Columns,
    start: int = 0,
    max_keys: int = KEYS_PER_REQUEST,
    max_bytes: int = BYTES_PER_REQUEST,
) -> int:
    """Return how many operations of a batch, from row `start`, fit in one request (at least 1)."""
    some = rows_from(columns, start, max_keys)
    if size_of(some) <= max_bytes:
        return len(some[0])
    sizes = list(map(len, some[0]))
    if len(some) > 1:
        sizes = list(map(add, sizes, [len(value or b"") for value in some[1]], strict=False))
    return max(1, bisect_right(list(accumulate(sizes)), max_bytes))


def distinct_keys(keys: Iterable[Key]) -> dict[Key, None]:
    if isinstance(keys, str | bytes) or not isinstance(keys, Iterable):
        raise WrongTypeError(f"keys must be an iterable of keys, not {type(keys).__name__}")
    return read_distinct(keys, KEY_BYTES, _hashable)


def _hashable(keys: list[Key]) -> list[Key]:
    if types_of(keys) <= {str, bytes}:
        return keys
    # An unhashable key cannot be reported in BatchError.failures, so raise its error here.
    return [key if isinstance(key, Hashable) else key_bytes(key) for key in keys]


def valid_keys(keys: Iterable[Key]) -> Checked:
    """Validate and deduplicate keys. Return ({valid key: None}, {invalid key: error})."""
    if isinstance(keys, list) and _are_plain_keys(keys):  # the usual case
        return dict.fromkeys(keys), {}
    return valid_items(distinct_keys(keys))


def read_keys(keys: Iterable[Key]) -> Iterable[Key]:
    # In the background loop, a generator could delay all clients, or deadlock by calling one.
    return list(keys if isinstance(keys, list) else distinct_keys(keys))


def read_mapping[T](given: Mapping[Key, T] | None) -> Mapping[Key, T] | None:
    is_lazy = isinstance(given, Mapping) and type(given) is not dict
    return read_dict(given, KEY_BYTES) if is_lazy else given


def items_of(items: Mapping[Any, Any], caller: str = "put_many") -> Mapping[Key, Any]:
    """Return `items` as a dict, or raise WrongTypeError if it is not a mapping."""
    if not hasattr(items, "items"):
        raise WrongTypeError(
            f"{caller} needs a dict of keys and values, not {type(items).__name__};"
            " convert a list of pairs with dict(pairs)"
        )
    return items if type(items) is dict else read_items(items, KEY_BYTES)


def valid_items(items: Mapping[Any, Any]) -> Checked:
    """Validate keys and values, allowing None values. Return (valid items, errors by key)."""
    if _are_plain_keys(items) and types_of(items.values()) <= {bytes, NoneType}:
        return items, {}
    valid: dict[Key, bytes | None] = {}
    invalid: dict[Any, DynamoError] = {}
    for key, value in items.items():
        try:
            key_bytes(key)
            valid[key] = None if value is None else value_bytes(value)
        except BadRequestError as error:
            invalid[key] = error
    return valid, invalid


def valid_puts(items: Mapping[Key, Any]) -> Checked:
    items = items_of(items)
    value_types = types_of(items.values())
    if value_types == {bytes} and _are_plain_keys(items):  # the usual case
        return dict(items), {}  # the caller may change its mapping during the call
    invalid: dict[Any, DynamoError] = {}
    if NoneType in value_types:
        message = "a value must be bytes, not NoneType; use delete_many to delete keys"
        invalid = {key: WrongTypeError(message) for key, value in items.items() if value is None}
        items = {key: value for key, value in items.items() if value is not None}
    valid, unusable = valid_items(items)
    return valid, invalid | unusable


def check_change(change: Any, condition_hint: str) -> None:
    """Raise WrongTypeError unless `change`, the callback of `update`, is a synchronous function."""
    if not callable(change):
        raise WrongTypeError(
            f"update needs a function that maps the old value to the new one,"
            f" not {type(change).__name__}"
        )
    if iscoroutinefunction(change):
        raise WrongTypeError(
            "the function passed to update must not be async; use a plain function, or else get"
            f" the key, change the value yourself, and put it back with {condition_hint}"
        )


def quorum_of(name: str, wanted: int) -> int:
    """Return an `r` or `w` argument as an int. Raises BadRequestError if it is out of range."""
    count = int_of(f"{name} must be an integer", wanted)
    if not 1 <= count < 2**31:
        raise BadRequestError(f"{name} must be at least 1 and below 2^31, not {shown(count)}")
    return count


def bool_of(name: str, given: Any) -> bool:
    """Convert the argument `name` to a bool. A str raises WrongTypeError, since "no" is truthy."""
    if hasattr(given, "__bool__"):  # true for numbers and for other libraries' booleans
        try:
            return bool(given)
        except TypeError, ValueError:  # for example pandas.NA or a DataFrame
            pass
    raise WrongTypeError(f"{name} must be True or False, not {shown(given)}")


def timeout_of(timeout_s: float, name: str = "timeout_s") -> float:
    """Return a time-out as a float. Raises BadRequestError unless it is between 0 and 3600 s."""
    wanted_s = timeout_s if type(timeout_s) is float else seconds_of(name, timeout_s)
    if not 0 < wanted_s < 3600:
        raise BadRequestError(f"{name} must be above 0 and below 3600 seconds, not {wanted_s:g}")
    return wanted_s


def closing_s_of(wait_s: float) -> float:
    """Return the `wait_s` argument of `close` as a float, clamped to 0 to MAX_CLOSING_S seconds."""
    return min(max(0.0, seconds_of("wait_s", wait_s)), MAX_CLOSING_S)


def ttl_ms_of(ttl_s: float | None) -> int:
    if ttl_s is None:
        return 0
    ttl_ms = seconds_of("ttl_s", ttl_s) * 1000
    if not 0 < ttl_ms <= TTL_MAX_MS:
        raise BadRequestError(f"ttl_s must be above 0 and at most 100 years, not {ttl_ms / 1000:g}")
    return max(1, round(ttl_ms))


# Arguments are converted to Python numbers, because fixed-width types such as numpy's int32 and
# float32 would overflow or lose precision in later arithmetic.


def int_of(what: str, given: Any) -> int:
    """Convert the argument `given` to an int, or raise WrongTypeError.

    `what` begins the error message, for example "limit must be an integer".
    """
    if not isinstance(given, bool) and hasattr(given, "__index__"):
        try:
            return index(given)
        except TypeError:  # a numpy array or timedelta
            pass
    raise WrongTypeError(f"{what}, not {'None' if given is None else type(given).__name__}")


def seconds_of(name: str, given: Any) -> float:
    """Convert the argument called `name` to a float. Raises WrongTypeError for a non-number."""
    kind = type(given).__name__
    # `hasattr` is many times quicker than `isinstance` with typing.SupportsFloat.
    if hasattr(given, "__float__") and not isinstance(given, str) and "bool" not in kind:
        try:
            return float(given)
        except OverflowError:
            return math.inf if given > 0 else -math.inf
        except TypeError, ValueError:  # a numpy array or timedelta
            pass
    raise WrongTypeError(f"{name} must be a number of seconds, not {kind}")


def check_per_key[T](
    name: str, given: Mapping[Key, T] | None, keys: Iterable[Key]
) -> Mapping[Key, T]:
    """Validate and return a dict argument that has an entry per key, such as `contexts`.

    Raises BadRequestError if the dict has a key that is not in `keys`.
    """
    # A mistyped key must not be ignored: the key that was meant would be written without its
    # context or condition, and so be overwritten unconditionally.
    if given is not None and not isinstance(given, Mapping):
        raise WrongTypeError(f"{name} must be a dict, not {type(given).__name__}")
    given = read_mapping(given)
    if given and (extra := given.keys() - set(keys)):
        raise BadRequestError(
            f"{name} has an entry for {shown(extra.pop())}, which is not one of the keys to write"
            " or delete; correct or remove that entry"
        )
    return given or {}


def _checked_context(context: bytes | None) -> bytes | None:
    if context is not None and not isinstance(context, bytes):
        raise WrongTypeError(
            f"a context must be bytes, not {type(context).__name__}; pass the `context` attribute "
            "of an earlier read or write"
        )
    return context
