"""Moves a client that outlives an application's test to the next test's cluster."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from dynamo_ray.client.base import BaseClient
from dynamo_ray.client.tracing.requests import traced
from dynamo_ray.client.tracing.spans import with_spans
from dynamo_ray.client.transport.session import Session
from dynamo_ray.client.transport.shared_sessions import SharedSession

OPEN_S = 5.0


class Mover[L]:
    """Gives a client and its copies a new session whenever `locate` returns another location.

    `location` is that of the present session, or None if it must be replaced in any case.
    `session_at` returns an unopened session. `_shared` is None until the first move.
    """

    def __init__(
        self, locate: Callable[[], L], session_at: Callable[[L], Session], location: L | None
    ) -> None:
        self._locate, self._session_at, self._location = locate, session_at, location
        self._shared: SharedSession | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    def __call__(self, client: BaseClient) -> None:
        """Bring the session of `client` up to date. A closed client opens no further one."""
        if not client._in_flight.closed and (location := self._locate()) != self._location:
            self._start((self._shared or client._shared).leave(0))
            session = self._session_at(location)
            self._shared, self._location = with_spans(SharedSession(session)), location
            session.open_soon(OPEN_S, lambda: self._on_failure(location))
        if (shared := self._shared) and client.session is not shared.session:
            on_trace = client._shared.on_trace
            client._shared = shared if on_trace is None else traced(shared, on_trace)

    def _on_failure(self, location: L) -> None:
        if self._location is location:
            self._location = None  # so that the next call tries again

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)
