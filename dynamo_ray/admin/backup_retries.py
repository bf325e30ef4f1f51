"""Repeats a request to an object store during an outage, for a bounded time."""

import logging
import threading
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import count

from dynamo_ray.core.backoff import Backoff
from dynamo_ray.process import runtime
from dynamo_ray.storage.errors import OutageError
from dynamo_ray.storage.remote import systems
from dynamo_ray.storage.remote.requests import Request, once

RETRY_FOR_S = 30.0
RETRY_FIRST_S, RETRY_MAX_S = 0.1, 2.0
MAX_WAITING = 3  # attempts of one request
POLL_S = 0.05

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


def retried[T](request: Request[T]) -> T:
    """Return the result of `request`. Raises OutageError if it keeps raising that."""
    pauses, abandoned = Backoff(RETRY_FIRST_S, RETRY_MAX_S), _abandoned.get(threading.Event())
    has_warned = False
    while True:
        try:
            return once(request) if request.times_out else _Watched(request).result(abandoned)
        except OutageError as error:
            is_over = pauses.has_lasted(RETRY_FOR_S, runtime.monotonic())
            if is_over or isinstance(error, _SilenceError) or abandoned.wait(pauses.next_s()):
                raise OutageError(
                    f"{error}; the object store is still unavailable after {RETRY_FOR_S:g} s, so"
                    " check the connection to it, and try again later"
                ) from None
            if not has_warned:
                _log.warning("%s; retrying for up to %g s", str(error), RETRY_FOR_S)
            has_warned = True


class _SilenceError(OutageError):
    """The server has been silent for all the time that retries may take."""


class _Watched[T]:
    """Limits the time of a request that pyarrow can neither time out nor cancel.

    Attempts run in daemon threads. One that is given up ends with its connection or the process.
    """

    def __init__(self, request: Request[T]) -> None:
        self._request = request
        self._step = 0  # the furthest that any attempt has begun
        self._due_s = runtime.monotonic() + systems.SILENCE_S  # when that step should have ended

    def result(self, abandoned: threading.Event) -> T:
        """Return or raise the first outcome of any attempt, so that a slow one still counts."""
        attempts, has_warned = [self._begin()], False
        problem = f"cannot {self._request.what} (the server does not answer)"
        while not (ended := wait(attempts, POLL_S, FIRST_COMPLETED).done):
            late_s = runtime.monotonic() - self._due_s
            if late_s >= RETRY_FOR_S or abandoned.is_set():
                raise _SilenceError(problem)
            if late_s > systems.SILENCE_S and not has_warned:
                _log.warning("%s; waiting for up to %.0f s", problem, RETRY_FOR_S - late_s)
                has_warned = True
            # The silence may be that of one connection.
            if self._request.may_overlap and late_s > RETRY_FOR_S * len(attempts) / MAX_WAITING:
                attempts.append(self._begin())
        return ended.pop().result()

    def _begin(self) -> Future[T]:
        outcome, steps = Future[T](), count(1)

        def on_step(transfer_s: float) -> None:
            if (step := next(steps)) > self._step:
                self._step, self._due_s = step, runtime.monotonic() + systems.SILENCE_S + transfer_s

        def send() -> None:
            try:
                outcome.set_result(self._request.send(on_step))
            except Exception as error:
                outcome.set_exception(error)

        threading.Thread(target=send, name="dynamo_ray-bucket", daemon=True).start()
        return outcome
