"""The lower limit of a single request's latency: a relay in C that stores nothing (relay.c).

It makes the hops of a quorum request with messages of 128 bytes. The client is a blocking socket.
"""

import asyncio
import socket
import struct
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from itertools import count
from pathlib import Path

from benchmarks.harness.workloads import Missing

MESSAGE = struct.Struct("I?123s")
COMPILE_S = 60.0


class Relay:
    """A latency baseline that forwards one request at a time and stores nothing."""

    name = "C relay"
    in_flight = 1
    max_in_flight = 1
    verbs: Sequence[str] = ("put", "get")

    async def start(self) -> None:
        self._numbers = count(1)
        with ExitStack() as held:
            self._socket = await asyncio.to_thread(_connect, held)
            self._held = held.pop_all()

    async def put(self, key: bytes, value: bytes) -> bytes:
        return self._request(True, key + value)

    async def get(self, key: bytes) -> bytes:
        return self._request(False, key)

    async def put_many(self, mapping: Mapping[bytes, bytes]) -> None:
        raise NotImplementedError

    async def get_many(self, keys: Sequence[bytes]) -> Sequence[bytes]:
        raise NotImplementedError

    async def close(self) -> None:
        self._held.close()

    def _request(self, is_put: bool, content: bytes) -> bytes:
        self._socket.send(MESSAGE.pack(next(self._numbers), is_put, content))
        return self._socket.recv(MESSAGE.size, socket.MSG_WAITALL)


def _connect(held: ExitStack) -> socket.socket:
    program = Path(held.enter_context(tempfile.TemporaryDirectory()), "relay")
    source = Path(__file__).with_suffix(".c")
    try:
        subprocess.run(["cc", "-O2", source, "-o", program], check=True, timeout=COMPILE_S)
    except OSError, subprocess.CalledProcessError:
        raise Missing("it needs Linux and a C compiler") from None

    def run(*ports: str) -> str:
        process = subprocess.Popen([program, *ports], stdout=subprocess.PIPE, text=True)
        held.enter_context(process)
        held.callback(process.kill)
        assert process.stdout is not None
        return process.stdout.readline().strip()

    port = run(run(), run(), run())
    connected = held.enter_context(socket.create_connection(("127.0.0.1", int(port))))
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connected
