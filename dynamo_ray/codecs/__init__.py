"""Codecs, which convert objects to bytes and back. The store itself holds only bytes.

Encoding an unsupported value raises WrongTypeError or BadRequestError. Decoding raises
WrongTypeError if the input is not bytes, and ValueError if the bytes are invalid.

Decoding with `cloudpickle` executes code from the value, and can raise any error. For safety, a
codec is therefore never guessed from stored bytes; a program always selects it.
"""

import json
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from numbers import Number
from types import UnionType
from typing import Any, Literal, NamedTuple, Protocol, TypeVar, get_origin, overload

from dynamo_ray.codecs.libraries import load
from dynamo_ray.errors import BadRequestError, DynamoError, WrongTypeError

T = TypeVar("T")

CodecName = Literal["objects", "bytes", "utf8", "json", "msgpack", "arrow", "cloudpickle"]


class CodecLike(Protocol[T]):
    """Any object that encodes values as bytes and decodes them again."""

    def encode(self, value: T, /) -> bytes: ...

    def decode(self, data: bytes, /) -> T: ...


class Codec[T](NamedTuple):
    """A named pair of functions that encode objects as bytes and decode them again.

    The json and msgpack codecs decode tuples as lists, and json decodes all dict keys as strings.
    """

    name: str
    encode: Callable[[T], bytes]
    decode: Callable[[bytes], T]


# Arrow is not among them: in a `__del__` at exit, its own failed imports abort the process.
_MODULES = {
    "objects": "dynamo_ray.codecs.objects",
    "msgpack": "msgpack",
    "cloudpickle": "dynamo_ray.codecs.pickling",
}


def _module(codec: str) -> Any:
    return load(_MODULES[codec])


def _bytes_encode(value: Any) -> bytes:
    if not _is_bytes(value):
        raise WrongTypeError(f"the value must be bytes, not {type(value).__name__}")
    return bytes(value) if hasattr(value, "__bytes__") else memoryview(value).tobytes()


def _is_bytes(value: Any) -> bool:
    # Numpy's numbers and strings have buffers too, but would be read back as other values.
    if hasattr(value, "__bytes__"):
        return not isinstance(value, Number)
    return not isinstance(value, Number | str) and _has_buffer(value)


def _has_buffer(value: Any) -> bool:
    try:
        with memoryview(value) as view:
            types = re.sub(":[^:]*:", "", view.format)  # without the names of fields
            return "O" not in types  # an array of objects holds only their addresses
    except TypeError, ValueError:
        return False


def _utf8_encode(value: str) -> bytes:
    if not isinstance(value, str):
        raise WrongTypeError(f"the value must be a str, not {type(value).__name__}")
    return value.encode()


def _json_encode(value: Any) -> bytes:
    data = json.dumps(value, separators=(",", ":"), ensure_ascii=False, allow_nan=False).encode()
    for inner in _dicts(value):
        if set(map(type, inner)) - {str} and len({*map(_json_key, inner)}) < len(inner):
            raise BadRequestError(
                "two keys of a dict would become the same string in JSON; use only str keys"
            )
    return data


def _json_key(key: Any) -> str:
    return key if isinstance(key, str) else json.dumps(key)


def _msgpack_encode(value: Any) -> bytes:
    data = bytes(_module("msgpack").packb(value, use_bin_type=True))
    if any(isinstance(key, tuple) for inner in _dicts(value) for key in inner):
        raise WrongTypeError(
            "msgpack cannot encode a tuple as a dict key, because it would be decoded as a list;"
            " use str or bytes keys"
        )
    return data


def _msgpack_decode(data: bytes) -> Any:
    return _module("msgpack").unpackb(data, raw=False, strict_map_key=False)


def _arrow_encode(value: Any) -> bytes:
    import pyarrow as pa

    from dynamo_ray.codecs.compacting import compact_table

    table = value if isinstance(value, pa.Table) else pa.table(value)
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, table.schema) as writer:
        writer.write_table(compact_table(table))
    return bytes(sink.getvalue().to_pybytes())


def _arrow_decode(data: bytes) -> Any:
    import pyarrow as pa

    return pa.ipc.open_stream(data).read_all()


def _objects_encode(value: Any) -> bytes:
    return bytes(_module("objects").encode(value))


def _objects_decode(data: bytes) -> Any:
    return _module("objects").decode(data)


def _cloudpickle_encode(value: Any) -> bytes:
    return bytes(_module("cloudpickle").encode(value))


def _cloudpickle_decode(data: bytes) -> Any:
    return _module("cloudpickle").decode(data)


def _dicts(value: Any) -> Iterator[dict[Any, Any]]:
    # No cycle check is needed: the value has already been encoded successfully.
    if isinstance(value, dict):
        yield value
        value = value.values()
    elif not isinstance(value, list | tuple):
        return
    for inner in value:
        if isinstance(inner, dict | list | tuple):
            yield from _dicts(inner)


