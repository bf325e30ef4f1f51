"""Lets the event loop's C code read a Redis client's socket, which is quicker than asyncio."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from dynamo_ray.wire.event_loop import InlineLoop


class Receiver(NamedTuple):
    """The callbacks through which the event loop's C code hands a socket's input to Python."""

    data_received: Callable[[bytes], None]
    abort: Callable[[str], None]  # after `data_received` has raised


def read_directly(
    transport: asyncio.Transport, on_input: Callable[[bytes], None], on_bug: Callable[[], None]
) -> Callable[[], None] | None:
    """Have C code read the socket and call `on_input`. Return a function that stops the reading.

    Returns None if the event loop does not support this. `transport` still handles pauses, errors
    and the end of the input, and may read the socket itself while it has unsent output.
    """
    loop = asyncio.get_running_loop()
    if not isinstance(loop, InlineLoop):
        return None
    receiver: Any = Receiver(on_input, lambda _: on_bug())
    inline = loop.open_inline(receiver, transport)
    return partial(loop.close_inline, inline, transport.get_extra_info("socket").fileno())
