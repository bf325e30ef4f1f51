"""Repeats a request to an object store during an outage, for a bounded time."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TypeVar

from dynamo_ray.core.backoff import Backoff
from dynamo_ray.process import runtime
from dynamo_ray.storage.errors import OutageError

RETRY_FOR_S = 30.0
RETRY_FIRST_S, RETRY_MAX_S = 0.1, 2.0

T = TypeVar("T")
_log = logging.getLogger("dynamo_ray.backup")
_abandoned: ContextVar[threading.Event] = ContextVar("abandoned")


@contextmanager
def ending_retries() -> Iterator[None]:
    """End the retries of the block's `asyncio.to_thread` calls when it is left, as by Ctrl-C."""
    if _abandoned.get(None):  # only the outermost block sees the interruption
        yield
        return
    token = _abandoned.set(abandoned := threading.Event())
    try:
        yield
    finally:
        abandoned.set()
        _abandoned.reset(token)


def retried(request: Callable[[], T]) -> T:
    """Return the result of `request`. Raises OutageError if it keeps raising that."""
    pauses, abandoned = Backoff(RETRY_FIRST_S, RETRY_MAX_S), _abandoned.get(threading.Event())
    has_warned = False
    while True:
        try:
            return request()
        except OutageError as error:
            is_over = pauses.has_lasted(RETRY_FOR_S, runtime.monotonic())
            if is_over or abandoned.wait(pauses.next_s()):
                raise OutageError(
                    f"{error}; the object store is still unavailable after {RETRY_FOR_S:g} s, so"
                    " check the connection to it, and try again later"
                ) from None
            if not has_warned:
                _log.warning("%s; retrying for up to %g s", str(error), RETRY_FOR_S)
            has_warned = True
