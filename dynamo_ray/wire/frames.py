"""Encodes messages as frames for the network, and decodes them. Does no I/O.

    header   magic "DR", u8 version, u8 flags (0), u32 payload length, u32 CRC-32 of the payload
    payload  one msgpack array [call: int, kind: int, *fields]

A field is bytes, text, an integer, None, a boolean, or a list of fields. Maps, extension types and
timestamps are never sent, and are rejected because decoding them builds objects or calls code.

The reader checks the length as soon as it has the header, so a sender cannot make it buffer more
than the limit. After an invalid frame it rejects all input, because the frame boundaries are lost.
"""

import sys
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import msgpack

from dynamo_ray.core.frame_layouts import PING as PING
from dynamo_ray.core.frame_layouts import WIRE_HEADER, WIRE_PREFIX, WIRE_VERSION
from dynamo_ray.native import crc32, packed
from dynamo_ray.wire.errors import FrameError, FrameFault

HEADER, PREFIX = WIRE_HEADER, WIRE_PREFIX
HEADER_BYTES = HEADER.size
MAX_FRAME_BYTES = 64 << 20
PREAUTH_FRAME_BYTES = 4096  # the limit before authentication; a handshake needs only 300 bytes
# The list length limit before authentication. msgpack allocates a list before it reads the items,
# so 4 KiB of nested lists could take 32 MiB. For authenticated senders, up to 80 MiB is tolerated.
PREAUTH_LIST_ITEMS = 16
# A msgpack Packer's buffer never shrinks, so the Packer is replaced after a message this large.
_KEEP_PACKER_BYTES = 1 << 20

Message = list[Any]
# Whether later messages must wait for one that an interceptor has declined; may depend on that one.
InOrder = bool | Callable[[Message], bool]

_packer = msgpack.Packer(autoreset=True)


def pack(fields: Sequence[Any]) -> bytes:
    global _packer
    frame = packed(fields)
    if frame is not None:
        return frame
    payload: bytes = _packer.pack(fields)
    length = len(payload)
    if length > _KEEP_PACKER_BYTES:
        _packer = msgpack.Packer(autoreset=True)
    return framed(payload)


def framed(payload: bytes | memoryview) -> bytes:
    return HEADER.pack(PREFIX, len(payload), crc32(payload)) + payload


class FrameReader:
    """Decodes a byte stream, fed in chunks of any size, into messages."""

    __slots__ = ("_buffer", "_fault", "_max_bytes", "_max_list_items", "_need")

    def __init__(self, max_bytes: int = MAX_FRAME_BYTES, max_list_items: int = -1) -> None:
        self._max_bytes = max_bytes
        self._max_list_items = max_list_items  # -1 means limited only by the payload's size
        self._buffer = bytearray()  # the start of an incomplete frame
        self._need = HEADER_BYTES  # how many bytes must be held before decoding can continue
        self._fault: FrameError | None = None

    def feed(
        self,
        chunk: bytes | bytearray,
        most: int = sys.maxsize,
        take: Callable[[memoryview], bool] | None = None,
        in_order: InOrder = True,
    ) -> list[Message]:
        """Add received bytes to the stream, and return up to `most` complete, decoded messages.

        The callback `take` can intercept a message before decoding, by returning True. That message
        is neither returned nor counted. With `in_order`, the call ends at the first non-ping
        message that it will return, so none overtakes it. Raises FrameError on invalid data.
        """
        if self._fault:
            raise self._fault
        if self._buffer:
            self._buffer += chunk
            if len(self._buffer) < self._need:
                return []
            chunk, self._buffer = self._buffer, bytearray()
        messages: list[Message] = []
        view = memoryview(chunk)
        start, size, need = 0, len(chunk), HEADER_BYTES
        while size - start >= HEADER_BYTES and len(messages) < most:
            prefix, length, checksum = HEADER.unpack_from(chunk, start)
            if prefix != PREFIX or length > self._max_bytes:
                self._refuse_header(prefix, length)
            body = start + HEADER_BYTES
            end = body + length
            if end > size:
                need = end - start
                break
            payload = view[body:end]
            if crc32(payload) != checksum:
                self._refuse(
                    FrameFault.BAD_CHECKSUM,
                    f"received a corrupt frame: its {length}-byte payload failed the CRC check;"
                    " if this repeats, check the network between the two machines",
                )
            start = end
            if take is None:
                messages.append(self._decode(payload))
            elif not take(payload):
                messages.append(message := self._decode(payload))
                # Later messages may overtake a ping, because its order does not matter.
                if message[1] != PING and (in_order(message) if callable(in_order) else in_order):
                    break
        if start < size:
            self._buffer += view[start:]
        self._need = need
        return messages

    @property
    def at_boundary(self) -> bool:
        return not self._buffer and self._fault is None

    @property
    def has_more(self) -> bool:
        """Whether `feed` has ended before it had looked at all frames that it was given."""
        return len(self._buffer) >= self._need

    def rest(self) -> bytes:
        """Remove and return the buffered bytes that have not been decoded yet."""
        rest, self._buffer = bytes(self._buffer), bytearray()
        return rest

    def _decode(self, payload: memoryview) -> Message:
        try:
            message = msgpack.unpackb(
                payload,
                object_hook=_refuse,
                ext_hook=_refuse,
                max_ext_len=0,
                max_array_len=self._max_list_items,
            )
        except (ValueError, TypeError, OverflowError, msgpack.UnpackException) as error:
            self._refuse(FrameFault.NOT_A_MESSAGE, str(error) or type(error).__name__)
        if (
            type(message) is list
            and len(message) >= 2
            and type(message[0]) is int
            and type(message[1]) is int
            and message[0] >= 0
            and message[1] >= 0
        ):
            return message
        self._refuse(
            FrameFault.NOT_A_MESSAGE,
            "received a malformed frame: its payload must be a list that starts with two"
            " non-negative integers (the call id and the message kind); check that the sender is"
            " a dynamo_ray member or client",
        )

    def _refuse_header(self, prefix: int, length: int) -> NoReturn:
        magic, version, flags = prefix >> 16, prefix >> 8 & 0xFF, prefix & 0xFF
        if magic != PREFIX >> 16:
            self._refuse(
                FrameFault.BAD_MAGIC,
                f"received data that starts with {magic:#06x} instead of the magic bytes 'DR';"
                " check that the other side is a dynamo_ray member or client",
            )
        if version != WIRE_VERSION:
            self._refuse(
                FrameFault.BAD_VERSION,
                f"received a frame in wire format {version}, but this release supports only format"
                f" {WIRE_VERSION}; run the same release of dynamo_ray on both sides",
            )
        if flags:
            self._refuse(
                FrameFault.BAD_FLAGS,
                f"received a frame with the header flags {flags:#04x}, but this release supports no"
                " flags; run the same release of dynamo_ray on both sides",
            )
        self._refuse(
            FrameFault.TOO_LONG,
            f"received a frame of {length} bytes, which exceeds this connection's limit of"
            f" {self._max_bytes} bytes; check that the sender is a dynamo_ray member or client",
        )

    def _refuse(self, fault: FrameFault, detail: str) -> NoReturn:
        self._fault = FrameError(fault, detail)
        self._buffer = bytearray()
        raise self._fault


def _refuse(*_: object) -> NoReturn:
    raise ValueError(
        "received a frame with a msgpack map or extension type, which dynamo_ray never sends;"
        " check that the sender is a dynamo_ray member or client"
    )
