"""Runs a member's ticks, and leaves out those in which none of its parts has work.

The member says when it next needs a tick, and is asked again after anything has happened. It gets
one every REST_S in any case, for its periodic checks.

Those checks are gossip, the fsync, and the checks of memory, files and clocks. Each part reports
its work by `is_idle` or `wake_ms`. The time that a part saw last can thus be a second old, as after
a stall. A member with a suspected node, and a coordinator that serves requests, leave out no tick.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

from dynamo_ray.core.membership.delays import Stalls
from dynamo_ray.core.settings import Settings
from dynamo_ray.process import runtime
from dynamo_ray.server.fail_stop import stop_if_invariant_failed
from dynamo_ray.wire.tick_alignment import TickSchedule

REST_S = 1.0
_log = logging.getLogger("dynamo_ray.server")


class Ticking(Protocol):
    """The member. Both methods may run during inline serving, so they must do no I/O."""

    settings: Settings
    listener: Any  # None inside a client, whose loop is a program's

    def wake_at(self) -> float:
        """Return the monotonic time from which a tick has work; 0 for the next one."""

    def on_awake(self, now: float) -> None:
        """Note that the process has run in time for a tick that was left out."""


@contextmanager
def _logging_errors() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        stop_if_invariant_failed(error)
        _log.exception("unexpected error in the periodic tick; retrying at the next tick")


class Ticks:
    """The times of one member's ticks, which `tick` performs.

    _awake_at  the time at which the last tick began, or was left out
    _due       the time of the next tick, whether it will be left out or not
    _latest    the time from which none is left out, because of the periodic checks
    _wake_at   the member's last answer, and
    _activity  the event loop's count of what had happened until then
    """

    def __init__(self, member: Ticking, tick: Callable[[float], None]) -> None:
        self._member, self._tick = member, tick
        self.schedule, self.stalls = TickSchedule(), Stalls()
        self._awake_at = self._due = self._latest = self._wake_at = 0.0
        self._activity: int | None = None

    async def run(self) -> None:
        self._loop: Any = asyncio.get_running_loop()
        while True:
            self._awake_at = now = runtime.monotonic()
            with _logging_errors():
                self._tick(now)
            if now >= self._latest:
                rest_s = min(REST_S, self._member.settings.times.sync_s)
                self._latest = runtime.monotonic() + rest_s
            self._plan()
            await self._sleep()
            while self._leave_out() is not None:
                await self._sleep()
            self.stalls.on_tick(runtime.monotonic(), self._due)

    def _plan(self) -> None:
        self._due = self.schedule.wait_s(self._member.settings.times.tick_s) + runtime.monotonic()

    async def _sleep(self) -> None:
        self._activity = None  # the count does not change for the rest of this turn of the loop
        if self._member.listener is None or not hasattr(self._loop, "call_unless_postponed"):
            return await runtime.sleep(self._due - runtime.monotonic())
        woken = self._loop.create_future()
        timer = self._loop.call_unless_postponed(
            self._due, self._leave_out, lambda: woken.done() or woken.set_result(None)
        )
        try:
            await woken
        finally:
            timer.cancel()

    def _leave_out(self) -> float | None:
        """Return the time of the next tick if the present one is needless, and otherwise None."""
        with _logging_errors():
            if not self.is_needed(now := runtime.monotonic()):
                self.stalls.on_tick(now, self._due)
                self._member.on_awake(now)
                self._awake_at = now
                self._plan()
                return self._due
        return None

    def is_needed(self, now: float) -> bool:
        # After a stall, several parts have to make up for it.
        if now >= self._latest or now > self._awake_at + 2 * self._member.settings.times.tick_s:
            return True
        activity = getattr(self._loop, "activity", None)
        if activity is None or activity != self._activity:
            self._activity, self._wake_at = activity, self._member.wake_at()
        return now >= self._wake_at
