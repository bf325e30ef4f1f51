"""Applies a client's codec to the arguments and results of its calls.

Everything below a client's public methods handles bytes. A blocking client encodes and decodes in
the caller's thread, so a slow codec delays no other call.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeVar

from dynamo_ray import codecs
from dynamo_ray.client.arguments import InvalidValue, Key, items_of, key_bytes, value_bytes
from dynamo_ray.client.results import ExactFound, Found, preview, value_to_update
from dynamo_ray.client.transport.reply_errors import outcomes_of
from dynamo_ray.codecs.add_ons import SHARED
from dynamo_ray.errors import (
    NUMBER,
    BadRequestError,
    BatchError,
    ConditionFailedError,
    DecodeError,
    DynamoError,
    WrongTypeError,
)
from dynamo_ray.resolvers import Resolver, Sibling, conflict_of, resolver_of

Change = Callable[[Any], Any]
Read = Found[Any] | ExactFound[Any]
R = TypeVar("R", bound=Read)


class Coding:
    """Passes values through as bytes, for a client without a codec."""

    codec: codecs.Codec[Any] | None = None
    encode: Callable[[Any], bytes] = staticmethod(value_bytes)

    def encode_all(self, items: Mapping[Any, Any]) -> Mapping[Any, Any]:
        return items_of(items)

    def check_can_count(self) -> None:
        """Refuse `exact.add` if the codec would take a counter's text for another number."""
        if self.codec and self.codec.name == "msgpack":
            raise BadRequestError(
                'a counter is decimal text, which the codec "msgpack" mistakes for another number'
                " (1 for 49); count and read with client.with_options(codec=int).exact"
            )

    def result(self, key: Key, found: R) -> R:
        return found

    def results(self, found: dict[Any, Any]) -> dict[Any, Any]:
        return found

    @property
    def decode_row(self) -> Callable[[tuple[bytes, Read]], Any] | None:
        """The function that decodes a scan's (key, read result) pair, or None without a codec."""
        return self.codec and (lambda row: (row[0], self.result(*row)))

    def outcomes(self, *results: Any) -> dict[Key, Any]:
        """Return a multi-key call's decoded results by key. Raises BatchError if any key failed."""
        try:
            outcomes: dict[Key, Any] = outcomes_of(*results)
        except BatchError as error:
            self.decode_error(error)
            raise
        return self.results(outcomes)

    def decode_error(self, error: DynamoError) -> None:
        """Decode, in place, the stored values inside `error`, such as a conflict's siblings."""

    def changed(
        self, key: Key, found: Read, change: Change, resolver: Resolver[Any] | None = None
    ) -> Any:
        """Call the user's `update` callback; return the bytes to write, or None to delete."""
        return change(value_to_update(found, resolver) if isinstance(found, Found) else found.value)

    def __reduce__(self) -> tuple[Any, ...]:
        return coding_of, (self.codec or bytes,)


BYTES = Coding()


def coding_of(codec: Any) -> Coding:
    """Return the Coding for a `codec` argument. Raises BadRequestError if it is invalid."""
    chosen = codecs.codec(codec)
    return BYTES if chosen == codecs.codec(bytes) else ObjectCoding(chosen)


