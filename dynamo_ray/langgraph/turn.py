"""A turn: a lease on a thread, under which only the holder's runs may write to it.

The lease tells others that the holder is alive. The turn's token in the thread's head is the fence:
the next holder replaces it, so a paused holder cannot commit even if its clock says that it may.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar

from dynamo_ray import runtime
from dynamo_ray.errors import BadRequestError, DynamoError
from dynamo_ray.langgraph.admission import end_epoch
from dynamo_ray.langgraph.errors import ThreadBusyError, TurnLostError
from dynamo_ray.langgraph.thread import Attempts, Thread, random_name

RENEWALS_PER_LIFETIME = 3
LONGEST_WAIT_S = 5.0  # a waiter that was cancelled notices it after this time

# LangGraph copies the caller's context to all its threads and tasks.
_entered: ContextVar[tuple[Turn, ...]] = ContextVar("dynamo_ray_turns", default=())


class Turn:
    """A lease on one thread, for a single `with` or `async with`. See `DynamoRaySaver.turn`."""

    def __init__(
        self, thread: Thread, ttl_s: float, wait_s: float, settle: Callable[[], Awaitable[None]]
    ) -> None:
        self._settle = settle  # waits for the writes that the turn's run has under way
        self.token = random_name()
        self._thread, self._ttl_s, self._wait_s = thread, ttl_s, wait_s
        self._connection = thread.connection
        self._deadline = float("-inf")  # the lease lasts at least until then
        self._is_used = self._is_over = False
        self._stop_renewing: Callable[[], object] = lambda: None

    @property
    def is_held(self) -> bool:
        """Whether the lease is known to be in force. This sends no request."""
        return not self._is_over and runtime.monotonic() < self._deadline

    def check(self) -> None:
        """Raise TurnLostError unless the lease is in force. Call it before an outside effect."""
        if not self.is_held:
            raise self.lost()

    def lost(self) -> TurnLostError:
        """Return the error that says that this turn is over."""
        return TurnLostError(
            self._thread.id,
            "is no longer held by this turn, so its run is refused;"
            " take a new turn, and read the thread's state before you run again",
        )

    def __enter__(self) -> Turn:
        self._use()
        self._connection.run(self._begin())
        _entered.set((*_entered.get(), self))
        return self

    def __exit__(self, *_: object) -> None:
        self._leave()
        self._connection.run(self._finish())

    async def __aenter__(self) -> Turn:
        self._use()
        try:
            await self._connection.arun(self._begin(), is_slow=True)
        except asyncio.CancelledError:
            self._is_over = True
            await self.__aexit__()
            raise
        _entered.set((*_entered.get(), self))
        return self

    async def __aexit__(self, *_: object) -> None:
        self._leave()
        await self._connection.arun(self._finish())

    def _use(self) -> None:
        if self._is_used:
            raise BadRequestError("a turn can be entered only once; call saver.turn again")
        self._is_used = True

    def _leave(self) -> None:
        _entered.set(tuple(turn for turn in _entered.get() if turn is not self))

    async def _begin(self) -> None:
        await self._acquire()
        self._stop_renewing = self._connection.repeat(
            self._renew, self._ttl_s / RENEWALS_PER_LIFETIME
        )
        try:
            await self._fence()
            self.check()
        except BaseException:
            await self._release()
            raise

    async def _acquire(self) -> None:
        key, give_up = self._thread.keys.turn, runtime.monotonic() + self._wait_s
        while not self._is_over:
            asked = runtime.monotonic()
            if await self._connection.put_if(key, self.token.encode(), 0, self._ttl_s) is None:
                found = await self._connection.get(key)
                if found.value != self.token.encode():
                    left_s = give_up - runtime.monotonic()
                    if found.found and left_s <= 0:
                        break
                    if found.found:
                        await self._connection.wait(key, found.version, min(left_s, LONGEST_WAIT_S))
                    continue
            self._deadline = asked + self._ttl_s
            return
        if current_turn(self._thread) is not None:
            raise ThreadBusyError(
                self._thread.id, "is held by an enclosing turn; remove the inner saver.turn"
            )
        raise busy(self._thread.id)

    async def _fence(self) -> None:
        """Put the token into the head, and thereby refuse all runs that began before."""
        state, attempts = await self._thread.read(), Attempts(self._thread)
        while state.head.turn != self.token:
            await attempts.next()
            # Checked after the head was read, so that this cannot overwrite a later holder's token.
            if await self._thread.turn_holder() != self.token:
                raise self.lost()
            state = await self._thread.commit(
                state, lambda head: end_epoch(head)._replace(turn=self.token)
            )

    async def _renew(self) -> None:
        with suppress(DynamoError):  # the deadline then passes, unless a later renewal succeeds
            key, asked = self._thread.keys.turn, runtime.monotonic()
            found = await self._connection.get(key)
            if found.value != self.token.encode():
                self._deadline = float("-inf")
            elif await self._connection.renew_if(key, found.version, self._ttl_s):
                self._deadline = asked + self._ttl_s

    async def _finish(self) -> None:
        try:
            if self.is_held:
                await self._settle()
        finally:
            await self._release()

    async def _release(self) -> None:
        self._is_over = True
        self._stop_renewing()
        with suppress(DynamoError):  # the lease then expires
            key = self._thread.keys.turn
            while (found := await self._connection.get(key)).value == self.token.encode():
                if await self._connection.delete_if(key, found.version):
                    break
            head = (await self._thread.read()).head
            if head.is_empty and head.turn == self.token:
                await self._thread.finish_removal()


def current_turn(thread: Thread) -> Turn | None:
    """Return the turn on this thread within which the caller runs."""
    for turn in _entered.get():
        if turn._thread.keys.turn == thread.keys.turn and not turn._is_over:
            return turn
    return None


def busy(thread_id: str) -> ThreadBusyError:
    return ThreadBusyError(
        thread_id,
        "is held by another turn; try again later, or wait with saver.turn(thread_id, wait_s=...)",
    )
