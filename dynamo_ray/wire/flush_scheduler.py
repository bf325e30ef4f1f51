"""Batches outgoing messages, so that a connection sends many of them in a single socket write.

Messages queued while handling a socket read are written as soon as that handling ends. Other
messages are written in the next event loop iteration. No message waits for a timer.
"""

import asyncio
from collections.abc import Callable
from typing import Protocol
from weakref import WeakKeyDictionary, WeakValueDictionary

from dynamo_ray.wire.handshake_queue import AttemptLimit, HandshakeQueue


class Flushable(Protocol):
    def flush(self) -> None: ...


class FlushScheduler:
    """Writes the queued messages of all connections on one event loop in batches."""

    __slots__ = (
        "_callbacks",
        "_scheduled",
        "accepting",
        "client_attempts",
        "connecting",
        "dirty",
        "receiving",
    )

    def __init__(self) -> None:
        self._callbacks: list[Callable[[], None]] = []
        self._scheduled = False
        self.dirty: list[Flushable] = []
        self.receiving = False  # True while a received chunk is handled; a flush follows it
        self.accepting, self.connecting = HandshakeQueue(), HandshakeQueue()
        # By address, so that a member that hangs holds up no attempt to reach another.
        self.client_attempts = WeakValueDictionary[tuple[str, int], AttemptLimit]()

    def add(self, flushable: Flushable, loop: asyncio.AbstractEventLoop) -> None:
        self.dirty.append(flushable)
        if not self.receiving and not self._scheduled:
            self._schedule(loop)

    def before_flush(self, act: Callable[[], None], loop: asyncio.AbstractEventLoop) -> None:
        self._callbacks.append(act)
        if not self.receiving and not self._scheduled:
            self._schedule(loop)

    def now(self, act: Callable[[], None]) -> None:
        self.receiving = True
        try:
            act()
        finally:
            self.receiving = False
            self.flush()

    def flush(self) -> None:
        while self._callbacks:
            self._run_callbacks()
        dirty = self.dirty
        if dirty:
            self.dirty = []
            for flushable in dirty:
                flushable.flush()

    def _run_callbacks(self) -> None:
        acts, self._callbacks = self._callbacks, []
        self.receiving = True
        for act in acts:
            try:
                act()
            except Exception as error:
                fault = {"message": "exception in a before_flush callback", "exception": error}
                asyncio.get_running_loop().call_exception_handler(fault)
        self.receiving = False

    def _schedule(self, loop: asyncio.AbstractEventLoop) -> None:
        self._scheduled = True
        loop.call_soon(self._on_scheduled)

    def _on_scheduled(self) -> None:
        self._scheduled = False
        self.flush()


# A scheduler must not reference its loop, or the loop could never be freed.
_schedulers: WeakKeyDictionary[asyncio.AbstractEventLoop, FlushScheduler] = WeakKeyDictionary()


def scheduler_for(loop: asyncio.AbstractEventLoop) -> FlushScheduler:
    flusher = _schedulers.get(loop)
    if flusher is None:
        flusher = _schedulers[loop] = FlushScheduler()
    return flusher
