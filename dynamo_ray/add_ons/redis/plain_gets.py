"""The fast path for input that consists only of GET commands, which is most of a cache's traffic.

Several keys take it only with `redis_consistency=per_key`, because it reads them in no order.
It skips the parser, the session and the scheduler. If anything fails, the connection runs the same
input again in the usual way, which is safe because a GET changes nothing.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from dynamo_ray.add_ons.redis.parser import BULK_HEADERS
from dynamo_ray.add_ons.redis.store import Ask
from dynamo_ray.core.client.batching import BatchPolicy, BatchQueue
from dynamo_ray.core.client.exact import MAX_KEYS, read_request
from dynamo_ray.core.messages.exact import ExactDone
from dynamo_ray.process import runtime

MAX_INPUT_BYTES = 4096
MAX_GETS = 64  # of one connection at a time
TIMEOUT_SHARE = 0.25  # the usual way gets the rest of the time
LINES = 5  # of one GET
_STARTS = b"*2\r\n$3\r\nGET\r\n", b"*2\r\n$3\r\nget\r\n"

OnValues = Callable[[Sequence[bytes | None] | None], None]
"""Takes the values of the keys, or None if some key could not be read."""
_Gets = tuple[list[bytes], OnValues]


def keys_of_gets(data: bytes) -> list[bytes] | None:
    """Return the keys if `data` is a short sequence of complete GET commands, or else None."""
    if not data.startswith(_STARTS) or len(data) > MAX_INPUT_BYTES:
        return None
    lines = data.split(b"\r\n")
    keys = lines[4::LINES]
    if len(lines) == LINES + 1:
        return keys if lines[3] == BULK_HEADERS[len(keys[0])] and not lines[LINES] else None
    start = data[: len(_STARTS[0])]
    encoded = b"".join([b"%b$%d\r\n%b\r\n" % (start, len(key), key) for key in keys])
    return keys if encoded == data and len(keys) <= MAX_GETS else None


class PlainGets:
    """Batches the GETs that all connections send in one event-loop iteration."""

    def __init__(self, ask: Ask, timeout_s: float) -> None:
        self._ask = ask
        self._timeout_s = TIMEOUT_SHARE * timeout_s
        self._loop = asyncio.get_running_loop()
        self._queue = BatchQueue[_Gets](BatchPolicy(), lambda gets: len(gets[0]))

    def read(self, keys: list[bytes], on_values: OnValues) -> None:
        if not self._queue.rows:
            self._loop.call_soon(self._send)
        self._queue.rows.append((keys, on_values))

    def _send(self) -> None:
        while batch := self._queue.take(MAX_KEYS, MAX_KEYS):
            message = read_request([key for keys, _ in batch for key in keys])
            expires = runtime.monotonic() + self._timeout_s
            self._ask(message, expires, partial(self._on_reply, batch))

    def _on_reply(self, batch: list[_Gets], reply: Any) -> None:
        self._loop.call_soon(_answer, batch, reply)  # the coordinator is not reentrant


def _answer(batch: list[_Gets], reply: Any) -> None:
    has_failed, start = not isinstance(reply, ExactDone) or reply.failures, 0
    for keys, on_values in batch:
        on_values(None if has_failed else reply.values[start : start + len(keys)])
        start += len(keys)
