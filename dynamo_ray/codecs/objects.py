"""The format of the objects codec, which docs/internals/formats.md specifies.

A value is a header, a msgpack document, and raw array and table buffers (separate to avoid a copy).
"""

import struct
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from dataclasses import is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum
from itertools import pairwise
from pathlib import Path, PosixPath, PurePosixPath
from typing import Any
from uuid import UUID

import msgpack

from dynamo_ray.codecs import arrays, references, tables, tensors, times
from dynamo_ray.codecs.libraries import if_imported
from dynamo_ray.errors import BadRequestError, WrongTypeError

# No UTF-8, JSON, msgpack, pickle or Arrow stream starts with 0xC1.
MAGIC = b"\xc1OBJ"
VERSION = 1
MAX_DEPTH = 100
PLAIN = frozenset({type(None), bool, int, float, str, bytes})
_HEADER = struct.Struct("<4sBI")


class Tag(IntEnum):
    """The msgpack extension codes for types that msgpack lacks. Changing one breaks stored data."""

    TUPLE = 1
    SET = 2
    FROZENSET = 3
    BIG_INT = 4
    COMPLEX = 5
    BYTEARRAY = 6
    DECIMAL = 7
    UUID = 8
    DATE = 9
    TIME = 10
    DATETIME = 11
    TIMEDELTA = 12
    SCALAR = 13
    ARRAY = 14
    TABLE = 15
    PATH = 16
    PURE_PATH = 17
    DEQUE = 18
    ORDERED_DICT = 19
    COUNTER = 20
    DEFAULT_DICT = 21
    TENSOR = 22


class ModelFields(dict[str, Any]):
    """The fields of a pydantic model, of which those in `unset` were left at their defaults.

    An unset field is stored twice in its map: first as nil, then with its value. A reader that does
    not look for this, such as an earlier release, keeps the last entry and so gets every value.
    """

    def __init__(self, fields: dict[str, Any], unset: set[str]) -> None:
        super().__init__(fields)
        self.unset = unset

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)  # a Dataset's pickled cells must not need this class


class _Repeated(str):
    """A key that a dict can hold beside the equal str."""

    __hash__ = object.__hash__
    __eq__ = object.__eq__


DICTS = dict, OrderedDict, Counter, defaultdict, ModelFields
# The only factories of a defaultdict that are stored, because decoding must run no other code.
_FACTORIES = {one.__name__: one for one in (bool, int, float, str, list, set, dict, deque, Counter)}
_EXTENSIONS = {tag: msgpack.ExtType(tag.value, b"") for tag in Tag}
_COLLECTIONS = {Tag.TUPLE: tuple, Tag.SET: set, Tag.FROZENSET: frozenset}
_FIELDS: dict[type, tuple[Tag, Callable[[Any], list[Any]]]] = {
    complex: (Tag.COMPLEX, lambda value: [value.real, value.imag]),
    bytearray: (Tag.BYTEARRAY, lambda value: [value]),
    Decimal: (Tag.DECIMAL, lambda value: [str(value)]),
    UUID: (Tag.UUID, lambda value: [value.bytes]),
    PosixPath: (Tag.PATH, lambda value: [str(value)]),
    PurePosixPath: (Tag.PURE_PATH, lambda value: [str(value)]),
    times.unfrozen(date): (Tag.DATE, lambda value: [value.isoformat()]),
    time: (Tag.TIME, times.to_fields),
    times.unfrozen(datetime): (Tag.DATETIME, times.to_fields),
    timedelta: (Tag.TIMEDELTA, lambda value: [value.days, value.seconds, value.microseconds]),
}


def encode(value: Any) -> bytes:
    """Serialise `value`. Raises BadRequestError if decoding would not give the same value back."""
    buffers: list[memoryview] = []
    document = _pack(_to_document(value, buffers, 0))
    return b"".join([_HEADER.pack(MAGIC, VERSION, len(document)), document, *buffers])


def is_leaf_type(kind: type) -> bool:
    """Return whether `kind` is a non-container type that the "objects" codec can store."""
    kind = times.unfrozen(kind)
    if kind in PLAIN or kind in _FIELDS:
        return True
    return arrays.is_numpy(kind) or tables.is_table(kind) or tensors.is_tensor(kind)


def unwrapped(value: Any) -> Any:
    """Return a read-only list or dict of ours as a plain one, and any other value as it is."""
    kind = getattr(type(value), "__stored_as__", None)
    return value if kind is None else kind(value)


def metadata_of(value: Any) -> Any:
    """Return the format versions that PyTorch attaches to a `state_dict()`, or None."""
    return getattr(value, "_metadata", None) if type(value) is OrderedDict else None


def with_metadata(entries: dict[Any, Any], metadata: Any) -> OrderedDict[Any, Any]:
    state = OrderedDict(entries)
    vars(state)["_metadata"] = metadata
    return state


def _pack(document: Any) -> bytes:
    return bytes(msgpack.packb(document, default=_big_int, buf_size=1024))


