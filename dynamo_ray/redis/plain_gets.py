"""The fast path for input that consists only of GET commands, which is most of a cache's traffic.

It skips the parser, the session and the scheduler. If anything fails, the connection runs the same
input again in the usual way, which is safe because a GET changes nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from dynamo_ray.core.client.exact import MAX_KEYS, read_request
from dynamo_ray.core.messages.exact import ExactDone
from dynamo_ray.process import runtime
from dynamo_ray.redis.store import Ask

MAX_INPUT_BYTES = 4096
MAX_GETS = 64  # of one connection at a time
TIMEOUT_SHARE = 0.25  # the usual way gets the rest of the time
LINES = 5  # of one GET
_STARTS = b"*2\r\n$3\r\nGET\r\n", b"*2\r\n$3\r\nget\r\n"

OnValues = Callable[[Sequence[bytes | None] | None], None]
"""Takes the values of the keys, or None if some key could not be read."""


def keys_of_gets(data: bytes) -> list[bytes] | None:
    """Return the keys if `data` is a short sequence of complete GET commands, or else None."""
    if not data.startswith(_STARTS) or len(data) > MAX_INPUT_BYTES:
        return None
    lines = data.split(b"\r\n")
    keys = lines[4::LINES]
    if len(lines) == LINES + 1:
        return keys if lines[3] == b"$%d" % len(keys[0]) and not lines[LINES] else None
    start = data[: len(_STARTS[0])]
    encoded = b"".join([b"%b$%d\r\n%b\r\n" % (start, len(key), key) for key in keys])
    return keys if encoded == data and len(keys) <= MAX_GETS else None


class PlainGets:
    """Batches the GETs that all connections send in one event-loop iteration into one request."""

    def __init__(self, ask: Ask, timeout_s: float) -> None:
        self._ask = ask
        self._timeout_s = TIMEOUT_SHARE * timeout_s
        self._loop = asyncio.get_running_loop()
        self._keys: list[bytes] = []
        self._callers: list[tuple[OnValues, int]] = []  # each with the end of its keys

    def read(self, keys: list[bytes], on_values: OnValues) -> None:
        if not self._keys:
            self._loop.call_soon(self._send)
        self._keys += keys
        self._callers.append((on_values, len(self._keys)))
        if len(self._keys) > MAX_KEYS - MAX_GETS:  # the next connection's keys might not fit
            self._send()

    def _send(self) -> None:
        keys, callers = self._keys, self._callers
        if not keys:
            return
        self._keys, self._callers = [], []
        message = read_request(keys)
        self._ask(message, runtime.monotonic() + self._timeout_s, partial(self._on_reply, callers))

    def _on_reply(self, callers: list[tuple[OnValues, int]], reply: Any) -> None:
        self._loop.call_soon(_answer, callers, reply)  # the coordinator is not reentrant


def _answer(callers: list[tuple[OnValues, int]], reply: Any) -> None:
    has_failed, start = not isinstance(reply, ExactDone) or reply.failures, 0
    for on_values, end in callers:
        on_values(None if has_failed else reply.values[start:end])
        start = end
