"""The request-reply protocol between a coordinator and the processes that run its Lua scripts.

Each message is a msgpack array. A Redis reply is encoded as None, an integer, bytes, a list of
replies, or a map with the single field `ok` or `err`.

A request is (CPU time left, source, Inputs), where Inputs is None for a syntax check. For the
response, see Exit.
"""

import socket
from collections.abc import Callable
from enum import IntEnum, auto
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple

import msgpack

from dynamo_ray.add_ons.redis.logic.jobs import Words

MAX_MEMORY_BYTES = 64 * 1024 * 1024  # of Lua's values
CHUNK_BYTES = 64 * 1024
NO_MEMORY_EXIT = 3  # the exit code of a worker whose script needs too much memory


class Inputs(NamedTuple):
    """The data sent to a worker for one Lua script: arguments, key state, limits and time."""

    keys: Words
    arguments: Words
    may_write: bool
    cell: Any
    """The key's `Cell.fields()`, or None if the script has no key."""
    key_bytes: int
    value_bytes: int
    wall_s: float
    database: int


class Exit(IntEnum):
    """The status code with which a worker process reports how a Lua script ended.

    It is the first field of the worker's response. The other fields are the reply or error text,
    the new state of the script's Redis key if it changed, and the CPU time used.
    """

    DONE = auto()  # with the script's reply
    EXCEEDED = auto()
    REFUSED = auto()  # with the text of the error
    NEEDS_READ = auto()


def installed_code() -> str:
    """Return a hash of the Redis server's source files, to detect an upgrade on disk."""
    package, digest = Path(__file__).parents[2], sha256()
    for pattern in ("redis/**/[!.]*.py", "redis/lua/[!.]*.lua", "../core/release.py"):
        for file in sorted(package.glob(pattern)):
            digest.update(file.read_bytes())
    return digest.hexdigest()


LOADED_CODE = installed_code()


class Channel:
    """A socket for msgpack messages. On each time-out it calls `on_silence`, then keeps waiting."""

    def __init__(
        self, connected: socket.socket, on_silence: Callable[[], None] = lambda: None
    ) -> None:
        self.socket = connected
        self._on_silence = on_silence
        self._unpacker = msgpack.Unpacker(max_buffer_size=0)

    def send(self, *message: Any) -> None:
        rest = memoryview(msgpack.packb(message))
        while rest:
            try:
                rest = rest[self.socket.send(rest) :]
            except TimeoutError:
                self._on_silence()

    def receive(self) -> list[Any]:
        """Wait for the next message. Raises ConnectionError if the other process has ended."""
        received = 0
        while (message := next(self._unpacker, None)) is None:
            try:
                chunk = self.socket.recv(CHUNK_BYTES)
            except TimeoutError:
                self._on_silence()
                continue
            if not chunk:
                raise ConnectionResetError("the process has ended")
            self._unpacker.feed(chunk)
            received += len(chunk)
        if received > 16 * CHUNK_BYTES:  # its buffer never shrinks
            self._unpacker = msgpack.Unpacker(max_buffer_size=0)
        return list(message)
