"""Loads the values of LangGraph's serializer, which names each object's class by its module.

If a class of ours has moved since, that serializer would return only the object's fields.
"""

from typing import Any

import msgpack
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer

from dynamo_ray.codecs import unpickling

_PACKAGE = unpickling.PACKAGE.encode()


def load(serde: SerializerProtocol, typed: tuple[str, bytes]) -> Any:
    """Return `serde.loads_typed(typed)`, with our classes found where they are now."""
    kind, data = typed
    if type(serde) is EncryptedSerializer:
        plain, _, cipher = kind.partition("+")
        return load(serde.serde, (plain, serde.cipher.decrypt(cipher, data)) if cipher else typed)
    if isinstance(serde, JsonPlusSerializer) and _PACKAGE in data:
        if kind == "msgpack":
            data = msgpack.packb(_unpacked(data))
        elif kind == "pickle" and serde.pickle_fallback and type(serde) is JsonPlusSerializer:
            return unpickling.decode(data)
    return serde.loads_typed((kind, data))


def _unpacked(data: bytes) -> Any:
    return msgpack.unpackb(data, ext_hook=_with_present_names, use_list=False, strict_map_key=False)


def _with_present_names(code: int, data: bytes) -> msgpack.ExtType:
    """Convert an object, which is stored as an extension that holds [module, class, ...]."""
    if _PACKAGE in data:
        match content := _unpacked(data):
            case (str(module), str(name), _, *_) if module.startswith(unpickling.PACKAGE):
                content = *unpickling.present_name(module, name), *content[2:]
        data = msgpack.packb(content)
    return msgpack.ExtType(code, data)