@dataclass(frozen=True)
class _Encoder:
    # A class rather than a closure, so that codecs can be pickled.
    name: str
    encode: Callable[[Any], bytes]

    def __call__(self, value: Any) -> bytes:
        try:
            data = self.encode(value)
        except DynamoError as error:
            raise type(error)(self._refusal(error)) from None
        except (TypeError, AttributeError) as error:
            raise WrongTypeError(self._refusal(error)) from error
        except (ValueError, OverflowError, RecursionError) as error:
            raise BadRequestError(self._refusal(error)) from error
        if type(data) is not bytes and not _is_bytes(data):
            raise WrongTypeError(
                f'codec("{self.name}"): encode() must return bytes, not {type(data).__name__}'
            )
        return bytes(data)

    def _refusal(self, error: Exception) -> str:
        message = f'codec("{self.name}"): {error}'
        if self.name in ("bytes", "utf8", "json", "msgpack", "arrow"):
            return f'{message}; the codec "objects" or a dataclass as the codec stores more types'
        return message


@dataclass(frozen=True)
class _Decoder:
    name: str
    decode: Callable[[Any], Any]

    def __call__(self, data: Any) -> Any:
        if type(data) is bytes or (isinstance(data, str) and self.decode is json.loads):
            return self._decode(data)
        if data is None:
            raise WrongTypeError(
                f'codec("{self.name}"): cannot decode None; check that the key has a value before'
                " decoding it"
            )
        if not _is_bytes(data):
            raise WrongTypeError(
                f'codec("{self.name}"): the input must be bytes, not {type(data).__name__};'
                " pass the bytes that were read, such as `client.get(key).value`"
            )
        return self._decode(bytes(data))

    def _decode(self, data: Any) -> Any:
        try:
            return self.decode(data)
        except (ValueError, OSError, TypeError, NotImplementedError, RecursionError) as error:
            # Programs catch the libraries' own classes, such as JSONDecodeError.
            is_library = self.name in ("utf8", "json", "msgpack", "arrow")
            if self.decode is _cloudpickle_decode or (is_library and isinstance(error, ValueError)):
                raise
            raise ValueError(f'codec("{self.name}"): {error}') from error


def _checked(name: str, encode: Callable[[Any], bytes], decode: Callable[[Any], Any]) -> Codec[Any]:
    return Codec(name, _Encoder(name, encode), _Decoder(name, decode))


_TYPE_ALIASES = ("NewType", "TypeAliasType")
_CODECS = {
    codec.name: codec
    for codec in (
        _checked("objects", _objects_encode, _objects_decode),
        _checked("bytes", _bytes_encode, bytes),
        _checked("utf8", _utf8_encode, bytes.decode),
        _checked("json", _json_encode, json.loads),
        _checked("msgpack", _msgpack_encode, _msgpack_decode),
        _checked("arrow", _arrow_encode, _arrow_decode),
        _checked("cloudpickle", _cloudpickle_encode, _cloudpickle_decode),
    )
}


@overload
def codec(name: CodecName) -> Codec[Any]: ...
@overload
def codec[T](name: type[T]) -> Codec[T]: ...
@overload
def codec[T](name: Codec[T] | CodecLike[T]) -> Codec[T]: ...
@overload
def codec(name: UnionType) -> Codec[Any]: ...
def codec(name: Any) -> Codec[Any]:
    """Return the codec for a name, a type, or an object that has `encode` and `decode`.

    The names are objects, bytes, utf8, json, msgpack, arrow and cloudpickle. Raises
    BadRequestError if the name is unknown or the type is not supported.
    """
    if isinstance(name, str) and name in _CODECS:
        if name in _MODULES:
            _module(name)  # a write in `__del__` at exit can import nothing
        return _CODECS[name]
    if name is str or name is bytes:
        return _CODECS["utf8" if name is str else "bytes"]
    if name is int or name is float:
        from dynamo_ray.codecs.numbers import NumberCodec

        number = NumberCodec(name)
        return _checked(name.__name__, number.encode, number.decode)
    if isinstance(name, type) or get_origin(name) or type(name).__name__ in _TYPE_ALIASES:
        from dynamo_ray.codecs.typed import for_type

        typed = for_type(name)
        return _checked(typed.name, typed.encode, typed.decode)
    if isinstance(name, Codec) and isinstance(name.encode, _Encoder):
        return name
    if callable(getattr(name, "encode", None)) and callable(getattr(name, "decode", None)):
        return _checked(str(getattr(name, "name", type(name).__name__)), name.encode, name.decode)
    raise BadRequestError(
        f"no codec is named {name!r}; choose one of {', '.join(sorted(_CODECS))},"
        " or pass a type or an object with encode() and decode()"
    )