class ObjectCoding(Coding):
    """Encodes a client's values and decodes its results with a codec."""

    codec: codecs.Codec[Any]

    def __init__(self, codec: codecs.Codec[Any]) -> None:
        self.codec = codec

    def encode(self, value: Any) -> bytes:
        if value is None:
            raise WrongTypeError("a value cannot be None, which means no value; delete the key")
        return self.codec.encode(value)

    def decode(self, key: Key, data: bytes) -> Any:
        if SHARED.matches(data):
            problem = "it holds a shared value; use shared_set, shared_dict or shared_flag"
            raise DecodeError(key, self.codec.name, problem)
        try:
            return self.codec.decode(data)
        except Exception as error:  # cloudpickle and a program's own codec can raise any
            problem = str(error).removeprefix(f'codec("{self.codec.name}"): ')
            if NUMBER.fullmatch(data):
                problem = f"it holds the counter {data.decode()}; read it with codec=int"
            elif ";" not in problem:
                problem += "; read it with the codec that wrote it, or with codec=bytes"
            raise DecodeError(key, self.codec.name, problem) from error

    def encode_all(self, items: Mapping[Any, Any]) -> Mapping[Any, Any]:
        encoded: dict[Any, bytes | InvalidValue] = {}
        for key, value in items_of(items).items():
            try:
                encoded[key] = self.encode(value)
            except BadRequestError as error:
                encoded[key] = InvalidValue(error)
        return encoded

    def result(self, key: Key, found: Read) -> Any:
        if isinstance(found, Found):
            return DecodedFound(found, key, self)
        return found._replace(value=self.decode(key, found.value or b"")) if found else found

    def results(self, found: dict[Any, Any]) -> dict[Any, Any]:
        decoded, failures = self._decode_all(found)
        if failures:
            raise BatchError(failures, decoded)
        return decoded

    def decode_error(self, error: DynamoError) -> None:
        if isinstance(error, BatchError):
            for failure in error.failures.values():
                self.decode_error(failure)
            error.results, failures = self._decode_all(error.results)
            error.failures |= failures
            error.retryable &= not failures
        elif isinstance(error, ConditionFailedError) and error.value is not None:
            data, error.value = error.value, None
            with suppress(DecodeError):  # the failed condition matters more
                error.value = self.decode(error.key or b"", data)
                error.args = ConditionFailedError(
                    error.version, error.value, error.expected, error.key
                ).args

    def changed(
        self, key: Key, found: Read, change: Change, resolver: Resolver[Any] | None = None
    ) -> bytes | None:
        def read() -> Any:
            decoded = self.result(key, found)
            return decoded.resolved(resolver) if isinstance(found, Found) else decoded.value

        if isinstance(found, Found):
            SHARED.check_plain(found.values)
        value = read()
        if (result := change(value)) is not None:
            return self.encode(result)
        if value is None and found:  # `lambda old: old` must not delete a stored null
            raise WrongTypeError(
                "the key holds a null and the function passed to update returned None, so nothing"
                " was written; return a value, or call delete"
            )
        # `lambda cart: cart.items.append(item)` must not delete the cart.
        if value is not None and self._differs(value, read()):
            raise WrongTypeError(
                "the function passed to update changed the value but returned None, so nothing was"
                " written; return the value, or leave it unchanged to delete the key"
            )
        return None

    def _differs(self, value: Any, original: Any) -> bool:
        data = self.encode(original)
        if data != self.encode(original):  # a codec that encrypts, for example
            return (value != original) is True
        return self.encode(value) != data

    def _decode_all(self, found: dict[Any, Any]) -> tuple[dict[Any, Any], dict[Any, DynamoError]]:
        decoded: dict[Any, Any] = {}
        failures: dict[Any, DynamoError] = {}
        for key, one in found.items():
            try:
                decoded[key] = self.result(key, one) if isinstance(one, Found | ExactFound) else one
            except DecodeError as error:
                failures[key] = error
        return decoded, failures


class DecodedFound(Found[Any]):
    """A get's result that decodes values lazily, so `context` is usable even if decoding fails."""

    __slots__ = ("_coding", "_key", "_raw", "_value")

    def __init__(self, raw: Found, key: Key, coding: ObjectCoding) -> None:
        super().__init__(raw._state, raw._mac, raw.degraded, raw._resolver)
        self._raw, self._key, self._coding = raw, key, coding
        self._value: Any = None

    @property
    def value(self) -> Any:
        # It is kept, because a program may change `found.value` in place and then put it.
        if self._value is None:
            self._value = self.resolved(None)
        return self._value

    @property
    def values(self) -> tuple[Any, ...]:
        return tuple(self._coding.decode(self._key, data) for data in self._raw.values)

    @property
    def siblings(self) -> tuple[Sibling[Any], ...]:
        return self._decoded(self._raw.siblings)

    def resolved(self, resolver: Resolver[Any] | None) -> Any:
        resolver, values = resolver_of(resolver) or self._resolver, self._raw.values
        if len(values) <= 1:
            return self._coding.decode(self._key, values[0]) if values else None
        if resolver is None:
            distinct = {one.value: one for one in self._raw.siblings}
            raise conflict_of(self._decoded([*distinct.values()]), key_bytes(self._key))
        if (merged := resolver(self.siblings)) is None:
            raise WrongTypeError("a resolver must return a value, not None; is a `return` missing?")
        return merged

    def _decoded(self, siblings: Sequence[Sibling]) -> tuple[Sibling[Any], ...]:
        return tuple(Sibling(self._coding.decode(self._key, data), at) for data, at in siblings)

    def _shown(self) -> str:
        with suppress(DecodeError):
            return preview(self.values)
        return self._raw._shown()

    def __reduce__(self) -> tuple[Any, ...]:
        return DecodedFound, (self._raw, self._key, self._coding)
