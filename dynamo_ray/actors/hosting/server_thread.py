"""Runs an actor's server in an event loop on a dedicated thread.

If the server fails to start, the error appears in the actor's status. It is not raised, because Ray
never restarts an actor whose constructor raises.
"""

import asyncio
import concurrent.futures
import gc
import os
import threading
import traceback
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, TypeVar, cast

import msgpack

from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.ray_adapter.ray_internals import keep_output_from_drivers
from dynamo_ray.server.fail_stop import enable_fail_stop, stop_if_invariant_failed
from dynamo_ray.wire import open_files
from dynamo_ray.wire.event_loop import new_event_loop

T = TypeVar("T")
ENDING = {"state": "ending"}
REQUEST_S = 60.0
RETRY_S, MAX_RETRY_S = 1.0, 15.0


class HostedServer:
    def __init__(self, opener: Callable[[], Coroutine[Any, Any, Any]]) -> None:
        keep_output_from_drivers()
        open_files.raise_limit()
        self.server: Any = None
        self.problem = ""
        self._is_closing = False
        self._close_lock = threading.RLock()  # reentrant, as a signal handler may interrupt `close`
        self._loop = new_event_loop()
        enable_fail_stop(self._loop)
        self._thread = threading.Thread(target=self._loop.run_forever, name="server", daemon=True)
        self._thread.start()
        self._first_attempt: concurrent.futures.Future[None] = concurrent.futures.Future()
        asyncio.run_coroutine_threadsafe(self._start(opener), self._loop)

    async def _start(self, opener: Callable[[], Coroutine[Any, Any, Any]]) -> None:
        backoff = Backoff(RETRY_S, MAX_RETRY_S)
        while not await self._open(opener):
            await asyncio.sleep(backoff.next_s())
            gc.collect()  # or each attempt's copy of the data could stay in memory

    async def _open(self, opener: Callable[[], Coroutine[Any, Any, Any]]) -> bool:
        try:
            self.server = await opener()
            self.problem = ""
            # Recovered data lives long, so exclude it from garbage collection.
            gc.freeze()
            gc.set_threshold(50_000, 20, 50)
        except Exception as error:
            problem = f"{type(error).__name__}: {error}"
            if problem != self.problem:
                self.problem = problem
                traceback.print_exc()
        if not self._first_attempt.done():
            self._first_attempt.set_result(None)
        return self.server is not None

    def describe(self, wait_s: float) -> dict[str, Any]:
        concurrent.futures.wait([self._first_attempt], timeout=wait_s)
        if self.problem:
            return {"state": "failed", "problem": self.problem, "pid": os.getpid()}
        if self.server is None:
            return {"state": "starting", "pid": os.getpid()}
        status: dict[str, Any] = ENDING if self._is_closing else self.call(self._status)
        return {**status, "pid": os.getpid()}

    def view_rows(self, wait_s: float) -> list[Any]:
        """Return the serialised membership view, or [] if the server is not up within `wait_s`."""
        concurrent.futures.wait([self._first_attempt], timeout=wait_s)
        # A view is immutable, so this thread can serialise it without holding up the event loop.
        return [] if self.server is None else list(self.server.view.to_rows())

    def _status(self) -> dict[str, Any]:
        if self._is_closing:  # shutdown may have begun since this call was queued
            return ENDING
        return {"state": "up", "view": self.server.view.to_rows(), **self.server.status()}

    def run(self, work: Coroutine[Any, Any, Any], timeout_s: float = REQUEST_S) -> Any:
        """Run a coroutine in the server's event loop, and wait up to `timeout_s` for its result."""
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(timeout_s)

    def call(self, function: Callable[..., T], *args: Any) -> T:
        async def called() -> T:
            try:
                return function(*args)
            except AssertionError as error:
                stop_if_invariant_failed(error)
                raise

        return cast(T, self.run(called()))

    def handle(self, request: bytes, role: str) -> bytes:
        call, kind, *fields = msgpack.unpackb(request, raw=False, use_list=True)
        response: concurrent.futures.Future[bytes] = concurrent.futures.Future()
        caller = _Caller(role, response)
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._dispatch, caller, call, kind, fields)
        else:
            caller.reply(call, Refused.KIND, (int(Code.NOT_READY), "the member has stopped"))
        return response.result(REQUEST_S)

    def _dispatch(self, caller: _Caller, call: int, kind: int, fields: list[Any]) -> None:
        if self.server is None:
            caller.reply(call, Refused.KIND, (int(Code.NOT_READY), "the member is starting"))
            return
        try:
            self.server.handle(caller, call, kind, fields)
        except Exception as error:
            stop_if_invariant_failed(error)
            caller.fail(error)

    def close(self, timeout_s: float = REQUEST_S) -> None:
        """Stop the server and its thread. Raises TimeoutError if the server takes too long."""
        self._is_closing = True
        with self._close_lock:
            if not self._thread.is_alive():
                return
            if self.server is not None:
                self.run(self.server.close(), timeout_s)
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(5.0)


def refusal(request: bytes, reason: str) -> bytes:
    """Return the reply to a request that must not be served."""
    call = msgpack.unpackb(request)[0]
    return bytes(msgpack.packb((call, Refused.KIND, int(Code.BAD_REQUEST), reason)))


class _Caller:
    """A substitute for a TCP connection, used for a request that arrived as a Ray call."""

    def __init__(self, role: str, response: concurrent.futures.Future[bytes]) -> None:
        self.role = role
        self._response = response

    def reply(self, call: int, kind: int, fields: Sequence[Any]) -> None:
        if not self._response.done():
            self._response.set_result(msgpack.packb((call, kind, *fields)))

    def fail(self, error: Exception) -> None:
        if not self._response.done():
            self._response.set_exception(error)
