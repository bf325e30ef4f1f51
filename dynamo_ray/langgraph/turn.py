"""`saver.turn`: a lock that gives one caller exclusive write access to a LangGraph thread.

The lock is a lease, so it expires if its holder dies. Each new holder also stores a fencing token
in the thread, so an earlier holder that was only paused cannot commit, whatever its clock says.
"""

import asyncio
import inspect
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from types import FrameType
from typing import Any
from weakref import WeakValueDictionary

from dynamo_ray.add_ons.keys import TURN_TAG
from dynamo_ray.client.exact.lock_driver import LockDriver
from dynamo_ray.core.client.lock import Terms
from dynamo_ray.errors import BadRequestError, DynamoError, LockBusyError
from dynamo_ray.langgraph.activity import Activity
from dynamo_ray.langgraph.admission import end_epoch
from dynamo_ray.langgraph.connection import RETRY_S
from dynamo_ray.langgraph.errors import ThreadBusyError, TurnLostError
from dynamo_ray.langgraph.threads.thread import Attempts, Thread, random_name
from dynamo_ray.process import runtime

BUSY = "is held by another turn; try again later, or wait with saver.turn(thread_id, wait_s=...)"

# LangGraph copies the caller's context to all its threads and tasks.
_entered: ContextVar[tuple[Turn, ...]] = ContextVar("dynamo_ray_turns", default=())
_held: WeakValueDictionary[tuple[int, int, bytes], Turn] = WeakValueDictionary()  # by `_name`


class Turn:
    """A single-use context manager that locks a LangGraph thread. See `DynamoRaySaver.turn`."""

    def __init__(self, thread: Thread, ttl_s: float, wait_s: float) -> None:
        self.token = TURN_TAG + random_name()
        self._thread = thread
        self._connection, self._activity = thread.connection, Activity.of(thread)
        terms = Terms(ttl_s, wait_s, RETRY_S, is_fenced=True)
        self._lock = LockDriver(thread.keys.turn, self.token.encode(), terms)
        self._is_used = self._is_over = self._is_left = False
        self._generators: list[FrameType] = []  # those in which the `with` block lies

    @property
    def is_held(self) -> bool:
        """Whether the lease is known to be in force. This sends no request."""
        return not self._is_over and self._lock.is_held

    def check(self) -> None:
        """Raise TurnLostError unless the lease is held. Call this before external side effects."""
        if not self.is_held:
            raise self.lost()

    def lost(self) -> TurnLostError:
        """Return the error to raise once this lock is no longer held."""
        return TurnLostError(
            self._thread.id,
            "is no longer held by this turn, so its run is refused;"
            " take a new turn, and read the thread's state before you run again",
        )

    def __enter__(self) -> Turn:
        self._use()
        self._activity.settle(self._thread)
        self._connection.run(self._begin())
        self._enter()
        return self

    def __exit__(self, *_: object) -> None:
        self._leave()
        try:
            if self.is_held:
                self._activity.settle(self._thread)
        finally:
            self._connection.run(self._release())

    async def __aenter__(self) -> Turn:
        self._use()
        await self._activity.asettle()
        beginning = asyncio.ensure_future(self._connection.arun(self._begin(), is_slow=True))
        try:
            await runtime.shielded(beginning)
        except asyncio.CancelledError:
            self._is_over = True
            self._activity.end_turn(self._finish(beginning))
            raise
        self._enter()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._leave()
        # AnyIO cancels every wait of a cancelled block, and the turn must end all the same.
        await runtime.shielded(self._activity.end_turn(self._finish()))

    def _use(self) -> None:
        if self._is_used:
            raise BadRequestError("a turn can be entered only once; call saver.turn again")
        self._is_used = True

    def _enter(self) -> None:
        self._generators = list(_calling_generators())
        _held[_name(self._thread)] = self
        self._join()

    def _join(self) -> None:
        _entered.set((*(turn for turn in _entered.get() if not turn._is_left), self))

    def _leave(self) -> None:
        self._is_left, self._generators = True, []
        _entered.set(tuple(turn for turn in _entered.get() if turn is not self))

    async def _begin(self) -> None:
        await self._acquire()
        try:
            await self._fence()
            self.check()
        except BaseException:
            await self._release()
            raise

    async def _acquire(self) -> None:
        with suppress(LockBusyError):
            return await self._connection.acquire(self._lock)
        if current_turn(self._thread, {}) is not None:
            raise ThreadBusyError(
                self._thread.id, "is held by an enclosing turn; remove the inner saver.turn"
            )
        raise ThreadBusyError(self._thread.id, BUSY)

    async def _fence(self) -> None:
        """Store this lock's fencing token in the LangGraph thread, to shut out earlier runs."""
        state, attempts = await self._thread.read(), Attempts(self._thread)
        while state.head.turn != self.token:
            await attempts.next()
            # Checked after the head was read, so that this cannot overwrite a later holder's token.
            if await self._thread.turn_holder() != self.token:
                raise self.lost()
            state = await self._thread.commit(
                state, lambda head: end_epoch(head)._replace(turn=self.token)
            )

    async def _finish(self, beginning: asyncio.Future[None] | None = None) -> None:
        try:
            if beginning is not None:
                if not self._lock.is_held:  # end the wait for it
                    await self._connection.arun(self._connection.release(self._lock))
                await asyncio.wait([beginning])
            if self.is_held:
                await self._activity.await_writes()
        finally:
            await self._connection.arun(self._release())

    async def _release(self) -> None:
        self._is_over = True
        await self._connection.release(self._lock)
        if self._lock.machine.release_error or not self._lock.machine.token:
            return
        with suppress(DynamoError):
            head = (await self._thread.read()).head
            if head.is_empty and head.turn == self.token:
                await self._thread.finish_removal()


def current_turn(thread: Thread, configurable: Mapping[str, Any]) -> Turn | None:
    """Return the lock that the calling code holds on the LangGraph `thread`, or None.

    Applications take it using `with saver.turn(...)`, to keep other graph runs off the thread.
    """
    for turn in (configurable.get("turn"), *_entered.get()):
        if isinstance(turn, Turn) and turn._thread.keys.turn == thread.keys.turn:
            if not turn._is_over:
                return turn
    # A server may resume a generator in a new context each time, as Starlette does.
    turn = _held.get(_name(thread))
    if turn and turn._generators and any(one in turn._generators for one in _calling_generators()):
        turn._join()
        return turn
    return None


def busy(thread: Thread) -> ThreadBusyError:
    """Return the ThreadBusyError for a LangGraph thread that another caller has locked."""
    turn = _held.get(_name(thread))
    if turn is None or turn._is_left:
        return ThreadBusyError(thread.id, BUSY)
    return ThreadBusyError(
        thread.id,
        "is held by another turn of this process, outside whose context this run began; try again"
        ' later, or if the run belongs to it, put it in the config\'s "configurable" as "turn"',
    )


def _name(thread: Thread) -> tuple[int, int, bytes]:
    return os.getpid(), id(thread.connection.client), thread.keys.turn


def _calling_generators() -> Iterator[FrameType]:
    """Yield the generator frames on the call stack of this asyncio task or Python thread."""
    frame, is_in_task = inspect.currentframe(), False
    while frame := frame and frame.f_back:
        flags = frame.f_code.co_flags
        if flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR):
            yield frame
        elif flags & inspect.CO_COROUTINE:
            is_in_task = True
        elif is_in_task:  # the event loop, which all tasks share
            return
