"""Sends requests to other members. Each request completes once, with a reply or a Failure."""

from collections.abc import Callable
from functools import partial
from math import floor
from typing import Any

from dynamo_ray.core.messages.encoding import BadMessageError, from_fields, to_fields
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.wire.errors import Failure
from dynamo_ray.wire.peers import Peer

UNREADABLE = Refused(
    Code.UNKNOWN, "the node's reply could not be decoded, so the outcome is unknown"
)


def ask(
    peer: Peer | None,
    message: Any,
    epoch: bytes | None,
    timeout_s: float,
    on_end: Callable[[Any], None],
    straggler_s: float = 0.0,
) -> int:
    """Send a request to `peer`, and call `on_end` once with the reply or a Failure.

    The peer ignores the request after `timeout_s`. This side waits for an extra `straggler_s`, in
    case a reply is still in transit. Returns the call's id, or 0 if the request was not sent.
    """
    if peer is None or peer.connection is None:
        if peer is not None:
            peer.start()
        on_end(Failure.UNSENT)
        return 0
    connection = peer.connection
    expiry = connection.remote_expiry(floor(timeout_s * 1000))
    fields: tuple[Any, ...] = (expiry, epoch, *to_fields(message))
    return connection.call(message.KIND, fields, decoding(on_end), on_end, timeout_s + straggler_s)


def decoding(on_end: Callable[[Any], None]) -> Callable[[int, list[Any]], None]:
    return partial(_read, on_end)


def _read(on_end: Callable[[Any], None], kind: int, fields: list[Any]) -> None:
    try:
        message = from_fields(kind, fields)
    except BadMessageError:
        message = UNREADABLE
    on_end(message)