def _big_int(value: int) -> list[Any]:
    return [_EXTENSIONS[Tag.BIG_INT], value.to_bytes(value.bit_length() // 8 + 1, signed=True)]


def _to_document(value: Any, buffers: list[memoryview], depth: int) -> Any:
    # Types are compared exactly, because a subclass would come back as its base class.
    kind = type(value)
    if kind in PLAIN:
        return value
    if depth >= MAX_DEPTH:
        raise BadRequestError(
            f"the value contains itself or has more than {MAX_DEPTH} levels; flatten it"
        )
    if kind is dict:
        keys = _to_documents(value, buffers, depth)
        return dict(zip(keys, _to_documents(value.values(), buffers, depth), strict=True))
    if kind is list:
        return _to_documents(value, buffers, depth)
    if kind is ModelFields:
        entries: dict[str, Any] = {}
        for name, one in _to_document(dict(value), buffers, depth).items():
            if name in value.unset:
                entries[_Repeated(name)] = None
            entries[name] = one
        return entries
    if kind is tuple:
        tag, fields = Tag.TUPLE, _to_documents(value, buffers, depth)
    elif kind is set or kind is frozenset:
        # Sorting gives a set the same bytes in every process.
        tag = Tag.SET if kind is set else Tag.FROZENSET
        fields = sorted(_to_documents(value, buffers, depth), key=_pack)
    elif kind is deque:
        tag, fields = Tag.DEQUE, [value.maxlen, *_to_documents(value, buffers, depth)]
    elif kind is OrderedDict or kind is Counter:
        tag = Tag.COUNTER if kind is Counter else Tag.ORDERED_DICT
        fields = [_to_document(dict(value), buffers, depth)]
        if (metadata := metadata_of(value)) is not None:
            fields.append(_to_document(metadata, buffers, depth + 1))
    elif kind is defaultdict:
        factory = next((n for n, one in _FACTORIES.items() if one is value.default_factory), "")
        tag, fields = Tag.DEFAULT_DICT, [factory, _to_document(dict(value), buffers, depth)]
    elif kind in _FIELDS or (kind := times.unfrozen(kind)) in _FIELDS:
        tag, to_fields = _FIELDS[kind]
        fields = to_fields(value)
    elif arrays.is_numpy(kind) and kind is if_imported("numpy").ndarray:
        buffers.append(arrays.to_buffer(value))
        tag, fields = Tag.ARRAY, [value.dtype.str, value.shape, len(buffers[-1])]
    elif arrays.is_numpy(kind):
        tag, fields = Tag.SCALAR, arrays.scalar_to_fields(value)
    elif tables.is_table(kind):
        buffers.append(tables.to_buffer(value))
        tag, fields = Tag.TABLE, [len(buffers[-1])]
    elif tensors.is_tensor(kind):
        # Its data is no buffer, because a tensor can be a key or a set's item, which are reordered.
        tag, fields = Tag.TENSOR, tensors.to_fields(value)
    elif (plain := times.from_pandas(unwrapped(value))) is not value:
        return _to_document(plain, buffers, depth)
    else:
        raise WrongTypeError(f"cannot store a value of type {kind.__name__}; {_advice(kind)}")
    return _Tagged((_EXTENSIONS[tag], *fields))


class _Tagged(tuple[Any, ...]):
    """A tuple (type tag, *fields) that represents a value whose type msgpack does not support.

    An instance equals only itself, so distinct dict keys stay distinct when they are encoded.
    """

    __hash__ = object.__hash__
    __eq__ = object.__eq__


def _to_documents(values: Any, buffers: list[memoryview], depth: int) -> Any:
    if PLAIN.issuperset(map(type, values)):
        return values
    return [_to_document(one, buffers, depth + 1) for one in values]


def _advice(kind: type) -> str:
    if advice := references.advice(kind):
        return advice
    if any(map(tensors.is_tensor, kind.__mro__)):
        return "convert it to a plain tensor, such as with .as_subclass(torch.Tensor)"
    is_record = is_dataclass(kind) or hasattr(kind, "model_fields") or hasattr(kind, "_fields")
    if is_record or issubclass(kind, Enum):
        return f"use a type as the codec, such as codec={kind.__name__} or list[{kind.__name__}]"
    if hasattr(kind, "state_dict"):
        return "store its .state_dict()"
    if kind.__name__ in ("DataFrame", "RecordBatch"):
        return "convert it with pyarrow.table()"
    if kind.__name__ in ("NaTType", "NAType"):
        return "use None for a missing value"
    if kind.__name__ == "MaskedArray":
        return "store its data and its mask as two arrays"
    if hasattr(kind, "to_numpy"):
        return "convert it with .to_numpy()"
    if hasattr(kind, "__array__"):
        return "convert it with numpy.asarray()"
    for base in kind.__mro__:
        if base in (dict, list, tuple, set, frozenset) or is_leaf_type(base):
            return f"convert it to a plain {base.__name__}"
    return 'convert it, or use the codec "cloudpickle" if you trust every writer'


def decode(data: bytes, finds_unset: bool = False) -> Any:
    """Return the value in `data`. Raises ValueError if it has another format or is damaged.

    With `finds_unset`, a map that marks fields as unset becomes a ModelFields.
    """
    if data.startswith((b"{", b"[")):
        raise ValueError(
            'the value has another format, probably JSON; read it with codec="json", or write it'
            " with this codec; docs/reference/values.md shows how to read JSON into a class"
        )
    if len(data) < _HEADER.size or not data.startswith(MAGIC):
        raise ValueError("the value has another format; read it with the codec that wrote it")
    _, version, size = _HEADER.unpack_from(data)
    if version != VERSION:
        raise ValueError(f"the value has format version {version}; upgrade dynamo_ray to read it")
    body = memoryview(data)[_HEADER.size :]
    try:
        return _Reader(body).read(size, finds_unset)
    except (msgpack.UnpackException, ArithmeticError, TypeError, struct.error) as error:
        raise ValueError(f"the value is damaged ({type(error).__name__})") from error


def _map(entries: Any) -> dict[Any, Any]:
    pairs = list(entries)
    if len(found := dict(pairs)) == len(pairs):
        return found
    return ModelFields(found, {one for (one, _), (other, _) in pairwise(pairs) if one == other})


class _Reader:
    """Decodes a value of the "objects" codec: a msgpack document, then array and table buffers."""

    def __init__(self, body: memoryview) -> None:
        self._rest = body
        self._unused_tags = 0

    def read(self, size: int, finds_unset: bool) -> Any:
        document = self._take(size)
        # msgpack allocates a list before it reads the items, so first check that they all exist.
        unpacker = msgpack.Unpacker(max_buffer_size=size + 1)
        unpacker.feed(document)
        unpacker.skip()
        value = msgpack.unpackb(
            document,
            strict_map_key=False,
            max_ext_len=0,
            ext_hook=self._tag,
            list_hook=self._list,
            object_pairs_hook=_map if finds_unset else None,
        )
        if self._rest or self._unused_tags:
            raise ValueError("the value is damaged (unused bytes)")
        return value

    def _take(self, size: int) -> memoryview:
        if not 0 <= size <= len(self._rest):
            raise ValueError("the value is damaged (too short)")
        taken, self._rest = self._rest[:size], self._rest[size:]
        return taken

    def _tag(self, code: int, _: bytes) -> Tag:
        if code not in _EXTENSIONS:
            raise ValueError(f"the value has the unknown tag {code}; upgrade dynamo_ray to read it")
        self._unused_tags += 1
        return Tag(code)

    def _list(self, items: list[Any]) -> Any:
        if not items or type(items[0]) is not Tag:
            return items
        self._unused_tags -= 1
        if items[0] in _COLLECTIONS:
            return _COLLECTIONS[items[0]](items[1:])
        match items:
            case [Tag.ARRAY, str(dtype), list(shape), int(size)]:
                return arrays.from_buffer(dtype, shape, self._take(size))
            case [Tag.SCALAR, str(dtype), bytes(data)]:
                return arrays.scalar_from_fields(dtype, data)
            case [Tag.TABLE, int(size)]:
                return tables.from_buffer(self._take(size))
            case [Tag.TENSOR, str(dtype), list(shape), bool(parameter), bool(grad), bytes(data)]:
                return tensors.from_fields(dtype, shape, parameter, grad, data)
            case [Tag.DATETIME, str(text), int(fold), zone]:
                return datetime.fromisoformat(text).replace(fold=fold, tzinfo=times.to_zone(zone))
            case [Tag.TIME, str(text), int(fold), zone]:
                return time.fromisoformat(text).replace(fold=fold, tzinfo=times.to_zone(zone))
            case [Tag.DATE, str(text)]:
                return date.fromisoformat(text)
            case [Tag.TIMEDELTA, int(days), int(seconds), int(microseconds)]:
                return timedelta(days, seconds, microseconds)
            case [Tag.UUID, bytes(data)]:
                return UUID(bytes=data)
            case [Tag.DECIMAL, str(text)]:
                return Decimal(text)
            case [Tag.BIG_INT, bytes(data)]:
                return int.from_bytes(data, signed=True)
            case [Tag.COMPLEX, float(real), float(imaginary)]:
                return complex(real, imaginary)
            case [Tag.BYTEARRAY, bytes(data)]:
                return bytearray(data)
            case [Tag.PATH, str(text)]:
                return Path(text)
            case [Tag.PURE_PATH, str(text)]:
                return PurePosixPath(text)
            case [Tag.DEQUE, int() | None as limit, *rest]:
                return deque(rest, limit)
            case [Tag.ORDERED_DICT, dict(entries)]:
                return OrderedDict(entries)
            case [Tag.ORDERED_DICT, dict(entries), metadata]:
                return with_metadata(entries, metadata)
            case [Tag.COUNTER, dict(entries)]:
                return Counter(entries)
            case [Tag.DEFAULT_DICT, str(factory), dict(entries)]:
                return defaultdict(_FACTORIES.get(factory), entries)
        raise ValueError(f"the value is damaged (invalid {items[0].name})")
