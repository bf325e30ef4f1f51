"""The messages between a coordinator and its process for scripts, which take turns to send.

A message is a msgpack array that begins with its kind. A Redis reply in it is None, an integer,
bytes, a list of replies, or a map with the one field `ok` or `err`.
"""

from __future__ import annotations

import socket
from enum import IntEnum, auto
from typing import Any

import msgpack

MAX_MEMORY_BYTES = 64 * 1024 * 1024  # of Lua's values
CHUNK_BYTES = 64 * 1024


class Kind(IntEnum):
    # From the coordinator. The first two begin with the CPU time that they may take.
    COMPILE = auto()  # source
    RUN = auto()  # source, keys, arguments
    REPLY = auto()  # the reply to a CALL
    STOP = auto()  # instead of that reply
    # To the coordinator. The last four end a script, and end with the CPU time that it took.
    READY = auto()
    CALL = auto()  # the words of a command
    DONE = auto()  # the script's reply
    EXCEEDED = auto()  # None
    UNSUPPORTED = auto()  # the name of a feature
    INVALID = auto()  # what is wrong with the script's reply


class Channel:
    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected
        self._unpacker = msgpack.Unpacker(max_buffer_size=2 * MAX_MEMORY_BYTES)

    def send(self, *message: Any) -> None:
        self._socket.sendall(msgpack.packb(message))

    def receive(self) -> list[Any]:
        """Wait for the next message. Raises ConnectionError if the other process has ended."""
        received = 0
        while (message := next(self._unpacker, None)) is None:
            if not (chunk := self._socket.recv(CHUNK_BYTES)):
                raise ConnectionResetError("the process has ended")
            self._unpacker.feed(chunk)
            received += len(chunk)
        if received > 16 * CHUNK_BYTES:  # its buffer never shrinks
            self._unpacker = msgpack.Unpacker(max_buffer_size=2 * MAX_MEMORY_BYTES)
        return list(message)
