"""The types of replies, and their encoding in RESP2 and RESP3.

`bytes`, `str`, `int`, `None`, `list` and `dict` stand for the protocol's types of the same meaning.
"""

from collections.abc import Iterator
from typing import Any

from dynamo_ray.add_ons.redis.logic.cell import CommandError

Reply = Any
PIECE_BYTES = 64 * 1024


class Status(bytes):
    """A Redis reply of the RESP type "simple string", such as OK."""

    __slots__ = ()


class Text(str):
    """Text for people to read: a verbatim string in RESP3."""

    __slots__ = ()


class NullArray:
    """The reply of an aborted transaction, which RESP2 distinguishes from a missing value."""


OK = Status(b"OK")
NULL_ARRAY = NullArray()


def text_of(word: bytes, most: int = 128) -> str:
    """Decode up to `most` bytes of a client's argument losslessly, to quote them in an error."""
    return word[:most].decode("utf-8", "surrogateescape")


def bytes_of(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def encode(reply: Reply, protocol: int) -> bytes:
    """Encode a reply in version `protocol` of RESP."""
    kind = type(reply)
    if kind is bytes:
        return b"$%d\r\n%b\r\n" % (len(reply), reply)
    if reply is OK:
        return b"+OK\r\n"
    if kind is Status:
        return b"+%b\r\n" % _one_line(reply)
    if kind is int:
        return b":%d\r\n" % reply
    if reply is None or reply is NULL_ARRAY:
        return b"_\r\n" if protocol == 3 else b"$-1\r\n" if reply is None else b"*-1\r\n"
    if isinstance(reply, CommandError):
        return b"-%b\r\n" % _one_line(bytes_of(str(reply)))
    if isinstance(reply, str):
        text = bytes_of(reply)
        if kind is Text and protocol == 3:
            return b"=%d\r\ntxt:%b\r\n" % (len(text) + 4, text)
        return encode(text, protocol)
    return b"".join(encode_pieces(reply, protocol))


def encode_pieces(reply: list[Reply] | dict[Any, Reply], protocol: int) -> Iterator[bytes]:
    """Encode a list or a dict in pieces, so that a large one is never copied as a whole."""
    items = [one for pair in reply.items() for one in pair] if isinstance(reply, dict) else reply
    is_map = isinstance(reply, dict) and protocol == 3
    parts, size = [b"%%%d\r\n" % len(reply) if is_map else b"*%d\r\n" % len(items)], 0
    for item in items:
        pieces = (
            encode_pieces(item, protocol) if isinstance(item, list) else (encode(item, protocol),)
        )
        for part in pieces:
            parts.append(part)
            if (size := size + len(part)) > PIECE_BYTES:
                yield b"".join(parts)
                parts, size = [], 0
    yield b"".join(parts)


def _one_line(text: bytes) -> bytes:
    return text.replace(b"\r", b" ").replace(b"\n", b" ")
